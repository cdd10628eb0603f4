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

/// Returns a shipped file with one replacement.
fn edited(file: &str, from: &str, to: &str) -> String {
    let text = fs::read_to_string(docker().join("nginx").join(file)).expect(file);
    assert!(text.contains(from), "{file} has no {from:?}");
    text.replace(from, to)
}

/// Writes a file of local settings.
fn write_local(directory: &Path, file: &str, text: &str) {
    fs::create_dir_all(directory.join("torc")).expect("a directory");
    fs::write(directory.join("torc").join(file), text).expect("write");
}

fn servers(nodes: &[SocketAddr], options: &str) -> String {
    let lines = nodes.iter().map(|node| format!("server {node} {options};"));
    lines.collect::<Vec<_>>().join("\n")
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
        let file = "torc-console.conf";
        fs::copy(docker().join("nginx").join(file), into.join(file)).expect("copy");
        let listen = edited("plain/listen-console.conf", "9080", &console.to_string());
        write_local(into, "listen-console.conf", &listen);
        write_local(into, "servers-admin.conf", &servers(admins, ""));
        (Self::start_in(directory, "nginx.conf", nodes), console)
    }

    /// Starts nginx with a second server that has these `location` blocks. Returns that server's address too.
    pub fn with_locations(nodes: &[SocketAddr], locations: &str) -> (Self, SocketAddr) {
        let (directory, address) = (temporary_directory(), ports::free());
        let server = format!("server {{ listen {address}; {locations} }}");
        fs::write(directory.path().join("torc-console.conf"), server).expect("write");
        (Self::start_in(directory, "nginx.conf", nodes), address)
    }

    fn start_in(directory: TempDir, config: &'static str, nodes: &[SocketAddr]) -> Self {
        let address = ports::free();
        let into = directory.path();
        // Only the port and the paths that Nginx writes to differ from a host's files.
        for (file, log, stream) in [
            (config, "/var/log/nginx/error.log", "/dev/stderr"),
            ("torc-http.conf", "/var/log/nginx/access.log", "/dev/stdout"),
        ] {
            fs::write(into.join(file), edited(file, log, stream)).expect("write");
        }
        let path = into.display();
        let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
            .map(|kind| format!("{kind}_temp_path {path}/{kind};"));
        let listen = edited("plain/listen-http.conf", "8080", &address.to_string());
        for (file, text) in [
            ("main.conf", format!("pid {path}/nginx.pid;")),
            ("http.conf", temporary.join("\n")),
            ("listen-http.conf", listen),
            (
                "servers.conf",
                servers(nodes, "max_fails=1 fail_timeout=5s"),
            ),
            ("servers-again.conf", servers(nodes, "max_fails=0")),
        ] {
            write_local(into, file, &text);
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
