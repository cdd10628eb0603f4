//! Merges the pages of a poll into distinct keys, reads them in parallel, and advances the cursor past the entries of
//! those that the response holds.

use std::collections::BTreeMap;

use bytes::Bytes;
use torc_ring::{Bucket, BucketId, NodeId};

use crate::io::client::ClientError;
use crate::io::stream::{ChangeCursor, ChangeItem, ChangePage, ChangesOp};
use crate::mutant::Mutant;
use crate::shard::coordinator::context::OpCx;
use crate::shard::coordinator::quorum::get::Outcome;
use crate::shard::coordinator::register::acceptors::has_registers;
use crate::types::change_cursor::Coverage;
use crate::wire::change_log::{LogPage, PageEnd};
use crate::wire::message::{OpId, RecordKey};

/// The maximum number of keys that are read beyond the first one without a result.
const WINDOW: usize = 256;

#[derive(Debug)]
struct Candidate {
    key: Bytes,
    /// The longest record that the logs report.
    record_len: usize,
    result: Option<Result<ChangeItem, ClientError>>,
}

#[derive(Debug)]
pub(super) struct Reads {
    pages: BTreeMap<NodeId, LogPage>,
    /// The cursor's coverage if the response holds every key.
    recount: Option<Coverage>,
    /// Oldest first, and their indexes.
    candidates: Vec<Candidate>,
    indexes: BTreeMap<Bytes, usize>,
    values: bool,
    bytes_max: usize,
    in_flight: BTreeMap<OpId, usize>,
    /// The number of candidates whose reads have started.
    started: usize,
    /// The page so far: the results of the first candidates, and their weight.
    items: Vec<ChangeItem>,
    bytes: usize,
    /// The expected or actual size of the started reads that are not in `items`.
    window_bytes: usize,
    error: Option<ClientError>,
}

impl Reads {
    pub(super) fn new(
        pages: BTreeMap<NodeId, LogPage>,
        op: &ChangesOp,
        recount: Option<Coverage>,
    ) -> Self {
        // Merging by version keeps the logs aligned, so that a change's entries fall into one page.
        let mut entries = Vec::new();
        for page in pages.values() {
            let mut time = 0;
            for entry in &page.entries {
                time = entry.version_micros.max(time);
                entries.push((time, entry));
            }
        }
        entries.sort_by_key(|(time, _)| *time);
        let (mut candidates, mut indexes) = (Vec::<Candidate>::new(), BTreeMap::new());
        for (_, entry) in entries {
            let (key, record_len) = (&entry.key.0, entry.record_len as usize);
            if let Some(&index) = indexes.get(key) {
                let known: &mut Candidate = &mut candidates[index];
                known.record_len = record_len.max(known.record_len);
            } else if candidates.len() < op.limit {
                indexes.insert(key.clone(), candidates.len());
                candidates.push(Candidate {
                    key: key.clone(),
                    record_len,
                    result: None,
                });
            }
        }
        Self {
            pages,
            recount,
            candidates,
            indexes,
            values: op.values,
            bytes_max: op.bytes.max(1),
            in_flight: BTreeMap::new(),
            started: 0,
            items: Vec::new(),
            bytes: 0,
            window_bytes: 0,
            error: None,
        }
    }

    /// Keeps the cursor's coverage, which a new ring version may have extended.
    pub(super) fn forget_recount(&mut self) {
        self.recount = None;
    }

    pub(super) fn is_finished(&self) -> bool {
        self.items.len() == self.candidates.len()
            || self.bytes >= self.bytes_max
            || self.error.is_some()
    }

    /// Returns the reads that fit into the window now.
    pub(super) fn start(&mut self, cx: &mut OpCx<'_>, bucket: BucketId) -> Vec<(OpId, RecordKey)> {
        let mut reads = Vec::new();
        let reserved = if self.values { self.bytes } else { 0 };
        while self.started < self.items.len() + WINDOW
            && reserved + self.window_bytes < self.bytes_max
            && let Some(candidate) = self.candidates.get(self.started)
        {
            let op = cx.fx.new_op();
            reads.push((op, cx.record_key(bucket, candidate.key.clone())));
            self.in_flight.insert(op, self.started);
            self.window_bytes += candidate.record_len;
            self.started += 1;
        }
        reads
    }

    pub(super) fn on_read(&mut self, cx: &OpCx<'_>, bucket: &Bucket, read: OpId, outcome: Outcome) {
        let Some(index) = self.in_flight.remove(&read) else {
            return;
        };
        let candidate = &mut self.candidates[index];
        // A register's value stays visible until a Paxos round has deleted it.
        let time = if has_registers(bucket) {
            0
        } else {
            cx.topo.physical.0
        };
        let result = outcome.map(|mut record| {
            if has_registers(bucket) && cx.topo.has(Mutant::UnchosenDelivered) {
                record = record.and_then(|stored| stored.client_view());
            }
            ChangeItem {
                key: candidate.key.clone(),
                live: record.as_ref().and_then(|record| record.summary(time)),
                record: record.filter(|_| self.values),
            }
        });
        self.window_bytes -= candidate.record_len;
        self.window_bytes += result.as_ref().map_or(0, ChangeItem::weight);
        candidate.result = Some(result);
        while !self.is_finished()
            && let Some(result) = self.candidates[self.items.len()].result.take()
        {
            match result {
                Ok(item) => {
                    self.window_bytes -= item.weight();
                    self.bytes += item.weight();
                    self.items.push(item);
                }
                Err(error) => self.error = Some(error),
            }
        }
    }

    /// Builds the response from the reads so far. Fails if not even the first key could be read.
    pub(super) fn finish(
        &mut self,
        cx: &OpCx<'_>,
        bucket: &Bucket,
        cursor: &ChangeCursor,
    ) -> Result<ChangePage, ClientError> {
        if self.items.is_empty() && !self.candidates.is_empty() {
            return Err(self.error.unwrap_or(ClientError::Quorum {
                required: super::majority(bucket),
                received: 0,
                maybe_applied: false,
            }));
        }
        let skips = self.error.is_some() && cx.topo.has(Mutant::FailedReadSkipped);
        let delivered = self.items.len() + usize::from(skips);
        let is_delivered = |key| self.indexes.get(key).is_some_and(|&at| at < delivered);
        let (mut cursor, mut more) = (cursor.clone(), false);
        for (&node, page) in &self.pages {
            let left = page.entries.iter().find(|it| !is_delivered(&it.key.0));
            // After a power loss, the log may end before the cursor's position.
            let position = left.map_or(page.next, |entry| entry.position - 1);
            cursor
                .positions
                .insert(node, Some(position).max(page.after));
            more |= left.is_some() || page.end == PageEnd::Limit;
        }
        if let Some(recount) = self.recount.take()
            && (!more || cx.topo.has(Mutant::RecountedEarly))
        {
            cursor.coverage = recount;
        }
        Ok(ChangePage {
            items: std::mem::take(&mut self.items),
            cursor,
            more,
            now_micros: cx.topo.physical.0,
        })
    }
}
