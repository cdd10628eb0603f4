//! RabbitMQ: one broker, or a cluster of them on this machine.

use std::fmt::Write as _;
use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use super::{SERVICE_MAX, Service, program};
use crate::{ports, wait};

/// The Debian package's scripts. Those in `sbin` require the system's own user and directories.
const SCRIPTS: &str = "/usr/lib/rabbitmq/bin";

/// Returns a script of the Debian package, or of the installation in `RABBITMQ_SCRIPTS`.
fn script(name: &str) -> Command {
    let directory = std::env::var_os("RABBITMQ_SCRIPTS").unwrap_or_else(|| SCRIPTS.into());
    // Linux shares the CPU between sessions first. As one of the tests' many threads, a broker can take minutes to start.
    let mut command = Command::new("setsid");
    command.arg(Path::new(&directory).join(name));
    command
}

/// Brokers and their Erlang name server (epmd).
#[derive(Debug)]
pub struct Rabbit {
    directory: TempDir,
    epmd: SocketAddr,
    brokers: Vec<Broker>,
    settings: String,
    // Dropped after the brokers.
    _name_server: Service,
}

#[derive(Debug)]
struct Broker {
    name: String,
    address: SocketAddr,
    distribution: SocketAddr,
    service: Option<Service>,
}

impl Rabbit {
    /// `count` brokers; more than one form a cluster. Waits until all accept connections.
    pub fn start(count: usize) -> Self {
        Self::with_settings(count, "")
    }

    /// Like [`Self::start`], with further lines of `rabbitmq.conf`.
    pub fn with_settings(count: usize, settings: &str) -> Self {
        let directory = TempDir::with_prefix("torc-rabbit-")
            .unwrap_or_else(|error| panic!("create a directory for RabbitMQ: {error}"));
        let epmd = ports::free();
        let mut name_server = Command::new(program("epmd"));
        name_server.args(["-address", "127.0.0.1", "-port", &epmd.port().to_string()]);
        let name_server = Service::start("epmd", directory.path(), &name_server);
        // The brokers of a cluster must share the cookie, and Erlang requires it to be private.
        let cookie = directory.path().join(".erlang.cookie");
        write_private(&cookie, "torcendtoendtests");
        let brokers = (1..=count)
            .map(|at| Broker {
                name: format!("torc{at}@localhost"),
                address: ports::free(),
                distribution: ports::free(),
                service: None,
            })
            .collect();
        let mut rabbit = Self {
            directory,
            epmd,
            brokers,
            settings: settings.to_owned(),
            _name_server: name_server,
        };
        for at in 0..count {
            rabbit.launch(at);
        }
        for at in 0..count {
            rabbit.wait(at);
        }
        rabbit
    }

    /// Returns the brokers' addresses, for the setting `queue.brokers`.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.brokers.iter().map(|broker| broker.address).collect()
    }

    /// Restarts a stopped broker on its old data, and waits until it accepts connections.
    pub fn restart(&mut self, at: usize) {
        self.launch(at);
        self.wait(at);
    }

    /// Shuts a broker down gracefully.
    ///
    /// RabbitMQ 3.10 persists a broker's list of quorum queues only after some minutes. A single broker that is
    /// killed before then restarts with queues that never elect a leader.
    pub fn stop(&mut self, at: usize) {
        if let Some(mut service) = self.brokers[at].service.take() {
            service.stop();
        }
    }

    /// Kills a broker. For a single broker, see [`Self::stop`].
    pub fn kill(&mut self, at: usize) {
        if let Some(mut service) = self.brokers[at].service.take() {
            service.kill();
        }
    }

    /// Runs `rabbitmqctl WORDS` against a broker, and returns its output.
    pub fn control(&self, at: usize, words: &str) -> String {
        let mut command = script("rabbitmqctl");
        self.environment(&mut command, at);
        command.env("RABBITMQ_CTL_ERL_ARGS", "+S 1:1 +sbwt none");
        command
            .args(["-n", &self.brokers[at].name])
            .args(words.split(' '));
        let output = command.output().expect("rabbitmqctl runs");
        assert!(output.status.success(), "rabbitmqctl {words}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    fn launch(&mut self, at: usize) {
        let config = self.config(at);
        let mut command = script("rabbitmq-server");
        self.environment(&mut command, at);
        // Makes the script exec the broker, so that there is only one process to stop.
        command.env("RUNNING_UNDER_SYSTEMD", "true");
        command.env("RABBITMQ_CONFIG_FILE", config);
        let name = self.brokers[at].name.clone();
        let service = Service::start(&name, self.directory.path(), &command);
        self.brokers[at].service = Some(service);
    }

    fn wait(&self, at: usize) {
        let broker = &self.brokers[at];
        wait::until(&broker.name, SERVICE_MAX, || {
            TcpStream::connect(broker.address).map(drop)
        });
    }

    fn config(&self, at: usize) -> PathBuf {
        let broker = &self.brokers[at];
        let mut text = format!(
            "listeners.tcp.1 = {}\nlog.console = true\nlog.console.level = warning\n\
             disk_free_limit.absolute = 50MB\n{}\n",
            broker.address, self.settings
        );
        if self.brokers.len() > 1 {
            text += "cluster_formation.peer_discovery_backend = classic_config\n";
            for (number, other) in self.brokers.iter().enumerate() {
                let _ = writeln!(
                    text,
                    "cluster_formation.classic_config.nodes.{} = {}",
                    number + 1,
                    other.name
                );
            }
        }
        let path = self.directory.path().join(format!("rabbit-{at}.conf"));
        fs::write(&path, text).unwrap_or_else(|error| panic!("write {}: {error}", path.display()));
        path
    }

    fn environment(&self, command: &mut Command, at: usize) {
        let (broker, directory) = (&self.brokers[at], self.directory.path());
        command
            .env("HOME", directory)
            .env("ERL_EPMD_PORT", self.epmd.port().to_string())
            .env("ERL_EPMD_ADDRESS", "127.0.0.1")
            .env("RABBITMQ_NODENAME", &broker.name)
            .env("RABBITMQ_DIST_PORT", broker.distribution.port().to_string())
            .env("RABBITMQ_MNESIA_BASE", directory.join("mnesia"))
            .env("RABBITMQ_LOG_BASE", directory.join("log"))
            .env("RABBITMQ_LOGS", "-")
            .env("RABBITMQ_GENERATED_CONFIG_DIR", directory.join("generated"))
            .env("RABBITMQ_ENABLED_PLUGINS_FILE", directory.join("plugins"))
            .env("RABBITMQ_CONF_ENV_FILE", directory.join("none"))
            .env("RABBITMQ_PID_FILE", directory.join(format!("{at}.pid")))
            // Busy-waiting schedulers would take CPU time from the processes under test.
            .env(
                "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS",
                "+S 1:1 +sbwt none +sbwtdcpu none +sbwtdio none",
            );
    }
}

fn write_private(path: &Path, text: &str) {
    use std::os::unix::fs::PermissionsExt as _;
    fs::write(path, text)
        .and_then(|()| fs::set_permissions(path, fs::Permissions::from_mode(0o400)))
        .unwrap_or_else(|error| panic!("write {}: {error}", path.display()));
}
