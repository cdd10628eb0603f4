//! The platform in `docker/compose.yaml`, started and stopped by the scripts behind `make up` and `make down`.

use std::fs::File;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::{env, fs, thread};

use serde_json::Value;
use torc_e2e::{binary, ports};

use super::super::shell::{root, sh};

/// A major version of Compose. Users may have either.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Compose {
    /// docker-compose 1.29, which Debian packages.
    One,
    /// The docker plugin, version 2 or later: either the installed one or the one that `scripts/compose.sh` downloaded.
    Two,
}

impl Compose {
    /// Returns the versions installed on this machine.
    pub(crate) fn all() -> Vec<Self> {
        let all: Vec<_> = [Self::Two, Self::One]
            .into_iter()
            .filter(|compose| compose.is_installed())
            .collect();
        assert!(!all.is_empty(), "no Compose: run scripts/services.sh");
        all
    }

    /// Returns this version if it is installed, or else the other one. The long run swaps the versions, so that
    /// the core profile is tested with both.
    pub(crate) fn or_other(mut self) -> Self {
        if torc_e2e::workload::is_long() {
            self = match self {
                Self::One => Self::Two,
                Self::Two => Self::One,
            };
        }
        let all = Self::all();
        if all.contains(&self) {
            return self;
        }
        eprintln!("SKIPPED: Compose version {self:?} is not installed; using the other");
        all[0]
    }

    fn is_installed(self) -> bool {
        let mut command = self.command();
        let response = command.arg("version").output();
        response.is_ok_and(|output| output.status.success())
    }

    /// Returns the Compose command, without arguments.
    pub(crate) fn command(self) -> Command {
        let mut command = match self {
            Self::One => Command::new("docker-compose"),
            Self::Two => {
                let mut command = Command::new("docker");
                command.arg("compose");
                command
            }
        };
        command.envs(self.variables());
        command
    }

    /// Returns the environment variables that make the scripts use this version.
    fn variables(self) -> Vec<(&'static str, String)> {
        match self {
            Self::One => vec![("TORC_COMPOSE", "1".to_owned())],
            Self::Two => {
                let mut variables = vec![("TORC_COMPOSE", "2".to_owned())];
                if let Some(fetched) = fetched() {
                    variables.push(("DOCKER_CONFIG", fetched.display().to_string()));
                }
                variables
            }
        }
    }
}

/// Returns the directory where `scripts/compose.sh` installed the plugin.
fn fetched() -> Option<PathBuf> {
    let cache = env::var_os("TORC_CACHE_DIR")
        .map(PathBuf::from)
        .or_else(|| {
            let user_cache = env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
            let base =
                user_cache.or_else(|| Some(PathBuf::from(env::var_os("HOME")?).join(".cache")))?;
            Some(base.join("torc"))
        })?;
    let folder = cache.join("compose");
    let plugin = folder.join("cli-plugins/docker-compose");
    plugin.is_file().then_some(folder)
}

/// A separate image name, so that the tests do not affect a user's own platform.
pub(super) const IMAGE: &str = "torc:e2e";

pub(crate) fn docker_folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docker")
}

/// Returns whether a Docker engine is available. Without one, the test is skipped. With `CI=true` it fails instead,
/// unless `TORC_WITHOUT_DOCKER=1` is set.
pub(crate) fn has_engine() -> bool {
    if env::var("TORC_WITHOUT_DOCKER").is_ok_and(|value| value == "1") {
        eprintln!("SKIPPED: TORC_WITHOUT_DOCKER=1 is set");
        return false;
    }
    let reason = match Command::new("docker").arg("info").output() {
        Ok(output) if output.status.success() => return true,
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Err(error) => error.to_string(),
    };
    torc_e2e::skip(&format!("no Docker engine: {reason}"));
    false
}

#[track_caller]
pub(crate) fn succeed(command: &mut Command) -> String {
    let output: Output = command
        .output()
        .unwrap_or_else(|error| panic!("run {command:?}: {error}"));
    let out = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(
        output.status.success(),
        "{command:?} exited with {}\n{out}{}",
        output.status,
        String::from_utf8_lossy(&output.stderr)
    );
    out
}

#[track_caller]
pub(crate) fn docker(arguments: &[&str]) -> String {
    succeed(Command::new("docker").args(arguments))
}

pub(crate) struct Stack {
    project: String,
    pub(crate) compose: Compose,
    pub(crate) http: SocketAddr,
    pub(crate) console: SocketAddr,
    pub(crate) prometheus: SocketAddr,
    grafana: SocketAddr,
    side_net: String,
    /// Extra environment variables for the scripts.
    pub(crate) variables: Vec<(&'static str, &'static str)>,
    down: bool,
    /// The output of the final `make down`.
    down_output: String,
    /// Stacks share the image and `docker/build`, so only one exists at a time.
    _lock: File,
}

impl Stack {
    pub(crate) fn new(compose: Compose) -> Self {
        let lock = File::open(docker_folder().join("compose.yaml")).expect("compose.yaml");
        lock.lock().expect("wait for the other stack");
        let http = ports::free();
        Self {
            // A unique name, so that a test never reuses the cluster that a failed test left behind.
            project: format!("torc-e2e-{}-{}", std::process::id(), http.port()),
            compose,
            http,
            console: ports::free(),
            prometheus: ports::free(),
            grafana: ports::free(),
            side_net: super::subnet::free(http.port()),
            variables: Vec::new(),
            down: false,
            down_output: String::new(),
            _lock: lock,
        }
    }

    /// Returns a command that runs lines of the manual in the checkout, with this stack's names and ports. They use the
    /// binary under test, and contact no registry.
    pub(crate) fn documented(&self, lines: &str) -> Command {
        let separator = if self.compose == Compose::One {
            '_'
        } else {
            '-'
        };
        let mut lines = lines
            .replace("127.0.0.1:8080", &self.http.to_string())
            .replace("127.0.0.1:9090", &self.prometheus.to_string())
            .replace("torc-ca.pem", &format!("{}-ca.pem", self.project))
            .replace("curl ", "curl -fsS -m 60 --noproxy '*' ");
        for node in ["node-1", "node-2", "node-3"] {
            let container = format!("{}{separator}{node}{separator}1", self.project);
            lines = lines.replace(&format!("torc-{node}-1"), &container);
        }
        let mut command = sh(&root(), &lines);
        for (variable, _) in env::vars_os() {
            if variable.to_string_lossy().starts_with("TORC_") {
                command.env_remove(variable);
            }
        }
        if let Some(cache) = env::var_os("TORC_CACHE_DIR") {
            command.env("TORC_CACHE_DIR", cache);
        }
        command
            .envs(self.variables.iter().copied())
            .envs(self.compose.variables())
            .env("COMPOSE_PROJECT_NAME", &self.project)
            .env("TORC_IMAGE", IMAGE)
            .env("TORC_HTTP_PORT", self.http.port().to_string())
            .env("TORC_CONSOLE_PORT", self.console.port().to_string())
            .env("TORC_PROMETHEUS_PORT", self.prometheus.port().to_string())
            .env("TORC_GRAFANA_PORT", self.grafana.port().to_string())
            .env("TORC_SIDE_NET", &self.side_net)
            .env("TORC_OFFLINE", "1")
            .env("TORC_BIN", binary::torc())
            .env_remove("MAKEFLAGS");
        command
    }

    /// Runs `make up PROFILE=...`, and returns its output.
    #[track_caller]
    pub(crate) fn up(&self, profile: &str) -> String {
        succeed(&mut self.documented(&format!("make up PROFILE={profile}")))
    }

    /// Runs `make down`, which keeps the data.
    #[track_caller]
    pub(crate) fn stop(&self) {
        succeed(&mut self.documented("make down"));
    }

    /// Runs `make down DATA=1`.
    #[track_caller]
    pub(crate) fn down(&mut self) {
        self.down = true;
        self.down_output = succeed(&mut self.documented("make down DATA=1"));
    }

    /// Returns the project's containers, volumes and networks, including those that the autoscaler added. Omits an
    /// empty network that the engine wrongly counts as in use, which `make down` has reported.
    pub(crate) fn resources(&self) -> Vec<String> {
        let compose_label = format!("label=com.docker.compose.project={}", self.project);
        let mut resources = self.added();
        let lists: [&[&str]; 3] = [
            &["ps", "-a", "--format", "container {{.Names}}"],
            &["volume", "ls", "--format", "volume {{.Name}}"],
            &["network", "ls", "--format", "network {{.Name}}"],
        ];
        resources.extend(lists.iter().flat_map(|list| {
            let text = docker(&[list, &["--filter", compose_label.as_str()][..]].concat());
            text.lines().map(str::to_owned).collect::<Vec<_>>()
        }));
        resources.retain(|resource| !self.down_output.contains(&format!("kept the {resource}:")));
        resources
    }

    /// Returns the containers and volumes that the autoscaler has added.
    pub(crate) fn added(&self) -> Vec<String> {
        let label = format!("label=torc.project={}", self.project);
        let lists: [&[&str]; 2] = [
            &["ps", "-a", "--format", "container {{.Names}}"],
            &["volume", "ls", "--format", "volume {{.Name}}"],
        ];
        lists
            .iter()
            .flat_map(|list| {
                let text = docker(&[list, &["--filter", label.as_str()][..]].concat());
                text.lines().map(str::to_owned).collect::<Vec<_>>()
            })
            .collect()
    }

    /// Returns the name of a service's container.
    pub(crate) fn container(&self, service: &str) -> String {
        let name = self.names(service, "--all");
        assert_eq!(name.lines().count(), 1, "containers of {service}: {name:?}");
        name.trim().to_owned()
    }

    /// Returns the name of a service's container, if it is running.
    pub(crate) fn running(&self, service: &str) -> Option<String> {
        let names = self.names(service, "--filter=status=running");
        names.lines().next().map(str::to_owned)
    }

    /// Lists a service's containers, using a label that both versions of Compose set.
    fn names(&self, service: &str, selection: &str) -> String {
        let project = format!("--filter=label=com.docker.compose.project={}", self.project);
        let label = format!("--filter=label=com.docker.compose.service={service}");
        docker(&["ps", selection, &project, &label, "--format={{.Names}}"])
    }

    /// Returns `docker inspect` of every container.
    pub(crate) fn inspect(&self) -> Vec<Value> {
        let label = format!("label=com.docker.compose.project={}", self.project);
        let ids = docker(&["ps", "-aq", "--filter", &label]);
        let mut arguments = vec!["inspect"];
        arguments.extend(ids.split_whitespace());
        let all: Value = serde_json::from_str(&docker(&arguments)).expect("docker prints JSON");
        all.as_array().expect("a list").clone()
    }
}

impl Drop for Stack {
    fn drop(&mut self) {
        if thread::panicking() {
            for container in self
                .resources()
                .iter()
                .filter_map(|resource| resource.strip_prefix("container "))
            {
                let log = Command::new("docker")
                    .args(["logs", "--tail", "15", container])
                    .output();
                let log = log
                    .map(|log| [log.stdout, log.stderr].concat())
                    .unwrap_or_default();
                let state = Command::new("docker")
                    .args(["inspect", "--format", "{{json .State}}", container])
                    .output()
                    .map(|output| output.stdout)
                    .unwrap_or_default();
                eprintln!(
                    "---- {container}: {}{}",
                    String::from_utf8_lossy(&state),
                    String::from_utf8_lossy(&log)
                );
            }
        }
        if !self.down {
            let result = self.documented("make down DATA=1").output();
            if !result.is_ok_and(|output| output.status.success()) {
                eprintln!("the platform {} could not be taken down", self.project);
            }
        }
        // The parent layers stay in the build cache.
        let _ = Command::new("docker")
            .args(["rmi", "--no-prune", IMAGE])
            .output();
        let _ = fs::remove_file(docker_folder().join("build/torc"));
    }
}
