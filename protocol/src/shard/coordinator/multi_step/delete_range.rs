//! Deletes the keys of one page of an ordered scan. It scans for at most half of the client's time, and then deletes
//! in batches. No further batch starts in the last quarter.
//!
//! Invariant: every scanned key before the returned position has an acknowledged delete.

use std::collections::BTreeMap;

use bytes::Bytes;
use torc_ring::{ConflictMode, Quorum};

use super::{Procedure, Steps};
use crate::io::client::{ClientError, ClientOp, ClientReply, MultiStepOp, ScanItem, ScanOp};
use crate::types::time::Mono;

/// The number of concurrent deletes.
const BATCH: usize = 64;
/// The tag of a scan. A delete's tag is the index of its key.
const SCAN: usize = usize::MAX;

#[derive(Debug)]
pub(super) struct DeleteRange {
    mode: ConflictMode,
    w: Option<Quorum>,
    /// The rest of the page.
    scan: ScanOp,
    scan_deadline: Mono,
    last_batch_by: Mono,
    keys: Vec<Bytes>,
    /// The position after the last successful scan.
    next: Option<Bytes>,
    deletes_started: usize,
    failures: BTreeMap<usize, ClientError>,
}

impl DeleteRange {
    pub(super) fn start(
        steps: &mut Steps<'_, '_>,
        mode: ConflictMode,
        scan: ScanOp,
        w: Option<Quorum>,
    ) -> Self {
        let now = steps.cx.now.mono;
        let time = steps.header.request.deadline.since(now);
        let this = Self {
            mode,
            w,
            scan,
            scan_deadline: now.plus(time / 2),
            last_batch_by: now.plus(time / 4 * 3),
            keys: Vec::new(),
            next: None,
            deletes_started: 0,
            failures: BTreeMap::new(),
        };
        this.run_scan(steps);
        this
    }

    fn run_scan(&self, steps: &mut Steps<'_, '_>) {
        steps.run_until(
            self.scan_deadline,
            SCAN,
            ClientOp::Scan(Box::new(self.scan.clone())),
        );
    }

    fn on_scanned(&mut self, steps: &mut Steps<'_, '_>, items: &[ScanItem], next: Option<Bytes>) {
        let weight: usize = items.iter().map(ScanItem::weight).sum();
        self.scan.limit = self.scan.limit.saturating_sub(items.len());
        self.scan.bytes = self.scan.bytes.map(|bytes| bytes.saturating_sub(weight));
        self.keys
            .extend(items.iter().map(|item| item.key().clone()));
        self.next = next;
        let is_full = self.scan.limit == 0 || self.scan.bytes == Some(0);
        if let Some(position) = &self.next
            && !is_full
            && steps.cx.now.mono < self.scan_deadline
        {
            self.scan.range.advance(position);
            self.run_scan(steps);
        }
    }

    /// Starts the next batch, or responds. No step is in flight.
    fn advance(&mut self, steps: &mut Steps<'_, '_>) {
        let done = self.deletes_started;
        let count = (done - self.failures.len()) as u64;
        let next = if let Some((&index, &first)) = self.failures.first_key_value() {
            if count == 0 {
                let ambiguous = self
                    .failures
                    .values()
                    .copied()
                    .find(|error| error.may_have_applied());
                return steps.answer(ClientReply::Failed(ambiguous.unwrap_or(first)));
            }
            Some(self.keys[index].clone())
        } else if done == self.keys.len() {
            self.next.take()
        } else if count > 0 && steps.cx.now.mono >= self.last_batch_by {
            Some(self.keys[done].clone())
        } else {
            self.deletes_started = self.keys.len().min(done + BATCH);
            for index in done..self.deletes_started {
                steps.run(index, self.delete(self.keys[index].clone()));
            }
            return;
        };
        steps.answer(ClientReply::Deleted { count, next });
    }

    fn delete(&self, key: Bytes) -> ClientOp {
        let (w, sloppy, fsync) = (self.w, None, false);
        if self.mode == ConflictMode::Siblings {
            MultiStepOp::DeleteSiblings {
                key,
                w,
                sloppy,
                fsync,
            }
            .into()
        } else {
            ClientOp::Put {
                key,
                value: None,
                w,
                sloppy,
                fsync,
                context: None,
            }
        }
    }
}

impl Procedure for DeleteRange {
    fn on_step(&mut self, steps: &mut Steps<'_, '_>, tag: usize, reply: ClientReply) {
        match (tag, reply) {
            (SCAN, ClientReply::Scanned { items, next }) => self.on_scanned(steps, &items, next),
            // Only the first scan fails the request. A later failure ends the page early.
            (SCAN, other) if self.next.is_none() => return steps.fail(&other),
            (index, ClientReply::Failed(error)) if index != SCAN => {
                self.failures.insert(index, error);
            }
            _ => {}
        }
        if steps.in_flight() == 0 {
            self.advance(steps);
        }
    }
}
