//! Pods as real nodes, and a mock of kubectl. `start.sh`, `pki.sh` and the readiness probe run as they do in a pod's
//! containers.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;
use torc_e2e::process::{bound, spawn, torc};
use torc_e2e::{binary, ports, wait};

use super::manifests::{find, folder};

/// The startup timeout for unoptimised nodes on a busy machine.
pub(super) const READY_MAX: Duration = Duration::from_secs(60);
const CHANGE_MAX: Duration = Duration::from_secs(180);
const REQUEST_MAX: Duration = Duration::from_secs(5);

/// Four pods, of which three run initially.
pub(super) struct Pods {
    folder: TempDir,
    set: Value,
    pub(super) all: Vec<Pod>,
}

pub(super) struct Pod {
    name: String,
    pub(super) http: SocketAddr,
    pub(super) admin: SocketAddr,
    pub(super) peer: SocketAddr,
    child: Option<Child>,
}

pub(super) struct Response {
    pub(super) status: u16,
    pub(super) body: String,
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
    /// Returns the pods of the plain manifests.
    pub(super) fn new() -> Self {
        Self::of_release(&find("ConfigMap", "torc"), find("StatefulSet", "torc"))
    }

    pub(super) fn of_release(config: &Value, set: Value) -> Self {
        let folder = TempDir::new().expect("a directory");
        let at = |name: &str| folder.path().join(name);
        for name in ["torc.toml", "start.sh", "pki.sh"] {
            fs::write(at(name), config["data"][name].as_str().expect(name)).expect("write");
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
        let all = (0..4).map(pod).collect();
        Self { folder, set, all }
    }

    fn container(&self) -> &Value {
        &self.set["spec"]["template"]["spec"]["containers"][0]
    }

    fn variable(&self, name: &str) -> Option<&Value> {
        let mut all = self.container()["env"].as_array().expect("env").iter();
        all.find(|it| it["name"] == name).map(|it| &it["value"])
    }

    fn node_name(&self, number: usize) -> String {
        let name = self.variable("TORC_NAME").and_then(Value::as_str);
        let name = name.expect("a name");
        name.replace("$(POD_NAME)", &self.all[number].name)
    }

    fn data(&self, number: usize) -> PathBuf {
        self.at(&format!("torc-{number}-data"))
    }

    /// Runs the readiness probe, which decides whether the service sends clients to a pod.
    pub(super) fn is_in_service(&self, number: usize) -> bool {
        let words = self.container()["readinessProbe"]["exec"]["command"].as_array();
        let words = words.expect("a command").iter();
        let mut words = words.map(|it| it.as_str().expect("a word"));
        let output = self
            .command(Path::new(words.next().expect("a program")))
            .args(words)
            .env("TORC_DATA", self.data(number))
            .env("TORC_NODE_URL", self.all[number].http.to_string())
            .output();
        output.expect("run the probe").status.success()
    }

    /// Stops a pod with SIGTERM, as the kubelet does.
    pub(super) fn stop(&mut self, number: usize) {
        let child = self.all[number].child.as_ref().expect("a running pod");
        let kill = format!("kill {}", child.id());
        let sent = Command::new("sh").args(["-c", &kill]).status();
        assert!(sent.expect("run sh").success());
        assert!(self.wait_exit(number).success());
    }

    pub(super) fn at(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Sends a request with curl, over verified TLS and with the admin token.
    pub(super) fn send(
        &self,
        address: SocketAddr,
        path: &str,
        options: &[&str],
    ) -> Result<Response, String> {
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
        let name = &self.node_name(number);
        let (issue, pki) = (
            self.at(&format!("{name}-issue")),
            self.at(&format!("{name}-pki")),
        );
        for folder in [&issue, &pki] {
            // Start empty, like the in-memory volumes of a new pod. The directory does not exist on the first run.
            let _ = fs::remove_dir_all(folder);
            fs::create_dir(folder).expect("a directory");
        }
        let text = fs::read_to_string(self.at("pki.sh"))
            .expect("the script")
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

    pub(super) fn start(&mut self, number: usize, bootstrap: &str) {
        self.issue(number);
        let seeds = self.variable("SEEDS").and_then(Value::as_str);
        let seeds = seeds.expect("seeds").split_whitespace().map(|seed| {
            let mut pods = self.all.iter();
            let own = pods.find(|pod| seed.starts_with(&format!("{}.", pod.name)));
            own.map_or(seed.to_owned(), |pod| pod.peer.to_string())
        });
        let seeds: Vec<String> = seeds.collect();
        let (pod, name) = (&self.all[number], self.node_name(number));
        let log = File::create(self.at(&format!("{}.log", pod.name))).expect("a log");
        let mut command = self.command(Path::new("/bin/sh"));
        command
            .arg(self.at("start.sh"))
            .env("TORC_CONFIG", self.at("torc.toml"))
            .env("TORC_NAME", &name)
            .envs(self.variable("POD_NAME").map(|_| ("POD_NAME", &pod.name)))
            .env("TORC_DATA", self.data(number))
            .env("TORC_PKI", self.at(&format!("{name}-pki")))
            .env("TORC_ADMIN_TOKEN_FILE", self.at("torc-admin"))
            .env("TORC_TLS_CERT", self.at(&format!("{name}-pki/{name}.pem")))
            .env("TORC_TLS_KEY", self.at(&format!("{name}-pki/{name}.key")))
            .env("TORC_HTTP", pod.http.to_string())
            .env("TORC_ADMIN", pod.admin.to_string())
            .env("TORC_PEER", pod.peer.to_string())
            .env("TORC_ADVERTISE_PEER", pod.peer.to_string())
            .env("TORC_ADVERTISE_HTTP", pod.http.to_string())
            .env("TORC_STORAGE_BLOCK_CACHE", "8MiB")
            .env("TORC_PARTITION_BITS", "5")
            .env("POD_ZONE", ["zone-a", "zone-b", "zone-c", ""][number])
            .env("SEEDS", seeds.join(" "))
            .envs(
                self.variable("BOOTSTRAP_POD")
                    .map(|_| ("BOOTSTRAP_POD", bootstrap)),
            )
            .stdout(log.try_clone().expect("a log"))
            .stderr(log);
        let child = spawn(command);
        self.all[number].child = Some(child);
    }

    pub(super) fn wait_ready(&self, number: usize) {
        let pod = &self.all[number];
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

    pub(super) fn wait_exit(&mut self, number: usize) -> ExitStatus {
        let pod = &mut self.all[number];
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

    /// Returns one field of every member, sorted.
    pub(super) fn members(&self, field: &str) -> Vec<String> {
        let response = self.send(self.all[0].admin, "/ring", &[]);
        let ring: Value = serde_json::from_str(&response.expect("a response").body).expect("JSON");
        let members = ring["members"].as_array().expect("members").iter();
        let mut values: Vec<String> = members
            .map(|member| member[field].as_str().expect(field).to_owned())
            .collect();
        values.sort();
        values
    }

    /// Stores a value. On a busy machine a node may refuse the request, which is then retried.
    pub(super) fn put(&self, number: usize, key: &str, value: &str) {
        let (http, path) = (self.all[number].http, format!("/kv/default/{key}"));
        wait::until("a value to be stored", CHANGE_MAX, || {
            let response = self.send(http, &path, &["-X", "PUT", "-d", value])?;
            match response.status {
                204 => Ok(()),
                status => Err(format!("{status} {}", response.body)),
            }
        });
    }

    pub(super) fn get(&self, number: usize, key: &str) -> String {
        let (http, path) = (self.all[number].http, format!("/kv/default/{key}"));
        wait::until("a value to be read", CHANGE_MAX, || {
            let response = self.send(http, &path, &[])?;
            match response.status {
                503 => Err(response.body),
                _ => Ok(response.body),
            }
        })
    }
}

/// A mock of kubectl that logs its calls, keeps its state in files, and runs `exec` commands locally. Deleting a pod
/// creates the file `deleted`, and returns when the test has removed it.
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
  "get statefulset") field=${5##*.}; [ ! -e "$FAKE/${field%?}" ] || cat "$FAKE/${field%?}" ;;
  "get persistentvolumeclaim") [ ! -e "$FAKE/claims/$3" ] || echo "persistentvolumeclaim/$3" ;;
  "get persistentvolumeclaims") ls "$FAKE/claims" ;;
  "get configmap") [ ! -e "$FAKE/bootstrap" ] || cat "$FAKE/bootstrap" ;;
  "get secret") [ ! -e "$HOME/$3" ] || cat "$HOME/$3" ;;
  "create secret") if [ "$4" = torc-ca ]; then echo ca; else cat; fi >"$HOME/$4" ;;
  "create --filename") cat >/dev/null ;;
  "create configmap") printf %s "${4#--from-literal=pod=}" >"$FAKE/bootstrap" ;;
  "patch configmap") printf none >"$FAKE/bootstrap" ;;
  "apply --filename") [ -s "$3" ] ;;
  "apply --kustomize") [ -s "$3/kustomization.yaml" ]; touch "$FAKE/applied" ;;
  "wait statefulset/torc") for node in $FAKE_NODES; do ready "$node"; done ;;
  "exec torc-"?) export TORC_DATA="$HOME/$2-data"; while [ "$1" != -- ]; do shift; done; shift; exec "$@" ;;
  "scale statefulset")
    [ "$4" = "--current-replicas=$(cat "$FAKE/replicas")" ]
    printf %s "${5#--replicas=}" >"$FAKE/replicas" ;;
  "wait --for=create" | "wait --for=delete" | "wait --for=jsonpath="*) ;;
  "delete pod")
    touch "$FAKE/deleted"
    timeout 180 sh -c 'while [ -e "$FAKE/deleted" ]; do sleep 0.1; done' ;;
  "wait --for=condition=Ready") ready "$FAKE_NEW" ;;
  "delete persistentvolumeclaim") rm "$FAKE/claims/$3" ;;
  *) echo "kubectl was asked for $*" >&2; exit 1 ;;
esac
"#;

impl Pods {
    pub(super) fn install_mock_kubectl(&self) {
        let fake = self.at("fake");
        fs::create_dir_all(fake.join("claims")).expect("a directory");
        fs::write(fake.join("replicas"), "3").expect("write");
        fs::write(fake.join("log"), "").expect("write");
        let annotations = self.set["metadata"]["annotations"].as_object();
        for (name, value) in annotations.into_iter().flatten() {
            fs::write(fake.join(name), value.as_str().expect("text")).expect("write");
        }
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
    pub(super) fn applied_count(&self) -> String {
        let set = fs::read_to_string(self.at("manifests/statefulset.yaml")).expect("read");
        let count = set
            .lines()
            .find_map(|line| line.strip_prefix("  replicas: "));
        count.expect("a count").to_owned()
    }

    pub(super) fn claim(&self, name: &str) -> PathBuf {
        self.at("fake/claims").join(name)
    }

    /// Starts an operator script, with its output in `script.log`.
    pub(super) fn spawn_script(&self, script: &str, arguments: &[&str]) -> Child {
        let log = File::create(self.at("script.log")).expect("a log");
        let nodes: Vec<String> = self.all[..3]
            .iter()
            .map(|pod| pod.http.to_string())
            .collect();
        let mut command = self.command(&self.at("manifests").join(script));
        command
            .args(arguments)
            .env("FAKE", self.at("fake"))
            .env("FAKE_NODES", nodes.join(" "))
            .env("FAKE_NEW", self.all[3].http.to_string())
            .env("TORC_ADMIN_URL", self.all[0].admin.to_string())
            .stdout(log.try_clone().expect("a log"))
            .stderr(log);
        spawn(command)
    }

    /// Waits for a script to exit. Returns whether it succeeded, and its output.
    pub(super) fn wait_script(&self, mut script: Child) -> (bool, String) {
        let printed = || fs::read_to_string(self.at("script.log")).unwrap_or_default();
        let status = wait::until("a script to exit", CHANGE_MAX, || match script.try_wait() {
            Ok(Some(status)) => Ok(status),
            Ok(None) => Err(printed()),
            Err(error) => Err(error.to_string()),
        });
        (status.success(), printed())
    }

    /// Runs a script that must succeed.
    pub(super) fn run_script(&self, script: &str, arguments: &[&str]) {
        let (succeeded, printed) = self.wait_script(self.spawn_script(script, arguments));
        assert!(succeeded, "{printed}");
    }

    /// Waits until a script's kubectl calls make `condition` true.
    pub(super) fn wait_for(&self, what: &str, condition: impl Fn() -> bool) {
        wait::until(what, CHANGE_MAX, || {
            let printed = fs::read_to_string(self.at("script.log")).unwrap_or_default();
            if condition() { Ok(()) } else { Err(printed) }
        });
    }

    /// Runs `bring-up.sh`, and starts all pods at once, as the StatefulSet does.
    pub(super) fn bring_up(&mut self) {
        let ca = self.at("ca").display().to_string();
        let script = self.spawn_script("bring-up.sh", &[&ca]);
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
        let (succeeded, printed) = self.wait_script(self.spawn_script("bring-up.sh", &[&ca]));
        assert!(
            !succeeded && printed.contains("was brought up already"),
            "{printed}"
        );
    }

    pub(super) fn kubectl_calls(&self) -> Vec<String> {
        let log = fs::read_to_string(self.at("fake/log")).expect("a log");
        log.lines().map(str::to_owned).collect()
    }
}
