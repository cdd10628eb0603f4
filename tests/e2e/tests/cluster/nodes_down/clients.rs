//! Clients that never retry. Each owns its keys in one bucket, so it knows what every read must return.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use torc_e2e::cluster::{READY_MAX, shown};
use torc_e2e::http::{self, Request, Response};
use torc_e2e::wait;
use torc_e2e::workload::{Random, is_long, seed};

/// The buckets, one in each conflict mode.
pub(super) const BUCKETS: [&str; 3] = ["default", "siblings", "linearizable"];
const KEYS: usize = 40;

/// A request that did not succeed.
#[derive(Debug)]
pub(super) struct Failure {
    pub began: Instant,
    pub ended: Instant,
    #[allow(dead_code, reason = "shown through Debug")]
    pub what: String,
}

/// What a key may hold. `None` stands for a deletion.
#[derive(Default)]
struct Expected {
    acknowledged: Option<String>,
    unknown: BTreeSet<Option<String>>,
}

#[derive(Default)]
struct Shared {
    /// A client holds a clone of its node's address while a request is in flight.
    nodes: Mutex<Vec<Arc<SocketAddr>>>,
    failures: Mutex<Vec<Failure>>,
    requests: AtomicUsize,
    stop: AtomicBool,
}

pub(super) struct Clients {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<Keys>>,
}

/// The expected contents of one client's keys, by path.
#[derive(Default)]
pub(super) struct Keys(BTreeMap<String, Expected>);

impl Keys {
    /// Asserts that a read returned the acknowledged value, or one whose outcome is unknown.
    fn check(&self, path: &str, response: &Response) {
        let values: BTreeSet<Option<String>> = match response.status {
            404 => [None].into(),
            200 => [Some(response.text())].into(),
            _ => {
                let decode = |sibling: &serde_json::Value| {
                    let bytes = BASE64_STANDARD.decode(sibling["value"].as_str()?).ok()?;
                    String::from_utf8(bytes).ok()
                };
                response.json()["siblings"]
                    .as_array()
                    .expect("siblings")
                    .iter()
                    .map(decode)
                    .collect()
            }
        };
        let Expected {
            acknowledged,
            unknown,
        } = &self.0[path];
        assert!(
            values
                .iter()
                .all(|it| it == acknowledged || unknown.contains(it)),
            "{path} holds {values:?}, but {acknowledged:?} is acknowledged, and {unknown:?} unknown"
        );
    }

    /// Reads every key from all of its replicas.
    pub(super) fn check_all(&self, node: SocketAddr) {
        for path in self.0.keys() {
            let response = http::send(node, &Request::get(&format!("{path}?r=all")), READY_MAX)
                .expect("a response");
            assert!(
                [200, 300, 404].contains(&response.status),
                "{path}: {}",
                response.text()
            );
            self.check(path, &response);
        }
    }
}

impl Shared {
    fn send(&self, random: &mut Random, request: &Request, expected: &[u16]) -> Option<Response> {
        let (node, began) = {
            let nodes = self.nodes.lock().expect("the nodes");
            (
                Arc::clone(&nodes[random.below(nodes.len())]),
                Instant::now(),
            )
        };
        let result = http::send(*node, request, READY_MAX).map_err(|error| error.to_string());
        self.requests.fetch_add(1, Ordering::Relaxed);
        if result
            .as_ref()
            .is_ok_and(|it| expected.contains(&it.status))
        {
            return result.ok();
        }
        let what = format!(
            "{} {} at {node}: {}",
            request.method(),
            request.target(),
            shown(result)
        );
        let ended = Instant::now();
        self.failures
            .lock()
            .expect("the failures")
            .push(Failure { began, ended, what });
        None
    }

    /// Reads a key, and then replaces or deletes what it has read.
    fn run(&self, bucket: &str, client: u64) -> Keys {
        let (mut keys, mut random) = (Keys::default(), Random(seed() ^ (client << 32)));
        let pause = Duration::from_millis(if is_long() { 5 } else { 50 });
        for round in (0..).take_while(|_| !self.stop.load(Ordering::Relaxed)) {
            thread::sleep(pause);
            let path = format!("/kv/{bucket}/c{client}-{}", random.below(KEYS));
            keys.0.entry(path.clone()).or_default();
            let Some(read) = self.send(&mut random, &Request::get(&path), &[200, 300, 404]) else {
                continue;
            };
            keys.check(&path, &read);
            let value = (read.status == 404 || random.below(3) > 0).then(|| format!("v{round}"));
            let mut request = value
                .clone()
                .map_or_else(|| Request::delete(&path), |it| Request::put(&path, it));
            if let Some(context) = read
                .header("x-torc-context")
                .filter(|_| bucket != "linearizable")
            {
                request = request.header("X-Torc-Context", context);
            }
            let is_stored = self.send(&mut random, &request, &[204]).is_some();
            let expected = keys.0.entry(path).or_default();
            if is_stored {
                expected.acknowledged = value;
            } else {
                expected.unknown.insert(value);
            }
        }
        keys
    }
}

impl Clients {
    pub(super) fn start(nodes: &[SocketAddr]) -> Self {
        let shared = Arc::new(Shared::default());
        *shared.nodes.lock().expect("the nodes") = nodes.iter().copied().map(Arc::new).collect();
        let count = if is_long() { 24 } else { 6 };
        let spawn = |client: u64| {
            let shared = Arc::clone(&shared);
            thread::spawn(move || shared.run(BUCKETS[client as usize % BUCKETS.len()], client))
        };
        let threads = (0..count).map(spawn).collect();
        Self { shared, threads }
    }

    pub(super) fn add(&self, node: SocketAddr) {
        self.shared
            .nodes
            .lock()
            .expect("the nodes")
            .push(Arc::new(node));
    }

    /// Sends no further requests to the node. Those in flight go on.
    pub(super) fn avoid(&self, node: SocketAddr) -> Arc<SocketAddr> {
        let mut nodes = self.shared.nodes.lock().expect("the nodes");
        let at = nodes
            .iter()
            .position(|it| **it == node)
            .expect("a node in use");
        nodes.swap_remove(at)
    }

    /// Like [`Self::avoid`], and waits for the requests in flight, as a load balancer does.
    pub(super) fn drain(&self, node: SocketAddr) {
        let node = self.avoid(node);
        wait::until("the node's requests to end", READY_MAX, || {
            (Arc::strong_count(&node) == 1)
                .then_some(())
                .ok_or("in flight")
        });
    }

    pub(super) fn wait_for_requests(&self, more: usize) {
        let wanted = self.shared.requests.load(Ordering::Relaxed) + more;
        wait::until("more requests", READY_MAX, || {
            let sent = self.shared.requests.load(Ordering::Relaxed);
            (sent >= wanted).then_some(()).ok_or(sent)
        });
    }

    pub(super) fn finish(mut self) -> (Vec<Keys>, Vec<Failure>) {
        self.shared.stop.store(true, Ordering::Relaxed);
        let threads = self.threads.drain(..);
        let keys = threads
            .map(|it| it.join().expect("every read is right"))
            .collect();
        let failures = std::mem::take(&mut *self.shared.failures.lock().expect("the failures"));
        eprintln!(
            "{:?} requests, {} failed",
            self.shared.requests,
            failures.len()
        );
        (keys, failures)
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
    }
}
