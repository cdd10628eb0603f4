//! The keys and values, and the clients that write them.
//!
//! Invariant: each write is repeated until it is acknowledged, and a key has one writer at a time. The number of
//! overwrites therefore tells the exact value of every key.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use torc_e2e::cluster::{Node, READY_MAX};
use torc_e2e::http::{Client, Request};
use torc_e2e::{wait, workload};
use torc_ring::{BucketId, Token};

/// Below the size from which values go to blob files, which compactions skip.
pub(super) const VALUE_BYTES: usize = 4_000;
/// The id of the bucket `default`.
pub(super) const BUCKET: BucketId = BucketId(1);
const LOAD_BATCH_KEYS: usize = 250;
const DELETE_BATCH_KEYS: usize = 1_000;
/// Together, 500 writes per second.
const OVERWRITE_BATCH_KEYS: u64 = 50;
const OVERWRITE_INTERVAL: Duration = Duration::from_millis(100);
/// How long a batch is repeated.
const BATCH_MAX: Duration = Duration::from_secs(120);

/// The keys `0..keys`. Every tenth is never overwritten, and may be deleted.
#[derive(Clone, Copy)]
pub(super) struct Data {
    pub(super) keys: u64,
    /// The cluster's seed for tokens.
    token_seed: u64,
    pub(super) overwrites: u64,
    is_tenth_deleted: bool,
}

impl Data {
    /// Writes at least this many bytes of values.
    pub(super) fn load(nodes: &[Node], bytes: u64) -> Self {
        let ring = nodes[0].ask_admin(&Request::get("/ring"));
        let ring = ring.expect("the ring").json();
        let token_seed = ring["token_seed"].as_str().expect("a seed");
        let data = Self {
            keys: bytes.div_ceil(VALUE_BYTES as u64).next_multiple_of(10),
            token_seed: u64::from_str_radix(token_seed, 16).expect("a hexadecimal seed"),
            overwrites: 0,
            is_tenth_deleted: false,
        };
        // In the order of the store, so that compactions move most files instead of rewriting them.
        let mut keys: Vec<u64> = (0..data.keys).collect();
        keys.sort_by_cached_key(|key| data.token(*key));
        let batches = std::sync::Mutex::new(keys.chunks(LOAD_BATCH_KEYS));
        let next = || batches.lock().expect("not poisoned").next();
        thread::scope(|scope| {
            for node in nodes {
                let mut client = Client::new(node.http, READY_MAX);
                scope.spawn(move || {
                    while let Some(keys) = next() {
                        send(&mut client, keys.iter().map(|key| put(*key, 0)).collect());
                    }
                });
            }
        });
        data
    }

    pub(super) fn delete_tenth(&mut self, node: &Node) {
        let mut client = Client::new(node.http, READY_MAX);
        let keys: Vec<u64> = (0..self.keys).step_by(10).collect();
        let delete = |key| format!("{{\"op\":\"delete\",\"key\":\"{key}\"}}\n");
        for keys in keys.chunks(DELETE_BATCH_KEYS) {
            send(&mut client, keys.iter().map(delete).collect());
        }
        self.is_tenth_deleted = true;
    }

    pub(super) fn token(&self, key: u64) -> Token {
        Token::of(self.token_seed, BUCKET, key.to_string().as_bytes())
    }

    /// Returns the last acknowledged value of a key, or `None` if it is deleted.
    pub(super) fn expected(&self, key: u64) -> Option<Vec<u8>> {
        if key.is_multiple_of(10) {
            return (!self.is_tenth_deleted).then(|| value(key, 0));
        }
        let position = key - key / 10 - 1;
        let generation = self.overwrites.saturating_sub(position);
        Some(value(key, generation.div_ceil(self.overwritten_keys())))
    }

    fn overwritten_keys(&self) -> u64 {
        self.keys / 10 * 9
    }

    /// Returns the line of an overwrite. They go round the keys, whose tokens are in no order.
    fn overwrite(&self, number: u64) -> String {
        let position = number % self.overwritten_keys();
        let generation = number / self.overwritten_keys() + 1;
        put(position + position / 9 + 1, generation)
    }
}

/// Returns bytes that do not compress.
fn value(key: u64, generation: u64) -> Vec<u8> {
    let seed = [workload::seed(), key, generation].map(u64::to_le_bytes);
    let mut value = vec![0; VALUE_BYTES];
    let mut hasher = blake3::Hasher::new();
    let mut stream = hasher.update(seed.as_flattened()).finalize_xof();
    stream.fill(&mut value);
    value
}

fn put(key: u64, generation: u64) -> String {
    let mut line = String::from(r#"{"op":"put","encoding":"base64","key":""#);
    let (key, value) = (key.to_string(), value(key, generation));
    let (key, value) = (STANDARD.encode(key), STANDARD.encode(value));
    writeln!(line, r#"{key}","value":"{value}"}}"#).expect("a string takes anything");
    line
}

/// Sends the lines as a batch, and repeats those that fail.
fn send(client: &mut Client, mut lines: Vec<String>) {
    wait::until("a batch to be acknowledged", BATCH_MAX, || {
        let request = Request::new("POST", "/kv/default/_batch")
            .header("content-type", "application/x-ndjson")
            .body(lines.concat());
        let response = client.send(&request).map_err(|error| error.to_string())?;
        let text = response.text();
        if response.status != 200 {
            return Err(text);
        }
        let is_acknowledged = |result: &str| result.contains(r#""status":204"#);
        let mut results = text.lines();
        lines.retain(|_| !results.next().is_some_and(is_acknowledged));
        if lines.is_empty() {
            return Ok(());
        }
        let failure = text.lines().find(|it| !is_acknowledged(it));
        Err(failure.unwrap_or("too few results").to_owned())
    });
}

/// A client that overwrites keys at a steady rate, until it is finished or dropped.
pub(super) struct Writer {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct Shared {
    acknowledged: AtomicU64,
    is_stopping: AtomicBool,
}

impl Writer {
    pub(super) fn start(address: SocketAddr, data: Data) -> Self {
        assert!(data.overwritten_keys() >= OVERWRITE_BATCH_KEYS);
        let shared = Arc::<Shared>::default();
        let state = Arc::clone(&shared);
        let thread = thread::spawn(move || {
            let mut client = Client::new(address, READY_MAX);
            while !state.is_stopping.load(Ordering::Relaxed) {
                let began = Instant::now();
                let first = state.acknowledged.load(Ordering::Relaxed);
                let end = first + OVERWRITE_BATCH_KEYS;
                send(
                    &mut client,
                    (first..end).map(|it| data.overwrite(it)).collect(),
                );
                state.acknowledged.store(end, Ordering::Relaxed);
                thread::sleep(OVERWRITE_INTERVAL.saturating_sub(began.elapsed()));
            }
        });
        let thread = Some(thread);
        Self { shared, thread }
    }

    /// Returns the number of overwrites so far.
    pub(super) fn acknowledged(&self) -> u64 {
        let has_failed = self.thread.as_ref().is_some_and(JoinHandle::is_finished);
        assert!(!has_failed, "the writer has failed");
        self.shared.acknowledged.load(Ordering::Relaxed)
    }

    /// Stops after the current batch, and returns the number of overwrites.
    pub(super) fn finish(mut self) -> u64 {
        self.shared.is_stopping.store(true, Ordering::Relaxed);
        let thread = self.thread.take().expect("it runs");
        thread.join().expect("the writer has not failed");
        self.acknowledged()
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.shared.is_stopping.store(true, Ordering::Relaxed);
    }
}
