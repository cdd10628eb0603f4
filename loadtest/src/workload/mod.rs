//! Workloads: the mix of operations, the distribution of keys, and the size of values.
//!
//! Source: the core workloads of YCSB (Cooper et al., SoCC 2010; `workloads/workload[a-f]`), with records
//! of one field of 1 KiB.

mod size;
mod zipf;

use std::collections::BTreeSet;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{Rng as _, RngCore as _, SeedableRng as _};
use serde::Serialize;

pub use size::{VALUE_BYTES_MAX, ValueSize};
use zipf::{Scrambled, Zipfian};

use crate::error::Error;

/// The prefix of the benchmark's keys. It sorts after letters and digits, so listings show real keys first and the
/// benchmark's scans do not run into them. It has no `/`, which would put all keys of a colocated bucket in one partition.
pub const KEY_PREFIX: &str = "~torc-bench:";
/// The maximum number of records in a scan. The length is uniform from 1 to this, as in YCSB's workload E.
pub const SCAN_MAX: u64 = 100;
/// The balance with which an account of [`Kind::Transfer`] starts.
pub const OPENING_BALANCE: i64 = 1_000;
/// The size of the pool of random bytes from which values are sliced, in addition to the largest value's length.
const POOL_BYTES: usize = 1 << 20;

/// Kinds of operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// Read a record (YCSB: read).
    Get,
    /// Write an existing record (YCSB: update).
    Put,
    /// Write a new record.
    Insert,
    /// Read consecutive records.
    Scan,
    /// Read a record and write it, timed as one operation.
    Rmw,
    /// Delete a record.
    Delete,
    /// Read a record and replace it by compare-and-set, repeated until that succeeds.
    Cas,
    /// Add 1 to a counter.
    Incr,
    /// Read all records that share a prefix; see [`Workload::keys_per_prefix`].
    Prefix,
    /// Read two accounts and move money between them in a transaction, repeated until that succeeds.
    Transfer,
}

/// All kinds, in the order of [`Kind`]'s numbers.
pub const KINDS: [Kind; 10] = [
    Kind::Get,
    Kind::Put,
    Kind::Insert,
    Kind::Scan,
    Kind::Rmw,
    Kind::Delete,
    Kind::Cas,
    Kind::Incr,
    Kind::Prefix,
    Kind::Transfer,
];

impl Kind {
    /// Returns its name in results and in mixes.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::Put => "put",
            Self::Insert => "insert",
            Self::Scan => "scan",
            Self::Rmw => "rmw",
            Self::Delete => "delete",
            Self::Cas => "cas",
            Self::Incr => "incr",
            Self::Prefix => "prefix",
            Self::Transfer => "transfer",
        }
    }

    /// Returns whether it changes a record.
    pub(crate) fn writes(self) -> bool {
        !matches!(self, Self::Get | Self::Scan | Self::Prefix)
    }

    /// Returns whether it reads, and so may find a record missing.
    pub(crate) fn reads(self) -> bool {
        matches!(
            self,
            Self::Get | Self::Scan | Self::Prefix | Self::Rmw | Self::Cas | Self::Transfer
        )
    }
}

/// Shares of the kinds, as weights.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mix([u32; KINDS.len()]);

impl Mix {
    /// Creates a mix from weights, whose sum must fit in a `u32`.
    fn of(weights: &[(Kind, u32)]) -> Self {
        let mut mix = Self([0; KINDS.len()]);
        for (kind, weight) in weights {
            mix.0[*kind as usize] += weight;
        }
        mix
    }

    fn draw(&self, rng: &mut SmallRng) -> Kind {
        let mut at = rng.random_range(0..self.0.iter().sum::<u32>());
        for (kind, weight) in KINDS.into_iter().zip(self.0) {
            if at < weight {
                return kind;
            }
            at -= weight;
        }
        Kind::Get
    }

    /// Returns whether any operation is of this kind.
    #[must_use]
    pub fn has(&self, kind: Kind) -> bool {
        self.0[kind as usize] > 0
    }

    /// Returns whether every operation is of this kind.
    #[must_use]
    pub fn has_only(&self, kind: Kind) -> bool {
        KINDS
            .into_iter()
            .all(|other| self.has(other) == (other == kind))
    }

    /// Returns whether it has range or prefix scans.
    #[must_use]
    pub fn has_scans(&self) -> bool {
        self.has(Kind::Scan) || self.has(Kind::Prefix)
    }
}

impl FromStr for Mix {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let bad = || Error::BadMix {
            given: text.chars().take(100).collect(),
        };
        let mut weights = Vec::new();
        for part in text.split(',') {
            let (name, weight) = part.split_once('=').ok_or_else(bad)?;
            let kind = KINDS.into_iter().find(|kind| kind.name() == name.trim());
            let weight = weight.trim().parse::<u32>().map_err(|_| bad())?;
            if weight > 1_000_000 || weights.len() == KINDS.len() {
                return Err(bad());
            }
            weights.push((kind.ok_or_else(bad)?, weight));
        }
        let mix = Self::of(&weights);
        if mix.0.iter().all(|weight| *weight == 0) {
            return Err(bad());
        }
        Ok(mix)
    }
}

impl std::fmt::Display for Mix {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let parts = KINDS
            .into_iter()
            .zip(self.0)
            .filter(|(_, weight)| *weight > 0);
        let parts: Vec<String> = parts
            .map(|(kind, weight)| format!("{}={weight}", kind.name()))
            .collect();
        f.write_str(&parts.join(","))
    }
}

/// The distribution of accesses over the records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Choice {
    /// A few records are popular, independently of their age.
    Zipfian,
    /// The newest records are the most popular.
    Latest,
    /// All records are equally likely.
    Uniform,
}

impl FromStr for Choice {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        match text {
            "zipfian" => Ok(Self::Zipfian),
            "latest" => Ok(Self::Latest),
            "uniform" => Ok(Self::Uniform),
            _ => Err(Error::UnknownName {
                what: "distribution",
                given: text.chars().take(100).collect(),
                known: "zipfian, latest, uniform",
            }),
        }
    }
}

/// A workload.
#[derive(Clone, Debug)]
pub struct Workload {
    /// Its name in reports.
    pub name: String,
    /// Shares of operations.
    pub mix: Mix,
    /// The distribution of accesses over the records.
    pub choice: Choice,
    /// Records that the load phase writes.
    pub records: u64,
    /// Number of consecutive records that share a prefix (`user123/0`, `user123/1`, ...). At least 1, which gives
    /// YCSB's keys.
    pub keys_per_prefix: u64,
    /// Whether records have YCSB's names, without [`KEY_PREFIX`]. Accounts and counters always have the prefix.
    pub plain_keys: bool,
    /// The size of values.
    pub value_size: ValueSize,
}

impl Workload {
    /// Returns the key of a record.
    pub fn key(&self, record: u64) -> String {
        let prefix = self.prefix(record);
        match self.keys_per_prefix {
            1 => prefix,
            count => format!("{prefix}{}", record % count),
        }
    }

    /// Returns the prefix that a record shares with its neighbours.
    pub(crate) fn prefix(&self, record: u64) -> String {
        let start = if self.plain_keys { "" } else { KEY_PREFIX };
        let end = if self.keys_per_prefix == 1 { "" } else { "/" };
        [start, &key(record / self.keys_per_prefix), end].concat()
    }

    /// Returns `cas`, `incr` or `transfer` over uniformly chosen keys, or one of YCSB's workloads.
    ///
    /// # Errors
    /// When the name is unknown.
    pub fn named(name: &str, records: u64, value_size: ValueSize) -> Result<Self, Error> {
        let Some(kind) = [Kind::Cas, Kind::Incr, Kind::Transfer]
            .into_iter()
            .find(|kind| kind.name() == name)
        else {
            return Self::ycsb(name, records, value_size);
        };
        Ok(Self {
            name: name.to_owned(),
            mix: Mix::of(&[(kind, 1)]),
            choice: Choice::Uniform,
            records,
            keys_per_prefix: 1,
            plain_keys: false,
            value_size,
        })
    }

    /// Returns one of YCSB's core workloads, `a` to `f`, as published.
    ///
    /// # Errors
    /// When the name is unknown.
    pub fn ycsb(letter: &str, records: u64, value_size: ValueSize) -> Result<Self, Error> {
        use Kind::{Get, Insert, Put, Rmw, Scan};
        let (mix, choice) = match letter {
            "a" => (&[(Get, 50), (Put, 50)][..], Choice::Zipfian),
            "b" => (&[(Get, 95), (Put, 5)][..], Choice::Zipfian),
            "c" => (&[(Get, 100)][..], Choice::Zipfian),
            "d" => (&[(Get, 95), (Insert, 5)][..], Choice::Latest),
            "e" => (&[(Scan, 95), (Insert, 5)][..], Choice::Zipfian),
            "f" => (&[(Get, 50), (Rmw, 50)][..], Choice::Zipfian),
            _ => {
                return Err(Error::UnknownName {
                    what: "workload",
                    given: letter.chars().take(100).collect(),
                    known: "a, b, c, d, e, f, cas, incr, transfer",
                });
            }
        };
        Ok(Self {
            name: format!("YCSB {}", letter.to_uppercase()),
            mix: Mix::of(mix),
            choice,
            records,
            keys_per_prefix: 1,
            plain_keys: false,
            value_size,
        })
    }
}

/// Returns the key of a record, as YCSB generates it with `insertorder=hashed`.
#[must_use]
pub fn key(record: u64) -> String {
    format!("user{}", zipf::hash(record))
}

/// Recognizes the keys of records with [`Workload::plain_keys`], which lie among other keys.
#[derive(Debug)]
pub struct PlainKeys {
    sorted_hashes: Vec<u64>,
}

impl PlainKeys {
    /// The prefix of all such keys.
    pub const PREFIX: &str = "user";

    /// Covers the first `records` records, in eight bytes of memory each.
    #[must_use]
    pub fn new(records: u64) -> Self {
        let mut sorted_hashes: Vec<u64> = (0..records).map(zipf::hash).collect();
        sorted_hashes.sort_unstable();
        Self { sorted_hashes }
    }

    /// Returns whether a workload generates exactly this key, with any number of keys per prefix.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        let number = |text: &str| text.parse::<u64>().ok().filter(|it| it.to_string() == text);
        let Some(rest) = str::from_utf8(key)
            .ok()
            .and_then(|it| it.strip_prefix(Self::PREFIX))
        else {
            return false;
        };
        let (hash, index) = rest.split_once('/').unwrap_or((rest, "0"));
        number(index)
            .and(number(hash))
            .is_some_and(|hash| self.sorted_hashes.binary_search(&hash).is_ok())
    }
}

/// Returns the key of an account.
pub(crate) fn account(number: u64) -> String {
    format!("{KEY_PREFIX}account{number}")
}

/// Counts the records that all workers have inserted.
///
/// Invariant: all records below `known` are written, so reads never request a record whose insert is pending (YCSB's
/// `AcknowledgedCounterGenerator`).
#[derive(Debug)]
pub(crate) struct Records {
    next: AtomicU64,
    known: AtomicU64,
    finished_out_of_order: Mutex<BTreeSet<u64>>,
}

impl Records {
    pub(crate) fn new(written: u64) -> Self {
        Self {
            next: AtomicU64::new(written),
            known: AtomicU64::new(written),
            finished_out_of_order: Mutex::default(),
        }
    }

    /// Allocates the number of a record to insert.
    fn begin(&self) -> u64 {
        self.next.fetch_add(1, Ordering::Relaxed)
    }

    /// Marks the insert of a record as finished, whether or not it succeeded.
    pub(crate) fn end(&self, record: u64) {
        let mut finished_out_of_order = self.finished_out_of_order.lock();
        finished_out_of_order.insert(record);
        let mut known = self.known.load(Ordering::Relaxed);
        while finished_out_of_order.remove(&known) {
            known += 1;
        }
        self.known.store(known, Ordering::Relaxed);
    }

    fn known(&self) -> u64 {
        self.known.load(Ordering::Relaxed).max(1)
    }
}

/// A generated operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct GeneratedOp {
    pub(crate) kind: Kind,
    pub(crate) record: u64,
    /// The number of records in a scan; 1 for other operations.
    pub(crate) count: u64,
    /// The account that a transfer pays, which is never `record`.
    pub(crate) payee: u64,
}

/// Generates operations for one worker.
#[derive(Debug)]
pub(crate) struct Generator {
    rng: SmallRng,
    workload: Arc<Workload>,
    records: Arc<Records>,
    scrambled: Scrambled,
    latest: Zipfian,
    pool: Bytes,
}

impl Generator {
    /// Creates a generator for this workload. `seed` determines all random choices.
    pub(crate) fn new(workload: Arc<Workload>, records: Arc<Records>, seed: u64) -> Self {
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut pool = vec![0; workload.value_size.max_bytes() + POOL_BYTES];
        rng.fill_bytes(&mut pool);
        let latest = match workload.choice {
            Choice::Latest => workload.records,
            // Not used.
            Choice::Zipfian | Choice::Uniform => 1,
        };
        Self {
            rng,
            workload,
            records,
            scrambled: Scrambled::new(),
            latest: Zipfian::new(latest),
            pool: pool.into(),
        }
    }

    /// Returns the next operation.
    pub(crate) fn draw(&mut self) -> GeneratedOp {
        let kind = self.workload.mix.draw(&mut self.rng);
        let keys_per_prefix = self.workload.keys_per_prefix;
        let record = match kind {
            Kind::Insert => self.records.begin(),
            Kind::Prefix => self.record() / keys_per_prefix * keys_per_prefix,
            _ => self.record(),
        };
        let count = match kind {
            Kind::Scan => self.rng.random_range(1..=SCAN_MAX),
            Kind::Prefix => keys_per_prefix.min(self.records.known() - record),
            _ => 1,
        };
        let payee = match (kind == Kind::Transfer).then(|| self.record()) {
            Some(other) if other != record => other,
            _ => (record + 1) % self.records.known().max(2),
        };
        GeneratedOp {
            kind,
            record,
            count,
            payee,
        }
    }

    fn record(&mut self) -> u64 {
        let known = self.records.known();
        match self.workload.choice {
            Choice::Uniform => self.rng.random_range(0..known),
            Choice::Zipfian => self.scrambled.draw(&mut self.rng, known),
            Choice::Latest => {
                self.latest.grow(known);
                let back = self.latest.draw(&mut self.rng);
                known - 1 - back.min(known - 1)
            }
        }
    }

    /// Returns a value of random, incompressible bytes.
    pub(crate) fn value(&mut self) -> Bytes {
        let len = self.workload.value_size.draw(&mut self.rng);
        let start = self.rng.random_range(0..POOL_BYTES);
        self.pool.slice(start..start + len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn draws(letter: &str, records: u64, count: usize) -> Vec<GeneratedOp> {
        let size = "1KiB".parse().expect("a size");
        let workload = Arc::new(Workload::ycsb(letter, records, size).expect("a workload"));
        let written = Arc::new(Records::new(records));
        let mut generator = Generator::new(workload, Arc::clone(&written), 11);
        (0..count)
            .map(|_| {
                let op = generator.draw();
                if op.kind == Kind::Insert {
                    written.end(op.record);
                }
                op
            })
            .collect()
    }

    fn share(op: &[GeneratedOp], of: impl Fn(&GeneratedOp) -> bool) -> f64 {
        op.iter().filter(|op| of(op)).count() as f64 / op.len() as f64
    }

    #[test]
    fn the_core_workloads_have_their_published_shares() {
        for (letter, kind, expected) in [
            ("a", Kind::Put, 0.5),
            ("b", Kind::Put, 0.05),
            ("c", Kind::Get, 1.0),
            ("d", Kind::Insert, 0.05),
            ("e", Kind::Scan, 0.95),
            ("f", Kind::Rmw, 0.5),
        ] {
            let seen = share(&draws(letter, 1_000, 20_000), |op| op.kind == kind);
            assert!(
                (seen - expected).abs() < 0.02,
                "{letter}: {seen} of {expected}"
            );
        }
    }

    #[test]
    fn zipfian_has_a_hot_record_and_latest_prefers_the_newest() {
        let op = draws("c", 1_000, 50_000);
        let mut counts = vec![0_u32; 1_000];
        for op in &op {
            counts[op.record as usize] += 1;
        }
        // The expected share is 1 / zeta of 10^10 items, plus other ranks that hash to the same record.
        let hottest = f64::from(counts.iter().max().copied().unwrap_or(0)) / 50_000.0;
        assert!((0.03..0.06).contains(&hottest), "{hottest}");
        let newest = share(&draws("d", 1_000, 20_000), |op| op.record >= 990);
        assert!(newest > 0.35, "{newest}");
    }

    #[test]
    fn reads_skip_records_with_pending_inserts() {
        let records = Records::new(10);
        let (first, second) = (records.begin(), records.begin());
        records.end(second);
        assert_eq!(records.known(), 10);
        records.end(first);
        assert_eq!(records.known(), 12);
    }

    #[test]
    fn scans_are_as_long_as_published() {
        let scans = draws("e", 1_000, 20_000);
        let lengths = || {
            scans
                .iter()
                .filter(|op| op.kind == Kind::Scan)
                .map(|op| op.count)
        };
        assert_eq!(
            (lengths().min(), lengths().max()),
            (Some(1), Some(SCAN_MAX))
        );
    }

    #[test]
    fn same_seed_generates_the_same_operations() {
        assert_eq!(draws("e", 50, 500), draws("e", 50, 500));
    }

    #[test]
    fn mixes_are_parsed_and_printed() {
        let mix: Mix = "get=90, put=9,delete=1".parse().expect("valid");
        assert_eq!(mix.to_string(), "get=90,put=9,delete=1");
        for bad in ["", "get", "get=x", "read=1", "get=0", "get=1;put=2"] {
            assert!(bad.parse::<Mix>().is_err(), "{bad}");
        }
    }
}
