//! Serves scans and range watches.
//!
//! The index spans the node's partitions, so any shard can serve a scan. A range watch is registered
//! with every shard, because each sees only its own writes.
//!
//! Invariant: a page votes only for registers that are durable.

use std::collections::BTreeMap;

use bytes::Bytes;
use torc_ring::layout::IndexOrigin;
use torc_ring::{BucketId, ConfigVersion, NodeId};

use super::{Requester, accept, refusal_of, refuse, stale};
use crate::io::index_state::IndexState;
use crate::io::store::{CommitId, Found, Query, ReadId, StateKey, StoreError, Sync, Write};
use crate::mutant::Mutant;
use crate::shard::effects::Owner;
use crate::shard::local::LocalCx;
use crate::types::hidden::is_hidden;
use crate::types::key_range::KeyRange;
use crate::types::time::Mono;
use crate::wire::message::{RecordKey, Refusal, ReplyKind};
use crate::wire::scan::{PackedPage, ScanPage, ScanRequest, Share};

/// The maximum number of scans in flight in one shard. Each may hold a page in memory.
const SCANS_MAX: usize = 256;
/// Beyond [`SCANS_MAX`], this many further scans are admitted for buckets that have at most a quarter as many.
const SCANS_RESERVE: usize = 64;
/// The maximum number of range watches in one shard. Every write is compared with those of its bucket.
const WATCHES_MAX: usize = 4_096;

#[derive(Debug, Default)]
pub(crate) struct Scanner {
    reads: BTreeMap<ReadId, (Requester, Box<ScanRequest>, Option<Share>)>,
    /// Pages that wait for an fsync.
    syncing: BTreeMap<CommitId, (Requester, ReplyKind)>,
    /// The keys to sweep once a commit has merged their deletions.
    deletions: BTreeMap<CommitId, Vec<RecordKey>>,
    /// The added indexes that are known to be complete on this node.
    built: BTreeMap<BucketId, ConfigVersion>,
    /// By bucket, coordinator and watcher.
    watches: BTreeMap<(BucketId, NodeId, u64), (Requester, KeyRange)>,
}

impl Scanner {
    fn has_room(&self, bucket: BucketId) -> bool {
        let total = self.reads.len() + self.syncing.len();
        let own = self.reads.values().filter(|(_, it, _)| it.bucket == bucket);
        total < SCANS_MAX || (total < SCANS_MAX + SCANS_RESERVE && own.count() < SCANS_RESERVE / 4)
    }

    pub(super) fn scan(
        &mut self,
        cx: &mut LocalCx<'_>,
        from: Requester,
        request: Box<ScanRequest>,
        share: Option<Share>,
    ) {
        // A coordinator resends its request while the disk is slow. Reading the page again would only slow that further.
        let id = |it: &Requester| (it.node, it.op, it.ring);
        if self
            .reads
            .values()
            .any(|(other, ..)| id(other) == id(&from))
        {
            return;
        }
        if !self.has_room(request.bucket) {
            return refuse(cx, &from, "scan", Refusal::Overloaded);
        }
        let query = match cx.topo.index_origin(request.bucket) {
            None => return refuse(cx, &from, "scan", Refusal::NotOwner),
            Some(IndexOrigin::Added(version))
                if self.built.get(&request.bucket) != Some(&version)
                    && !cx.topo.has(Mutant::ScanBeforeIndexBuilt) =>
            {
                Query::State(StateKey::Index)
            }
            Some(_) => Query::Scan(request.clone()),
        };
        let id = cx.fx.read(Owner::Scanner, query);
        self.reads.insert(id, (from, request, share));
    }

    pub(crate) fn on_read(
        &mut self,
        cx: &mut LocalCx<'_>,
        id: ReadId,
        result: Result<Found, StoreError>,
    ) {
        let Some((from, request, share)) = self.reads.remove(&id) else {
            return;
        };
        // Under a newer ring, partitions may have been dropped during the read.
        if from.ring != cx.topo.ring_version() {
            return refuse(cx, &from, "scan", stale(cx));
        }
        if cx.now.mono >= from.deadline {
            return refuse(cx, &from, "scan", Refusal::Expired);
        }
        match (result, cx.topo.index_origin(request.bucket)) {
            (Ok(Found::Scan { mut page, orphans }), _) => {
                sweep(cx, orphans);
                let needs_fsync = may_have_unsynced_votes(cx, request.bucket, &page);
                let reply = if let Some((share, view)) = share.zip(cx.topo.view.as_ref()) {
                    share.trim(cx.topo, view, from.node, &request, &mut page);
                    ReplyKind::ScannedShare(PackedPage(page))
                } else {
                    ReplyKind::Scanned(page)
                };
                if !needs_fsync {
                    accept(cx, &from, "scan", reply);
                } else if cx.topo.closing {
                    reply_without_votes(cx, &from, reply);
                } else {
                    let id = cx.commit(Owner::Scanner, Vec::new(), Sync::Fsync);
                    self.syncing.insert(id, (from, reply));
                }
            }
            (Ok(Found::State(bytes)), Some(IndexOrigin::Added(version))) => {
                match IndexState::decode(bytes).next_token(request.bucket, version) {
                    None => {
                        self.built
                            .retain(|&id, _| cx.topo.index_origin(id).is_some());
                        self.built.insert(request.bucket, version);
                        self.scan(cx, from, request, share);
                    }
                    Some(token) => {
                        let permille = ((u128::from(token.0) * 1_000) >> 64) as u16;
                        accept(cx, &from, "scan", ReplyKind::Indexing { permille });
                    }
                }
            }
            (Ok(_), _) => refuse(cx, &from, "scan", Refusal::NotOwner),
            (Err(error), _) => refuse(cx, &from, "scan", refusal_of(error)),
        }
    }

    pub(crate) fn sweep_after(&mut self, id: CommitId, keys: Vec<RecordKey>) {
        self.deletions.insert(id, keys);
    }

    /// Handles the result of any component's commit.
    pub(crate) fn on_committed(&mut self, cx: &mut LocalCx<'_>, id: CommitId, ok: bool) {
        if let Some(keys) = self.deletions.remove(&id).filter(|_| ok) {
            sweep(cx, keys);
        }
        match self.syncing.remove(&id) {
            Some((from, reply)) if ok => accept(cx, &from, "scan", reply),
            Some((from, reply)) => reply_without_votes(cx, &from, reply),
            None => {}
        }
    }

    pub(super) fn watch(
        &mut self,
        cx: &mut LocalCx<'_>,
        from: &Requester,
        bucket: BucketId,
        range: KeyRange,
        watcher: u64,
    ) {
        let id = (bucket, from.node, watcher);
        if self.watches.len() >= WATCHES_MAX && !self.watches.contains_key(&id) {
            return refuse(cx, from, "watch", Refusal::Overloaded);
        }
        // The trace would keep the whole frame in memory.
        let trace = Bytes::new();
        self.watches
            .insert(id, (Requester { trace, ..*from }, range));
    }

    /// Notifies and removes the watches whose range holds a key that was written.
    pub(super) fn fire(&mut self, cx: &mut LocalCx<'_>, key: &RecordKey) {
        if self.watches.is_empty() || cx.topo.is_internal(key) || is_hidden(&key.key) {
            return;
        }
        let of_bucket = (key.bucket, NodeId(0), 0)..=(key.bucket, NodeId(u64::MAX), u64::MAX);
        let watches = self.watches.range(of_bucket);
        let fired = watches.filter(|(_, (_, range))| range.contains(&key.key));
        let fired: Vec<_> = fired.map(|(id, _)| *id).collect();
        for (from, _) in fired.iter().filter_map(|id| self.watches.remove(id)) {
            cx.fx
                .respond(from.node, from.op, from.ring, ReplyKind::Changed);
        }
    }

    pub(super) fn expire_watches(&mut self, now: Mono) {
        self.watches.retain(|_, (from, _)| from.deadline > now);
    }
}

/// Removes the index entries of those keys that do not need one.
fn sweep(cx: &mut LocalCx<'_>, keys: Vec<RecordKey>) {
    if !keys.is_empty() && !cx.topo.closing {
        let writes = keys.into_iter().map(|key| Write::IndexSweep { key });
        cx.commit(Owner::Scanner, writes.collect(), Sync::Lazy);
    }
}

/// Unless the store always fsyncs, an accepted or copied register can be read before it is durable.
fn may_have_unsynced_votes(cx: &LocalCx<'_>, bucket: BucketId, page: &ScanPage) -> bool {
    !cx.topo.settings.always_fsyncs
        && cx.topo.has_registers(bucket)
        && page.entries.iter().any(|entry| entry.is_vote)
        && !cx.topo.has(Mutant::ScanVotesUnsynced)
}

/// Makes the coordinator read each key from its acceptors.
fn reply_without_votes(cx: &mut LocalCx<'_>, from: &Requester, reply: ReplyKind) {
    let mut page = reply.into_page().expect("only pages have votes");
    for entry in &mut page.entries {
        (entry.is_vote, entry.record) = (false, None);
    }
    accept(cx, from, "scan", ReplyKind::Scanned(page));
}
