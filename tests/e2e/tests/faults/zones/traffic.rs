//! Clients that send every kind of request through the running nodes, and never retry.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, RwLock};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use torc_e2e::cluster::READY_MAX;
use torc_e2e::http::{self, Request, Response};
use torc_e2e::workload::is_long;
use torc_e2e::{redis, wait};

/// The buckets that the clients use, with their flags.
pub(super) const BUCKETS: [(&str, &str); 4] = [
    ("lww", "--changes 16MiB"),
    ("siblings", "--conflict siblings --changes 16MiB"),
    ("linearizable", "--conflict linearizable --changes 16MiB"),
    ("unordered", "--no-ordered"),
];

/// A client's requests about one key that no other round uses. A wrong response panics.
type Round = fn(Listeners, &str) -> Result<(), Failure>;

const CLIENTS: [Round; 6] = [
    |node, key| node.use_key("lww", key),
    |node, key| node.use_key("siblings", key),
    |node, key| node.use_key("linearizable", key),
    Listeners::write_siblings,
    Listeners::transact_and_list,
    Listeners::use_redis,
];

/// One node's listeners.
#[derive(Clone, Copy, Debug)]
pub(super) struct Listeners {
    pub(super) http: SocketAddr,
    pub(super) resp: SocketAddr,
}

#[derive(Debug)]
pub(super) struct Failure {
    pub(super) sent: Instant,
    pub(super) what: String,
}

fn post(target: &str, body: &Value) -> Request {
    let request = Request::new("POST", target).header("content-type", "application/json");
    request.body(body.to_string())
}

impl Listeners {
    fn send(self, request: &Request) -> Result<Response, Failure> {
        let sent = Instant::now();
        let error = match http::send(self.http, request, READY_MAX) {
            Ok(it) if it.status < 400 && !it.text().contains("urn:torc:problem") => return Ok(it),
            Ok(it) => format!("{} {}", it.status, it.text()),
            Err(error) => error.to_string(),
        };
        let (method, target) = (request.method(), request.target());
        let what = format!("{method} {}{target}: {error}", self.http);
        Err(Failure { sent, what })
    }

    /// Writes, reads, watches, scans, follows and deletes a key.
    fn use_key(self, bucket: &str, key: &str) -> Result<(), Failure> {
        let (target, changes) = (
            format!("/kv/{bucket}/{key}"),
            format!("/kv/{bucket}/_changes"),
        );
        let prefix = format!("/kv/{bucket}?prefix={key}");
        let cursor = self.send(&post(&changes, &json!({})))?.json()["cursor"].take();
        self.send(&Request::put(&target, key))?;
        let read = self.send(&Request::get(&target))?;
        assert_eq!(read.text(), key);
        let page = self.send(&Request::get(&prefix))?;
        assert!(page.text().contains(key), "{}", page.text());
        for (watch, known) in [(format!("{target}?"), read), (format!("{prefix}&"), page)] {
            let watch = Request::get(&format!("{watch}wait=10ms"));
            let etag = known.header("etag").expect("an ETag");
            assert_eq!(self.send(&watch.header("if-none-match", etag))?.status, 304);
        }
        self.send(&post(&changes, &json!({"cursor": cursor, "prefix": key})))?;
        self.send(&Request::delete(&prefix)).map(drop)
    }

    /// Writes enough keys that some have each preferred minter.
    fn write_siblings(self, key: &str) -> Result<(), Failure> {
        let line = |at| json!({"op": "put", "key": format!("{key}{at}"), "value": "v"}).to_string();
        let lines: Vec<String> = (0..6).map(line).collect();
        let batch = Request::new("POST", "/kv/siblings/_batch")
            .header("content-type", "application/x-ndjson")
            .body(lines.join("\n"));
        let results = self.send(&batch)?.text();
        assert_eq!(results.matches("\"status\":204").count(), 6, "{results}");
        self.send(&Request::delete(&format!("/kv/siblings/{key}0")))
            .map(drop)
    }

    fn transact_and_list(self, key: &str) -> Result<(), Failure> {
        let transact = |op: &str| {
            let ops = ["a", "b", "c"].map(|it| json!({"op": op, "key": format!("{key}{it}")}));
            self.send(&post("/kv/linearizable/_txn", &json!({"ops": ops})))
        };
        transact("incr")?;
        assert_eq!(transact("get")?.json()["results"][2]["value"], "1");
        self.send(&Request::put(&format!("/kv/unordered/{key}"), "v"))?;
        let list = format!("/kv/unordered?prefix={key}");
        let mut page = self.send(&Request::get(&list))?;
        // One page covers only some of many partitions.
        while !page.text().contains(key) {
            let json = page.json();
            let cursor = json["cursor"].as_str().expect("the key is listed");
            page = self.send(&Request::get(&format!("{list}&cursor={cursor}")))?;
        }
        Ok(())
    }

    fn use_redis(self, key: &str) -> Result<(), Failure> {
        let mut client = redis::Client::connect(self.resp);
        for (command, expected) in [
            (format!("MSET {key}a 1 {key}b 2"), "+OK"),
            (format!("INCR {key}b"), ":3"),
            (format!("RPUSH {key} v"), ":1"),
            (format!("BLMOVE {key} {key}c LEFT LEFT 1"), "v"),
            (format!("PUBLISH {key} v"), ":0"),
            (format!("DEL {key}a {key}b {key}c"), ":3"),
        ] {
            let sent = Instant::now();
            let reply = client.inline(&command).text();
            if reply.starts_with('-') {
                let what = format!("{command} on {}: {reply}", self.resp);
                return Err(Failure { sent, what });
            }
            assert_eq!(reply, expected, "{command}");
        }
        Ok(())
    }
}

#[derive(Debug, Default)]
struct Shared {
    /// Each round holds a read lock.
    nodes: RwLock<Vec<Listeners>>,
    rounds: [AtomicUsize; CLIENTS.len()],
    failures: Mutex<Vec<Failure>>,
    is_stopped: AtomicBool,
}

#[derive(Debug)]
pub(super) struct Traffic {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

impl Traffic {
    pub(super) fn start(nodes: Vec<Listeners>) -> Self {
        let shared = Arc::new(Shared {
            nodes: RwLock::new(nodes),
            ..Shared::default()
        });
        let start = |(client, round): (usize, Round)| {
            let shared = Arc::clone(&shared);
            thread::spawn(move || {
                while !shared.is_stopped.load(Relaxed) {
                    let nodes = shared.nodes.read().expect("the nodes");
                    let number = shared.rounds[client].load(Relaxed);
                    let result = round(nodes[number % nodes.len()], &format!("{client}-{number}."));
                    if let Err(failure) = result {
                        shared.failures.lock().expect("the failures").push(failure);
                    }
                    drop(nodes);
                    shared.rounds[client].fetch_add(1, Relaxed);
                    thread::sleep(Duration::from_millis(if is_long() { 2 } else { 100 }));
                }
            })
        };
        let threads = CLIENTS.into_iter().enumerate().map(start).collect();
        Self { shared, threads }
    }

    /// Directs the clients to these nodes. No request to another is in flight afterwards.
    pub(super) fn set_nodes(&self, nodes: Vec<Listeners>) {
        *self.shared.nodes.write().expect("the nodes") = nodes;
    }

    /// Waits until every client has used every node.
    #[track_caller]
    pub(super) fn run(&self) {
        let nodes = self.shared.nodes.read().expect("the nodes").len();
        let more = if is_long() { 4 * nodes } else { nodes };
        let rounds = |client: usize| self.shared.rounds[client].load(Relaxed);
        let before: Vec<usize> = (0..CLIENTS.len()).map(rounds).collect();
        for (client, before) in before.into_iter().enumerate() {
            for round in before..before + more {
                wait::until("a client's round", 2 * READY_MAX, || {
                    assert!(!self.threads[client].is_finished(), "a client has panicked");
                    (rounds(client) > round).then_some(()).ok_or_else(|| {
                        format!("{:#?}", self.shared.failures.lock().expect("the failures"))
                    })
                });
            }
        }
    }

    /// Returns the failures since the last call.
    pub(super) fn take_failures(&self) -> Vec<Failure> {
        let _no_round_runs = self.shared.nodes.write().expect("the nodes");
        std::mem::take(&mut self.shared.failures.lock().expect("the failures"))
    }

    pub(super) fn finish(mut self) -> Vec<Failure> {
        self.shared.is_stopped.store(true, Relaxed);
        for thread in self.threads.drain(..) {
            thread.join().expect("a client");
        }
        self.take_failures()
    }
}

impl Drop for Traffic {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Relaxed);
    }
}
