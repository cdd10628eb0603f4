//! Clients that scan a key range. A page is checked as a read of every key that it covers.

use std::collections::BTreeMap;

use bytes::Bytes;
use torc_protocol::client::{ClientOp, ClientReply, RequestId, ScanItem, ScanOp};
use torc_protocol::key_range::KeyRange;
use torc_protocol::record::Record;
use torc_protocol::version::Version;
use torc_ring::Quorum;

use super::registers::Attempt;
use super::{Op, What};
use crate::check::order::{self, Part};
use crate::check::{Invariant, Violation};
use crate::world::{BUCKET, Place, World, number_of_bytes};

/// One page of a scan.
#[derive(Clone, Debug)]
pub(super) struct Scanning {
    pub(super) op: ScanOp,
    /// In a `linearizable` bucket: the read that the page stands for in each key's history.
    reads: Vec<Attempt>,
}

/// The newest version of a value that any disk was sent, by key.
#[derive(Debug, Default)]
pub(super) struct Newest {
    values: BTreeMap<u64, Version>,
}

impl Newest {
    pub(super) fn saw(&mut self, key: u64, record: &Record) {
        if !record.is_deletion() {
            let known = self.values.entry(key).or_insert(record.version());
            *known = record.version().max(*known);
        }
    }
}

impl World {
    /// Starts a scan with random options.
    pub(super) fn scan_turn(&mut self, client: usize, node: usize) {
        let is_lww = !self.has_registers() && !self.has_siblings();
        let mut range = KeyRange::prefixed(Bytes::new());
        range.reverse = self.rng.chance(300);
        if self.has_registers() || self.rng.chance(700) {
            let first = self.rng.below(self.plan.keys);
            range.start_at(&self.record_key(first).key);
            let end = first + self.rng.between(1, 6);
            range.end_at(&self.record_key(end).key);
        }
        if is_lww && self.rng.chance(300) {
            // Every key begins with this byte, so all are in one folder.
            range.delimiter = Bytes::from_static(&[0]);
        }
        let op = ScanOp {
            range,
            limit: self.rng.between(1, 12) as usize,
            bytes: self.rng.chance(200).then_some(60),
            values: !is_lww || self.rng.chance(500),
            r: self.own_quorum(),
        };
        self.ask_scan(Some(client), node, op);
    }

    /// The checker's own scan of the first keys.
    pub(crate) fn scan_at(&mut self, node: usize, quorum: Quorum) -> RequestId {
        let op = ScanOp {
            range: KeyRange::prefixed(Bytes::new()),
            limit: 100,
            bytes: None,
            values: true,
            r: Some(quorum),
        };
        self.ask_scan(None, node, op)
    }

    fn ask_scan(&mut self, client: Option<usize>, node: usize, op: ScanOp) -> RequestId {
        let scanning = self.begin_scan(op.clone());
        self.ask(
            client,
            node,
            ClientOp::Scan(Box::new(op)),
            What::Scan(scanning),
        )
    }

    /// Records the reads that a page stands for.
    pub(super) fn begin_scan(&mut self, op: ScanOp) -> Scanning {
        let mut reads = Vec::new();
        if self.has_registers() {
            for key in self.keys_in(&op.range) {
                reads.push(self.begin_call(key, None));
            }
        }
        Scanning { op, reads }
    }

    /// Returns the numbers of the keys in a range, in scan order.
    pub(super) fn keys_in(&self, range: &KeyRange) -> Vec<u64> {
        let all = 0..self.plan.keys;
        let mut keys: Vec<u64> = all
            .filter(|key| range.contains(&key.to_be_bytes()))
            .collect();
        if range.reverse {
            keys.reverse();
        }
        keys
    }

    /// Checks a page. Returns whether the client asks for the next one.
    pub(super) fn on_scanned(
        &mut self,
        at: Place,
        op: &Op,
        scan: &Scanning,
        items: &[ScanItem],
        next: Option<&Bytes>,
    ) -> bool {
        let (mut covered, mut rest) = (scan.op.range.clone(), scan.op.clone());
        if let Some(next) = next {
            covered.truncate(next);
            rest.range.advance(next);
        }
        if self
            .placed_at(at)
            .is_some_and(|placed| placed.view.config.target.is_some())
        {
            self.count("rare: scan while the ring changes");
        }
        let keys = self.keys_in(&covered);
        if let [ScanItem::Folder(_)] = items {
            self.count("rare: folder listed");
            self.check_folder(at, op, scan, &keys);
        } else {
            let mut items = items.iter().peekable();
            for key in keys {
                let is_it = |item: &&ScanItem| matches!(item, ScanItem::Key(it, ..) if number_of_bytes(it) == key);
                self.check_scanned(at, op, scan, key, items.next_if(is_it));
            }
            if let Some(item) = items.next() {
                let what =
                    format!("a scan returns {item:?} twice, out of order or out of its range");
                self.fail(Violation::new(Invariant::Genuine, what));
            }
        }
        if next.is_some() && (rest == scan.op || items.len() > scan.op.limit) {
            let what = format!(
                "a page of {:?} ignores its limit or makes no progress",
                scan.op
            );
            self.fail(Violation::new(Invariant::Bounded, what));
        }
        let node = self.rng.below(self.nodes.len() as u64) as usize;
        let continues =
            op.client.is_some() && next.is_some() && self.goes_on() && self.nodes[node].is_open();
        if continues {
            self.ask_scan(op.client, node, rest);
        }
        continues
    }

    fn check_scanned(
        &mut self,
        at: Place,
        op: &Op,
        scan: &Scanning,
        key: u64,
        item: Option<&ScanItem>,
    ) {
        let (found, record) = match item {
            Some(ScanItem::Key(_, summary, record)) => (Some(summary.digest), record.as_ref()),
            _ => (None, None),
        };
        if record.map(Record::digest) != found.filter(|_| scan.op.values) {
            let what = format!("a scan returns key {key} with the wrong value: {item:?}");
            return self.fail(Violation::new(Invariant::Genuine, what));
        }
        if let Some(attempt) = scan.reads.iter().find(|attempt| attempt.key == key) {
            let (record, now_micros) = (record.cloned(), 0);
            return self.on_register_reply(*attempt, &ClientReply::Found { record, now_micros });
        }
        if self.has_siblings() {
            return self.on_siblings_found(at, op, key, scan.op.r, record);
        }
        let (floor, asked) = (op.floor(key), self.scan_quorum(at, op, scan, key));
        let checked = match found {
            Some(digest) => order::read(&floor, &asked, Some(digest.version)).or_else(|wrong| {
                self.deleted.judge(
                    key,
                    self.partition_of(key),
                    &floor,
                    &asked,
                    Some(digest.version),
                    wrong,
                )
            }),
            None => match floor.seen_by(&asked) {
                Some(known) if !self.may_be_gone(key, known) => order::read(&floor, &asked, None),
                _ => Ok(()),
            },
        };
        self.check(checked.map_err(|violation| Violation {
            what: format!("a scan of key {key}: {}", violation.what),
            ..violation
        }));
    }

    /// A listed folder needs a key whose deletion was not acknowledged before the scan.
    fn check_folder(&mut self, at: Place, op: &Op, scan: &Scanning, keys: &[u64]) {
        let may_be_live = |key: &u64| {
            let must = op
                .floor(*key)
                .seen_by(&self.scan_quorum(at, op, scan, *key));
            self.clients
                .newest
                .values
                .get(key)
                .is_some_and(|newest| Some(*newest) >= must)
        };
        if !keys.iter().any(may_be_live) {
            let what = format!("a scan lists a folder whose keys {keys:?} are all deleted");
            self.fail(Violation::new(Invariant::Order, what));
        }
    }

    /// Returns the replicas of a key that a scan must have asked; none in a world that promises nothing.
    fn scan_quorum(&self, at: Place, op: &Op, scan: &Scanning, key: u64) -> Vec<Part> {
        let Some(placed) = self.placed_at(at).filter(|_| !self.plan.forgets()) else {
            return Vec::new();
        };
        let sets = placed.groups(&self.record_key(key));
        let asked = self.asked(op, &placed, &sets, BUCKET, |bucket| {
            scan.op.r.unwrap_or(bucket.r)
        });
        self.whole(asked, &sets)
    }
}
