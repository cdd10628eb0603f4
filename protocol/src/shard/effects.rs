//! The sink for a component's effects: messages, reads, commits, timers and notices.
//!
//! Read, commit and timer ids carry their [`Owner`], so the shard delivers each result with one `match`.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use torc_ring::{NodeId, PartitionId, RingVersion};

use crate::conflict::register::{Attempt, UpdateId};
use crate::io::client::{ClientReply, RequestId};
use crate::io::shard::{Event, Output};
use crate::io::store::{Batch, CommitId, Query, ReadId, Sync, Write};
use crate::shard::settings::ShardSettings;
use crate::shard::topology::Topology;
use crate::shard::tracer::Tracer;
use crate::types::hlc::{Hlc, HlcClock, Pace};
use crate::types::record::Record;
use crate::types::time::{Mono, Now};
use crate::wire::Blob;
use crate::wire::message::{
    OpId, PeerBody, PeerMessage, RecordKey, Reply, ReplyKind, Request, RequestKind,
};

mod gate;
mod tracker;

use self::gate::Gate;
pub(crate) use self::tracker::Difference;
use self::tracker::Tracker;

/// Low bits of a read or commit id that hold its owner. The rest is a counter, so ids sort in issue order.
const OWNER_BITS: u32 = 8;

/// The component that issued a read, commit or timer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Owner {
    Clock,
    Replica,
    Handoff,
    Repair,
    Gc,
    Coordinator,
    Acceptor,
    Proposer,
    Minter,
    Scanner,
    Indexer,
    Sweeper,
    ChangeLog,
    Snapshots,
    Journal,
}

impl Owner {
    /// In declaration order.
    const ALL: &[Self] = &[
        Self::Clock,
        Self::Replica,
        Self::Handoff,
        Self::Repair,
        Self::Gc,
        Self::Coordinator,
        Self::Acceptor,
        Self::Proposer,
        Self::Minter,
        Self::Scanner,
        Self::Indexer,
        Self::Sweeper,
        Self::ChangeLog,
        Self::Snapshots,
        Self::Journal,
    ];

    /// Returns the owner of a read or commit id.
    pub(crate) fn of(id: u64) -> Option<Self> {
        Self::ALL.get((id % (1 << OWNER_BITS)) as usize).copied()
    }
}

/// The purpose of a timer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    /// A coordinated operation, a hint delivery or a repair session.
    Op(OpId, Owner),
    /// Periodic maintenance of the clock bound, hints, watches and parked requests.
    Housekeeping,
    /// Resumes Merkle tree scans that were throttled by their budget.
    Trees,
    /// The next batch of hints may start.
    Hints,
    /// The indexer's budget allows its next step.
    Index,
    /// A hold for a snapshot ends, or the next may begin.
    Snapshots,
}

/// A notification from one component to another. The shard routes it as soon as the sender returns.
#[derive(Debug)]
pub(crate) enum Notice {
    /// The replica `target` did not acknowledge a write that began at `since`, and needs a hint.
    StoreHint {
        target: NodeId,
        key: RecordKey,
        record: Record,
        since: Mono,
    },
    /// A replica did not acknowledge a write in the partition from this time, and this node stores no hint for it.
    Missed(PartitionId, NodeId, Mono),
    /// A hint was dropped, so the node may lack writes in the partition.
    HintDropped(PartitionId, NodeId),
    /// A client request took this many microseconds; `u64::MAX` if it failed.
    ClientLatency(u64),
    /// A request waits for a higher durable clock bound.
    ClockBoundNeeded,
    /// This commit merges deletions into these keys, which may make their index entries unnecessary.
    DeletionsMerged(CommitId, Vec<RecordKey>),
    /// This commit copies a register, which can be read before it is durable.
    UnsyncedCopy(CommitId),
    /// A stored register has held this for too long.
    Leftover(RecordKey, Leftover),
    /// A stored register has expired, and is to be deleted by an operation with this id.
    ExpiredRegister(OpId, RecordKey),
    /// That operation has ended. The flag is true if the register has no value now.
    RegisterExpired(OpId, bool),
}

/// What an unfinished transaction has left in a register.
#[derive(Debug)]
pub(crate) enum Leftover {
    Intent(Attempt),
    CommitRecord(UpdateId),
}

/// Whether an operation continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// It is still in progress.
    Wait,
    /// It has finished, and all responses are sent.
    Done,
}

/// The header fields shared by all requests of one operation.
#[derive(Clone, Debug)]
pub(crate) struct RequestHeader {
    pub(crate) op: OpId,
    pub(crate) ring: RingVersion,
    pub(crate) deadline: Mono,
    pub(crate) trace: Bytes,
}

impl RequestHeader {
    /// Builds a request with the time remaining until the deadline.
    pub(crate) fn request(&self, now: Now, kind: RequestKind) -> Request {
        let remaining = self.deadline.since(now.mono).min(u64::from(u32::MAX));
        Request {
            op: self.op,
            ring: self.ring,
            remaining_us: remaining as u32,
            trace: Blob(self.trace.clone()),
            kind,
        }
    }
}

/// Borrowed for one call by a component that does not touch stored records.
pub(crate) struct Cx<'a> {
    pub(crate) now: Now,
    pub(crate) fx: &'a mut Effects,
    pub(crate) topo: &'a Topology,
}

/// Pending outputs and timers, and the source of ids and timestamps.
#[derive(Debug)]
pub(crate) struct Effects {
    /// Mints versions and stamps every message.
    pub(crate) clock: HlcClock,
    /// Every commit passes these two.
    pub(crate) gate: Gate,
    pub(crate) tracker: Tracker,
    /// Observes the messages of traced requests.
    pub(crate) tracer: Tracer,
    node: NodeId,
    shard: u8,
    out: VecDeque<Output>,
    /// Messages from this node to itself; never encoded.
    loopback: VecDeque<PeerMessage>,
    notices: VecDeque<Notice>,
    timers: BTreeSet<(Mono, Timer)>,
    next_op: u64,
    next_io: u64,
}

impl Effects {
    pub(crate) fn new(settings: &ShardSettings) -> Self {
        Self {
            clock: HlcClock::new(
                settings.index,
                settings.durable_bound,
                settings.drift_max,
                Pace::WRITES,
            ),
            gate: Gate::default(),
            tracker: Tracker::new(settings.tracked_slots_max),
            tracer: Tracer::default(),
            node: settings.node,
            shard: settings.index,
            out: VecDeque::new(),
            loopback: VecDeque::new(),
            notices: VecDeque::new(),
            timers: BTreeSet::new(),
            next_op: settings.seed,
            next_io: 0,
        }
    }

    pub(crate) fn new_op(&mut self) -> OpId {
        self.next_op = self.next_op.wrapping_add(1);
        OpId::new(self.shard, self.next_op)
    }

    /// Sends to a peer, or to this node itself without encoding anything.
    pub(crate) fn send(&mut self, to: NodeId, body: PeerBody) {
        if self.tracer.is_active() {
            self.tracer.on_send(self.node, to, &body);
        }
        let message = PeerMessage {
            hlc: self.clock.last(),
            body,
        };
        if to == self.node {
            self.loopback.push_back(message);
        } else {
            self.out.push_back(Output::Send(to, message));
        }
    }

    /// Sends a request to a replica.
    pub(crate) fn request(
        &mut self,
        now: Now,
        to: NodeId,
        header: &RequestHeader,
        kind: RequestKind,
    ) {
        self.send(to, PeerBody::Request(header.request(now, kind)));
    }

    pub(crate) fn respond(&mut self, to: NodeId, op: OpId, ring: RingVersion, kind: ReplyKind) {
        self.respond_at(to, op, ring, Hlc(0), kind);
    }

    /// Sends a response with data that was read at `floor`.
    pub(crate) fn respond_at(
        &mut self,
        to: NodeId,
        op: OpId,
        ring: RingVersion,
        floor: Hlc,
        kind: ReplyKind,
    ) {
        let reply = Reply {
            op,
            ring,
            floor,
            kind,
        };
        self.send(to, PeerBody::Reply(reply));
    }

    pub(crate) fn reply(&mut self, request: RequestId, reply: ClientReply) {
        self.out.push_back(Output::Reply(request, reply));
    }

    /// Reschedules an operation's timer. `None` means no timer.
    pub(crate) fn set_timer(
        &mut self,
        owner: Owner,
        op: OpId,
        from: Option<Mono>,
        to: Option<Mono>,
    ) {
        if from == to {
            return;
        }
        if let Some(at) = from {
            self.timers.remove(&(at, Timer::Op(op, owner)));
        }
        if let Some(at) = to {
            self.timers.insert((at, Timer::Op(op, owner)));
        }
    }

    pub(crate) fn schedule(&mut self, at: Mono, timer: Timer) {
        self.timers.insert((at, timer));
    }

    pub(crate) fn emit(&mut self, output: Output) {
        self.out.push_back(output);
    }

    pub(crate) fn event(&mut self, event: Event) {
        if let Event::HintsDropped {
            target, partition, ..
        } = event
        {
            self.notify(Notice::HintDropped(partition, target));
        }
        self.emit(Output::Event(event));
    }

    pub(crate) fn notify(&mut self, notice: Notice) {
        self.notices.push_back(notice);
    }

    fn new_io(&mut self, owner: Owner) -> u64 {
        self.next_io += 1;
        let id = (self.next_io << OWNER_BITS) | owner as u64;
        debug_assert_eq!(Owner::of(id), Some(owner), "missing from Owner::ALL");
        id
    }

    pub(crate) fn read(&mut self, owner: Owner, query: Query) -> ReadId {
        let id = ReadId(self.new_io(owner));
        self.emit(Output::Read(id, query));
        id
    }

    pub(crate) fn new_commit(&mut self, owner: Owner) -> CommitId {
        CommitId(self.new_io(owner))
    }

    /// Commits a hint or a piece of node state. Records must go through `LocalCx::commit`.
    pub(crate) fn commit(&mut self, owner: Owner, write: Write, sync: Sync) -> CommitId {
        assert!(
            !matches!(write, Write::Merge { .. }),
            "a record bypasses the version bounds"
        );
        let id = self.new_commit(owner);
        let writes = vec![write];
        self.submit(id, Batch { writes, sync });
        id
    }

    /// Hands a batch to the store, or queues it while a snapshot is being taken.
    pub(crate) fn submit(&mut self, id: CommitId, batch: Batch) {
        if let Some(batch) = self.gate.pass(id, batch) {
            self.tracker.note(&batch);
            self.emit(Output::Commit(id, batch));
        }
    }

    /// Ends all holds, and submits the batches that have waited.
    pub(crate) fn open_gate(&mut self) {
        for (id, batch) in self.gate.open() {
            self.submit(id, batch);
        }
    }

    pub(crate) fn next_output(&mut self) -> Option<Output> {
        self.out.pop_front()
    }

    pub(crate) fn next_loopback(&mut self) -> Option<PeerMessage> {
        self.loopback.pop_front()
    }

    pub(crate) fn next_notice(&mut self) -> Option<Notice> {
        self.notices.pop_front()
    }

    pub(crate) fn next_deadline(&self) -> Option<Mono> {
        self.timers.first().map(|&(at, _)| at)
    }

    /// Removes and returns the earliest timer that is due.
    pub(crate) fn next_due(&mut self, now: Mono) -> Option<Timer> {
        if self.next_deadline()? > now {
            return None;
        }
        self.timers.pop_first().map(|(_, timer)| timer)
    }

    #[cfg(test)]
    pub(crate) fn clear_timers(&mut self) {
        self.timers.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_name_their_owner_and_sort_in_issue_order() {
        let mut fx = Effects::new(&ShardSettings::new(NodeId(1), 0, 1));
        let mut last = CommitId(0);
        for &owner in Owner::ALL.iter().rev() {
            let read = fx.read(owner, Query::Record(crate::fixture::key(0)));
            let commit = fx.new_commit(owner);
            assert_eq!([read.0, commit.0].map(Owner::of), [Some(owner); 2]);
            assert!(commit > last);
            last = commit;
        }
        assert_eq!(Owner::of(u64::MAX), None);
    }
}
