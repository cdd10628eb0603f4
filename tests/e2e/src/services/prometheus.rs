//! Prometheus with the configuration and rules of `docker/prometheus`, at shorter intervals.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;

use super::{Service, docker, program};
use crate::cluster::REQUEST_MAX;
use crate::http::{self, Request};
use crate::{ports, wait};

const START_TIMEOUT: Duration = Duration::from_secs(60);

/// The scrape targets that replace the Compose services.
#[derive(Clone, Debug, Default)]
pub struct Scraped {
    /// Admin addresses of nodes.
    pub nodes: Vec<SocketAddr>,
    /// Workers.
    pub workers: Vec<SocketAddr>,
    /// The autoscaler.
    pub autoscaler: Vec<SocketAddr>,
}

/// One Prometheus.
#[derive(Debug)]
pub struct Prometheus {
    /// The listen address.
    pub address: SocketAddr,
    service: Service,
    directory: TempDir,
}

impl Prometheus {
    /// Starts it and waits until it is ready.
    pub fn start(scraped: &Scraped) -> Self {
        let directory = TempDir::with_prefix("torc-e2e-prometheus-").expect("a directory");
        let into = directory.path();
        let from = docker().join("prometheus");
        let text = fs::read_to_string(from.join("prometheus.yml")).expect("read");
        fs::write(into.join("prometheus.yml"), configuration(text, scraped)).expect("write");
        fs::create_dir(into.join("rules")).expect("a directory");
        for path in files("rules") {
            let name = path.file_name().unwrap_or_default();
            fs::copy(&path, into.join("rules").join(name)).expect("copy");
        }
        let address = ports::free();
        let started = Self {
            address,
            service: launch(address, into),
            directory,
        };
        started.wait();
        started
    }

    /// SIGKILL.
    pub fn kill(&mut self) {
        self.service.kill();
    }

    /// Starts it again on its old data.
    pub fn restart(&mut self) {
        self.service = launch(self.address, self.directory.path());
        self.wait();
    }

    fn wait(&self) {
        wait::until(
            "prometheus to be ready",
            START_TIMEOUT,
            || match http::send(self.address, &Request::get("/-/ready"), REQUEST_MAX) {
                Ok(response) if response.status == 200 => Ok(()),
                Ok(response) => Err(response.status.to_string()),
                Err(error) => Err(error.to_string()),
            },
        );
    }

    fn get_data(&self, path: &str) -> Result<Value, String> {
        let response = http::send(self.address, &Request::get(path), REQUEST_MAX)
            .map_err(|error| error.to_string())?;
        let body = response.json();
        if body["status"] == "success" {
            Ok(body["data"].clone())
        } else {
            Err(format!("{} {}", response.status, response.text()))
        }
    }

    /// Checks that a query returns at least one number.
    ///
    /// # Errors
    /// Describes the result otherwise.
    pub fn finds(&self, expression: &str) -> Result<(), String> {
        let data = self.get_data(&format!(
            "/api/v1/query?query={}",
            percent_encode(expression)
        ))?;
        let found = data["result"].as_array().map_or(&[][..], Vec::as_slice);
        let numbers = found.iter().filter(|series| {
            series["value"][1]
                .as_str()
                .and_then(|value| value.parse::<f64>().ok())
                .is_some_and(|value| !value.is_nan())
        });
        match (found.len(), numbers.count()) {
            (0, _) => Err("nothing".to_owned()),
            (series, 0) => Err(format!("{series} series, none of them a number")),
            _ => Ok(()),
        }
    }

    /// All rules, as the API shows them.
    pub fn rules(&self) -> Vec<Value> {
        let data = self.get_data("/api/v1/rules").expect("the rules");
        let groups = data["groups"].as_array().expect("groups");
        groups
            .iter()
            .flat_map(|group| group["rules"].as_array().expect("rules").clone())
            .collect()
    }
}

/// The files of a directory of `docker/prometheus`.
pub fn files(directory: &str) -> Vec<PathBuf> {
    let directory = docker().join("prometheus").join(directory);
    let entries =
        fs::read_dir(&directory).unwrap_or_else(|error| panic!("{}: {error}", directory.display()));
    let all: Vec<_> = entries
        .map(|entry| entry.expect("an entry").path())
        .collect();
    assert!(!all.is_empty(), "{} is empty", directory.display());
    all
}

fn configuration(mut text: String, scraped: &Scraped) -> String {
    let targets = |all: &[SocketAddr]| {
        let all: Vec<_> = all.iter().map(|one| format!("\"{one}\"")).collect();
        format!("[{}]", all.join(", "))
    };
    for (from, to) in [
        (
            "[node-1:9081, node-2:9081, node-3:9081]",
            targets(&scraped.nodes),
        ),
        ("[worker-1:9181, worker-2:9181]", targets(&scraped.workers)),
        ("[autoscaler:9182]", targets(&scraped.autoscaler)),
        ("scrape_interval: 5s", "scrape_interval: 1s".to_owned()),
        ("scrape_timeout: 4s", "scrape_timeout: 1s".to_owned()),
        (
            "evaluation_interval: 5s",
            "evaluation_interval: 1s".to_owned(),
        ),
    ] {
        assert!(text.contains(from), "prometheus.yml has no {from:?}");
        text = text.replace(from, &to);
    }
    text
}

fn launch(address: SocketAddr, directory: &Path) -> Service {
    let mut prometheus = Command::new(program("prometheus"));
    let path = |name: &str| directory.join(name).display().to_string();
    prometheus.args([
        format!("--config.file={}", path("prometheus.yml")),
        format!("--storage.tsdb.path={}", path("data")),
        format!("--web.listen-address={address}"),
    ]);
    Service::start("prometheus", directory, &prometheus)
}

fn percent_encode(text: &str) -> String {
    let all: Vec<_> = text.bytes().map(|byte| format!("%{byte:02X}")).collect();
    all.concat()
}
