//! The sets of nodes that suffice to take a snapshot, and to read one.
//!
//! Invariant: two sets that suffice to read a partition intersect, so at most one record is agreed on.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use torc_ring::{Bucket, BucketId, ConflictMode, NodeId, PartitionId, Quorum};

use crate::io::client::ClientError;
use crate::io::shard::View;
use crate::shard::coordinator::quorum::fanout::no_quorum;
use crate::types::quorum::{Tally, Verdict};
use crate::types::snapshot_id::SnapshotId;
use crate::wire::message::RecordKey;
use crate::wire::snapshot::Descriptor;

/// The distinct quorums of several partitions, as empty tallies.
#[derive(Clone, Debug, Default)]
pub(super) struct Groups(BTreeSet<Tally>);

impl Groups {
    /// Requires a majority of each partition of a bucket, in both rings.
    pub(super) fn majorities(view: &View, bucket: &Bucket) -> Self {
        let mut groups = Self::default();
        for partition in partitions(view) {
            let owners = view.ring.owners_of(bucket, partition);
            for ring in std::iter::once(owners.current).chain(owners.target) {
                groups.insert(ring.to_vec(), ring.len() / 2 + 1);
            }
        }
        groups
    }

    pub(super) fn add(&mut self, mut other: Self) {
        self.0.append(&mut other.0);
    }

    /// Requires a majority of a partition's current replicas that overlaps every write quorum `w`.
    fn overlapping(view: &View, bucket: &Bucket, partition: PartitionId, w: Quorum) -> Self {
        let owners = view.ring.owners_of(bucket, partition).current;
        let (mut groups, n) = (Self::default(), owners.len());
        if bucket.conflict == ConflictMode::Linearizable {
            groups.insert(owners.to_vec(), n / 2 + 1);
        } else if w == Quorum::LOCAL && view.ring.has_regions() {
            for region in view.ring.by_region(owners) {
                groups.insert(region.to_vec(), region.len() / 2 + 1);
            }
        } else {
            let rest = (n + 1).saturating_sub(w.required(n).max(1));
            groups.insert(owners.to_vec(), rest.max(n / 2 + 1));
        }
        groups
    }

    fn insert(&mut self, mut nodes: Vec<NodeId>, required: usize) {
        nodes.sort_unstable();
        self.0.insert(Tally::new(&nodes, required));
    }

    pub(super) fn nodes(&self) -> BTreeSet<NodeId> {
        self.0.iter().flat_map(Tally::nodes).copied().collect()
    }

    pub(super) fn tallies(&self) -> Vec<Tally> {
        self.0.iter().cloned().collect()
    }

    /// Returns the required and the present count of the first quorum that lacks nodes.
    fn shortage(&self, has: impl Fn(NodeId) -> bool) -> Option<(u8, u8)> {
        self.0.iter().find_map(|empty| {
            let mut tally = empty.clone();
            for node in empty.missing().filter(|&node| has(node)) {
                tally.ack(node);
            }
            (tally.verdict() != Verdict::Met).then(|| (tally.required(), tally.received()))
        })
    }

    pub(super) fn is_met(&self, has: impl Fn(NodeId) -> bool) -> bool {
        self.shortage(has).is_none()
    }

    /// Fails unless the live nodes suffice.
    pub(super) fn check_alive(&self, is_alive: impl Fn(NodeId) -> bool) -> Result<(), ClientError> {
        let unavailable = |(required, alive)| Err(ClientError::Unavailable { required, alive });
        self.shortage(is_alive).map_or(Ok(()), unavailable)
    }

    /// Returns the error of an operation that only these nodes have answered in time.
    pub(super) fn timeout(&self, has_answered: impl Fn(NodeId) -> bool) -> ClientError {
        let (required, received) = self.shortage(&has_answered).unwrap_or_else(|| {
            let nodes = self.nodes();
            let received = nodes.iter().filter(|&&node| has_answered(node)).count();
            (nodes.len() as u8, received as u8)
        });
        no_quorum(required, received)
    }
}

pub(super) fn partitions(view: &View) -> impl Iterator<Item = PartitionId> + use<> {
    (0..view.ring.partitions()).map(|index| PartitionId(index as u16))
}

/// A snapshot, with the config under which it was taken.
#[derive(Clone, Debug)]
pub(crate) struct Snapshot {
    pub(super) descriptor: Arc<Descriptor>,
    pub(super) view: Arc<View>,
}

impl Snapshot {
    pub(super) fn into_bucket(self, id: BucketId) -> Option<BucketSnapshot> {
        let w = self.descriptor.write_quorum(id)?;
        self.view.bucket(id)?;
        Some(BucketSnapshot {
            snapshot: self,
            id,
            w,
        })
    }

    /// Returns the buckets in which a write may have been acknowledged without any of the snapshot's nodes.
    pub(super) fn incomplete_buckets(&self) -> Vec<BucketId> {
        let (view, nodes) = (&self.view, &self.descriptor.nodes);
        let mut known = BTreeMap::new();
        let mut is_incomplete = |bucket: &Bucket, w: Quorum| {
            let has_registers = bucket.conflict == ConflictMode::Linearizable;
            let kind = (bucket.n, bucket.replicas.clone());
            *known
                .entry((kind, w.to_string(), has_registers))
                .or_insert_with(|| {
                    let groups = |partition| Groups::overlapping(view, bucket, partition, w);
                    partitions(view).any(|it| !groups(it).is_met(|node| nodes.contains(&node)))
                })
        };
        let buckets = self.descriptor.buckets.iter();
        buckets
            .filter(|&&(id, w)| view.bucket(id).is_some_and(|it| is_incomplete(it, w)))
            .map(|&(id, _)| id)
            .collect()
    }
}

/// One bucket of a snapshot.
#[derive(Clone, Debug)]
pub(super) struct BucketSnapshot {
    snapshot: Snapshot,
    pub(super) id: BucketId,
    w: Quorum,
}

impl BucketSnapshot {
    pub(super) fn snapshot_id(&self) -> SnapshotId {
        self.snapshot.descriptor.id
    }

    pub(super) fn view(&self) -> &Arc<View> {
        &self.snapshot.view
    }

    pub(super) fn settings(&self) -> &Bucket {
        self.view()
            .bucket(self.id)
            .expect("checked by `into_bucket`")
    }

    pub(super) fn record_key(&self, key: Bytes) -> RecordKey {
        RecordKey {
            bucket: self.id,
            token: self.view().ring.token(self.id, &key),
            key,
        }
    }

    /// Returns the sets that decide the keys of these partitions when they agree. Where the snapshot's nodes do not
    /// overlap every write quorum, it takes all of them.
    pub(super) fn groups(&self, partitions: impl IntoIterator<Item = PartitionId>) -> Groups {
        let (view, counted) = (self.view(), &self.snapshot.descriptor.nodes);
        let bucket = self.settings();
        let mut all = Groups::default();
        for partition in partitions {
            let groups = Groups::overlapping(view, bucket, partition, self.w);
            let is_met = groups.is_met(|node| counted.contains(&node));
            for tally in groups.0 {
                let nodes: Vec<_> = tally.missing().filter(|it| counted.contains(it)).collect();
                let required = if is_met {
                    tally.required().into()
                } else {
                    nodes.len()
                };
                assert!(
                    nodes.is_empty() || 2 * required > nodes.len(),
                    "two sufficient sets intersect"
                );
                all.insert(nodes, required);
            }
        }
        all
    }
}
