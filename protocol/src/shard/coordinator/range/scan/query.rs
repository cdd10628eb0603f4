//! Divides a page among the nodes, so that their responses together are about as large as the page.
//!
//! Keys are placed by hash, so a node's part of a page is binomially distributed. These limits affect only cost: a page
//! ends where the shortest response ends, and a missing value is read singly.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use torc_ring::{BucketId, Feature, NodeId};

use crate::io::client::ScanOp;
use crate::io::shard::View;
use crate::shard::coordinator::context::OpCx;
use crate::shard::coordinator::range_quorums::PartitionCounts;
use crate::types::quorum::Tally;
use crate::types::snapshot_id::SnapshotId;
use crate::wire::message::RequestKind;
use crate::wire::scan::{ScanPage, ScanRequest, Share, ShareRequest};
use crate::wire::snapshot::SnapshotRequest;

/// A node's limit is above its expected number of keys by the square root of this many variances. It is then too low
/// in less than one page of a hundred.
const VARIANCES: u64 = 6;
/// A node's limit on bytes, in percent of its expected bytes.
const BYTES_PERCENT: u64 = 130;
/// A node sends values for this many keys, in percent of its expected number.
const LIKELY_PERCENT: u64 = 150;

/// The requests for one page, of a bucket or of its snapshot.
#[derive(Clone, Debug)]
pub(crate) struct PageQuery {
    pub(super) view: Arc<View>,
    pub(super) bucket: BucketId,
    pub(super) op: ScanOp,
    pub(super) now_micros: u64,
    snapshot: Option<SnapshotId>,
    /// `None` if each node is asked for the whole page.
    pub(super) counts: Option<Arc<PartitionCounts>>,
    /// The nodes that share the work of sending values, and their [`Share::senders`].
    senders: BTreeSet<NodeId>,
    sender_bitmap: Bytes,
    /// The nodes that send no values even if they are asked again.
    keys_only: BTreeSet<NodeId>,
}

impl PageQuery {
    /// Asks each node for the whole page.
    pub(crate) fn new(
        cx: &OpCx<'_>,
        view: Arc<View>,
        bucket: BucketId,
        op: ScanOp,
        snapshot: Option<SnapshotId>,
    ) -> Self {
        Self {
            view,
            bucket,
            op,
            now_micros: snapshot.map_or(cx.topo.physical.0, |id| id.micros),
            snapshot,
            counts: None,
            senders: BTreeSet::new(),
            sender_bitmap: Bytes::new(),
            keys_only: BTreeSet::new(),
        }
    }

    /// Asks each node only for its share. The first of the `ranked` nodes in each quorum sends values.
    pub(crate) fn divide(
        &mut self,
        counts: Arc<PartitionCounts>,
        ranked: &[NodeId],
        quorums: &[Tally],
    ) {
        self.counts = Some(counts);
        if self.op.values {
            let ranks: BTreeMap<NodeId, usize> = ranked.iter().copied().zip(0..).collect();
            let first = |quorum: &Tally| quorum.nodes().iter().filter_map(|it| ranks.get(it)).min();
            self.senders = quorums
                .iter()
                .filter_map(first)
                .map(|&at| ranked[at])
                .collect();
            self.sender_bitmap = Share::sender_bitmap(&self.view.config, &self.senders);
        }
    }

    /// Takes the nodes that were asked first. Among many nodes some are always late, and a resend must not make them
    /// substitutes.
    pub(super) fn on_asked(&mut self, nodes: &BTreeSet<NodeId>) {
        if !self.senders.is_empty() {
            self.keys_only = nodes - &self.senders;
        }
    }

    pub(super) fn is_sender(&self, node: NodeId) -> bool {
        self.senders.contains(&node)
    }

    /// Returns a node's limit on live keys, and the rest of its share.
    fn share(&self, node: NodeId) -> (u32, Share) {
        let saturate = |number: u64| u32::try_from(number).unwrap_or(u32::MAX);
        let all = u64::from(self.view.ring.partitions());
        let own = self.counts.as_ref().map_or(all, |it| it.of(node).into());
        let part = |whole: usize, percent: u64| {
            saturate((whole as u64).saturating_mul(own * percent) / all / 100)
        };
        let limit = u64::from(saturate(self.op.limit.max(1) as u64));
        let margin = (VARIANCES * limit * own / all * (all - own) / all).isqrt() + 1;
        let mut share = Share {
            bytes: self.op.bytes.map_or(u32::MAX, |it| part(it, BYTES_PERCENT)),
            likely_keys: part(limit as usize, LIKELY_PERCENT),
            senders: Bytes::new(),
        };
        // Another node is asked for values only as a substitute, and then sends all.
        if self.is_sender(node) {
            share.senders = self.sender_bitmap.clone();
        }
        (
            limit.min((limit * own).div_ceil(all) + margin) as u32,
            share,
        )
    }

    /// Returns whether a node's page has used up its share.
    pub(super) fn is_filled_by(&self, node: NodeId, page: &ScanPage) -> bool {
        let (limit, share) = self.share(node);
        let live = || page.entries.iter().filter(|it| it.live.is_some());
        live().count() >= limit as usize
            || live().map(|it| it.weight(&self.op.range)).sum::<usize>() > share.bytes as usize
    }

    pub(crate) fn request_for(&self, cx: &OpCx<'_>, node: NodeId, with_value: bool) -> RequestKind {
        let (limit, share) = self.share(node);
        let scan = ScanRequest {
            bucket: self.bucket,
            range: self.op.range.clone(),
            limit,
            values: with_value && self.op.values && !self.keys_only.contains(&node),
            now_micros: self.now_micros,
        };
        let is_trimmed = node != cx.topo.node() && cx.topo.supports(Feature::LargeClusters);
        let of_snapshot = |request| RequestKind::Snapshot(Box::new(request));
        match (self.snapshot, is_trimmed) {
            (None, false) => RequestKind::Scan(Box::new(scan)),
            (None, true) => RequestKind::ScanShare(Box::new(ShareRequest { scan, share })),
            (Some(id), false) => of_snapshot(SnapshotRequest::Scan(id, scan)),
            (Some(id), true) => {
                of_snapshot(SnapshotRequest::ScanShare(id, ShareRequest { scan, share }))
            }
        }
    }
}
