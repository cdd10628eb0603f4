//! The records that members have lost to damaged files, and those that every replica has lost.
//!
//! A member with holes is listed as recovering, but counts as a replica in every partition that has none of them.
//! Invariants: a range whose replicas all have a hole there is recorded as lost before any of them counts again, and stays
//! so until an operator accepts the loss. Recording twice changes nothing, because acceptors rebuild a proposal on top of
//! its own sections. Source: protocol, section 4, "Healing".

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::config::extensions::Section;
use crate::config::version::Feature;
use crate::config::{Bucket, BucketId, Config, NodeId};
use crate::placement::Ring;
use crate::placement::spans::{Span, Spans};
use crate::placement::token::PartitionId;

/// The holes of all members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holes {
    members: BTreeMap<NodeId, Damaged>,
    /// The records that every replica has lost. Their partitions cannot be read.
    pub lost: Spans,
    /// The most keys of these that one member knows by name.
    pub lost_keys: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Damaged {
    holes: Spans,
    /// It may lack other records too, as after a power loss.
    may_lack_any: bool,
}

impl Section for Holes {
    const FEATURE: Feature = Feature::Healing;

    fn validate(&self, config: &Config) -> Result<(), String> {
        let is_valid =
            |(&node, it): (&NodeId, &Damaged)| config.recovers(node) && it.holes.is_valid();
        if self.lost.is_valid() && self.members.iter().all(is_valid) {
            return Ok(());
        }
        Err("its ranges are invalid, or belong to a node that is not recovering".to_owned())
    }

    fn retain_buckets(&mut self, buckets: &[Bucket]) {
        let is_used = |span: &Span| {
            let ids = span.first.0..=span.last.0;
            buckets.iter().any(|it| ids.contains(&it.id))
        };
        self.lost = self.lost.iter().filter(is_used).collect();
        if self.lost.is_empty() {
            self.lost_keys = 0;
        }
    }
}

impl Holes {
    /// Returns a member's holes, if it is healing.
    #[must_use]
    pub fn of(&self, node: NodeId) -> Option<&Spans> {
        self.members.get(&node).map(|it| &it.holes)
    }

    pub(crate) fn retain(&mut self, recovering: &[NodeId]) {
        self.members.retain(|node, _| recovering.contains(node));
    }

    pub(crate) fn widen(&mut self, node: NodeId) {
        if let Some(damaged) = self.members.get_mut(&node) {
            damaged.may_lack_any = true;
        }
    }
}

impl Config {
    /// Returns whether a member may lack acknowledged records of any partition.
    #[must_use]
    pub fn recovers_all(&self, node: NodeId) -> bool {
        let damaged = || self.extensions.holes.members.get(&node);
        self.recovers(node) && damaged().is_none_or(|it| it.may_lack_any)
    }

    /// Returns whether a member may lack acknowledged records of this partition of a bucket.
    #[must_use]
    pub fn lacks(&self, node: NodeId, bucket: BucketId, partition: PartitionId) -> bool {
        let span = || Span::of_partition(bucket, partition, self.partition_bits);
        let has_hole = || {
            self.extensions
                .holes
                .of(node)
                .is_some_and(|it| it.touches(span()))
        };
        self.recovers(node) && (self.recovers_all(node) || has_hole())
    }

    /// Returns whether every replica has lost some records of this partition of a bucket.
    #[must_use]
    pub fn is_lost(&self, bucket: BucketId, partition: PartitionId) -> bool {
        let lost = &self.extensions.holes.lost;
        !lost.is_empty() && lost.touches(Span::of_partition(bucket, partition, self.partition_bits))
    }

    /// Returns whether the partitions of a bucket may differ in whether they can be read, and from which members.
    #[must_use]
    pub fn has_holes(&self, bucket: BucketId) -> bool {
        let Holes { members, lost, .. } = &self.extensions.holes;
        let mut sets = members.values().map(|it| &it.holes).chain([lost]);
        sets.any(|it| it.touches(Span::of_bucket(bucket)))
    }

    /// Like [`Self::with_recovering`], for a member that lacks only the records in `holes`. `None` also before
    /// [`Feature::Healing`].
    #[must_use]
    pub fn with_holes(&self, node: NodeId, holes: &Spans) -> Option<Self> {
        let mut next = self
            .with_recovering(node)
            .filter(|_| self.supports(Feature::Healing))?;
        let mut holes = holes.clone();
        holes.extend(
            self.extensions
                .holes
                .of(node)
                .into_iter()
                .flat_map(Spans::iter),
        );
        let may_lack_any = self.recovers_all(node);
        let damaged = Damaged {
            holes,
            may_lack_any,
        };
        next.extensions.holes.members.insert(node, damaged);
        next.extensions.holes.lost = next.losses();
        Some(next)
    }

    /// Returns the parts of `spans` at which `node` is a replica, and another replica has a hole. A write that only those two
    /// had may have been acknowledged.
    #[must_use]
    pub fn shared_holes(&self, ring: &Ring, node: NodeId, spans: &Spans) -> Spans {
        let mut shared = Spans::default();
        let buckets = self.buckets.iter();
        for bucket in buckets.filter(|it| spans.touches(Span::of_bucket(it.id))) {
            for partition in (0..ring.partitions()).map(|it| PartitionId(it as u16)) {
                let replicas = ring.owners_of(bucket, partition).current;
                let bounds = Span::of_partition(bucket.id, partition, self.partition_bits);
                let others = replicas
                    .iter()
                    .filter(|&&it| it != node && replicas.contains(&node));
                for holes in others.filter_map(|&it| self.extensions.holes.of(it)) {
                    shared.extend(spans.within(bounds).flat_map(|it| holes.within(it)));
                }
            }
        }
        shared
    }

    /// Returns the lost records, including those at which all remaining replicas have a hole now. A node gives up the only
    /// copy of a record only at an operator's request, so that does not count.
    pub(crate) fn losses(&self) -> Spans {
        let Holes { members, lost, .. } = &self.extensions.holes;
        let mut lost = lost.clone();
        if members.is_empty() {
            return lost;
        }
        let ring = Ring::compute(self);
        for bucket in self.buckets.iter().filter(|it| self.has_holes(it.id)) {
            for partition in (0..ring.partitions()).map(|it| PartitionId(it as u16)) {
                let replicas = ring.owners_of(bucket, partition).current;
                let remaining = replicas.iter().filter(|it| !self.abandoned.contains(it));
                let holes: Option<Vec<_>> = remaining.map(|it| members.get(it)).collect();
                let Some(holes) = holes.filter(|it| !it.is_empty() && replicas.len() > 1) else {
                    continue;
                };
                let mut common = vec![Span::of_partition(
                    bucket.id,
                    partition,
                    self.partition_bits,
                )];
                for Damaged { holes, .. } in holes {
                    common = common.iter().flat_map(|&it| holes.within(it)).collect();
                }
                lost.extend(common);
            }
        }
        lost
    }
}
