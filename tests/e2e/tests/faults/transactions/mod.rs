//! Transactions under contention, and when their coordinator or their quorum is lost.

mod bank;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use serde_json::{Value, json};
use torc_e2e::cluster::{Cluster, Formation, Node, Options, READY_MAX, REQUEST_MAX};
use torc_e2e::http::{self, Request};
use torc_e2e::wait;

/// Deleted keys are collected after about 9 s.
const CONFIG: &str = "partition_bits = 3\ndeadline_max = \"5s\"\n[clock]\ndrift_warn = \"1s\"\ndrift_max = \"2s\"\n[floor]\ninterval = \"1s\"\n";

/// Pause after a refused transaction, to avoid a busy loop.
const REFUSAL_BACKOFF: Duration = Duration::from_millis(20);

fn start() -> Cluster {
    start_with(CONFIG)
}

fn start_with(config: &str) -> Cluster {
    let options = Options {
        config: Some(config.to_owned()),
        ..Options::default()
    };
    let cluster = Cluster::start(3, options);
    cluster.create_linearizable_bucket("b");
    cluster
}

fn transaction(ops: &Value) -> Request {
    transaction_at("/kv/b/_txn", ops)
}

fn transaction_at(target: &str, ops: &Value) -> Request {
    Request::new("POST", target)
        .header("content-type", "application/json")
        .body(json!({ "ops": ops }).to_string())
}

fn ops(op: &str, keys: &[String]) -> Value {
    let ops = keys.iter().map(|key| json!({"op": op, "key": key}));
    ops.collect()
}

fn each(op: &str, keys: &[String]) -> Request {
    transaction(&ops(op, keys))
}

/// Returns the numbers in a snapshot's response. An absent key counts as 0.
fn numbers(snapshot: &Value) -> Vec<i64> {
    let results = snapshot["results"].as_array().expect("results");
    let number = |result: &Value| result["value"].as_str().unwrap_or("0").parse();
    results
        .iter()
        .map(|it| number(it).expect("a number"))
        .collect()
}

fn read(node: &Node, keys: &[String]) -> Vec<i64> {
    wait::until("a snapshot", READY_MAX, || {
        let response = node.ask(&each("get", keys))?;
        match response.status {
            200 => Ok(numbers(&response.json())),
            _ => Err(response.text()),
        }
    })
}

fn total(nodes: &[Node], metric: &str) -> f64 {
    let value = |node: &Node| node.metric(metric, &[]).expect("a scrape").expect(metric);
    nodes.iter().map(value).sum()
}

fn wait_until_settled(nodes: &[Node]) {
    for node in nodes {
        node.wait_metric("torc_transaction_keys_unsettled", &[], |keys| keys < 1.0);
    }
}

/// A client that increments all of its keys in each transaction, until it is dropped.
struct Incrementer {
    counts: Arc<Counts>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct Counts {
    committed: AtomicU64,
    unknown: AtomicU64,
    stop: AtomicBool,
}

impl Incrementer {
    fn start(node: SocketAddr, request: Request, timeout: Duration) -> Self {
        let counts = Arc::<Counts>::default();
        let shared = Arc::clone(&counts);
        let thread = thread::spawn(move || {
            while !shared.stop.load(SeqCst) {
                let count = match http::send(node, &request, timeout) {
                    Ok(response) if response.status == 200 => &shared.committed,
                    Ok(response) if response.json()["outcome"] == "not-written" => {
                        thread::sleep(REFUSAL_BACKOFF);
                        continue;
                    }
                    Err(error) if !error.may_have_had_effect() => return,
                    _ => &shared.unknown,
                };
                count.fetch_add(1, SeqCst);
            }
        });
        Self {
            counts,
            thread: Some(thread),
        }
    }

    fn wait_for(&self, commits: u64) {
        wait::until("a client's commits", READY_MAX, || {
            let committed = self.counts.committed.load(SeqCst);
            (committed >= commits).then_some(()).ok_or(committed)
        });
    }

    /// Makes the running transaction the last.
    fn finish(&self) {
        self.counts.stop.store(true, SeqCst);
    }

    /// Returns the minimum and maximum number of increments that can have taken effect.
    fn stop(self) -> [i64; 2] {
        let counts = Arc::clone(&self.counts);
        drop(self);
        let [committed, unknown] = [&counts.committed, &counts.unknown].map(|it| it.load(SeqCst));
        [committed, committed + unknown].map(u64::cast_signed)
    }
}

impl Drop for Incrementer {
    fn drop(&mut self) {
        self.finish();
        let ended = self.thread.take().map(JoinHandle::join);
        assert!(thread::panicking() || matches!(ended, Some(Ok(()))));
    }
}

/// Starts a client for each of `count` groups of keys, and returns once all are committing.
fn load(node: &Node, count: usize) -> (Vec<Vec<String>>, Vec<Incrementer>) {
    let keys = |group| (0..4).map(|key| format!("{group}-{key}")).collect();
    let groups: Vec<Vec<String>> = (0..count).map(keys).collect();
    let clients = groups
        .iter()
        .map(|keys| Incrementer::start(node.http, each("incr", keys), REQUEST_MAX));
    let clients: Vec<_> = clients.collect();
    for client in &clients {
        client.wait_for(2);
    }
    (groups, clients)
}

#[test]
fn opposite_key_orders_all_make_progress() {
    let cluster = start_with("partition_bits = 3\ndeadline_max = \"25s\"\n");
    let orders = [["x", "y"], ["y", "x"]].map(|keys| keys.map(str::to_owned));
    let clients = (0..16).map(|at| {
        // A transaction loses its place in line at its deadline, so the deadline must cover a turn of all clients.
        let request = transaction_at("/kv/b/_txn?deadline=25s", &ops("incr", &orders[at % 2]));
        Incrementer::start(cluster.nodes[at % 3].http, request, READY_MAX)
    });
    let clients: Vec<_> = clients.collect();
    // All keep competing until the slowest has its share.
    for commits in 1..=5 {
        for client in &clients {
            client.wait_for(commits);
        }
    }
    clients.iter().for_each(Incrementer::finish);
    let bounds: Vec<_> = clients.into_iter().map(Incrementer::stop).collect();
    eprintln!("commits of each client, at least and at most: {bounds:?}");
    let [least, most] = [0, 1].map(|at| bounds.iter().map(|it| it[at]).sum::<i64>());
    let sums = read(&cluster.nodes[0], &orders[0]);
    assert!(
        sums[0] == sums[1] && (least..=most).contains(&sums[0]),
        "{sums:?}"
    );
    assert!(total(&cluster.nodes, "torc_transaction_waits_total") > 0.0);
}

#[test]
fn killed_coordinator_frees_its_keys_and_leaves_nothing() {
    let mut cluster = start();
    // With this many clients, the kill finds a transaction at every step of the protocol.
    let (groups, clients) = load(&cluster.nodes[0], 16);
    cluster.nodes[0].kill();
    let survivors = &cluster.nodes[1..];

    // Requests meet the intents of half of the groups. The replicas must find the others by themselves.
    let (touched, node) = (groups[..8].concat(), survivors[0].http);
    thread::scope(|scope| {
        for key in &touched {
            let target = format!("/kv/b/{key}?incr=0&deadline=5s");
            scope.spawn(move || {
                let request = Request::new("POST", &target).body("");
                let response = http::send(node, &request, READY_MAX).expect("a response");
                assert_eq!(response.status, 200, "{target}: {}", response.text());
            });
        }
    });
    wait::slowly_until("a replica to find an intent", READY_MAX, || {
        let found = total(survivors, "torc_transaction_recoveries_total");
        (found > 0.0).then_some(()).ok_or(found)
    });
    wait_until_settled(survivors);
    for (keys, client) in groups.iter().zip(clients) {
        let ([least, most], sums) = (client.stop(), read(&survivors[1], keys));
        let is_atomic = sums.iter().all(|sum| *sum == sums[0]);
        assert!(is_atomic && (least..=most).contains(&sums[0]), "{sums:?}");
    }

    // An intent or a commit record would keep its key from being collected.
    cluster.nodes[0].start(&Formation::Known);
    let (keys, node) = (groups.concat(), &cluster.nodes[1]);
    for key in &keys {
        let deleted = node.ask(&Request::delete(&format!("/kv/b/{key}?deadline=5s")));
        assert_eq!(deleted.map(|response| response.status), Ok(204));
    }
    for key in &keys {
        let verify = Request::get(&format!("/ring/verify?bucket=b&key={key}"));
        wait::slowly_until(&format!("{key} to be collected"), 2 * READY_MAX, || {
            let report = node.ask_admin(&verify)?.json();
            let replicas = report["owners"].as_array().into_iter().flatten();
            let empty = replicas
                .filter(|replica| replica["answer"] == "nothing")
                .count();
            (empty == 3).then_some(()).ok_or(report.to_string())
        });
    }
    wait_until_settled(&cluster.nodes);
}

#[test]
fn status_names_intents_that_have_no_majority() {
    let cluster = start();
    let (groups, clients) = load(&cluster.nodes[0], 16);
    cluster.nodes[1..].iter().for_each(Node::pause);
    clients.iter().for_each(Incrementer::finish);
    let status = cluster.nodes[0].wait_command("status", "cannot finish the transactions");
    let is_named = |key: &String| status.contains(&format!("`{key}` in bucket b"));
    assert!(groups.iter().flatten().any(is_named), "{status}");

    cluster.nodes[1..].iter().for_each(Node::resume);
    wait_until_settled(&cluster.nodes);
    let finding = [("kind", "intents-stuck")];
    cluster.nodes[0].wait_metric("torc_finding", &finding, |is_set| is_set < 1.0);
}

#[test]
fn read_only_bucket_holds_whole_transactions() {
    let cluster = start();
    let (groups, clients) = load(&cluster.nodes[0], 8);
    let node = &cluster.nodes[1];
    node.assert_command("bucket update b --read-only true", 0, "");
    // A backup reads one key at a time, while the clients keep trying.
    let value = |key: &String| {
        node.get(&format!("/kv/b/{key}?deadline=5s"))
            .expect("a counter")
    };
    let copied: Vec<_> = groups.concat().iter().map(value).collect();
    drop(clients);
    let sums = read(node, &groups.concat());
    let texts: Vec<_> = sums
        .iter()
        .map(|sum| sum.to_string().into_bytes())
        .collect();
    assert_eq!(copied, texts);
    assert!(
        sums.chunks(4).all(|group| group == [group[0]; 4]),
        "{sums:?}"
    );
    let refused = node.ask(&each("incr", &groups[0]));
    assert_eq!(refused.map(|response| response.status), Ok(423));
}
