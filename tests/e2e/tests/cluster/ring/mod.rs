//! Ring changes under load: nodes join, leave, crash and restart during a change, and are replaced. Only requests in
//! flight on a killed node may fail, and no acknowledged write is lost.
//!
//! The short form has 1,280 keys, a light load and a low `transfer_rate`, so that a fault hits a change in progress.
//! `TORC_LONG=1` uses 200,000 keys of 1 KiB and the default rate, or `TORC_TRANSFER_RATE` (`0B` is unlimited), and
//! prints its measurements. Its clients never pause, unless `TORC_RATE` sets the operations per second. Latency is
//! measured from each operation's due time.

mod speed;
mod watch;

use std::net::SocketAddr;
use std::time::Duration;

use serde_json::json;
use torc_e2e::cluster::{Cluster, Formation, Node, Options, READY_MAX, shown};
use torc_e2e::http::Request;
use torc_e2e::linearize::check;
use torc_e2e::workload::{Extras, Load, Mix, Seen, is_long, seed};
use torc_e2e::{history, wait};

use crate::disasters::small_cluster;
use speed::copy_rate;
use watch::{ChangeMonitor, ObservedChange, change_status};

const VALUE_BYTES: usize = 1 << 10;
/// The value, a record header, and a key such as `ring-123456`.
const RECORD_BYTES: f64 = VALUE_BYTES as f64 + 36.0 + 11.0;
/// Maximum ratio of moved bytes to those that the plan calls unavoidable.
const MOVED_RATIO_MAX: f64 = 1.25;
const MIB: f64 = 1024.0 * 1024.0;
/// Timeout for a ring change, including a node's restart. Transfers are throttled in favour of clients.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(900);
/// Timeout for writing every key once.
const FILL_TIMEOUT: Duration = Duration::from_secs(900);

/// A killed node, and the time by which clients had stopped using it.
struct Killed {
    node: SocketAddr,
    at_ns: u64,
    redirected_ns: u64,
}

struct Scenario {
    cluster: Cluster,
    load: Load,
    watch: ChangeMonitor,
    keys: u32,
    killed: Vec<Killed>,
    /// Bytes received by processes that have since been killed.
    moved_before: f64,
    /// Name, start and end of each phase, in nanoseconds since the load began.
    phases: Vec<(&'static str, u64, u64)>,
}

/// Starts a load, and waits until it has put every key once.
fn fill(cluster: &Cluster, mix: &Mix, hot: u32) -> Load {
    let extras = Extras {
        fill: true,
        hot,
        value_bytes: VALUE_BYTES,
    };
    let load = Load::start_with(&cluster.addresses(), mix, &extras, seed());
    wait::until("all keys to be put once", FILL_TIMEOUT, || {
        if load.is_filled() {
            Ok(())
        } else {
            Err(format!("{} operations", load.operations_so_far()))
        }
    });
    load
}

impl Scenario {
    fn start(long: bool) -> Self {
        let (rate, partition_bits) = if long {
            let rate = std::env::var("TORC_TRANSFER_RATE");
            (rate.unwrap_or_else(|_| "64MiB".into()), 10)
        } else {
            ("160KiB".into(), 8)
        };
        // The long form measures latency, so its nodes share the cores as in `torc demo`.
        let threads = ("TOKIO_WORKER_THREADS".to_owned(), "1".to_owned());
        let environment = long.then_some(threads).into_iter().collect();
        let cluster = Cluster::start(
            3,
            Options {
                config: Some(format!(
                    "transfer_rate = \"{rate}\"\npartition_bits = {partition_bits}\n"
                )),
                environment,
                ..Options::default()
            },
        );
        let keys = if long { 200_000 } else { 1_280 };
        let mix = Mix {
            clients: if long { 16 } else { 6 },
            operations_max: usize::MAX,
            keys,
            prefix: "ring-",
            puts: 50,
            deletes: 0,
            timeout: READY_MAX,
            rate: if long { target_rate() } else { 120 },
            ..Mix::default()
        };
        let load = fill(&cluster, &mix, 100);
        let watch = ChangeMonitor::start(cluster.nodes[1].admin);
        Self {
            cluster,
            load,
            watch,
            keys,
            killed: Vec::new(),
            moved_before: 0.0,
            phases: Vec::new(),
        }
    }

    fn node(&self, name: &str) -> &Node {
        let mut nodes = self.cluster.nodes.iter();
        nodes.find(|node| node.name == name).expect("a node")
    }

    fn node_mut(&mut self, name: &str) -> &mut Node {
        let mut nodes = self.cluster.nodes.iter_mut();
        nodes.find(|node| node.name == name).expect("a node")
    }

    /// Directs all later requests to these nodes.
    fn route_to(&self, names: &[&str]) {
        let nodes: Vec<_> = names.iter().map(|name| self.node(name).http).collect();
        self.load.set_nodes(&nodes);
    }

    fn run_for(&self, time: Duration) {
        let end = self.load.now_ns() + time.as_nanos() as u64;
        wait::until("time to pass", time + READY_MAX, || {
            if self.load.now_ns() >= end {
                Ok(())
            } else {
                Err("not yet")
            }
        });
    }

    /// Lets the load run without a ring change. The long form runs long enough to measure latency.
    fn run_calmly(&self) {
        if is_long() {
            return self.run_for(Duration::from_secs(15));
        }
        let goal = self.load.operations_so_far() + 100;
        wait::until("100 more operations", CHANGE_TIMEOUT, || {
            let done = self.load.operations_so_far();
            (done >= goal).then_some(()).ok_or(done)
        });
    }

    /// Waits until these are the members and no change is in progress.
    fn wait_ring(&self, names: &[&str]) {
        // Frequent polling would distort the measurement.
        const PAUSE: Duration = Duration::from_millis(250);
        for name in names {
            let node = self.node(name);
            let what = format!("{names:?} on {name}");
            let seen = wait::try_every(PAUSE, &what, CHANGE_TIMEOUT, || {
                let mut members = node.members()?;
                members.sort();
                if members == names && !node.is_changing()? {
                    Ok(())
                } else {
                    Err(format!("{members:?}, {:?}", change_status(node.admin)))
                }
            });
            seen.unwrap_or_else(|timed_out| panic!("{timed_out}"));
        }
    }

    fn kill(&mut self, name: &str, remaining: &[&str]) {
        let moved = self.moved_by(name);
        let at_ns = self.load.now_ns();
        self.node_mut(name).kill();
        self.route_to(remaining);
        self.moved_before += moved;
        let node = self.node(name).http;
        // Each client may start one more operation before it sees the new list of nodes.
        let redirected_ns = self.load.now_ns() + 100_000_000;
        self.killed.push(Killed {
            node,
            at_ns,
            redirected_ns,
        });
    }

    fn moved_by(&self, name: &str) -> f64 {
        self.node(name).count("torc_transfer_bytes_total", &[])
    }

    fn moved(&self) -> f64 {
        let nodes = self.cluster.nodes.iter();
        let running = nodes.filter(|node| node.is_launched());
        let by_nodes: f64 = running.map(|node| self.moved_by(&node.name)).sum();
        self.moved_before + by_nodes
    }

    /// Runs a phase, prints its cost, and checks the number of bytes moved.
    fn phase(&mut self, name: &'static str, change: impl FnOnce(&mut Self)) {
        self.watch.take();
        let (moved, begin) = (self.moved(), self.load.now_ns());
        change(self);
        let end = self.load.now_ns();
        self.phases.push((name, begin, end));
        let changes = self.watch.take();
        if changes.is_empty() {
            return;
        }
        let unavoidable: f64 = changes.iter().map(|change| change.unavoidable).sum();
        let unavoidable_bytes = unavoidable * f64::from(self.keys) * RECORD_BYTES;
        let bytes = self.moved() - moved;
        let took: Duration = changes.iter().map(ObservedChange::took).sum();
        eprintln!(
            "{name}: {} changes, {:.1} MiB moved, {:.2} of {:.1} MiB unavoidable, joint for {:.2} s, {:.1} MiB/s",
            changes.len(),
            bytes / MIB,
            bytes / unavoidable_bytes.max(1.0),
            unavoidable_bytes / MIB,
            took.as_secs_f64(),
            bytes / MIB / took.as_secs_f64().max(0.001)
        );
        assert!(
            bytes <= MOVED_RATIO_MAX * unavoidable_bytes,
            "{name}: {bytes} bytes were moved, {unavoidable_bytes} were unavoidable"
        );
    }
}

/// Returns the target operations per second (`TORC_RATE`), or 0 for no limit.
fn target_rate() -> u32 {
    let rate = std::env::var("TORC_RATE").ok();
    rate.and_then(|rate| rate.parse().ok()).unwrap_or(0)
}

/// `POST /ring/commit`; the change must begin.
#[track_caller]
fn commit(node: &Node, change: &serde_json::Value) {
    let body = json!({ "changes": [change] }).to_string();
    let request = Request::new("POST", "/ring/commit")
        .header("content-type", "application/json")
        .body(body);
    let response = node.ask_admin(&request);
    assert!(
        matches!(&response, Ok(response) if response.status == 200),
        "{change}: {}",
        shown(response)
    );
}

/// Returns the 99th percentile latency of the operations due in `begin..end`, in milliseconds.
fn p99(waits: &[(u64, u64)], begin: u64, end: u64) -> f64 {
    let mut took: Vec<u64> = waits
        .iter()
        .filter(|(due, _)| (begin..end).contains(due))
        .map(|(due, completed)| completed - due)
        .collect();
    took.sort_unstable();
    let at = took.len() * 99 / 100;
    took.get(at).map_or(0.0, |&ns| ns as f64 / 1e6)
}

/// Returns the operation count and the p99 in milliseconds for each window of this length.
fn series(waits: &[(u64, u64)], begin: u64, end: u64, window: u64) -> Vec<String> {
    (begin..end)
        .step_by(window as usize)
        .map(|from| {
            let to = from + window;
            let count = waits
                .iter()
                .filter(|(due, _)| (from..to).contains(due))
                .count();
            format!("{count}/{:.0}", p99(waits, from, to))
        })
        .collect()
}

/// Returns the failures that the kill of the request's node does not explain.
fn unexpected_failures(seen: &Seen, killed: &[Killed]) -> Vec<String> {
    let is_expected = |failure: &torc_e2e::workload::Failure| {
        killed.iter().any(|killed| {
            killed.node == failure.node
                && failure.returned_ns >= killed.at_ns
                && failure.invoked_ns <= killed.redirected_ns
        })
    };
    let failures = seen.failures.iter().filter(|failure| !is_expected(failure));
    failures
        .map(|failure| {
            let ms = |ns: u64| ns / 1_000_000;
            let (from, to) = (ms(failure.invoked_ns), ms(failure.returned_ns));
            format!("{from}..{to} ms, {}: {}", failure.node, failure.what)
        })
        .collect()
}

#[test]
fn nodes_join_leave_die_and_are_replaced_under_load_and_nothing_fails_or_is_lost() {
    let long = is_long();
    let mut scenario = Scenario::start(long);
    scenario.phase("before", |scenario| scenario.run_calmly());
    let memory_before: Vec<_> = [1, 2]
        .iter()
        .map(|&at| scenario.cluster.nodes[at].usage().resident)
        .collect();

    scenario.phase("node-4 and node-5 join", |scenario| {
        let peers = vec![scenario.cluster.nodes[1].peer];
        for _ in 0..2 {
            scenario
                .cluster
                .add()
                .launch(&Formation::Join(peers.clone()));
        }
        let all = ["node-1", "node-2", "node-3", "node-4", "node-5"];
        // If one node asks slightly later, it joins in a second change.
        scenario.node("node-4").wait_ready_for(CHANGE_TIMEOUT);
        scenario.node("node-5").wait_ready_for(CHANGE_TIMEOUT);
        scenario.route_to(&all);
        scenario.wait_ring(&all);
    });
    scenario.phase("calm", |scenario| scenario.run_calmly());

    scenario.phase("node-1 leaves, node-4 dies and returns", |scenario| {
        scenario.route_to(&["node-2", "node-3", "node-4", "node-5"]);
        commit(
            scenario.node("node-2"),
            &json!({ "change": "leave", "node": "node-1" }),
        );
        scenario.kill("node-4", &["node-2", "node-3", "node-5"]);
        scenario.run_for(Duration::from_secs(2));
        let change = change_status(scenario.node("node-2").admin).expect("the change's status");
        assert_eq!(
            change["phase"], "moving",
            "the change must wait for node-4: {change}"
        );
        scenario.node_mut("node-4").start(&Formation::Known);
        scenario.route_to(&["node-2", "node-3", "node-4", "node-5"]);
        scenario.wait_ring(&["node-2", "node-3", "node-4", "node-5"]);
        let status = scenario.node_mut("node-1").wait_exit(READY_MAX);
        assert!(status.success(), "node-1 has left with {status}");
    });

    scenario.phase("node-6 replaces node-5", |scenario| {
        scenario.kill("node-5", &["node-2", "node-3", "node-4"]);
        let peers = vec![scenario.node("node-3").peer];
        let node = scenario.cluster.add();
        let replace = ["--replace", "node-5"].map(str::to_owned);
        node.options.arguments.extend(replace);
        node.launch(&Formation::Join(peers));
        scenario.wait_ring(&["node-2", "node-3", "node-4", "node-6"]);
        scenario.route_to(&["node-2", "node-3", "node-4", "node-6"]);
    });
    scenario.phase("after", |scenario| scenario.run_calmly());
    if long {
        report_memory(&scenario, &memory_before);
    }
    check_history(scenario);
}

fn report_memory(scenario: &Scenario, before: &[u64]) {
    let mebibytes = |bytes: u64| bytes as f64 / MIB;
    for (at, before) in [1, 2].into_iter().zip(before) {
        let node = &scenario.cluster.nodes[at];
        let usage = node.usage();
        eprintln!(
            "memory of {}: {:.0} MiB before, {:.0} MiB now, {:.0} MiB at most",
            node.name,
            mebibytes(*before),
            mebibytes(usage.resident),
            mebibytes(usage.peak)
        );
    }
    for name in ["node-4", "node-6"] {
        let usage = scenario.node(name).usage();
        eprintln!(
            "memory of {name}, which joined: {:.0} MiB now, {:.0} MiB at most",
            mebibytes(usage.resident),
            mebibytes(usage.peak)
        );
    }
    let rate = copy_rate(&scenario.cluster, scenario.node("node-2"));
    eprintln!("cp of a node's data: {rate:.0} MiB/s");
}

/// Reads every key once more, and checks the whole history.
fn check_history(scenario: Scenario) {
    let readers = ["node-2", "node-3", "node-4", "node-6"].map(|name| scenario.node(name).http);
    let Scenario {
        cluster,
        load,
        killed,
        phases,
        keys,
        ..
    } = scenario;
    let seen = load.finish_reading_once(&readers);
    for &(name, begin, end) in &phases {
        eprintln!("p99 {:.1} ms: {name}", p99(&seen.waits, begin, end));
        if is_long() {
            let windows = series(&seen.waits, begin, end, 500_000_000);
            eprintln!(
                "  operations/p99 of each half second: {}",
                windows.join(" ")
            );
        }
    }
    let failed = unexpected_failures(&seen, &killed);
    eprintln!(
        "{} operations on {keys} keys, {} failed in flight on killed nodes",
        seen.operations.len(),
        seen.failures_count - failed.len()
    );
    assert_eq!(
        seen.failures.len(),
        seen.failures_count,
        "some failures were not recorded"
    );
    assert!(
        failed.is_empty(),
        "{} requests failed:\n{}",
        failed.len(),
        failed.join("\n")
    );
    match check(&seen.operations) {
        Ok(checked) => eprintln!("{checked:?}"),
        Err(violation) => {
            let path = cluster.folder().join("history.txt");
            let dumped = history::dump(&seen.operations, &path);
            panic!(
                "{violation}\nthe whole history: {} ({dumped:?})",
                path.display()
            );
        }
    }
}

#[test]
fn automatic_join_moves_keys_and_is_reported() {
    let mut cluster = small_cluster(3);
    let target = |number: usize| format!("/kv/default/kept-{number}");
    for number in 0..200 {
        cluster.nodes[number % 3].put(&target(number), format!("value {number}"));
    }
    let peers = vec![cluster.nodes[0].peer];
    // An obsolete setting does not prevent the start.
    let old = ["--set", "ring_changes_preview=true"].map(str::to_owned);
    let node = cluster.add();
    node.options.arguments.extend(old);
    node.start(&Formation::Join(peers));
    cluster.wait_members(4);
    for number in 0..200 {
        let value = cluster.nodes[3].get(&target(number));
        assert_eq!(value, Some(format!("value {number}").into_bytes()));
    }
    cluster.nodes[3].wait_log(0, "no longer needed");
    for node in &cluster.nodes {
        let change = change_status(node.admin).expect("a change");
        assert_eq!(change["phase"], "idle");
        assert_eq!(
            change["waiting"],
            json!([]),
            "a node is still waiting to join"
        );
        assert_eq!(change["last"]["end"], "switched");
        let owned = node.metric("torc_partitions", &[("state", "owned")]);
        assert!(owned.expect("metrics").is_some_and(|owned| owned > 0.0));
        let moving = node.metric("torc_partitions", &[("state", "gaining")]);
        assert_eq!(moving.expect("metrics"), Some(0.0));
    }

    // Verifies a key's replicas through a node that need not be one of them.
    let request = Request::get("/ring/verify?key=kept-7");
    wait::until("all replicas to agree", READY_MAX, || {
        let verified = cluster.nodes[3].ask_admin(&request)?.json();
        let replicas = verified["owners"].as_array().map_or(0, Vec::len);
        if verified["agree"] == true && replicas == 3 {
            Ok(())
        } else {
            Err(verified.to_string())
        }
    });
    cluster.nodes[1].kill();
    wait::until("a dead replica to be reported as silent", READY_MAX, || {
        for number in 0..20 {
            let request = Request::get(&format!("/ring/verify?key=kept-{number}"));
            let verified = cluster.nodes[0].ask_admin(&request)?.json();
            let silent = |replica: &serde_json::Value| {
                replica["name"] == "node-2" && replica["answer"] == "silent"
            };
            let replicas = verified["owners"].as_array().cloned().unwrap_or_default();
            if replicas.iter().any(silent) && verified["agree"] == false {
                return Ok(());
            }
        }
        Err("none of the keys has a silent replica on node-2".to_owned())
    });
}
