//! Serves this node's change logs, and fits them to the config.
//!
//! A log spans the node's partitions, so any shard can read it. A wait is registered with every shard, because each
//! sees only its own writes. The shard then reads the log, so that no write falls between a poll and its wait.

use std::collections::BTreeMap;

use bytes::Bytes;
use torc_ring::{BucketId, NodeId};

use super::{Requester, accept, refusal_of, refuse, stale};
use crate::io::change_log::{base_position, entry_weight};
use crate::io::store::{CommitId, Found, Query, ReadId, StoreError, Sync, Write};
use crate::mutant::Mutant;
use crate::shard::effects::Owner;
use crate::shard::local::LocalCx;
use crate::shard::settings::ShardSettings;
use crate::shard::topology::Topology;
use crate::types::time::Mono;
use crate::wire::change_log::{LogPage, LogRequest, PageEnd};
use crate::wire::message::{OpId, RecordKey, Refusal, ReplyKind};

/// The name in metrics and logs.
pub(super) const OP: &str = "changes";
/// The maximum number of reads in flight in one shard, and of the entries that they may return.
const READS_MAX: usize = 16_384;
const ENTRIES_MAX: u64 = 1 << 20;
/// The maximum number of waits in one shard. Every write is compared with those of its bucket.
const WAITS_MAX: usize = 16_384;
/// A wait also ends once this fraction of the log was written outside its prefix, so that its cursor keeps ahead of
/// the trimming.
const UNMATCHED_ONE_IN: u64 = 4;

/// A bucket, and the coordinator and operation that wait for it.
type WaitId = (BucketId, NodeId, OpId);

#[derive(Debug)]
struct Wait {
    from: Requester,
    prefix: Bytes,
    /// The weight of further entries that ends the wait.
    bytes_left: u64,
}

#[derive(Debug)]
enum Read {
    /// A poll, and its limit.
    Page(Requester, u32),
    Wait(WaitId),
}

#[derive(Debug)]
pub(crate) struct LogServer {
    reads: BTreeMap<ReadId, Read>,
    /// The sum of the polls' limits.
    entries: u64,
    waits: BTreeMap<WaitId, Wait>,
    /// In the first shard: the size that each stored log may have, which is unknown after a start.
    sizes: BTreeMap<BucketId, u64>,
    /// The trim in flight: its commit, bucket and size.
    trim: Option<(CommitId, BucketId, u64)>,
}

impl LogServer {
    pub(crate) fn new(settings: &ShardSettings) -> Self {
        let stored = settings.change_logs.iter().filter(|_| settings.index == 0);
        Self {
            reads: BTreeMap::new(),
            entries: 0,
            waits: BTreeMap::new(),
            sizes: stored.map(|&bucket| (bucket, u64::MAX)).collect(),
            trim: None,
        }
    }

    /// Returns the log's size, if it may be read now.
    fn admit(&self, cx: &LocalCx<'_>, bucket: BucketId) -> Result<u64, Refusal> {
        // Until then, other shards may still write under an older config.
        if !cx.topo.is_settled() || cx.topo.is_to_come(bucket) {
            return Err(stale(cx));
        }
        if self.reads.len() >= READS_MAX {
            return Err(Refusal::Overloaded);
        }
        let view = cx.topo.view.as_ref();
        let log = view.and_then(|view| view.config.change_log(bucket));
        log.map(|log| log.bytes_max).ok_or(Refusal::NotOwner)
    }

    pub(super) fn read(&mut self, cx: &mut LocalCx<'_>, from: Requester, request: Box<LogRequest>) {
        if let Err(refusal) = self.admit(cx, request.bucket) {
            return refuse(cx, &from, OP, refusal);
        }
        if cx.topo.is_kept_out(request.bucket) {
            // A log that is left here is being removed, which is no gap by itself.
            let page = LogPage::begin(&request, 0, 0).page;
            return accept(cx, &from, OP, ReplyKind::Log(Box::new(page)));
        }
        if self.entries >= ENTRIES_MAX {
            return refuse(cx, &from, OP, Refusal::Overloaded);
        }
        let limit = request.limit;
        self.entries += u64::from(limit);
        let id = cx.fx.read(Owner::ChangeLog, Query::Log(request));
        self.reads.insert(id, Read::Page(from, limit));
    }

    pub(super) fn wait(
        &mut self,
        cx: &mut LocalCx<'_>,
        from: &Requester,
        mut request: Box<LogRequest>,
    ) {
        let bytes_max = match self.admit(cx, request.bucket) {
            Ok(_) if cx.topo.is_kept_out(request.bucket) => return,
            Ok(bytes_max) if self.waits.len() < WAITS_MAX => bytes_max,
            Ok(_) => return refuse(cx, from, OP, Refusal::Overloaded),
            Err(refusal) => return refuse(cx, from, OP, refusal),
        };
        let wait_id = (request.bucket, from.node, from.op);
        // The trace and the prefix would keep the whole frame in memory.
        let trace = Bytes::new();
        let wait = Wait {
            from: Requester { trace, ..*from },
            prefix: Bytes::copy_from_slice(&request.prefix.0),
            bytes_left: bytes_max / UNMATCHED_ONE_IN / u64::from(cx.topo.settings.count),
        };
        self.waits.insert(wait_id, wait);
        request.limit = 1;
        let id = cx.fx.read(Owner::ChangeLog, Query::Log(request));
        self.reads.insert(id, Read::Wait(wait_id));
    }

    pub(crate) fn on_read(
        &mut self,
        cx: &mut LocalCx<'_>,
        id: ReadId,
        result: Result<Found, StoreError>,
    ) {
        let page = match result {
            Ok(Found::Log(page)) => Ok(page),
            Ok(_) => Err(Refusal::Storage),
            Err(error) => Err(refusal_of(error)),
        };
        match (self.reads.remove(&id), page) {
            (Some(Read::Page(from, limit)), page) => {
                self.entries -= u64::from(limit);
                match page {
                    // A newer config may have removed the log during the read.
                    _ if from.ring != cx.topo.ring_version() => refuse(cx, &from, OP, stale(cx)),
                    Ok(mut page) => {
                        // Entries of this ring version are missing: the disk was rolled back unnoticed.
                        if page.after > Some(page.next.max(base_position(from.ring))) {
                            page.end = PageEnd::Gap;
                        }
                        accept(cx, &from, OP, ReplyKind::Log(Box::new(page)));
                    }
                    Err(refusal) => refuse(cx, &from, OP, refusal),
                }
            }
            (Some(Read::Wait(_)), Ok(page))
                if page.entries.is_empty() && page.end == PageEnd::LogEnd => {}
            (Some(Read::Wait(wait_id)), page) => {
                if let Some(Wait { from, .. }) = self.waits.remove(&wait_id) {
                    let reply = page.map_or_else(ReplyKind::Refused, |_| ReplyKind::Changed);
                    cx.fx.respond(from.node, from.op, from.ring, reply);
                }
            }
            (None, _) => {}
        }
    }

    /// Notifies and removes the waits that a written key ends.
    pub(super) fn fire(&mut self, cx: &mut LocalCx<'_>, key: &RecordKey) {
        if self.waits.is_empty() {
            return;
        }
        let of_bucket =
            (key.bucket, NodeId(0), OpId(0))..=(key.bucket, NodeId(u64::MAX), OpId(u64::MAX));
        let mut ended = Vec::new();
        for (id, wait) in self.waits.range_mut(of_bucket) {
            wait.bytes_left = wait.bytes_left.saturating_sub(entry_weight(&key.key));
            if wait.bytes_left == 0 || key.key.starts_with(&wait.prefix) {
                ended.push(*id);
            }
        }
        for Wait { from, .. } in ended.iter().filter_map(|id| self.waits.remove(id)) {
            cx.fx
                .respond(from.node, from.op, from.ring, ReplyKind::Changed);
        }
    }

    pub(super) fn expire_waits(&mut self, now: Mono) {
        self.waits.retain(|_, wait| wait.from.deadline > now);
    }

    /// Notes the sizes that logs may reach under the new config.
    pub(crate) fn on_config(&mut self, topo: &Topology) {
        let view = topo.view.iter().filter(|_| topo.settings.index == 0);
        let logs = view.flat_map(|view| view.config.extensions.change_logs.iter());
        for (bucket, log) in logs.filter(|(bucket, _)| !topo.is_kept_out(*bucket)) {
            let size = self.sizes.entry(bucket).or_default();
            *size = log.bytes_max.max(*size);
            // The trim in flight no longer tells the log's size.
            self.trim.take_if(|(_, of, _)| *of == bucket);
        }
    }

    /// Trims a log that has shrunk, or removes one that the config no longer has in this region, once no older write
    /// is in flight.
    pub(crate) fn fit_to_config(&mut self, cx: &mut LocalCx<'_>) {
        let Some(view) = cx.topo.view.as_ref() else {
            return;
        };
        if self.trim.is_some() || !cx.topo.may_tend() || cx.topo.has(Mutant::LogOutlivesSetting) {
            return;
        }
        let oversized = self.sizes.iter().find_map(|(&bucket, &size)| {
            if cx.topo.is_kept_out(bucket) {
                return Some((bucket, 0));
            }
            // A bucket that is deleted during a ring change drains only at its end.
            let has_drained = view.config.target.is_none() && !cx.topo.is_to_come(bucket);
            let bytes_max = view.config.change_log_bytes(bucket);
            (size > bytes_max && has_drained).then_some((bucket, bytes_max))
        });
        if let Some((bucket, bytes_max)) = oversized {
            let write = Write::LogTrim { bucket, bytes_max };
            let id = cx.fx.commit(Owner::ChangeLog, write, Sync::Policy);
            self.trim = Some((id, bucket, bytes_max));
        }
    }

    pub(crate) fn on_committed(&mut self, cx: &mut LocalCx<'_>, id: CommitId, ok: bool) {
        match self.trim.take_if(|(commit, ..)| *commit == id) {
            Some((_, bucket, 0)) if ok => _ = self.sizes.remove(&bucket),
            Some((_, bucket, bytes_max)) if ok => _ = self.sizes.insert(bucket, bytes_max),
            // Housekeeping tries again.
            _ => return,
        }
        self.fit_to_config(cx);
    }
}
