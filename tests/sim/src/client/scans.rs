//! Clients that scan a key range. They assemble each page with the core's [`PageScan`], as a node does. Each step is
//! checked as a read of every key that it covers, and the page is checked against its steps.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use torc_protocol::client::{ClientError, ClientOp, ClientReply, RequestId, ScanItem, ScanOp};
use torc_protocol::key_range::KeyRange;
use torc_protocol::record::Record;
use torc_protocol::scan::{EtagKind, Page, PageScan};
use torc_protocol::time::Mono;
use torc_protocol::version::Version;
use torc_ring::Quorum;

use super::registers::Attempt;
use super::{Op, OpKind};
use crate::check::order::{self, Part};
use crate::check::scans::{self, Scanned};
use crate::check::{Invariant, Violation};
use crate::world::{BUCKET, Place, World, number_of_bytes};

/// One step of a scan.
#[derive(Clone, Debug)]
pub(super) struct Scanning {
    pub(super) op: ScanOp,
    /// In a `linearizable` bucket: the read that the step stands for in each key's history.
    reads: Vec<Attempt>,
    /// The client's page, if the step belongs to one.
    page: Option<Box<Assembly>>,
}

/// A client's page in progress.
#[derive(Clone, Debug)]
struct Assembly {
    request: ScanOp,
    deadline: Mono,
    scan: PageScan,
    /// The results of the steps so far.
    steps: Scanned,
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
        self.request_scan_page(client, node, op);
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
        let what = OpKind::Scan(self.begin_scan(op.clone()));
        self.ask(None, node, ClientOp::Scan(Box::new(op)), what)
    }

    fn request_scan_page(&mut self, client: usize, node: usize, request: ScanOp) {
        let (now, end) = (self.clock(node), Mono(self.draw_deadline(Some(client))));
        let is_long = self.plan.has_long_scans();
        // A page that is due at once has a single step.
        let deadline = if is_long { end } else { now.mono };
        let mut scan = PageScan::new(request.clone(), EtagKind::Version, now, deadline);
        if !is_long || self.rng.chance(300) {
            scan = scan.with_step_timeout(Duration::from_micros(end.since(now.mono)));
        }
        let page = Assembly {
            request,
            deadline,
            scan,
            steps: Scanned::default(),
        };
        self.submit_scan_step(client, node, Box::new(page));
    }

    fn submit_scan_step(&mut self, client: usize, node: usize, page: Box<Assembly>) {
        let (op, deadline) = page.scan.request(Mono(self.now));
        let what = OpKind::Scan(Scanning {
            page: Some(page),
            ..self.begin_scan(op.clone())
        });
        let op = ClientOp::Scan(Box::new(op));
        self.submit(Some(client), node, op, what, deadline.0);
    }

    /// Records the reads that a step stands for.
    pub(super) fn begin_scan(&mut self, op: ScanOp) -> Scanning {
        let mut reads = Vec::new();
        if self.has_registers() {
            for key in self.keys_in(&op.range) {
                reads.push(self.begin_call(key, None));
            }
        }
        Scanning {
            op,
            reads,
            page: None,
        }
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

    /// Like [`Self::keys_in`], for the part of the range before the position `next`.
    pub(super) fn keys_up_to(&self, range: &KeyRange, next: Option<&Bytes>) -> Vec<u64> {
        let mut covered = range.clone();
        if let Some(next) = next {
            covered.truncate(next);
        }
        self.keys_in(&covered)
    }

    /// Checks a step, and the page that it completes. Returns whether the client has another request in flight.
    pub(super) fn on_scan_reply(
        &mut self,
        at: Place,
        op: &Op,
        step: &Scanning,
        reply: &ClientReply,
    ) -> bool {
        let (mut page, mut next_node) = (step.page.clone(), at.node);
        if let ClientReply::Scanned { items, next } = reply {
            self.check_scan_step(at, op, step, items, next.as_ref());
            next_node = self.rng.below(self.nodes.len() as u64) as usize;
            if let Some(page) = &mut page {
                let covered = self.keys_up_to(&step.op.range, next.as_ref());
                page.steps.covered.extend(covered);
                page.steps.items.extend_from_slice(items);
            }
        }
        let (Some(client), Some(mut page)) = (op.client, page) else {
            return false;
        };
        let (now, mut has_failed) = (Mono(self.now), matches!(reply, ClientReply::Failed(_)));
        let mut result = page.scan.on_reply(reply.clone(), now);
        if result.is_none() && !self.nodes[at.node].is_open() {
            let refusal = ClientReply::Failed(ClientError::NotReady);
            (result, has_failed) = (page.scan.on_reply(refusal, now), true);
        }
        let Page { items, next, .. } = match result {
            Some(Ok(assembled)) => assembled,
            Some(Err(_)) => return false,
            None => {
                self.count("rare: page of several steps");
                self.submit_scan_step(client, at.node, page);
                return true;
            }
        };
        let covered = self.keys_up_to(&page.request.range, next.as_ref());
        let must_be_full = next.is_some() && !has_failed && now < page.deadline;
        let returned = Scanned { covered, items };
        self.check(scans::page(
            &page.request,
            &returned,
            &page.steps,
            must_be_full,
        ));
        let Some(next) = next.filter(|_| self.should_continue() && self.nodes[next_node].is_open())
        else {
            return false;
        };
        page.request.range.advance(&next);
        self.request_scan_page(client, next_node, page.request);
        true
    }

    fn check_scan_step(
        &mut self,
        at: Place,
        op: &Op,
        scan: &Scanning,
        items: &[ScanItem],
        next: Option<&Bytes>,
    ) {
        if self
            .placed_at(at)
            .is_some_and(|placed| placed.view.config.target.is_some())
        {
            self.count("rare: scan while the ring changes");
        }
        let keys = self.keys_up_to(&scan.op.range, next);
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
        let mut rest = scan.op.range.clone();
        if let Some(next) = next {
            rest.advance(next);
        }
        if next.is_some() && (rest == scan.op.range || items.len() > scan.op.limit) {
            let what = format!(
                "a page of {:?} ignores its limit or makes no progress",
                scan.op
            );
            self.fail(Violation::new(Invariant::Bounded, what));
        }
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
        self.without_damaged_replicas(asked, &sets)
    }
}
