//! Regional quorums, and which peers are in other regions.
//!
//! Invariant: a `local` quorum counts only this node's region in each ring in which that region has replicas, and a
//! majority of all replicas in any other ring.

use torc_ring::{Bucket, BucketId, Config, NodeId, Owners, PartitionId, Quorum, Ring};

use super::Topology;
use crate::mutant::Mutant;
use crate::types::quorum::Need;

impl Topology {
    /// Keeps track of this node's region. A node that has left still finishes the requests that it has started.
    pub(super) fn remember_region(&mut self, config: &Config) {
        self.neighbor = None;
        if let Some(region) = config.region_of(self.node()) {
            self.region = Some(region.to_owned());
        } else if let Some(region) = &self.region {
            let neighbor = config.all_members().find(|it| it.region == *region);
            self.neighbor = neighbor.map(|it| it.id);
        }
    }

    /// Returns a node by which the ring can identify this node's region.
    fn local_member(&self) -> NodeId {
        self.neighbor.unwrap_or(self.node())
    }

    /// Returns the ring if its members are in several regions.
    pub(crate) fn regions(&self) -> Option<&Ring> {
        let ring = &self.view.as_ref()?.ring;
        ring.has_regions().then_some(ring)
    }

    pub(crate) fn same_region(&self, one: NodeId, other: NodeId) -> bool {
        self.regions()
            .is_none_or(|ring| ring.same_region(one, other))
    }

    /// Whether the node is in another region.
    pub(crate) fn is_remote(&self, node: NodeId) -> bool {
        node != self.node() && !self.same_region(self.local_member(), node)
    }

    /// Whether `node`, a fallback replica of the partition with these `owners`, may act for `owner`.
    pub(crate) fn may_replace(&self, mut owners: Owners<'_>, node: NodeId, owner: NodeId) -> bool {
        if self.has(Mutant::FallbackCountsTwice) {
            owners.target = None;
        }
        let view = self.view.as_ref();
        view.is_some_and(|view| view.may_stand_in_for(owners, node, owner))
            && (self.same_region(node, owner) || self.has(Mutant::RemoteStandIn))
            && !(owners.target.is_some() && self.has(Mutant::NoFallbacksWhileMoving))
    }

    /// Whether the bucket is kept out of this node's region.
    pub(crate) fn is_kept_out(&self, bucket: BucketId) -> bool {
        self.view.as_ref().is_some_and(|view| {
            let found = view.bucket(bucket).zip(self.region.as_deref());
            found.is_some_and(|(bucket, region)| !view.config.is_stored_in(bucket, region))
        })
    }

    /// Whether a request with this quorum may have to wait for another region.
    pub(crate) fn may_cross_regions(&self, bucket: &Bucket, quorum: Quorum) -> bool {
        self.regions().is_some_and(|ring| {
            // All partitions have the same regions.
            let owners = ring.owners_of(bucket, PartitionId(0));
            let counted = if quorum == Quorum::LOCAL {
                self.local_part(ring, owners)
            } else {
                owners
            };
            let mut nodes = counted
                .current
                .iter()
                .chain(counted.target.unwrap_or_default());
            nodes.any(|&node| self.is_remote(node))
        })
    }

    /// Returns a regional quorum over all replicas. `None` if it is a plain count.
    pub(super) fn regional_need(
        &self,
        bucket: &Bucket,
        partition: PartitionId,
        quorum: Quorum,
    ) -> Option<Need> {
        let ring = self.regions().filter(|_| quorum.is_regional())?;
        let owners = ring.owners_of(bucket, partition);
        let rings = std::iter::once(owners.current).chain(owners.target);
        if quorum == Quorum::EACH {
            let parts = rings.flat_map(|owners| {
                let mut skips = self.has(Mutant::EachSkipsRegion)
                    && !ring.same_region(owners[0], owners[owners.len() - 1]);
                ring.by_region(owners).filter(move |part| {
                    !(skips && self.is_remote(part[0]) && std::mem::take(&mut skips))
                })
            });
            return Some(Need::majorities(owners, parts));
        }
        if self.has(Mutant::LocalCountsRemote) {
            let local = ring.local_owners(self.local_member(), owners.current).len();
            return Some(Need::new(owners, |n| local.min(n) / 2 + 1));
        }
        let parts = rings.map(|owners| ring.local_owners(self.local_member(), owners));
        Some(Need::majorities(owners, parts))
    }

    /// Like [`Self::regional_need`], without the replicas that do not count.
    pub(super) fn regional_read_need(
        &self,
        bucket: &Bucket,
        partition: PartitionId,
        r: Quorum,
    ) -> Option<Need> {
        if r != Quorum::LOCAL || self.has(Mutant::LocalCountsRemote) {
            return self.regional_need(bucket, partition, r);
        }
        let ring = self.regions()?;
        let local = self.local_part(ring, ring.owners_of(bucket, partition));
        Some(Need::new(local, |n| r.required(n)))
    }

    fn local_part<'a>(&self, ring: &Ring, owners: Owners<'a>) -> Owners<'a> {
        let local = |owners| ring.local_owners(self.local_member(), owners);
        Owners {
            current: local(owners.current),
            target: owners.target.map(local),
        }
    }
}
