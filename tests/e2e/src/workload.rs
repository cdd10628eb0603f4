//! Concurrent clients that put, get and delete through several nodes, and record their history.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crate::cluster::READY_MAX;
use crate::history::{Call, Operation, Outcome, Recorder, Value};
use crate::http::{Client, HttpError, Request, Response};
use crate::node::Node;
use crate::wait;

/// Failures that are kept for the report; later ones are only counted.
const FAILURES_KEPT: usize = 1_000;
/// Pause after a failure, to avoid a busy loop against a node that refuses connections.
const FAILURE_BACKOFF: Duration = Duration::from_millis(20);

/// The parameters of a workload.
#[derive(Debug, Clone)]
pub struct Mix {
    /// Clients, each a thread with one request at a time.
    pub clients: u32,
    /// Maximum number of operations per client.
    pub operations_max: usize,
    /// The bucket of the keys.
    pub bucket: &'static str,
    /// Keys in use: `{prefix}0`, `{prefix}1`, …
    pub keys: u32,
    /// Prefix of each key.
    pub prefix: &'static str,
    /// Of 100 operations, this many are puts.
    pub puts: u32,
    /// Of 100 operations, this many are deletes. The rest are gets.
    pub deletes: u32,
    /// Query of gets, without the question mark.
    pub get_query: &'static str,
    /// Query of puts and deletes.
    pub put_query: &'static str,
    /// Timeout of each request.
    pub timeout: Duration,
    /// Pause between two operations of a client; zero for none.
    pub pace: Duration,
    /// Target operations per second of all clients together, regardless of latency; 0 for no limit. An operation that
    /// is due while its client is still waiting is sent late, and the delay counts as latency ([`Seen::waits`]).
    pub rate: u32,
    /// Whether the nodes' clocks agree. If they do not, a write may be superseded even though all earlier writes had
    /// returned, and may then never be visible.
    pub one_clock: bool,
}

impl Default for Mix {
    fn default() -> Self {
        Self {
            clients: 12,
            operations_max: 100_000,
            bucket: "default",
            keys: 6,
            prefix: "key-",
            puts: 40,
            deletes: 5,
            get_query: "r=quorum",
            put_query: "w=quorum",
            timeout: Duration::from_secs(5),
            pace: Duration::ZERO,
            rate: 0,
            one_clock: true,
        }
    }
}

impl Mix {
    /// The keys in use.
    pub fn keys(&self) -> impl Iterator<Item = Arc<str>> + use<> {
        let prefix = self.prefix;
        (0..self.keys).map(move |key| format!("{prefix}{key}").into())
    }
}

/// Options of a load beyond its [`Mix`].
#[derive(Debug, Clone, Default)]
pub struct Extras {
    /// Each key is put once before anything else.
    pub fill: bool,
    /// Half of all operations go to the first `hot` keys; 0 for a uniform distribution.
    pub hot: u32,
    /// Values are padded to this many bytes; 0 for no padding.
    pub value_bytes: usize,
}

/// The character that pads values.
const PADDING: char = '.';

/// A request that did not succeed.
#[derive(Debug, Clone)]
pub struct Failure {
    /// When it was sent, in nanoseconds since the load began.
    pub invoked_ns: u64,
    /// When it failed, in nanoseconds since the load began.
    pub returned_ns: u64,
    /// The node that the request was sent to.
    pub node: SocketAddr,
    /// The request, and its response or error.
    pub what: String,
}

/// The results of a load.
#[derive(Debug)]
pub struct Seen {
    /// Every operation.
    pub operations: Vec<Operation>,
    /// The first failures.
    pub failures: Vec<Failure>,
    /// The total number of failures.
    pub failures_count: usize,
    /// The due time and completion time of each client operation, in nanoseconds since the load began.
    pub waits: Vec<(u64, u64)>,
}

impl Seen {
    /// Operations that succeeded.
    pub fn succeeded(&self) -> usize {
        self.operations.len() - self.failures_count
    }

    /// Reads every key through `reader` with the bucket's default quorum, as the end of the history.
    #[track_caller]
    pub fn read_afterwards(&mut self, reader: &Node, bucket: &str) {
        let end = self.operations.iter().map(|it| it.returned_ns).max();
        let end = end.unwrap_or(0);
        let keys: BTreeSet<_> = self.operations.iter().map(|it| it.key.clone()).collect();
        for key in keys {
            let response = reader.get(&format!("/kv/{bucket}/{key}"));
            let text = |bytes: Vec<u8>| {
                String::from_utf8_lossy(&bytes)
                    .trim_end_matches(PADDING)
                    .into()
            };
            self.operations.push(Operation {
                client: u32::MAX,
                key,
                call: Call::Get,
                invoked_ns: end + 1,
                returned_ns: end + 2,
                outcome: Outcome::Saw(response.map(text)),
                note: Some(reader.name.as_str().into()),
            });
        }
    }
}

#[derive(Debug, Default)]
struct Failures {
    first: Vec<Failure>,
    count: usize,
}

/// A running load; stops when it is finished or dropped.
#[derive(Debug)]
pub struct Load {
    mix: Mix,
    targets: Arc<Mutex<Vec<SocketAddr>>>,
    filling: Arc<AtomicU32>,
    recorder: Arc<Recorder>,
    successes: Arc<AtomicUsize>,
    failures: Arc<Mutex<Failures>>,
    waits: Arc<Mutex<Vec<(u64, u64)>>>,
    stop: Arc<AtomicBool>,
    clients: Vec<JoinHandle<()>>,
}

impl Load {
    /// Starts the clients. `seed` decides keys and kinds of operations.
    pub fn start(nodes: &[SocketAddr], mix: &Mix, seed: u64) -> Self {
        Self::start_with(nodes, mix, &Extras::default(), seed)
    }

    /// Like [`Self::start`], with further options.
    pub fn start_with(nodes: &[SocketAddr], mix: &Mix, extras: &Extras, seed: u64) -> Self {
        let mut load = Self {
            mix: mix.clone(),
            targets: Arc::new(Mutex::new(nodes.to_vec())),
            filling: Arc::new(AtomicU32::new(if extras.fill { mix.clients } else { 0 })),
            recorder: Arc::new(Recorder::new()),
            successes: Arc::default(),
            failures: Arc::default(),
            waits: Arc::default(),
            stop: Arc::default(),
            clients: Vec::new(),
        };
        for id in 0..mix.clients {
            let mut worker = Worker {
                id,
                mix: mix.clone(),
                keys: (0..mix.keys)
                    .map(|key| format!("{}{key}", mix.prefix).into())
                    .collect(),
                extras: extras.clone(),
                random: Random(seed ^ (u64::from(id) + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15)),
                targets: Arc::clone(&load.targets),
                nodes: BTreeMap::new(),
                recorder: Arc::clone(&load.recorder),
                successes: Arc::clone(&load.successes),
                failures: Arc::clone(&load.failures),
                due_ns: None,
                waits: Vec::new(),
            };
            let (stop, filling) = (Arc::clone(&load.stop), Arc::clone(&load.filling));
            let waits = Arc::clone(&load.waits);
            load.clients.push(thread::spawn(move || {
                if worker.extras.fill {
                    worker.fill(&stop);
                    filling.fetch_sub(1, Ordering::Relaxed);
                }
                let began = worker.recorder.now_ns();
                for number in 0..worker.mix.operations_max {
                    if stop.load(Ordering::Relaxed) {
                        break;
                    }
                    worker.wait_until_due(began, number);
                    worker.step(number);
                }
                let mut all = waits.lock().unwrap_or_else(PoisonError::into_inner);
                all.append(&mut worker.waits);
            }));
        }
        load
    }

    /// Directs all later operations to these nodes.
    pub fn set_nodes(&self, nodes: &[SocketAddr]) {
        *self.targets.lock().unwrap_or_else(PoisonError::into_inner) = nodes.to_vec();
    }

    /// Returns whether every key has been put once, if [`Extras::fill`] is set.
    pub fn is_filled(&self) -> bool {
        self.filling.load(Ordering::Relaxed) == 0
    }

    /// Nanoseconds since the load began, on the clock of its operations.
    pub fn now_ns(&self) -> u64 {
        self.recorder.now_ns()
    }

    /// How many operations have returned.
    pub fn operations_so_far(&self) -> usize {
        self.recorder.len()
    }

    /// Waits until `more` further operations have succeeded.
    #[track_caller]
    pub fn wait_for_successes(&self, more: usize) {
        self.wait_for_total_successes(self.successes.load(Ordering::Relaxed) + more);
    }

    /// Waits until `total` operations have succeeded since the load began.
    #[track_caller]
    pub fn wait_for_total_successes(&self, total: usize) {
        wait::until(
            &format!("{total} successful operations"),
            2 * READY_MAX,
            || {
                let count = self.successes.load(Ordering::Relaxed);
                (count >= total).then_some(()).ok_or(count)
            },
        );
    }

    /// How many operations have failed.
    pub fn failures_so_far(&self) -> usize {
        self.failures
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .count
    }

    /// Stops the clients, then reads every key with `r=quorum` through each of `readers`. The reads are part of the
    /// history, so the checker detects a lost acknowledged write.
    #[track_caller]
    pub fn finish_reading(mut self, readers: &[SocketAddr]) -> Seen {
        self.join();
        for (offset, reader) in readers.iter().enumerate() {
            let id = self.mix.clients + offset as u32;
            let mut client = Client::new(*reader, self.mix.timeout.max(READY_MAX));
            for key in self.mix.keys() {
                let request = Request::get(&format!("/kv/{}/{key}?r=quorum", self.mix.bucket));
                let mut failed = None;
                self.recorder.run(id, &key, Call::Get, || {
                    let result = client.send(&request);
                    let note = note(*reader, &result);
                    let (outcome, failure) = classify(&Call::Get, result);
                    failed = failure;
                    (outcome, Some(note))
                });
                if let Some(failure) = failed {
                    panic!("reading {key} from {reader} after the load: {failure}");
                }
            }
        }
        self.finish()
    }

    /// Like [`Self::finish_reading`], for many keys. Each key is read once, through one of the readers, with as many
    /// threads as there were clients.
    #[track_caller]
    pub fn finish_reading_once(mut self, readers: &[SocketAddr]) -> Seen {
        self.join();
        let keys: Vec<Arc<str>> = self.mix.keys().collect();
        let share = keys.len().div_ceil(self.mix.clients.max(1) as usize).max(1);
        let failed = thread::scope(|scope| {
            let threads: Vec<_> = keys
                .chunks(share)
                .enumerate()
                .map(|(number, keys)| {
                    let reader = readers[number % readers.len()];
                    let id = self.mix.clients + number as u32;
                    let (recorder, mix) = (&self.recorder, &self.mix);
                    scope.spawn(move || read_all(recorder, id, reader, mix, keys))
                })
                .collect();
            let joined = threads.into_iter().map(|thread| match thread.join() {
                Ok(failed) => failed,
                Err(panic) => std::panic::resume_unwind(panic),
            });
            joined.flatten().next()
        });
        if let Some(failure) = failed {
            panic!("reading after the load: {failure}");
        }
        self.finish()
    }

    fn join(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for client in self.clients.drain(..) {
            if let Err(panic) = client.join() {
                std::panic::resume_unwind(panic);
            }
        }
    }

    /// Stops the clients and waits for their last responses.
    pub fn finish(mut self) -> Seen {
        self.join();
        let failures =
            std::mem::take(&mut *self.failures.lock().unwrap_or_else(PoisonError::into_inner));
        let waits = std::mem::take(&mut *self.waits.lock().unwrap_or_else(PoisonError::into_inner));
        Seen {
            waits,
            operations: self.recorder.operations(),
            failures: failures.first,
            failures_count: failures.count,
        }
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// Reads each key once, and returns the first failure.
fn read_all(
    recorder: &Recorder,
    id: u32,
    reader: SocketAddr,
    mix: &Mix,
    keys: &[Arc<str>],
) -> Option<String> {
    let mut client = Client::new(reader, mix.timeout.max(READY_MAX));
    for key in keys {
        let request = Request::get(&format!("/kv/{}/{key}?r=quorum", mix.bucket));
        let mut failed = None;
        recorder.run(id, key, Call::Get, || {
            let result = client.send(&request);
            let note = note(reader, &result);
            let (outcome, failure) = classify(&Call::Get, result);
            failed = failure;
            (outcome, Some(note))
        });
        if let Some(failure) = failed {
            return Some(format!("{key} from {reader}: {failure}"));
        }
    }
    None
}

struct Worker {
    id: u32,
    mix: Mix,
    extras: Extras,
    keys: Vec<Arc<str>>,
    random: Random,
    targets: Arc<Mutex<Vec<SocketAddr>>>,
    nodes: BTreeMap<SocketAddr, Client>,
    recorder: Arc<Recorder>,
    successes: Arc<AtomicUsize>,
    failures: Arc<Mutex<Failures>>,
    /// The due time of the next operation, if the load has a target rate.
    due_ns: Option<u64>,
    waits: Vec<(u64, u64)>,
}

impl Worker {
    /// Waits until an operation is due, if the load has a target rate.
    fn wait_until_due(&mut self, began: u64, number: usize) {
        if self.mix.rate == 0 {
            return;
        }
        let clients = u64::from(self.mix.clients);
        // Clients take turns, so that operations are spread evenly.
        let turn = number as u64 * clients + u64::from(self.id);
        let due = began + turn * 1_000_000_000 / u64::from(self.mix.rate);
        let early = due.saturating_sub(self.recorder.now_ns());
        thread::sleep(Duration::from_nanos(early));
        self.due_ns = Some(due);
    }

    /// Puts this client's share of the keys, each once.
    fn fill(&mut self, stop: &AtomicBool) {
        let first = self.id as usize;
        for at in (first..self.keys.len()).step_by(self.mix.clients as usize) {
            if stop.load(Ordering::Relaxed) {
                return;
            }
            let key = Arc::clone(&self.keys[at]);
            let value: Value = format!("f{}-{at}", self.id).into();
            let request = self.put(&key, &value);
            self.execute(&key, &Call::Put(value), &request);
        }
    }

    fn put(&self, key: &str, value: &str) -> Request {
        let target = format!("/kv/{}/{key}?{}", self.mix.bucket, self.mix.put_query);
        let mut body = value.to_owned();
        let missing = self.extras.value_bytes.saturating_sub(body.len());
        body.extend(std::iter::repeat_n(PADDING, missing));
        Request::put(&target, body)
    }

    fn step(&mut self, number: usize) {
        let hot = self.extras.hot as usize;
        let key_count = if hot > 0 && self.random.below(2) == 0 {
            hot.min(self.keys.len())
        } else {
            self.keys.len()
        };
        let key = Arc::clone(&self.keys[self.random.below(key_count)]);
        let target = |query: &str| format!("/kv/{}/{key}?{query}", self.mix.bucket);
        let roll = self.random.below(100) as u32;
        let (call, request) = if roll < self.mix.puts {
            let value: Value = format!("c{}-{number}", self.id).into();
            let request = self.put(&key, &value);
            (Call::Put(value), request)
        } else if roll < self.mix.puts + self.mix.deletes {
            (Call::Delete, Request::delete(&target(self.mix.put_query)))
        } else {
            (Call::Get, Request::get(&target(self.mix.get_query)))
        };
        self.execute(&key, &call, &request);
    }

    /// Sends a request to a random node and records the result.
    fn execute(&mut self, key: &Arc<str>, call: &Call, request: &Request) {
        let address = {
            let targets = self.targets.lock().unwrap_or_else(PoisonError::into_inner);
            targets[self.random.below(targets.len())]
        };
        let timeout = self.mix.timeout;
        let client = self
            .nodes
            .entry(address)
            .or_insert_with(|| Client::new(address, timeout));
        let invoked_ns = self.recorder.now_ns();
        let mut failed = None;
        self.recorder.run(self.id, key, call.clone(), || {
            let result = client.send(request);
            let note = note(address, &result);
            let is_superseded = matches!(&result, Ok(response) if is_superseded(response));
            let (outcome, failure) = classify(call, result);
            failed = failure;
            let may_be_invisible =
                is_superseded && !self.mix.one_clock && outcome == Outcome::Written;
            let outcome = if may_be_invisible {
                Outcome::Unknown
            } else {
                outcome
            };
            (outcome, Some(note))
        });
        let due_ns = self.due_ns.take().unwrap_or(invoked_ns);
        self.waits.push((due_ns, self.recorder.now_ns()));
        if let Some(what) = failed {
            let what = format!("{} {}: {what}", request.method(), request.target());
            let returned_ns = self.recorder.now_ns();
            let mut failures = self.failures.lock().unwrap_or_else(PoisonError::into_inner);
            failures.count += 1;
            if failures.first.len() < FAILURES_KEPT {
                failures.first.push(Failure {
                    invoked_ns,
                    returned_ns,
                    node: address,
                    what,
                });
            }
            drop(failures);
            thread::sleep(FAILURE_BACKOFF);
        } else {
            self.successes.fetch_add(1, Ordering::Relaxed);
            thread::sleep(self.mix.pace);
        }
    }
}

/// Describes the node, the status and the version of a response.
fn note(node: SocketAddr, result: &Result<Response, HttpError>) -> Arc<str> {
    let port = node.port();
    match result {
        Ok(response) => {
            let version = response.header("etag").unwrap_or("no etag");
            let superseded = if is_superseded(response) {
                " superseded"
            } else {
                ""
            };
            format!("{port} {} {version}{superseded}", response.status).into()
        }
        Err(_) => format!("{port}").into(),
    }
}

/// Returns whether a write was superseded by a newer version.
fn is_superseded(response: &Response) -> bool {
    response.header("x-torc-superseded").is_some()
}

/// Maps a result to its outcome in the history, with a description if it is a failure.
fn classify(call: &Call, result: Result<Response, HttpError>) -> (Outcome, Option<String>) {
    let response = match result {
        Ok(response) => response,
        Err(error) if error.may_have_had_effect() => {
            return (Outcome::Unknown, Some(error.to_string()));
        }
        Err(error) => return (Outcome::Refused, Some(error.to_string())),
    };
    match (call, response.status) {
        (Call::Put(_) | Call::Delete, 204) => (Outcome::Written, None),
        (Call::Get, 200) => {
            let text = response.text();
            let value: Value = text.trim_end_matches(PADDING).into();
            (Outcome::Saw(Some(value)), None)
        }
        (Call::Get, 404) => (Outcome::Saw(None), None),
        // The checker holds a node to its claim that nothing was written.
        (_, status) => {
            let has_no_effect =
                matches!(status, 400..500) || response.json()["outcome"] == "not-written";
            let outcome = if has_no_effect {
                Outcome::Refused
            } else {
                Outcome::Unknown
            };
            (outcome, Some(format!("{status} {}", response.text())))
        }
    }
}

/// A small generator (`SplitMix64`, Steele, Lea and Flood 2014): the load must not depend on which
/// version of which crate draws.
#[derive(Debug, Clone)]
pub struct Random(pub u64);

impl Random {
    /// The next 64 bits.
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// A number below `bound`, which must not be 0.
    pub fn below(&mut self, bound: usize) -> usize {
        (self.next_u64() % bound as u64) as usize
    }
}

/// The seed of this process: `TORC_SEED`, or else 1. It is printed once.
pub fn seed() -> u64 {
    static SEED: std::sync::OnceLock<u64> = std::sync::OnceLock::new();
    *SEED.get_or_init(|| {
        let given = std::env::var("TORC_SEED");
        let seed = given.map_or(1, |it| it.parse().expect("TORC_SEED must be a number"));
        eprintln!("TORC_SEED={seed}");
        seed
    })
}

/// Whether the long form of a test was asked for (`TORC_LONG=1`).
pub fn is_long() -> bool {
    std::env::var("TORC_LONG").is_ok_and(|value| value == "1")
}
