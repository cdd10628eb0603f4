//! Import, export, backup and restore, with real nodes.

mod backup;
mod batch;
mod disaster;
mod import;
mod interruptions;
mod mirror;
mod partial;
mod proxy;
mod restore;
mod s3;
mod siblings;
mod snapshots;

use std::collections::BTreeMap;
use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rand::rngs::StdRng;
use rand::{RngCore as _, SeedableRng as _};
use serde_json::{Value, json};
use torc_e2e::cluster::{Cluster, Node, Options};
use torc_e2e::http::{self, Request};
use torc_e2e::{process, wait};

const TIMEOUT: Duration = Duration::from_secs(120);

/// A process that is killed when dropped.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn files(path: &Path) -> Vec<PathBuf> {
    match fs::read_dir(path) {
        Ok(entries) => entries
            .flatten()
            .flat_map(|entry| files(&entry.path()))
            .collect(),
        Err(_) => path
            .is_file()
            .then(|| path.to_owned())
            .into_iter()
            .collect(),
    }
}

fn start(size: usize) -> Cluster {
    // Every listing visits every partition.
    let config = Some("partition_bits = 5\n".to_owned());
    Cluster::start(
        size,
        Options {
            config,
            ..Options::default()
        },
    )
}

/// Returns `torc` with these space-separated arguments, for this cluster and in its directory.
fn torc(cluster: &Cluster, arguments: &str) -> Command {
    let join = |address: fn(&Node) -> String| {
        cluster
            .nodes
            .iter()
            .map(address)
            .collect::<Vec<_>>()
            .join(",")
    };
    let mut command = process::torc(cluster.folder());
    command
        .args(arguments.split(' '))
        .current_dir(cluster.folder())
        .env_clear()
        .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
        .env("HOME", cluster.folder())
        .env("TORC_NODE_URL", join(|node| node.http.to_string()))
        .env("TORC_ADMIN_URL", join(|node| node.admin.to_string()))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

/// Runs a command that must succeed, and returns its output.
#[track_caller]
fn pipe(command: Command, input: &str) -> String {
    let mut child = process::spawn(command);
    child
        .stdin
        .take()
        .expect("a pipe")
        .write_all(input.as_bytes())
        .expect("write");
    let output = child.wait_with_output().expect("wait");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).expect("text")
}

#[track_caller]
fn ok(cluster: &Cluster, arguments: &str) -> String {
    pipe(torc(cluster, arguments), "")
}

#[track_caller]
fn report(cluster: &Cluster, arguments: &str) -> Value {
    serde_json::from_str(&ok(cluster, &format!("{arguments} --output json"))).expect("JSON")
}

#[track_caller]
fn fails(cluster: &Cluster, arguments: &str, cause: &str) {
    let output = torc(cluster, arguments).output().expect("run");
    assert!(matches!(output.status.code(), Some(1 | 2)), "{output:?}");
    assert!(
        String::from_utf8_lossy(&output.stderr).contains(cause),
        "no `{cause}` in {output:?}"
    );
}

#[track_caller]
fn warns(cluster: &Cluster, arguments: &str, warning: &str) {
    let output = torc(cluster, arguments).output().expect("run");
    assert!(output.status.success(), "{output:?}");
    assert!(
        String::from_utf8_lossy(&output.stderr).contains(warning),
        "no `{warning}` in {output:?}"
    );
}

/// Returns the sorted lines of an export.
#[track_caller]
fn export(cluster: &Cluster, bucket: &str) -> Vec<String> {
    let mut lines: Vec<String> = ok(cluster, &format!("export -b {bucket}"))
        .lines()
        .map(str::to_owned)
        .collect();
    lines.sort();
    lines
}

/// Sends a batch, and retries the lines that fail with 503.
fn batch(node: &Node, bucket: &str, lines: &[Value]) -> Vec<Value> {
    let mut replies = BTreeMap::new();
    wait::until("a batch to succeed", TIMEOUT, || {
        let pending: Vec<usize> = (0..lines.len())
            .filter(|at| !replies.contains_key(at))
            .collect();
        let body: Vec<String> = pending.iter().map(|&at| lines[at].to_string()).collect();
        let request = Request::new("POST", &format!("/kv/{bucket}/_batch?deadline=60s"))
            .header("content-type", "application/x-ndjson")
            .body(body.join("\n"));
        let response = http::send(node.http, &request, TIMEOUT).expect("a response");
        assert_eq!(response.status, 200, "{}", response.text());
        for (at, line) in pending.into_iter().zip(response.text().lines()) {
            let reply: Value = serde_json::from_str(line).expect("JSON");
            match reply["status"].as_u64() {
                Some(200 | 204 | 300 | 404) => drop(replies.insert(at, reply)),
                status => assert_eq!(status, Some(503), "{line}"),
            }
        }
        (replies.len() == lines.len())
            .then_some(())
            .ok_or("some lines got 503")
    });
    replies.into_values().collect()
}

/// Stores incompressible values under `key-0`, `key-1` and so on.
fn fill(cluster: &Cluster, bucket: &str, keys: u64, value_bytes: usize) {
    let mut rng = StdRng::seed_from_u64(keys);
    let mut value = vec![0; value_bytes];
    let lines = (0..keys).map(|number| {
        rng.fill_bytes(&mut value);
        let key = STANDARD.encode(format!("key-{number}"));
        json!({ "op": "put", "encoding": "base64", "key": key, "value": STANDARD.encode(&value) })
    });
    batch(&cluster.nodes[0], bucket, &lines.collect::<Vec<_>>());
}
