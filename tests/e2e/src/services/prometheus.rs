//! Prometheus with the configuration and rules of `docker/prometheus`, at shorter intervals.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use tempfile::TempDir;

use super::{Service, docker, program};
use crate::cluster::REQUEST_MAX;
use crate::http::{self, Request};
use crate::{ports, wait};

const NODES_FILE: &str = "nodes.json";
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
        Self::with_speedup(scraped, 1)
    }

    /// Like [`Self::start`], with all durations of the rules divided by `factor`.
    pub fn with_speedup(scraped: &Scraped, factor: u64) -> Self {
        let directory = TempDir::with_prefix("torc-e2e-prometheus-").expect("a directory");
        let into = directory.path();
        let from = docker().join("prometheus");
        let text = fs::read_to_string(from.join("prometheus.yml")).expect("read");
        fs::write(into.join("prometheus.yml"), configuration(&text, scraped)).expect("write");
        write_nodes(into, &scraped.nodes);
        fs::create_dir(into.join("rules")).expect("a directory");
        for path in files("rules") {
            let name = path.file_name().unwrap_or_default();
            let rules = scale_durations(&fs::read_to_string(&path).expect("read"), factor);
            fs::write(into.join("rules").join(name), rules).expect("write");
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

    /// Replaces the scraped nodes, within a few seconds.
    pub fn set_nodes(&self, nodes: &[SocketAddr]) {
        write_nodes(self.directory.path(), nodes);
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

    /// Returns the values of a label in the result of a query.
    pub fn labels(&self, expression: &str, label: &str) -> BTreeSet<String> {
        let path = format!("/api/v1/query?query={}", percent_encode(expression));
        let data = wait::until(expression, START_TIMEOUT, || self.get_data(&path));
        let series = data["result"].as_array().into_iter().flatten();
        series
            .filter_map(|it| Some(it["metric"][label].as_str()?.to_owned()))
            .collect()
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

/// Returns the shipped configuration with only these targets.
fn configuration(text: &str, scraped: &Scraped) -> String {
    let (head, jobs) = text.split_once("scrape_configs:").expect("scrape_configs");
    let mut head = head.to_owned();
    for (name, value) in [
        ("scrape_interval", "5s"),
        ("scrape_timeout", "4s"),
        ("evaluation_interval", "5s"),
    ] {
        let from = format!("{name}: {value}");
        assert!(head.contains(&from), "prometheus.yml has no {from:?}");
        head = head.replace(&from, &format!("{name}: 1s"));
    }
    assert!(jobs.contains("params: {peers: [few]}"), "{jobs}");
    let configs = [
        json!({"job_name": "torc", "params": {"peers": ["few"]}, "file_sd_configs": [{"files": [NODES_FILE], "refresh_interval": "5s"}]}),
        json!({"job_name": "torc-workers", "static_configs": [{"targets": scraped.workers}]}),
        json!({"job_name": "torc-autoscaler", "static_configs": [{"targets": scraped.autoscaler}]}),
    ];
    for name in configs.iter().filter_map(|it| it["job_name"].as_str()) {
        assert!(
            jobs.contains(&format!("job_name: {name}\n")),
            "prometheus.yml has no job {name}"
        );
    }
    format!("{head}scrape_configs: {}\n", json!(configs))
}

fn write_nodes(directory: &Path, nodes: &[SocketAddr]) {
    let new = directory.join("nodes.new");
    fs::write(&new, json!([{"targets": nodes}]).to_string()).expect("write");
    fs::rename(new, directory.join(NODES_FILE)).expect("rename");
}

/// Divides every `for`, range and offset in a rule file by `factor`.
fn scale_durations(rules: &str, factor: u64) -> String {
    let scale = |text: &str| {
        let (number, rest) = text.split_at(text.find(|c: char| !c.is_ascii_digit())?);
        let units = [('s', 1), ('m', 60), ('h', 3_600), ('d', 86_400)];
        let (_, seconds) = units
            .into_iter()
            .find(|(unit, _)| rest.starts_with(*unit))?;
        let millis = number.parse::<u64>().ok()? * seconds * 1_000 / factor;
        Some(format!("{millis}ms{}", &rest[1..]))
    };
    ["for: ", "[", "offset "]
        .into_iter()
        .fold(rules.to_owned(), |text, marker| {
            let parts = text
                .split(marker)
                .map(|it| scale(it).unwrap_or_else(|| it.to_owned()));
            parts.collect::<Vec<_>>().join(marker)
        })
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
