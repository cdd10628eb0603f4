//! The pod and operator scripts, run with real nodes. `start.sh` and `pki.sh` run as they do in the pod's containers.
//! `bring-up.sh` and `scale.sh` use a mock of kubectl that executes their torc commands.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use tempfile::TempDir;
use torc_e2e::process::{bound, spawn, torc};
use torc_e2e::{binary, ports, wait};

use super::agree::{self, script};
use super::manifests::folder;

/// The startup timeout for unoptimised nodes on a busy machine.
const READY_MAX: Duration = Duration::from_secs(60);
const CHANGE_MAX: Duration = Duration::from_secs(180);
const REQUEST_MAX: Duration = Duration::from_secs(5);

/// Four pods, of which three run initially.
struct Pods {
    folder: TempDir,
    pods: Vec<Pod>,
}

struct Pod {
    name: String,
    http: SocketAddr,
    admin: SocketAddr,
    peer: SocketAddr,
    child: Option<Child>,
}

struct Response {
    status: u16,
    body: String,
}

impl Drop for Pod {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            // The process may have exited already.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

impl Pods {
    fn new() -> Self {
        let folder = TempDir::new().expect("a directory");
        let at = |name: &str| folder.path().join(name);
        for name in ["torc.toml", "start.sh"] {
            fs::write(at(name), script(name)).expect("write");
        }
        fs::create_dir(at("bin")).expect("a directory");
        std::os::unix::fs::symlink(binary::torc(), at("bin/torc")).expect("link");
        let output = torc(folder.path())
            .args(["pki", "init", "--out"])
            .arg(at("ca"))
            .output()
            .expect("run torc");
        assert!(output.status.success(), "{output:?}");
        let pod = |number: usize| Pod {
            name: format!("torc-{number}"),
            http: ports::free(),
            admin: ports::free(),
            peer: ports::free(),
            child: None,
        };
        let pods = (0..4).map(pod).collect();
        Self { folder, pods }
    }

    fn at(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Sends a request with curl, over verified TLS and with the admin token.
    fn send(&self, address: SocketAddr, path: &str, options: &[&str]) -> Result<Response, String> {
        let token = fs::read_to_string(self.at("torc-admin")).expect("the token");
        let output = Command::new("curl")
            .args([
                "-sS",
                "--noproxy",
                "*",
                "-w",
                "\n%{http_code}",
                "--oauth2-bearer",
                &token,
            ])
            .args(["-m", &REQUEST_MAX.as_secs().to_string(), "--cacert"])
            .arg(self.at("ca/ca.pem"))
            .args(options)
            .arg(format!("https://{address}{path}"))
            .output()
            .expect("run curl");
        match String::from_utf8_lossy(&output.stdout).rsplit_once('\n') {
            Some((body, status)) if output.status.success() => Ok(Response {
                status: status.parse().expect("a status"),
                body: body.to_owned(),
            }),
            _ => Err(format!("{output:?}")),
        }
    }

    /// Returns a `PATH` that starts with the binary under test and the mock of kubectl.
    fn path(&self) -> String {
        let others = std::env::var("PATH").unwrap_or_default();
        format!("{}:{others}", self.at("bin").display())
    }

    /// Returns a command that does not inherit the caller's `TORC_` variables.
    fn command(&self, program: &Path) -> Command {
        let mut command = bound(program);
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("TORC_") {
                command.env_remove(name);
            }
        }
        command
            .env("HOME", self.folder.path())
            .env("PATH", self.path())
            .env("TORC_CA", self.at("ca/ca.pem"))
            .env("TORC_TOKEN_FILE", self.at("torc-admin"))
            .stdin(Stdio::null());
        command
    }

    /// Runs the init container's script, with this pod's directories in place of the container's.
    fn issue(&self, number: usize) {
        let name = &self.pods[number].name;
        let (issue, pki) = (
            self.at(&format!("{name}-issue")),
            self.at(&format!("{name}-pki")),
        );
        for folder in [&issue, &pki] {
            // Start empty, like the in-memory volumes of a new pod. The directory does not exist on the first run.
            let _ = fs::remove_dir_all(folder);
            fs::create_dir(folder).expect("a directory");
        }
        let text = script("pki.sh")
            .replace("/ca/", &format!("{}/", self.at("ca").display()))
            .replace("/issue", &issue.display().to_string())
            .replace("/pki/", &format!("{}/", pki.display()));
        let path = self.at(&format!("{name}-pki.sh"));
        fs::write(&path, text).expect("write");
        let output = self
            .command(Path::new("/bin/sh"))
            .arg(&path)
            .env("TORC_NAME", name)
            .output()
            .expect("run sh");
        assert!(output.status.success(), "{output:?}");
        let entries = fs::read_dir(&pki).expect("a directory");
        let mut files: Vec<String> = entries
            .map(|entry| {
                entry
                    .expect("an entry")
                    .file_name()
                    .to_string_lossy()
                    .into_owned()
            })
            .collect();
        files.sort();
        assert_eq!(
            files,
            [
                "ca.pem".to_owned(),
                format!("{name}.key"),
                format!("{name}.pem")
            ]
        );
        assert!(
            !issue.join("ca.key").exists(),
            "the authority's key is not left behind"
        );
    }

    fn start(&mut self, number: usize, bootstrap: &str) {
        self.issue(number);
        let seeds: Vec<String> = self.pods[..3]
            .iter()
            .map(|pod| pod.peer.to_string())
            .collect();
        let pod = &self.pods[number];
        let log = File::create(self.at(&format!("{}.log", pod.name))).expect("a log");
        let mut command = self.command(Path::new("/bin/sh"));
        command
            .arg(self.at("start.sh"))
            .env("TORC_CONFIG", self.at("torc.toml"))
            .env("TORC_NAME", &pod.name)
            .env("TORC_DATA", self.at(&format!("{}-data", pod.name)))
            .env("TORC_PKI", self.at(&format!("{}-pki", pod.name)))
            .env("TORC_ADMIN_TOKEN_FILE", self.at("torc-admin"))
            .env(
                "TORC_TLS_CERT",
                self.at(&format!("{0}-pki/{0}.pem", pod.name)),
            )
            .env(
                "TORC_TLS_KEY",
                self.at(&format!("{0}-pki/{0}.key", pod.name)),
            )
            .env("TORC_HTTP", pod.http.to_string())
            .env("TORC_ADMIN", pod.admin.to_string())
            .env("TORC_PEER", pod.peer.to_string())
            .env("TORC_ADVERTISE_PEER", pod.peer.to_string())
            .env("TORC_ADVERTISE_HTTP", pod.http.to_string())
            .env("TORC_STORAGE_BLOCK_CACHE", "8MiB")
            .env("TORC_PARTITION_BITS", "5")
            .env("POD_ZONE", ["zone-a", "zone-b", "zone-c", ""][number])
            .env("SEEDS", seeds.join(" "))
            .env("BOOTSTRAP_POD", bootstrap)
            .stdout(log.try_clone().expect("a log"))
            .stderr(log);
        let child = spawn(command);
        self.pods[number].child = Some(child);
    }

    fn wait_ready(&self, number: usize) {
        let pod = &self.pods[number];
        let what = format!(
            "{} to be ready ({})",
            pod.name,
            self.at(&format!("{}.log", pod.name)).display()
        );
        wait::until(&what, READY_MAX, || {
            match self.send(pod.http, "/health/ready", &[]) {
                Ok(response) if response.status == 200 => Ok(()),
                Ok(response) => Err(format!("{} {}", response.status, response.body)),
                Err(error) => Err(error),
            }
        });
    }

    fn wait_exit(&mut self, number: usize) -> ExitStatus {
        let pod = &mut self.pods[number];
        let mut child = pod.child.take().expect("a running pod");
        wait::until(
            &format!("{} to exit", pod.name),
            READY_MAX,
            || match child.try_wait() {
                Ok(Some(status)) => Ok(status),
                Ok(None) => Err("still running".to_owned()),
                Err(error) => Err(error.to_string()),
            },
        )
    }

    fn ring(&self) -> serde_json::Value {
        let response = self
            .send(self.pods[0].admin, "/ring", &[])
            .expect("a response");
        serde_json::from_str(&response.body).expect("JSON")
    }

    fn members(&self) -> Vec<String> {
        let ring = self.ring();
        let members = ring["members"].as_array().expect("members").iter();
        let mut names: Vec<String> = members
            .map(|member| member["name"].as_str().expect("a name").to_owned())
            .collect();
        names.sort();
        names
    }
}

/// A mock of `install_mock_kubectl` that logs its calls, keeps its state in files, and runs `exec` commands locally.
const KUBECTL: &str = r#"#!/bin/sh
set -eu
[ "$1" != --namespace ] || shift 2
echo "$*" >>"$FAKE/log"
ready() {
  tries=0
  until torc health --node "$1" >/dev/null 2>&1; do
    tries=$((tries + 1)); [ "$tries" -lt 600 ]; sleep 0.1
  done
}
case "$1 $2" in
  "get statefulset") cat "$FAKE/replicas" ;;
  "get persistentvolumeclaim") [ ! -e "$FAKE/claims/$3" ] || echo "persistentvolumeclaim/$3" ;;
  "get persistentvolumeclaims") ls "$FAKE/claims" ;;
  "get configmap") [ ! -e "$FAKE/bootstrap" ] || cat "$FAKE/bootstrap" ;;
  "get secret") [ ! -e "$HOME/$3" ] || cat "$HOME/$3" ;;
  "create secret") if [ "$4" = torc-ca ]; then echo ca; else cat; fi >"$HOME/$4" ;;
  "create configmap") printf %s "${4#--from-literal=pod=}" >"$FAKE/bootstrap" ;;
  "patch configmap") printf none >"$FAKE/bootstrap" ;;
  "apply --filename") [ -s "$3" ] ;;
  "apply --kustomize") [ -s "$3/kustomization.yaml" ]; touch "$FAKE/applied" ;;
  "wait statefulset/torc") for node in $FAKE_NODES; do ready "$node"; done ;;
  "exec torc-0") while [ "$1" != -- ]; do shift; done; shift; exec "$@" ;;
  "scale statefulset")
    [ "$4" = "--current-replicas=$(cat "$FAKE/replicas")" ]
    printf %s "${5#--replicas=}" >"$FAKE/replicas" ;;
  "wait --for=create" | "wait --for=delete") ;;
  "wait --for=condition=Ready") ready "$FAKE_NEW" ;;
  "delete persistentvolumeclaim") rm "$FAKE/claims/$3" ;;
  *) echo "kubectl was asked for $*" >&2; exit 1 ;;
esac
"#;

impl Pods {
    fn install_mock_kubectl(&self) {
        let fake = self.at("fake");
        fs::create_dir_all(fake.join("claims")).expect("a directory");
        fs::write(fake.join("replicas"), "3").expect("write");
        fs::write(fake.join("log"), "").expect("write");
        let program = self.at("bin/kubectl");
        fs::write(&program, KUBECTL).expect("write");
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).expect("chmod");
        // Copy the manifests, because scale.sh modifies them.
        fs::create_dir(self.at("manifests")).expect("a directory");
        for entry in fs::read_dir(folder()).expect("the manifests") {
            let entry = entry.expect("an entry");
            let into = self.at("manifests").join(entry.file_name());
            fs::copy(entry.path(), into).expect("copy");
        }
    }

    /// Returns the number of nodes that `kubectl apply` would request.
    fn applied_count(&self) -> String {
        let set = fs::read_to_string(self.at("manifests/statefulset.yaml")).expect("read");
        let count = set
            .lines()
            .find_map(|line| line.strip_prefix("  replicas: "));
        count.expect("a count").to_owned()
    }

    fn claim(&self, name: &str) -> PathBuf {
        self.at("fake/claims").join(name)
    }

    /// Starts an operator script, with its output in `script.log`.
    fn spawn_script(&self, script: &str, argument: &str) -> Child {
        let log = File::create(self.at("script.log")).expect("a log");
        let nodes: Vec<String> = self.pods[..3]
            .iter()
            .map(|pod| pod.http.to_string())
            .collect();
        let mut command = self.command(&self.at("manifests").join(script));
        command
            .arg(argument)
            .env("FAKE", self.at("fake"))
            .env("FAKE_NODES", nodes.join(" "))
            .env("FAKE_NEW", self.pods[3].http.to_string())
            .env("TORC_ADMIN_URL", self.pods[0].admin.to_string())
            .stdout(log.try_clone().expect("a log"))
            .stderr(log);
        spawn(command)
    }

    /// Waits for a script to exit. Returns whether it succeeded, and its output.
    fn wait_script(&self, mut script: Child) -> (bool, String) {
        let printed = || fs::read_to_string(self.at("script.log")).unwrap_or_default();
        let status = wait::until("a script to exit", CHANGE_MAX, || match script.try_wait() {
            Ok(Some(status)) => Ok(status),
            Ok(None) => Err(printed()),
            Err(error) => Err(error.to_string()),
        });
        (status.success(), printed())
    }

    /// Waits until a script's kubectl calls make `condition` true.
    fn wait_for(&self, what: &str, condition: impl Fn() -> bool) {
        wait::until(what, CHANGE_MAX, || {
            let printed = fs::read_to_string(self.at("script.log")).unwrap_or_default();
            if condition() { Ok(()) } else { Err(printed) }
        });
    }

    /// Runs `bring-up.sh`, and starts all pods at once, as the StatefulSet does.
    fn bring_up(&mut self) {
        let ca = self.at("ca").display().to_string();
        let script = self.spawn_script("bring-up.sh", &ca);
        let applied = self.at("fake/applied");
        self.wait_for("the manifests to be applied", || applied.exists());
        let bootstrap = fs::read_to_string(self.at("fake/bootstrap")).expect("the ConfigMap");
        for number in 0..3 {
            fs::write(self.claim(&format!("data-torc-{number}")), "").expect("write");
            self.start(number, &bootstrap);
        }
        let (succeeded, printed) = self.wait_script(script);
        assert!(succeeded, "{printed}");
        let bootstrap = fs::read_to_string(self.at("fake/bootstrap")).expect("the ConfigMap");
        assert_eq!(bootstrap, "none", "no pod may bootstrap again");
        let (succeeded, printed) = self.wait_script(self.spawn_script("bring-up.sh", &ca));
        assert!(
            !succeeded && printed.contains("was brought up already"),
            "{printed}"
        );
    }

    fn kubectl_calls(&self) -> Vec<String> {
        let log = fs::read_to_string(self.at("fake/log")).expect("a log");
        log.lines().map(str::to_owned).collect()
    }
}

#[test]
fn cluster_scales_up_and_down_without_losing_keys() {
    let mut pods = Pods::new();
    pods.install_mock_kubectl();
    pods.bring_up();
    assert_eq!(pods.members(), ["torc-0", "torc-1", "torc-2"]);
    let ring = pods.ring();
    let zones = ring["members"]
        .as_array()
        .expect("members")
        .iter()
        .map(|m| m["zone"].clone());
    let mut zones: Vec<_> = zones
        .map(|zone| zone.as_str().expect("a zone").to_owned())
        .collect();
    zones.sort();
    assert_eq!(zones, ["zone-a", "zone-b", "zone-c"]);
    for (path, port) in agree::probe_targets() {
        let address = if port == "admin" {
            pods.pods[1].admin
        } else {
            pods.pods[1].http
        };
        let response = pods.send(address, &path, &[]).expect("a response");
        assert_eq!(response.status, 200, "{path} on {port}");
    }
    let metrics = fs::read_to_string(pods.at("torc-metrics")).expect("the token");
    for (token, status) in [(metrics.as_str(), 200), ("wrong", 401)] {
        let response = pods.send(pods.pods[0].admin, "/metrics", &["--oauth2-bearer", token]);
        assert_eq!(response.expect("a response").status, status);
    }
    let key = |number: usize| format!("/kv/default/key-{number}");
    for number in 0..50 {
        let value = format!("value {number}");
        let http = pods.pods[number % 3].http;
        // On a busy machine, a node may reject a request early and report that. The request is then retried.
        wait::until("a value to be stored", CHANGE_MAX, || {
            let response = pods.send(http, &key(number), &["-X", "PUT", "-d", &value])?;
            match response.status {
                204 => Ok(()),
                status => Err(format!("{status} {}", response.body)),
            }
        });
    }

    let growing = pods.spawn_script("scale.sh", "4");
    let replicas = pods.at("fake/replicas");
    let has_four_replicas = || fs::read_to_string(&replicas).is_ok_and(|text| text == "4");
    pods.wait_for("the fourth pod to be requested", has_four_replicas);
    fs::write(pods.claim("data-torc-3"), "").expect("write");
    pods.start(3, "none");
    let (succeeded, printed) = pods.wait_script(growing);
    assert!(succeeded, "{printed}");
    assert_eq!(pods.members(), ["torc-0", "torc-1", "torc-2", "torc-3"]);
    assert_eq!(pods.applied_count(), "4");

    let shrinking = pods.spawn_script("scale.sh", "3");
    assert!(
        pods.wait_exit(3).success(),
        "a node that has left exits with 0"
    );
    let (succeeded, printed) = pods.wait_script(shrinking);
    assert!(succeeded, "{printed}");
    assert_eq!(pods.members(), ["torc-0", "torc-1", "torc-2"]);
    assert_eq!(pods.applied_count(), "3");
    assert!(!pods.claim("data-torc-3").exists(), "its volume is deleted");
    let calls = pods.kubectl_calls();
    let at = |wanted: &str| {
        let found = calls.iter().position(|line| line.contains(wanted));
        found.unwrap_or_else(|| panic!("kubectl was not asked to {wanted}: {calls:#?}"))
    };
    let order = [
        at("torc ring leave torc-3 --yes"),
        at("--replicas=3"),
        at("delete persistentvolumeclaim data-torc-3"),
    ];
    assert!(order.is_sorted(), "{calls:#?}");
    for number in 0..50 {
        let http = pods.pods[(number + 1) % 3].http;
        let found = wait::until("a value to be read", CHANGE_MAX, || {
            let response = pods.send(http, &key(number), &[])?;
            match response.status {
                503 => Err(response.body),
                _ => Ok(response.body),
            }
        });
        assert_eq!(found, format!("value {number}"));
    }

    // A repeated command has nothing to do. A pod that was removed manually, without leaving the ring, is detected.
    let (succeeded, printed) = pods.wait_script(pods.spawn_script("scale.sh", "3"));
    assert!(succeeded, "{printed}");
    fs::write(&replicas, "2").expect("write");
    let (succeeded, printed) = pods.wait_script(pods.spawn_script("scale.sh", "3"));
    assert!(
        !succeeded && printed.contains("torc-2 was taken away without having left the ring"),
        "{printed}"
    );
    assert!(pods.claim("data-torc-2").exists());
}

#[test]
fn pod_without_its_volume_does_not_bootstrap_again() {
    let mut pods = Pods::new();
    fs::write(pods.at("torc-admin"), "0123456789abcdef").expect("write");
    pods.start(0, "torc-0");
    pods.wait_ready(0);
    // bring-up.sh sets the bootstrap pod to "none" when it finishes. The pod then restarts with an empty volume.
    drop(
        pods.pods[0]
            .child
            .take()
            .map(|mut child| (child.kill(), child.wait())),
    );
    fs::remove_dir_all(pods.at("torc-0-data")).expect("remove");
    pods.start(0, "none");
    wait::until("the pod to look for others", READY_MAX, || {
        let log = fs::read_to_string(pods.at("torc-0.log")).unwrap_or_default();
        if log.contains("cannot reach the join address") || log.contains("join request timed out") {
            Ok(())
        } else {
            Err(log)
        }
    });
    let ready = pods.send(pods.pods[0].http, "/health/ready", &[]);
    assert_eq!(ready.expect("a response").status, 503);
}
