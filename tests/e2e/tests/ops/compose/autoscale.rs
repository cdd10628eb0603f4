//! The autoscaler on a real Docker engine. When load rises, a node joins the ring and takes its share. When load falls,
//! the node leaves the ring and is stopped. Workers scale with the queue, and no acknowledged write is lost.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use serde_json::Value;
use torc_e2e::http::{self, Client, HttpError, Request, Response};
use torc_e2e::wait;

use super::stack::{Stack, docker};
use super::{RESPONSE_MAX, enqueue, poll};

/// The timeout for the autoscaler to decide on a change and complete it.
const CHANGE_MAX: Duration = Duration::from_secs(240);
const WRITERS: usize = 4;
const KEYS: usize = 100;

/// The autoscaler's settings. Load is synchronous writes per second per node between the last two scrapes. The writers
/// exceed the band even on a slow machine, and reads and queued writes do not count.
pub(super) const VARIABLES: [(&str, &str); 9] = [
    ("TORC_DOCKER_SOCKET", "/var/run/docker.sock"),
    (
        "TORC_AUTOSCALE_NODE_LOAD",
        "sum(irate(torc_http_requests_total{method=\"PUT\",route=\"/kv/{bucket}/{key}\",status=\"204\"}[30s])) / count(torc_ready)",
    ),
    ("TORC_AUTOSCALE_NODE_BAND", "0.1..0.5"),
    // The minimums are low, so that an instance that starts slowly is not made up for.
    ("TORC_AUTOSCALE_NODES", "1..4"),
    ("TORC_AUTOSCALE_QUEUE_BAND", "2..10"),
    ("TORC_AUTOSCALE_WORKERS", "1..3"),
    ("TORC_AUTOSCALE_SUSTAIN", "5s"),
    ("TORC_AUTOSCALE_COOLDOWN", "5s"),
    ("TORC_AUTOSCALE_INTERVAL", "2s"),
];

/// Sends a request, with one retry for each of two cases. The first is a connection that closes before any response:
/// Nginx closes idle connections when its node list changes, and these writes are safe to repeat. The second is a busy
/// node that wrote nothing and responds with `Retry-After`.
fn send(
    client: &mut Client,
    address: SocketAddr,
    request: &Request,
) -> Result<Response, HttpError> {
    let response = match client.send(request) {
        Err(HttpError::Closed { so_far }) if so_far.is_empty() => {
            http::send(address, request, RESPONSE_MAX)
        }
        response => response,
    }?;
    if response.header("retry-after").is_none() || response.json()["outcome"] != "not-written" {
        return Ok(response);
    }
    eprintln!("retrying: {} {}", request.target(), response.text());
    thread::sleep(Duration::from_millis(500));
    http::send(address, request, RESPONSE_MAX)
}

/// The last acknowledged value of each key, and the failures.
type WriteResults = (BTreeMap<String, u64>, Vec<String>);

/// Clients that write increasing numbers to their own keys, and read them back.
struct Writers {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<WriteResults>>,
}

impl Writers {
    fn start(address: SocketAddr) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let threads = (0..WRITERS)
            .map(|writer| {
                let stop = Arc::clone(&stop);
                thread::spawn(move || write(address, writer, &stop))
            })
            .collect();
        Self { stop, threads }
    }

    fn finish(self) -> WriteResults {
        self.stop.store(true, Ordering::Relaxed);
        let (mut acknowledged, mut failures) = (BTreeMap::new(), Vec::new());
        for thread in self.threads {
            let (written, failed) = thread.join().expect("a writer");
            acknowledged.extend(written);
            failures.extend(failed);
        }
        (acknowledged, failures)
    }
}

fn write(address: SocketAddr, writer: usize, stop: &AtomicBool) -> WriteResults {
    let mut client = Client::new(address, RESPONSE_MAX);
    let (mut acknowledged, mut failures) = (BTreeMap::new(), Vec::new());
    let mut number = 0;
    while !stop.load(Ordering::Relaxed) {
        number += 1;
        let key = format!("load-{writer}-{}", number as usize % KEYS);
        let put = Request::put(
            &format!("/kv/default/{key}?deadline=20s"),
            number.to_string(),
        );
        match send(&mut client, address, &put) {
            Ok(response) if response.status == 204 => {
                acknowledged.insert(key.clone(), number);
            }
            Ok(response) => failures.push(format!(
                "PUT {key}: {} {}",
                response.status,
                response.text()
            )),
            Err(error) => failures.push(format!("PUT {key}: {error}")),
        }
        let get = Request::get(&format!("/kv/default/{key}?deadline=20s"));
        let floor = acknowledged.get(&key).copied().unwrap_or(0);
        match send(&mut client, address, &get) {
            Ok(response)
                if response.status == 200
                    && response
                        .text()
                        .parse::<u64>()
                        .is_ok_and(|found| found >= floor) => {}
            Ok(response) => failures.push(format!(
                "GET {key}: {} {}",
                response.status,
                response.text()
            )),
            Err(error) => failures.push(format!("GET {key}: {error}")),
        }
        thread::sleep(Duration::from_millis(20));
    }
    (acknowledged, failures)
}

fn get_json(address: SocketAddr, target: &str) -> Result<Value, String> {
    let response = http::send(address, &Request::get(target), RESPONSE_MAX);
    response
        .map(|response| response.json())
        .map_err(|error| error.to_string())
}

/// Returns the first value in the result of a Prometheus query.
fn number(stack: &Stack, query: &str) -> Result<f64, String> {
    let escaped: Vec<_> = query.bytes().map(|byte| format!("%{byte:02X}")).collect();
    let escaped = escaped.concat();
    let response = get_json(stack.prometheus, &format!("/api/v1/query?query={escaped}"))?;
    let value = response["data"]["result"][0]["value"][1].as_str();
    value
        .and_then(|text| text.parse().ok())
        .ok_or_else(|| format!("{query} has no result"))
}

fn members(stack: &Stack) -> Result<Vec<Value>, String> {
    let ring = get_json(stack.http, "/ring")?;
    if ring["changing"] == true {
        return Err("the ring is changing".to_owned());
    }
    let members = ring["members"].as_array().cloned();
    members.ok_or_else(|| ring.to_string())
}

fn name(member: &Value) -> &str {
    member["name"].as_str().unwrap_or_default()
}

/// Waits for a fourth member that owns a share of the ring and receives requests. Returns its name.
fn wait_joined(stack: &Stack) -> String {
    let joined = poll("a node to join", CHANGE_MAX, || {
        let members = members(stack)?;
        let base = ["node-1", "node-2", "node-3"];
        let added = members.iter().find(|member| !base.contains(&name(member)));
        let added = added.ok_or_else(|| format!("{} members", members.len()))?;
        let share = added["share"].as_f64().unwrap_or(0.0);
        if members.len() == 4 && share > 0.1 {
            Ok(name(added).to_owned())
        } else {
            Err(format!("{added}"))
        }
    });
    let query = "count(torc_ring_share{job=\"torc\"} > 0)";
    poll("its metrics", CHANGE_MAX, || match number(stack, query)? {
        four if four > 3.5 => Ok(()),
        fewer => Err(format!("{fewer}")),
    });
    let query = "min(rate(torc_http_requests_total{method=\"PUT\",route=\"/kv/{bucket}/{key}\",status=\"204\"}[20s]))";
    poll("its share of the requests", CHANGE_MAX, || {
        let count = number(
            stack,
            "count(torc_http_requests_total{method=\"PUT\",route=\"/kv/{bucket}/{key}\",status=\"204\"})",
        )?;
        match number(stack, query)? {
            minimum if minimum > 0.0 && count > 3.5 => Ok(()),
            minimum => Err(format!("{count} nodes, {minimum} per second")),
        }
    });
    joined
}

/// Waits until three members remain and the node's container and volume are gone. The container must keep running while
/// the node is a member.
fn wait_left(stack: &Stack, node: &str) {
    poll("the node to leave", CHANGE_MAX, || {
        // List the containers before the members: a stopped node must already have left.
        let running = docker(&["ps", "--format", "{{.Names}}"]);
        let members = members(stack)?;
        let is_member = members.iter().any(|member| name(member) == node);
        assert!(
            !is_member || running.lines().any(|line| line.ends_with(node)),
            "{node} was stopped before it left the ring"
        );
        let nodes = stack.added();
        let nodes: Vec<_> = nodes
            .iter()
            .filter(|resource| resource.contains(node))
            .collect();
        if members.len() == 3 && !is_member && nodes.is_empty() {
            Ok(())
        } else {
            Err(format!("{} members, {nodes:?}", members.len()))
        }
    });
}

/// Pauses the workers so that the queue grows, waits for an added worker to drain it, then resumes them.
fn workers_follow_the_queue(stack: &Stack) {
    // The two paused workers prefetch 64 messages each, which do not count as queued.
    let queued: usize = 600;
    let signal = |signal: &str, worker: &str| {
        docker(&["kill", "--signal", signal, worker]);
    };
    let base = ["worker-1", "worker-2"].map(|worker| stack.container(worker));
    for worker in &base {
        signal("STOP", worker);
    }
    let added = || -> Vec<String> {
        let added = stack.added();
        let containers = added
            .iter()
            .filter_map(|resource| resource.strip_prefix("container "));
        let workers = containers.filter(|name| name.contains("-worker-"));
        workers.map(str::to_owned).collect()
    };
    thread::scope(|scope| {
        // The worker can be removed again before the last write is queued.
        scope.spawn(|| {
            poll("an added worker", CHANGE_MAX, || {
                added().pop().ok_or("no worker was added")
            });
        });
        for at in 0..queued {
            let target = format!("/kv/default/queued-{at}");
            let request = Request::put(&target, at.to_string()).header("prefer", "respond-async");
            enqueue(stack, request);
        }
    });
    poll("the queue to be empty", CHANGE_MAX, || {
        match number(stack, "max(torc_queue_depth{job=\"torc\"})")? {
            depth if depth < 0.5 => Ok(()),
            depth => Err(format!("{depth}")),
        }
    });
    for worker in &base {
        signal("CONT", worker);
    }
    for at in 0..queued {
        let target = format!("/kv/default/queued-{at}");
        wait::until(&target, CHANGE_MAX, || {
            match http::send(stack.http, &Request::get(&target), RESPONSE_MAX) {
                Ok(response) if response.text() == at.to_string() => Ok(()),
                Ok(response) => Err(response.text()),
                Err(error) => Err(error.to_string()),
            }
        });
    }
    poll("the worker to be removed", CHANGE_MAX, || {
        let remaining = added();
        if remaining.is_empty() {
            Ok(())
        } else {
            Err(remaining.join(", "))
        }
    });
}

fn nodes_follow_the_load(stack: &Stack) {
    let writers = Writers::start(stack.http);
    let node = wait_joined(stack);
    eprintln!("{node} has joined");
    let (acknowledged, mut failures) = writers.finish();
    wait_left(stack, &node);
    eprintln!("{node} has left");
    for (key, number) in &acknowledged {
        let response = get_json(stack.http, &format!("/kv/default/{key}?deadline=20s"));
        let found = response.as_ref().ok().and_then(Value::as_u64);
        if found.is_none_or(|found| found < *number) {
            failures.push(format!(
                "{key}: {number} was acknowledged, but the read returned {response:?}"
            ));
        }
    }
    assert!(
        failures.is_empty(),
        "{} failures: {:?}",
        failures.len(),
        &failures[..failures.len().min(5)]
    );
}

/// Needs a stack that was started with [`VARIABLES`].
pub(super) fn nodes_and_workers_scale_without_losing_writes(stack: &Stack) {
    thread::scope(|scope| {
        scope.spawn(|| workers_follow_the_queue(stack));
        nodes_follow_the_load(stack);
    });
    for kind in ["node", "worker"] {
        for change in ["add", "remove"] {
            let selector =
                format!("torc_autoscale_changes_total{{kind=\"{kind}\",change=\"{change}\"");
            poll(
                &format!("{change} {kind} in the metrics"),
                CHANGE_MAX,
                || {
                    let done = number(stack, &format!("{selector},outcome=\"done\"}}"))?;
                    let failed = number(stack, &format!("{selector},outcome=\"failed\"}}"))?;
                    assert!(failed < 0.5, "{failed} failed");
                    if done > 0.5 {
                        Ok(())
                    } else {
                        Err(format!("{done}"))
                    }
                },
            );
        }
    }
}
