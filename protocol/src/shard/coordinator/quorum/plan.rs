//! Chooses the replicas and quorums of an operation.

use std::cmp::Reverse;

use bytes::Bytes;
use torc_ring::{Bucket, BucketId, NodeId, PartitionId, Quorum, ReadRepair, Token};

use crate::io::client::ClientError;
use crate::shard::coordinator::context::{OpCx, ReadRecipient};
use crate::types::quorum::{Need, PerReplica};
use crate::wire::message::RecordKey;

/// The quorums of a read.
#[derive(Debug)]
pub(crate) struct ReadPlan {
    pub(crate) need: Need,
    pub(crate) repair: ReadRepair,
    /// The quorum that must hold the merged value before a read with blocking repair returns.
    pub(crate) repair_need: Need,
}

/// Options that a client chose for its write.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PutOptions {
    pub(crate) w: Option<Quorum>,
    pub(crate) sloppy: Option<bool>,
    pub(crate) fsync: bool,
}

/// The quorum and fallback replicas of a write.
pub(crate) struct WritePlan {
    pub(crate) need: Need,
    /// Dead replicas, each with its fallback replica, if a sloppy quorum is allowed.
    pub(crate) fallbacks: Vec<(NodeId, NodeId)>,
}

impl OpCx<'_> {
    pub(crate) fn record_key(&self, bucket: BucketId, key: Bytes) -> RecordKey {
        let view = self.topo.view.as_ref();
        RecordKey {
            bucket,
            token: view.map_or(Token(0), |view| view.ring.token(bucket, &key)),
            key,
        }
    }

    pub(crate) fn put_plan(
        &self,
        bucket: &Bucket,
        key: &RecordKey,
        options: PutOptions,
    ) -> WritePlan {
        let partition = self.topo.partition(key);
        let w = options.w.unwrap_or(bucket.w);
        let need = self.topo.need_to_write(bucket, partition, w);
        let fallbacks = if options.sloppy.unwrap_or(bucket.sloppy) {
            self.choose_fallbacks(bucket, partition, &need)
        } else {
            Vec::new()
        };
        WritePlan { need, fallbacks }
    }

    /// Returns the dead replicas that have a fallback replica, each with it.
    fn choose_fallbacks(
        &self,
        bucket: &Bucket,
        partition: PartitionId,
        need: &Need,
    ) -> Vec<(NodeId, NodeId)> {
        let Some(view) = self.topo.view.as_ref() else {
            return Vec::new();
        };
        let is_dead = |node: &NodeId| self.topo.dead.contains(node);
        let owners = view.ring.owners_of(bucket, partition);
        let replicas = need.nodes().iter().copied();
        let mut dead: PerReplica<NodeId> = replicas
            .filter(|owner| is_dead(owner) && need.counts(*owner))
            .collect();
        // Fallback replicas may be scarce, and the one of a replica that stays counts in both rings.
        dead.sort_by_key(|&owner| Reverse(need.rings_of(owner)));
        view.assign_fallbacks(bucket, partition, &dead, |node, owner| {
            !is_dead(&node) && self.topo.may_replace(owners, node, owner)
        })
    }

    /// Fails if too few replicas are alive or have a fallback replica in `fallbacks`.
    pub(crate) fn check_available(
        &self,
        need: &Need,
        fallbacks: &[(NodeId, NodeId)],
    ) -> Result<(), ClientError> {
        let able = |node| {
            !self.topo.dead.contains(&node) || fallbacks.iter().any(|&(owner, _)| owner == node)
        };
        match need.shortage(able, 0) {
            Some((required, alive)) => Err(ClientError::Unavailable { required, alive }),
            None => Ok(()),
        }
    }

    pub(crate) fn get_plan(
        &self,
        bucket: &Bucket,
        key: &RecordKey,
        r: Option<Quorum>,
        destination: ReadRecipient,
    ) -> ReadPlan {
        let partition = self.topo.partition(key);
        let r = r.unwrap_or(bucket.r);
        let (repair, w) = if destination.needs_majority(self, bucket, r) {
            (ReadRepair::Blocking, Quorum::Quorum)
        } else {
            (bucket.read_repair, bucket.w)
        };
        let need = self.topo.need_to_read(bucket, partition, r);
        let repair_need = self.topo.need_to_repair(bucket, partition, (r, w));
        ReadPlan {
            need,
            repair,
            repair_need,
        }
    }

    /// Returns the replicas in order of preference: this node, the same zone, low latency; remote, silent and dead ones last.
    /// During a ring change, replicas in both rings come first. They count towards both quorums, and hold data that new
    /// replicas may still lack, which the read would have to write back before responding.
    pub(crate) fn best_first(&self, need: &Need) -> PerReplica<NodeId> {
        self.rank(need.nodes().iter().copied(), |node| need.rings_of(node))
    }

    /// Sorts nodes as [`Self::best_first`] does; `rings_of` returns the number of rings that a node is in.
    pub(crate) fn rank(
        &self,
        owners: impl Iterator<Item = NodeId>,
        rings_of: impl Fn(NodeId) -> usize,
    ) -> PerReplica<NodeId> {
        let zone_of = |node| {
            let member = self
                .topo
                .view
                .as_ref()
                .and_then(|view| view.config.member(node));
            member.is_some_and(|member| member.zone == self.topo.settings.zone)
        };
        let ranks = owners.map(|node| {
            let dead = self.topo.dead.contains(&node);
            (
                dead,
                self.latency.is_silent(node),
                self.topo.is_remote(node),
                Reverse(rings_of(node)),
                node != self.topo.node(),
                !zone_of(node),
                self.latency.mean(node) / 256,
                node,
            )
        });
        let mut ranks: PerReplica<_> = ranks.collect();
        ranks.sort_unstable();
        ranks.into_iter().map(|(.., node)| node).collect()
    }
}
