//! Nginx with the configuration of `docker/nginx`.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use tempfile::TempDir;

use super::{Service, docker, program};
use crate::http::{self, Request, Response};
use crate::{ports, wait};

const START_TIMEOUT: Duration = Duration::from_secs(20);
/// Longer than nginx's own maximum wait for a quick read: three attempts of 5 s.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Both configurations.
pub const BOTH: [&str; 2] = ["nginx.conf", "nginx-hash.conf"];

/// One Nginx.
#[derive(Debug)]
pub struct Proxy {
    /// The listen address.
    pub address: SocketAddr,
    config: &'static str,
    service: Service,
    directory: TempDir,
}

fn replace_required(text: &str, from: &str, to: &str) -> String {
    assert!(text.contains(from), "the configuration has no {from:?}");
    text.replace(from, to)
}

fn temporary_directory() -> TempDir {
    TempDir::with_prefix("torc-e2e-nginx-").expect("a directory")
}

impl Proxy {
    /// Starts nginx in front of these nodes, with `nginx.conf` or `nginx-hash.conf`.
    pub fn start(config: &'static str, nodes: &[SocketAddr]) -> Self {
        Self::start_in(temporary_directory(), config, nodes)
    }

    /// Starts nginx as in Compose, with a second port for the admin listeners. Returns that port's address too.
    pub fn with_console(nodes: &[SocketAddr], admins: &[SocketAddr]) -> (Self, SocketAddr) {
        let (directory, console) = (temporary_directory(), ports::free());
        let into = directory.path();
        let text = fs::read_to_string(docker().join("nginx/torc-console.conf")).expect("read");
        let text = replace_required(&text, "/tmp/torc", &into.display().to_string());
        let text = replace_required(&text, "listen 9080", &format!("listen {console}"));
        fs::write(into.join("torc-console.conf"), text).expect("write");
        let servers: Vec<_> = admins.iter().map(|it| format!("server {it};")).collect();
        fs::write(into.join("servers-admin.conf"), servers.join("\n")).expect("write");
        (Self::start_in(directory, "nginx.conf", nodes), console)
    }

    fn start_in(directory: TempDir, config: &'static str, nodes: &[SocketAddr]) -> Self {
        let address = ports::free();
        let source = docker().join("nginx");
        let into = directory.path();
        let read =
            |name: &str| fs::read_to_string(source.join(name)).expect("read a configuration");
        // Only the port and the directory differ from the shipped files.
        let tmp = format!("{}/", into.display());
        let main = replace_required(&read(config), "/tmp/", &tmp);
        let http = replace_required(&read("torc-http.conf"), "/tmp/", &tmp);
        let http = replace_required(&http, "listen 8080", &format!("listen {address}"));
        fs::write(into.join(config), main).expect("write");
        fs::write(into.join("torc-http.conf"), http).expect("write");
        fs::create_dir(into.join("torc")).expect("a directory");
        for (file, rule) in [
            ("servers.conf", "max_fails=1 fail_timeout=5s"),
            ("servers-again.conf", "max_fails=0"),
        ] {
            let servers: Vec<_> = nodes
                .iter()
                .map(|node| format!("server {node} {rule};"))
                .collect();
            fs::write(into.join("torc").join(file), servers.join("\n")).expect("write");
        }
        let service = launch(config, into);
        let proxy = Self {
            address,
            config,
            service,
            directory,
        };
        proxy.wait();
        proxy
    }

    /// Restarts nginx at the same address, after [`Self::kill`].
    pub fn restart(&mut self) {
        self.service = launch(self.config, self.directory.path());
        self.wait();
    }

    fn wait(&self) {
        wait::until("nginx to respond", START_TIMEOUT, || {
            match self.try_ask(&Request::get("/nginx/health")) {
                Ok(response) if response.status == 200 => Ok(()),
                Ok(response) => Err(response.status.to_string()),
                Err(error) => Err(error),
            }
        });
    }

    /// Kills nginx and its workers.
    pub fn kill(&mut self) {
        self.service.kill();
    }

    /// Sends one request on a new connection.
    ///
    /// # Errors
    /// If there is no response.
    pub fn try_ask(&self, request: &Request) -> Result<Response, String> {
        http::send(self.address, request, RESPONSE_TIMEOUT).map_err(|error| error.to_string())
    }

    /// Like [`Self::try_ask`], but panics if there is no response.
    #[track_caller]
    pub fn ask(&self, request: &Request) -> Response {
        self.try_ask(request)
            .unwrap_or_else(|error| panic!("{} {}: {error}", request.method(), request.target()))
    }

    /// The access log's lines, parsed.
    pub fn access_log(&self) -> Vec<serde_json::Value> {
        self.service
            .log()
            .lines()
            .filter_map(|line| serde_json::from_str(line).ok())
            .collect()
    }

    /// Both logs, as text.
    pub fn log(&self) -> String {
        self.service.log()
    }

    /// Shuts nginx down gracefully.
    pub fn stop(mut self) {
        self.service.stop();
    }
}

fn launch(config: &str, directory: &Path) -> Service {
    let mut nginx = Command::new(program("nginx"));
    nginx
        .args(["-e", "stderr", "-c"])
        .arg(directory.join(config));
    // As root, nginx would run its workers as a user who cannot enter the directory.
    let root = if fs::metadata(directory).is_ok_and(|directory| directory.uid() == 0) {
        "user root; "
    } else {
        ""
    };
    nginx.args(["-g", &format!("daemon off; {root}")]);
    Service::start(config, directory, &nginx)
}
