//! torc's auxiliary processes: workers and the autoscaler.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use super::{SERVICE_MAX, Service};
use crate::cluster::REQUEST_MAX;
use crate::http::{self, Request};
use crate::process::torc;
use crate::{ports, wait};

/// One `torc worker`.
#[derive(Debug)]
pub struct Worker {
    /// The address of its health and metrics endpoints.
    pub http: SocketAddr,
    /// The process.
    pub service: Service,
}

impl Worker {
    /// Starts a worker on a free port, and waits until it consumes messages.
    pub fn start(directory: &Path, config: &str, nodes: &[SocketAddr], arguments: &[&str]) -> Self {
        let worker = Self::launch(ports::free(), directory, config, nodes, arguments);
        worker.wait_ready();
        worker
    }

    /// Starts a worker with that `torc.toml` and further arguments for these nodes.
    pub fn launch(
        http: SocketAddr,
        directory: &Path,
        config: &str,
        nodes: &[SocketAddr],
        arguments: &[&str],
    ) -> Self {
        let name = format!("worker-{}", http.port());
        let path = directory.join(format!("{name}.toml"));
        fs::write(&path, config)
            .unwrap_or_else(|error| panic!("write {}: {error}", path.display()));
        let mut command = torc(directory);
        command.args(["worker", "--http", &http.to_string()]);
        command
            .args(["--node", &comma_separated(nodes)])
            .args(arguments);
        command.arg("--config").arg(&path);
        Self {
            http,
            service: Service::start(&name, directory, &command),
        }
    }

    /// Waits until the worker consumes messages.
    pub fn wait_ready(&self) {
        wait_ready("the worker", self.http);
    }

    /// Returns the value of the series whose line starts with `series`.
    pub fn metric(&self, series: &str) -> u64 {
        let response = http::send(self.http, &Request::get("/metrics"), REQUEST_MAX);
        let text = response.map(|response| response.text()).unwrap_or_default();
        text.lines()
            .find_map(|line| line.strip_prefix(series)?.trim().parse().ok())
            .unwrap_or_else(|| panic!("no {series} in {text}"))
    }
}

/// One `torc autoscale --dry-run`.
#[derive(Debug)]
pub struct Autoscaler {
    /// The address of its health and metrics endpoints.
    pub http: SocketAddr,
    /// The process.
    pub service: Service,
}

impl Autoscaler {
    /// Starts an autoscaler that only reports its decisions.
    pub fn launch(
        http: SocketAddr,
        directory: &Path,
        admins: &[SocketAddr],
        prometheus: SocketAddr,
    ) -> Self {
        let mut command = torc(directory);
        command
            .args(["autoscale", "--dry-run", "--interval", "1s"])
            .args(["--docker", "/nonexistent"])
            .args(["--http", &http.to_string()])
            .args(["--prometheus", &prometheus.to_string()])
            .args(["--admin", &comma_separated(admins)]);
        Self {
            http,
            service: Service::start(&format!("autoscaler-{}", http.port()), directory, &command),
        }
    }

    /// Waits until it reaches Prometheus and a node.
    pub fn wait_ready(&self) {
        wait_ready("the autoscaler", self.http);
    }

    /// Waits until it reports that it is not ready, with a message that contains `reason`.
    pub fn wait_down(&self, reason: &str) {
        wait::until("the autoscaler to become unready", SERVICE_MAX, || {
            let response = http::send(self.http, &Request::get("/health/ready"), REQUEST_MAX)
                .map_err(|error| error.to_string())?;
            if response.status == 503 && response.text().contains(reason) {
                Ok(())
            } else {
                Err(response.text())
            }
        });
    }
}

fn comma_separated(addresses: &[SocketAddr]) -> String {
    let all: Vec<_> = addresses.iter().map(ToString::to_string).collect();
    all.join(",")
}

fn wait_ready(what: &str, http: SocketAddr) {
    wait::until(
        &format!("{what} to be ready"),
        SERVICE_MAX,
        || match http::send(http, &Request::get("/health/ready"), REQUEST_MAX) {
            Ok(response) if response.status == 200 => Ok(()),
            Ok(response) => Err(response.text()),
            Err(error) => Err(error.to_string()),
        },
    );
}
