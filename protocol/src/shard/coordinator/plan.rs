//! Chooses the replicas and quorums of an operation.

use std::cmp::Reverse;

use bytes::Bytes;
use torc_ring::{Bucket, BucketId, ConflictMode, NodeId, PartitionId, Quorum, ReadRepair, Token};

use crate::io::client::ClientError;
use crate::mutant::Mutant;
use crate::shard::coordinator::context::OpCx;
use crate::types::quorum::{Need, PerReplica};
use crate::types::record::Record;
use crate::wire::message::{OpId, RecordKey};

/// The recipient of a read's result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadRecipient {
    /// The client.
    Client,
    /// A watch of this shard.
    Watch(OpId),
    /// A scan of this shard.
    Scan(OpId),
    /// A transaction of this shard, or a task that settles one.
    Task(OpId),
    /// A page of the change stream in this shard.
    Changes(OpId),
    /// Garbage collection, which has found an expired register.
    Gc,
}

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
pub(crate) struct WriteOptions {
    pub(crate) w: Option<Quorum>,
    pub(crate) sloppy: Option<bool>,
    pub(crate) fsync: bool,
}

/// The quorum and fallback replicas of a write.
pub(crate) struct WritePlan {
    pub(crate) need: Need,
    /// Dead replicas, each with its fallback replica, if a sloppy quorum is allowed.
    pub(crate) stand_ins: Vec<(NodeId, NodeId)>,
}

pub(super) fn has_registers(bucket: &Bucket) -> bool {
    bucket.conflict == ConflictMode::Linearizable
}

impl OpCx<'_> {
    /// Returns the acceptors of a key, of which a majority in each ring decides. Recovering nodes are
    /// left out, because they may have lost promises.
    pub(super) fn acceptors(&self, key: &RecordKey) -> Need {
        self.acceptors_of(key.bucket, self.topo.partition(key))
    }

    pub(super) fn acceptors_of(&self, bucket: BucketId, partition: PartitionId) -> Need {
        let bucket = self.topo.view.as_ref().and_then(|view| view.bucket(bucket));
        let majority = if self.topo.has(Mutant::LocalAcceptors) {
            Quorum::LOCAL
        } else {
            Quorum::Quorum
        };
        bucket
            .map(|bucket| self.topo.need_to_read(bucket, partition, majority))
            .unwrap_or_default()
    }

    /// Returns the time by which to judge the expiry of a record that was read at `now_micros`. The value
    /// of a register stays visible until a Paxos round has deleted it.
    pub(super) fn expiry_time(
        &self,
        key: &RecordKey,
        record: Option<&Record>,
        now_micros: u64,
    ) -> u64 {
        let bucket = self
            .topo
            .view
            .as_ref()
            .and_then(|view| view.bucket(key.bucket));
        match record.and_then(Record::expiry) {
            Some(expiry)
                if bucket.is_some_and(has_registers)
                    && !self.topo.has(Mutant::ExpiryWithoutConsensus) =>
            {
                now_micros.min(expiry - 1)
            }
            _ => now_micros,
        }
    }

    pub(super) fn record_key(&self, bucket: BucketId, key: Bytes) -> RecordKey {
        let view = self.topo.view.as_ref();
        RecordKey {
            bucket,
            token: view.map_or(Token(0), |view| view.ring.token(bucket, &key)),
            key,
        }
    }

    pub(super) fn put_plan(
        &self,
        bucket: &Bucket,
        key: &RecordKey,
        choice: WriteOptions,
    ) -> WritePlan {
        let partition = self.topo.partition(key);
        let w = choice.w.unwrap_or(bucket.w);
        let need = self.topo.need_to_write(bucket, partition, w);
        let stand_ins = if choice.sloppy.unwrap_or(bucket.sloppy) {
            self.choose_stand_ins(bucket, partition, &need)
        } else {
            Vec::new()
        };
        WritePlan { need, stand_ins }
    }

    /// Returns the dead replicas that have a fallback replica, each with it.
    fn choose_stand_ins(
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

    /// Fails if too few replicas are alive or have a fallback replica in `stand_ins`.
    pub(super) fn check_available(
        &self,
        need: &Need,
        stand_ins: &[(NodeId, NodeId)],
    ) -> Result<(), ClientError> {
        let able = |node| {
            !self.topo.dead.contains(&node) || stand_ins.iter().any(|&(owner, _)| owner == node)
        };
        match need.shortage(able, 0) {
            Some((required, alive)) => Err(ClientError::Unavailable { required, alive }),
            None => Ok(()),
        }
    }

    pub(super) fn get_plan(
        &self,
        bucket: &Bucket,
        key: &RecordKey,
        r: Option<Quorum>,
        destination: ReadRecipient,
    ) -> ReadPlan {
        let partition = self.topo.partition(key);
        let r = r.unwrap_or(bucket.r);
        // What a consumer of the change stream has seen, in its first scan too, must be on a majority. Otherwise a
        // later item could be older, or the state could be lost without an entry.
        let feeds_consumer = match destination {
            ReadRecipient::Changes(_) => true,
            ReadRecipient::Scan(_) => {
                bucket.read_repair != ReadRepair::Blocking
                    && (r.is_majority(bucket.n) || r == Quorum::LOCAL)
                    && self.topo.has_change_log(bucket.id)
            }
            ReadRecipient::Client
            | ReadRecipient::Watch(_)
            | ReadRecipient::Task(_)
            | ReadRecipient::Gc => false,
        };
        let (repair, w) = if feeds_consumer && !self.topo.has(Mutant::StreamReadUnrepaired) {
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
    pub(super) fn best_first(&self, need: &Need) -> PerReplica<NodeId> {
        self.rank(need.nodes().iter().copied(), |node| need.rings_of(node))
    }

    /// Sorts nodes as [`Self::best_first`] does; `rings_of` returns the number of rings that a node is in.
    pub(super) fn rank(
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

    /// Returns the quorum for listing a partition. Registers always need a majority.
    pub(super) fn list_need(
        &self,
        bucket: &Bucket,
        partition: PartitionId,
        r: Option<Quorum>,
    ) -> Need {
        let r = if has_registers(bucket) {
            Quorum::Quorum
        } else {
            r.unwrap_or(bucket.r)
        };
        self.topo.need_to_read(bucket, partition, r)
    }

    /// Returns a key's current replicas in order of preference, followed by its pending ones.
    pub(super) fn all_owners(&self, bucket: &Bucket, key: &RecordKey) -> Vec<NodeId> {
        let Some(view) = self.topo.view.as_ref() else {
            return Vec::new();
        };
        let owners = view.ring.owners_of(bucket, self.topo.partition(key));
        let mut all = owners.current.to_vec();
        let target = owners.target.unwrap_or_default();
        all.extend(target.iter().filter(|node| !owners.current.contains(node)));
        all
    }
}
