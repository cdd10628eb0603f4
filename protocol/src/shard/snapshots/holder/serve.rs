//! Serves the reads of the snapshots that this node holds.

use torc_ring::BucketId;
use torc_ring::layout::IndexOrigin;

use super::{Entry, Holder, Sender, Stage};
use crate::io::pinned::{PinQuery, PinRead, Pinned};
use crate::io::store::{Found, Query, ReadId, StoreError};
use crate::mutant::Mutant;
use crate::shard::effects::Owner;
use crate::shard::local::LocalCx;
use crate::shard::local::floors::Mark;
use crate::shard::snapshots::page::token_place;
use crate::types::record::Record;
use crate::types::snapshot_id::SnapshotId;
use crate::wire::message::{Refusal, ReplyKind};
use crate::wire::scan::{PackedPage, ScanPage, ShareRequest};
use crate::wire::snapshot::{
    Description, ShardAck, Slot, SnapshotError, SnapshotReply, SnapshotRequest,
};
use crate::wire::{Blob, encode_config};

/// The maximum weight of the reads in flight in one shard. A key counts as one.
const WEIGHT_MAX: usize = 4_096;
const PAGE_WEIGHT: usize = 16;
/// The maximum number of slots in one response.
const SLOTS_MAX: usize = 8_192;

/// A read in flight.
#[derive(Debug)]
pub(super) struct Read {
    from: Sender,
    id: SnapshotId,
    bucket: BucketId,
    digest_only: bool,
    share: Option<Box<ShareRequest>>,
}

impl Holder {
    pub(super) fn serve(&mut self, cx: &mut LocalCx<'_>, from: Sender, request: SnapshotRequest) {
        let (id, bucket) = match &request {
            SnapshotRequest::Describe(wanted) => {
                let described = SnapshotReply::Described(self.describe(cx, *wanted));
                return from.reply(cx, described);
            }
            &SnapshotRequest::Changes { id, bucket, first } => {
                let ack = self
                    .entries
                    .get(&id)
                    .and_then(|it| it.changes(bucket, first));
                return from.ack(
                    cx,
                    ack.unwrap_or(ShardAck::Refused(SnapshotError::Untracked)),
                );
            }
            SnapshotRequest::Read { id, key, .. } => (*id, key.bucket),
            SnapshotRequest::Scan(id, scan)
            | SnapshotRequest::ScanShare(id, ShareRequest { scan, .. }) => (*id, scan.bucket),
            SnapshotRequest::List(id, list) => (*id, list.bucket),
            _ => return,
        };
        let entry = self.entries.get(&id);
        let Some(entry) =
            entry.filter(|it| it.stage == Stage::Released && it.buckets.contains(&bucket))
        else {
            return from.reply(cx, SnapshotReply::Gone);
        };
        let mut digest_only = false;
        let share = match &request {
            SnapshotRequest::ScanShare(_, share) => Some(Box::new(share.clone())),
            _ => None,
        };
        let (read, weight) = match request {
            SnapshotRequest::Read {
                key,
                digest_only: only,
                ..
            } => {
                digest_only = only;
                let partition = entry.view.ring.partition(key.token);
                (PinRead::Record(key, partition), 1)
            }
            SnapshotRequest::Scan(_, scan)
            | SnapshotRequest::ScanShare(_, ShareRequest { scan, .. }) => {
                match entry.view.config.layout(bucket).index {
                    Some(IndexOrigin::Creation) => (PinRead::Scan(scan, None), PAGE_WEIGHT),
                    Some(IndexOrigin::Added(version)) => {
                        (PinRead::Scan(scan, Some(version)), PAGE_WEIGHT)
                    }
                    None => return from.reply(cx, SnapshotReply::NotIndexed),
                }
            }
            SnapshotRequest::List(_, list) => (PinRead::List(list, id.micros), PAGE_WEIGHT),
            _ => return,
        };
        if self.reads.len() * weight >= WEIGHT_MAX {
            return from.answer(cx, ReplyKind::Refused(Refusal::Overloaded));
        }
        let query = Query::Pinned(id, Box::new(PinQuery::Read(read)));
        let read = Read {
            from,
            id,
            bucket,
            digest_only,
            share,
        };
        self.reads.insert(cx.fx.read(Owner::Snapshots, query), read);
    }

    /// Returns the bucket of a read in flight.
    pub(crate) fn bucket_of(&self, read: ReadId) -> Option<BucketId> {
        Some(self.reads.get(&read)?.bucket)
    }

    pub(super) fn on_served(
        &mut self,
        cx: &mut LocalCx<'_>,
        id: ReadId,
        result: Result<Found, StoreError>,
    ) {
        let Some(read) = self.reads.remove(&id) else {
            return;
        };
        let from = read.from;
        let Some(entry) = self.entries.get(&read.id) else {
            return from.reply(cx, SnapshotReply::Gone);
        };
        let Ok(Found::Pinned(mut pinned)) = result else {
            return from.answer(cx, ReplyKind::Refused(Refusal::Storage));
        };
        if let Pinned::Record(record, _) = &mut *pinned
            && !cx.topo.has(Mutant::SnapshotTrustsEarlyStub)
        {
            *record = record.take().map(|it| it.comparable_at(read.id.micros));
        }
        match *pinned {
            Pinned::Record(record, _) if read.digest_only => {
                let digest = record.as_ref().map(Record::digest);
                from.answer(cx, ReplyKind::Digest { digest });
            }
            Pinned::Record(..) if cx.topo.over_budget && from.node != cx.topo.node() => {
                from.answer(cx, ReplyKind::Refused(Refusal::Overloaded));
            }
            Pinned::Record(record, mark) => {
                let floor = mark
                    .and_then(|it| Mark::decode(&it))
                    .unwrap_or_default()
                    .floor;
                let kind = ReplyKind::Full { record };
                cx.fx.respond_at(from.node, from.op, from.ring, floor, kind);
            }
            Pinned::Scanned(Some(mut page)) => match read.share.as_deref() {
                Some(ShareRequest { scan, share }) => {
                    share.trim(cx.topo, &entry.view, from.node, scan, &mut page);
                    from.answer(cx, ReplyKind::ScannedShare(PackedPage(page)));
                }
                None => from.answer(cx, ReplyKind::Scanned(page)),
            },
            Pinned::Scanned(None) => from.reply(cx, SnapshotReply::NotIndexed),
            Pinned::Listed(mut entries, reached) => {
                entries.retain(|(key, _)| !entry.view.is_internal(key));
                let page = ScanPage {
                    entries: entries.into_iter().map(|(_, entry)| entry).collect(),
                    next: reached.map(|at| Blob(token_place(at.token, &at.key.0))),
                };
                from.answer(cx, ReplyKind::Scanned(page));
            }
            Pinned::Done | Pinned::Missing => {
                self.end(cx, read.id);
                from.reply(cx, SnapshotReply::Gone);
            }
        }
    }

    fn describe(&self, cx: &LocalCx<'_>, wanted: Option<SnapshotId>) -> Vec<Description> {
        let entries = self.entries.iter();
        let entries = entries.filter(|(id, _)| wanted.is_none_or(|wanted| wanted == **id));
        let descriptions = entries.filter_map(|(_, entry)| {
            let config = wanted.and_then(|_| encode_config(&entry.view.config).ok());
            Some(Description {
                descriptor: entry.descriptor.as_deref()?.clone(),
                remaining_us: entry.expires.since(cx.now.mono),
                config: config.map(Blob),
            })
        });
        descriptions.collect()
    }
}

impl Entry {
    /// Returns a page of the written slots. Other keys have the same value in both snapshots only if the same
    /// replicas decide it in the same way.
    fn changes(&self, bucket: BucketId, first: Slot) -> Option<ShardAck> {
        let (own, difference) = (self.descriptor.as_ref()?, self.difference.as_ref()?);
        let base = &difference.base;
        let is_comparable = (base.ring, &base.nodes) == (own.ring, &own.nodes)
            && base.write_quorum(bucket)? == own.write_quorum(bucket)?;
        is_comparable.then(|| {
            let mut rest = difference
                .slots
                .range((bucket, first)..=(bucket, Slot::MAX));
            let slots = rest.by_ref().take(SLOTS_MAX).map(|&(_, slot)| slot);
            let slots = slots.collect();
            ShardAck::Changed(slots, rest.next().is_some())
        })
    }
}
