//! Inputs and outputs of a [`crate::shard::Shard`].

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use torc_ring::placement::Ring;
use torc_ring::{Bucket, BucketId, Config, Feature, NodeId, Owners, PartitionId, ReadRepair};

use crate::io::client::{ClientReply, ClientRequest, RequestId, StepId};
use crate::io::gc::FloorStatus;
use crate::io::program::Evaluation;
use crate::io::store::{Batch, CommitId, Found, Query, ReadId, StoreError};
use crate::io::transaction::{IntentStatus, TxnEvent};
use crate::wire::message::{PeerMessage, RecordKey, WritePurpose};
use crate::wire::register::is_internal_name;

/// Pages that the collector should check. The write need not be chosen, and may only have renamed the collection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Garbage {
    /// The key of their head.
    pub key: RecordKey,
    /// It names the pages.
    pub generation: u128,
    /// When the head expires, in microseconds since 1970; 0 if it is already deleted or replaced.
    pub due: u64,
}

/// What [`Input::MergeFromLive`] merges.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Merge {
    /// The bucket.
    pub bucket: BucketId,
    /// Only sessions that begin after this time count.
    pub after: crate::types::time::Mono,
    /// Members that have not responded with this node's ring version since then, and so count as dead.
    pub silent: Vec<NodeId>,
    /// The only partitions in which any node was behind, if they are known. Their transfers go first.
    pub only: Option<BTreeSet<PartitionId>>,
}

/// The progress of [`Input::MergeFromLive`] in a shard. Once nothing is left, the shard has every state that the
/// bucket's registers had at the given time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MergeProgress {
    /// The sessions that have yet to succeed; one for a partition that has no live majority.
    pub left: usize,
    /// The gained partitions whose transfer must end first.
    pub transfers: usize,
    /// One of those sessions or transfers has been exchanging data for a long time.
    pub has_long_session: bool,
    /// Those transfers are paused for lack of disk space.
    pub lacks_space: bool,
}

/// A config and its ring, computed once and shared by all shards of a node.
#[derive(Debug)]
pub struct View {
    /// The configuration.
    pub config: Config,
    /// The ring computed from it.
    pub ring: Ring,
    /// Each bucket's index in the config, sorted by id.
    places: Vec<(BucketId, usize)>,
}

impl View {
    /// Computes the ring of a valid configuration.
    #[must_use]
    pub fn new(config: Config) -> Arc<Self> {
        let ring = Ring::compute(&config);
        ring.prepare_stand_ins();
        let buckets = config.buckets.iter().enumerate();
        let mut places: Vec<_> = buckets.map(|(at, bucket)| (bucket.id, at)).collect();
        places.sort_unstable();
        Arc::new(Self {
            config,
            ring,
            places,
        })
    }

    /// The bucket with that id.
    #[must_use]
    pub fn bucket(&self, id: BucketId) -> Option<&Bucket> {
        let place = self.places.binary_search_by_key(&id, |&(id, _)| id).ok()?;
        self.config.buckets.get(self.places[place].1)
    }

    /// Whether `node` replicates the bucket's partition in either ring, and so may serve and store it.
    #[must_use]
    pub fn keeps(&self, node: NodeId, bucket: BucketId, partition: PartitionId) -> bool {
        let bucket = self.bucket(bucket);
        bucket.is_some_and(|bucket| self.ring.owners_of(bucket, partition).contains(node))
    }

    /// Returns whether a record under this key has an index entry. Internal records have none.
    #[must_use]
    pub fn is_indexed(&self, key: &RecordKey) -> bool {
        self.config.is_ordered(key.bucket) && !self.is_internal(key)
    }

    /// Returns whether this is the address of a Paxos promise or an archived receipt, which no client can name.
    #[must_use]
    pub fn is_internal(&self, key: &RecordKey) -> bool {
        is_internal_name(&key.key) && key.token != self.ring.token(key.bucket, &key.key)
    }

    /// Whether `node` may act as the fallback for `replica`, if it is one of the partition's fallback replicas.
    /// While the partition moves, one disk must not count twice in the target ring.
    #[must_use]
    pub fn may_stand_in_for(&self, owners: Owners<'_>, node: NodeId, replica: NodeId) -> bool {
        let counts_once = |target: &[NodeId]| {
            self.config.supports(Feature::AbsentMembers)
                && !(target.contains(&node) && target.contains(&replica))
        };
        owners.current.contains(&replica)
            && owners.target.is_none_or(counts_once)
            && self.may_stand_in(node)
    }

    /// Pairs each of the `dead` replicas, in order, with a free fallback replica for which `may_replace(fallback, replica)`
    /// holds. Replicas without one are left out.
    pub fn assign_fallbacks(
        &self,
        bucket: &Bucket,
        partition: PartitionId,
        dead: &[NodeId],
        may_replace: impl Fn(NodeId, NodeId) -> bool,
    ) -> Vec<(NodeId, NodeId)> {
        let owners = self.ring.owners_of(bucket, partition);
        let mut pairs: Vec<(NodeId, NodeId)> = Vec::new();
        for &replica in dead {
            let fallbacks = self.ring.stand_ins_of(bucket, partition).iter().copied();
            // A new replica is the last choice, because it then stores a hint instead of the record.
            let found = fallbacks
                .filter(|&node| may_replace(node, replica) && pairs.iter().all(|it| it.1 != node))
                .min_by_key(|&node| owners.contains(node));
            pairs.extend(found.map(|node| (replica, node)));
        }
        pairs
    }

    /// Whether `node` may act as a fallback replica. A leaving node may not, because it would have
    /// to deliver those hints first.
    #[must_use]
    pub fn may_stand_in(&self, node: NodeId) -> bool {
        let target = self.config.target.as_ref();
        target.is_none_or(|target| target.iter().any(|member| member.id == node))
    }
}

/// An input of a shard.
#[derive(Debug)]
pub enum Input {
    /// A client request. Exactly one [`Output::Reply`] with the same id follows, by its deadline.
    Client(RequestId, ClientRequest),
    /// The response to [`Output::Step`].
    StepDone(StepId, ClientReply),
    /// The response to [`Output::Evaluate`].
    Evaluated(Box<Evaluation>),
    /// These updates, transactions and programs are to stop. Each fails as contended, unless it is too late for that.
    /// Repeat it for those that go on waiting: an abort without a majority is not retried.
    Withdraw(BTreeSet<RequestId>),
    /// The clients of these requests have left. Wide transactions and programs among them are withdrawn.
    Abandoned(BTreeSet<RequestId>),
    /// A peer's request or reply. `from` is authenticated.
    Peer(NodeId, PeerMessage),
    /// The answer to [`Output::Read`].
    Read(ReadId, Result<Found, StoreError>),
    /// The outcome of [`Output::Commit`].
    Committed(CommitId, Result<(), StoreError>),
    /// The peers believed dead, replacing the previous list. All others count as alive.
    Liveness(Vec<NodeId>),
    /// The free bytes of the node's disk beyond its reserve. Hints and snapshots are limited to a part of them.
    SpareSpace(u64),
    /// The bytes that the node's data takes on disk. The limit of journals and the default rate of the audit follow them.
    StoredBytes(u64),
    /// The bytes that this node may store for partitions that it gains, until the next such input. Without one,
    /// there is no limit.
    TransferAllowance(u64),
    /// End this node's snapshots, because they keep data that is to be erased.
    EndSnapshots,
    /// This node's clock is (not) within the allowed drift of the majority's.
    ClockTrusted(bool),
    /// With `false`, no majority has confirmed the clock since the start. It may then order `lww` and `siblings`
    /// writes, but nothing expires or ages by it.
    ClockConfirmed(bool),
    /// The majority's time, for judging expiry while this node's clock is in doubt.
    MajorityTime(crate::types::time::Now),
    /// The clocks of a majority of the members have reached this time. No expired value loses its content before they do.
    TimeReached(crate::types::time::Wall),
    /// The round trips to distant members, in microseconds, replacing the previous list. Timers add them. A member is
    /// distant if it is in another region, or if the network within this one is slow.
    RoundTrips(Vec<(NodeId, u64)>),
    /// A config was agreed on and is applied now. The shard answers [`Output::Drained`] when every write
    /// that it accepted under an older one is committed or refused.
    Config(Arc<View>),
    /// This node has durably applied the config of this ring version. Until then no partition is compared or
    /// transferred, because after a crash the node could accept writes under the older version again.
    Applied(torc_ring::RingVersion),
    /// Run anti-entropy on all of this shard's partitions with all their replicas, at top priority.
    Repair,
    /// Merge a bucket from its live replicas. Repeat it until [`crate::shard::Shard::merge_progress`] shows that nothing
    /// is left.
    MergeFromLive(Merge),
    /// Disk space is short: check now, instead of at their next interval, whether the floors that this
    /// shard leads can be raised, and collect all garbage below floors.
    CheckFloors,
    /// Delete the records that floors hide, in one bucket or in all, however few they are.
    /// [`crate::shard::Shard::collect_progress`] reports completion.
    Collect(Option<BucketId>),
    /// No more input follows: persist the Merkle trees for the next start.
    /// [`crate::shard::Shard::is_idle`] reports completion.
    Save,
    /// The node may serve now: its start check has passed.
    Serve,
    /// The client of this request has gone away: a watch or a multi-step operation ends without a reply.
    Cancel(RequestId),
    /// The node is shutting down: persist in-memory state. [`crate::shard::Shard::is_idle`] reports
    /// completion.
    Stop,
    /// Time has passed: [`crate::shard::Shard::next_deadline`] was reached.
    Tick,
}

/// An effect that a shard requests.
#[derive(Debug)]
pub enum Output {
    /// Answer a client.
    Reply(RequestId, ClientReply),
    /// Execute a step of a multi-step operation like a client request to this node: on the key's shard, with
    /// write backpressure and cache invalidation, but without authorization or rate limits, and never from the
    /// cache. Answered by [`Input::StepDone`]. If that is lost, the step fails shortly after its deadline.
    Step(StepId, Box<ClientRequest>),
    /// Call [`Evaluation::run`], on another thread if it takes long, and return it as [`Input::Evaluated`].
    Evaluate(Box<Evaluation>),
    /// Send to a peer (never to this node itself). May be lost.
    Send(NodeId, PeerMessage),
    /// Deliver to another shard of this node, as [`Input::Peer`] from the node itself. May be lost.
    ToShard(u8, PeerMessage),
    /// Read from storage; answered by [`Input::Read`].
    Read(ReadId, Query),
    /// Write to storage; answered by [`Input::Committed`]. A shard's batches commit in order. One with
    /// [`crate::io::store::Sync::Fsync`] may be reported after later batches, but never before earlier ones.
    Commit(CommitId, Batch),
    /// All writes accepted under ring versions below this one are committed or refused.
    Drained(torc_ring::RingVersion),
    /// All data that this shard gains under this joint ring version is durable. Emitted once.
    Covered(torc_ring::RingVersion),
    /// What keeps this shard from finishing under this joint ring version. Emitted when it changes.
    Obstacles(torc_ring::RingVersion, crate::io::admin::Obstacles),
    /// The config of this ring version lists this node as a hint holder, and this shard has no counted hint of those
    /// partitions. Emitted once.
    HintsCleared(torc_ring::RingVersion),
    /// A peer knows a newer config than this shard; the cluster machine should fetch it.
    NewerConfig(NodeId, torc_ring::ConfigVersion),
    /// A write that this replica has accepted may have left a collection's pages without a head.
    Garbage(Box<Garbage>),
    /// For metrics and logs.
    Event(Event),
}

/// Why a shard's clock keeps it from coordinating writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClockFault {
    /// The clock differs from the majority's, or has just jumped.
    Untrusted,
    /// Timestamps up to this one may have been issued, far ahead of the ordering time. The shell passes it on
    /// as [`crate::io::cluster::ClusterInput::IssuedAhead`].
    IssuedAhead(crate::types::hlc::Hlc),
    /// The clock's durable bound cannot be written.
    BoundNotStored,
}

/// A shard's background work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Background {
    /// Pairs of a partition and a live replica that are to catch up, or in doubt.
    pub pairs_left: u64,
    /// Their partitions that await their first session, which fetches nearly all that is missing.
    pub partitions_left: u64,
    /// This shard's part of the limits in force, in the order of [`torc_ring::rates::Rate::ALL`], in bytes per second.
    pub rates: [u64; 4],
}

/// An event for the shell's metrics and logs. The core keeps no counters itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The shard's clock fault changed; `None` if it cleared.
    Clock(Option<ClockFault>),
    /// Stored versions reach up to this timestamp, far ahead of the ordering time. The shell passes it on as
    /// [`crate::io::cluster::ClusterInput::IssuedAhead`].
    StoredAhead(crate::types::hlc::Hlc),
    /// A replica refused its part of a request that is still unanswered.
    ReplicaRefused(RequestId, crate::wire::message::Refusal),
    /// A request's timer fired, to hedge, resend or fail it, and these replicas had not responded.
    Overdue(RequestId, Vec<NodeId>),
    /// A snapshot has waited for its turn to hold its keys. Its latency so far says nothing about the load.
    Resumed(RequestId),
    /// A coordinated operation ended. Pairs with each [`Input::Client`], and directly precedes its [`Output::Reply`].
    Coordinated {
        /// `put`, `delete`, `prepare`, `store`, `get`, `watch`, `list`.
        op: &'static str,
        /// Replicas waited for.
        required: u8,
        /// `ok` or the reason.
        outcome: &'static str,
        /// Microseconds that it took.
        micros: u64,
        /// The request's id.
        trace: Bytes,
    },
    /// This replica served or refused a request.
    Replica {
        /// `write`, `hint`, `repair`, `read`, `digest`, `list`, `watch`, `stand_in`.
        op: &'static str,
        /// `ok` or the reason.
        outcome: &'static str,
        /// The requester.
        from: NodeId,
        /// The request's id.
        trace: Bytes,
    },
    /// A peer answered after this many microseconds.
    PeerLatency {
        /// The peer.
        peer: NodeId,
        /// The latency in microseconds.
        micros: u64,
    },
    /// A read contacted an additional replica because another was slow.
    Hedged,
    /// A read found replicas that differ.
    ReadRepair {
        /// The read repair mode.
        mode: ReadRepair,
    },
    /// Equal versions with different content were merged: a fault somewhere.
    VersionCollision {
        /// Partition of the key.
        partition: PartitionId,
    },
    /// A hint was stored and replaces no other. Each one is later counted as delivered, dropped or pending.
    HintStored {
        /// Target.
        target: NodeId,
    },
    /// The current number of this shard's pending hints for a target.
    Hints {
        /// Target.
        target: NodeId,
        /// Pending hints in this shard.
        waiting: u64,
        /// Their bytes.
        bytes: u64,
    },
    /// Hints were dropped; their partition needs anti-entropy.
    HintsDropped {
        /// Target.
        target: NodeId,
        /// How many.
        count: u64,
        /// `bytes`, `age`, `full`, `left` (no replica remains to take it), `corrupt` (unreadable),
        /// `closed` (older than its target accepts from clients), `residency` (this region does not hold the bucket),
        /// `region` (too many for another region), `space` (deleted to free disk space).
        reason: &'static str,
        /// The partition. For a corrupt hint, one of those that it may have belonged to.
        partition: PartitionId,
    },
    /// A hint was delivered.
    HintDelivered {
        /// Target.
        target: NodeId,
    },
    /// A hint was deleted because another one includes its write.
    HintReplaced {
        /// Target.
        target: NodeId,
    },
    /// A request was refused early.
    Shed {
        /// The limit that was reached.
        reason: &'static str,
    },
    /// Records from another replica were durably stored.
    Synced {
        /// The source replica.
        from: NodeId,
        /// Keys.
        keys: u64,
        /// Bytes of keys and records.
        bytes: u64,
        /// True for a ring change, false for anti-entropy.
        transfer: bool,
    },
    /// Anti-entropy status of the shard's partitions.
    Agreement {
        /// Microseconds since the least recently verified replica pair was known to agree.
        age_us: u64,
        /// Pairs of a partition and another replica.
        pairs: u64,
        /// Pairs that are in doubt, and will be compared first.
        doubts: u64,
        /// Pairs that have not been verified since the start or the ring change that created them. `age_us` counts
        /// from then.
        unverified: u64,
    },
    /// The state of this shard's audits and journals, emitted every few seconds.
    Upkeep {
        /// Microseconds since the end of the oldest audit among its partitions; 0 if audits are off.
        audit_age_us: u64,
        /// The approximate size of its journals.
        journal_bytes: u64,
    },
    /// An audit has read records.
    Audited {
        /// Their bytes.
        bytes: u64,
    },
    /// An audit has fetched records that this replica had lost or never received, without anyone knowing.
    AuditFound {
        /// The bucket.
        bucket: BucketId,
        /// The partition.
        partition: PartitionId,
        /// The number of keys.
        keys: u64,
    },
    /// A new or recovering replica has kept old values that another one lacks, because no majority could decide about them.
    KeptUndecided {
        /// The bucket.
        bucket: BucketId,
        /// The partition.
        partition: PartitionId,
        /// The number of keys.
        keys: u64,
    },
    /// This replica has no usable cursor into a peer's journal, and begins to compare all records of a partition.
    WalkBegun,
    /// Repair has read from this node's disk.
    RepairRead {
        /// The bytes of keys, records and journal entries.
        bytes: u64,
    },
    /// Emitted about once a second, from the first config on.
    Background(Background),
    /// This shard's progress in a ring change.
    Progress {
        /// The joint ring version.
        ring: torc_ring::RingVersion,
        /// Completed bucket partitions.
        done: u64,
        /// Bucket partitions that this shard gains or must check.
        total: u64,
        /// Bytes received for it so far.
        bytes: u64,
        /// An estimate of the bytes that the gained partitions still lack; `None` until enough has arrived to tell.
        bytes_left: Option<u64>,
    },
    /// The floor of a bucket partition was durably raised.
    FloorRaised {
        /// Partition.
        partition: PartitionId,
        /// The floor, in microseconds since 1970.
        floor_micros: u64,
    },
    /// A floor raise was aborted, and is retried later.
    FloorGivenUp {
        /// Partition.
        partition: PartitionId,
        /// `limit`, `confirm`, `close`, `compare`, `raise`.
        step: &'static str,
        /// `dead`, `timeout`, `uneven`, or a member's refusal.
        reason: &'static str,
    },
    /// Records below their floor were deleted from disk.
    Collected {
        /// How many.
        count: u64,
    },
    /// Expired values that their floor has not collected were replaced by stubs, or deleted by consensus.
    ExpiredFreed {
        /// The number of keys.
        count: u64,
    },
    /// A replica that had missed a floor raise was rebuilt.
    Rebuilt {
        /// Partition.
        partition: PartitionId,
        /// Records dropped because the other replicas no longer hold them.
        dropped: u64,
    },
    /// A rebuild ended early; it is tried again.
    RebuildFailed {
        /// Partition.
        partition: PartitionId,
        /// `storage`, `session`, `busy`.
        reason: &'static str,
    },
    /// This shard's garbage collection status, emitted about once a second.
    Floors(FloorStatus),
    /// A sync session with another replica failed, and is retried.
    SyncFailed {
        /// The other replica.
        peer: NodeId,
        /// Partition.
        partition: PartitionId,
        /// `timeout`, `ring_version`, `not_drained`, `not_owner`, `storage`, `peer`, `tree`.
        reason: &'static str,
    },
    /// This replica received a hint or a read repair write.
    Repaired {
        /// Why it was sent.
        purpose: WritePurpose,
    },
    /// A step of the consensus on a register.
    Consensus {
        /// `fast_read`, `slow_read`, `prepare`, `accept`, `confirm`, `conflict`, `failover`.
        step: &'static str,
    },
    /// A transaction's progress.
    Transaction(TxnEvent),
    /// This shard's unfinished transactions. Emitted about once a second while there are any, and once afterwards.
    Intents(IntentStatus),
    /// For each region, the highest age in [`Event::Lag`], in microseconds. Emitted about once a second in a cluster
    /// with several regions.
    RegionLag(Vec<(String, u64)>),
    /// How far each replica may be behind this shard's writes, as of the given time. Emitted four times a second.
    Lag(crate::types::time::Mono, crate::io::lag::LagReport),
    /// This replica applied writes to a sibling set.
    SiblingsWritten {
        /// The key's bucket.
        bucket: BucketId,
        /// Values that the set has now.
        count: usize,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::fixture::{config, member};

    #[test]
    fn leaving_node_is_no_fallback_replica() {
        let may =
            |config| [1, 2, 9].map(|id| View::new(Clone::clone(&config)).may_stand_in(NodeId(id)));
        assert_eq!(may(config(3)), [true; 3]);
        let mut joint = config(3);
        joint.target = Some(vec![member(1), member(3)]);
        assert_eq!(may(joint), [true, false, false]);
    }
}
