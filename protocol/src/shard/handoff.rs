//! Hinted handoff: durably stores writes that a replica missed, until they are delivered.
//!
//! Invariants: hints stored = delivered + dropped + pending (each drop is counted and names its partition, and a hint
//! that replaces another is not counted again); any other hint is removed only after a durable ack from every
//! recipient, or after a hint that includes it is committed; hints that counted towards a quorum are never dropped by a
//! limit.
//! Source: Dynamo (2007), section 4.6.

use std::collections::{BTreeMap, BTreeSet};

use torc_ring::{NodeId, PartitionId, RingVersion, Token};

use self::former::CountedPartitions;
use self::latest::Latest;
use self::store::NewHint;
use crate::io::shard::Event;
use crate::io::store::{
    CommitId, Found, HINT_SLOTS, Hint, HintKey, HintTotal, ReadId, StoreError, Sync, Write,
};
use crate::shard::effects::{Cx, Notice, Owner};
use crate::shard::settings::ShardSettings;
use crate::types::time::{Mono, SECOND};
use crate::wire::message::OpId;

mod deliver;
mod fallback;
mod former;
mod latest;
mod recipients;
mod store;
mod sweep;

pub(crate) use self::fallback::{StandIn, fallback_refusal};

/// Maximum number of hints in flight per target.
const WINDOW: usize = 64;
/// The same for a target in another region. Its batches span slots, because each costs a round trip.
const REMOTE_WINDOW: usize = 512;
/// A batch for another region ends with the hint that reaches this many bytes.
const REMOTE_BYTES: u64 = 1 << 20;
/// The extra time for such a batch, which shares a slow link with those of other shards and targets, in microseconds.
const REMOTE_DEADLINE: u64 = 10 * SECOND;
/// Timeout after which a delivery is retried, in microseconds.
const DELIVERY_DEADLINE: u64 = 5 * SECOND;
/// Backoff after a failed delivery, in microseconds.
const BACKOFF: u64 = SECOND;

/// Hints of one shard.
#[derive(Debug, Default)]
pub(crate) struct Hints {
    targets: BTreeMap<NodeId, TargetHints>,
    commits: BTreeMap<CommitId, Pending>,
    reads: BTreeMap<ReadId, BatchRead>,
    /// The target and slot of each read of a sweep.
    sweeps: BTreeMap<ReadId, (NodeId, u8)>,
    flights: BTreeMap<OpId, SentHint>,
    latest: Latest,
    last_seq: u64,
    /// The targets of the hints that were on disk at the start, until their totals have been reported.
    unreported: Vec<NodeId>,
    /// The disk space that this shard's hints may take, in bytes, once it is known.
    space_max: Option<u64>,
    /// Hints up to this sequence number are dropped to free disk space.
    shed_up_to: u64,
    /// Hints on disk or being written that counted towards a write quorum.
    counted: u64,
    /// The ring version for which [`crate::io::shard::Output::HintsCleared`] was last emitted.
    cleared: RingVersion,
    /// The allowed multiple of the delivery rate, in units of 1/[`crate::shard::foreground::WHOLE`]. Less counts as one.
    share: u32,
}

#[derive(Debug, Default)]
struct TargetHints {
    waiting: u64,
    bytes: u64,
    /// The number of pending hints that counted towards a write quorum.
    counted: u64,
    /// The partitions of those hints.
    counted_in: CountedPartitions,
    /// The slots that have hints.
    slots: BTreeMap<u8, Slot>,
    /// Hints that others have made unnecessary. They are not deleted while a batch or a sweep may hold them.
    replaced: BTreeMap<HintKey, Size>,
    /// The number of deletions in flight.
    deleting: usize,
    is_sweeping: bool,
    /// No sweep starts before this time.
    sweep_from: Mono,
    /// The hints that were read for the next batch.
    gathered: Vec<(HintKey, Option<Hint>)>,
    delivery: Delivery,
    /// The next slot in round-robin order, so that undeliverable hints in one slot do not block the others.
    turn: u8,
}

/// The hints of one target and slot.
#[derive(Clone, Copy, Debug)]
struct Slot {
    /// Hints on disk, those being stored or removed included.
    count: u64,
    /// The time of the oldest write that has had a hint here since the slot was empty, in microseconds.
    since: u64,
    /// No hint up to this sequence number is left for a sweep to drop.
    swept: u64,
    /// The next sweep is due when writes of this time expire, in microseconds.
    sweep_due: u64,
}

impl Slot {
    const EMPTY: Self = Self {
        count: 0,
        since: u64::MAX,
        swept: 0,
        sweep_due: sweep::NEVER,
    };
}

#[derive(Clone, Copy, Debug, Default)]
enum Delivery {
    #[default]
    Idle,
    /// Paused until the given time.
    Backoff(Mono),
    /// A batch is being read from disk.
    Reading,
    /// `left` hints of the batch are still in flight; the next batch may start at `resume`.
    Flying {
        left: usize,
        failed: bool,
        resume: Mono,
    },
}

#[derive(Debug)]
enum Pending {
    Put(Box<NewHint>),
    Delete {
        at: HintKey,
        size: Size,
        why: RemovalReason,
    },
}

/// A hint's contribution to the totals.
#[derive(Clone, Copy, Debug)]
struct Size {
    weight: u64,
    /// It counted towards a write quorum.
    counted: bool,
}

impl Size {
    fn of(hint: &Hint) -> Self {
        Self {
            weight: hint.weight(),
            counted: hint.counted,
        }
    }
}

/// The reason for removing a hint. It is reported only after the commit, so that each hint is counted once.
#[derive(Clone, Copy, Debug)]
enum RemovalReason {
    Delivered,
    Replaced,
    Dropped {
        reason: &'static str,
        partition: PartitionId,
    },
}

/// A disk read for a batch of hints.
#[derive(Debug)]
struct BatchRead {
    target: NodeId,
    slot: u8,
    /// The slot's hint count when the read was issued, if no commit for the target was in flight.
    settled: Option<u64>,
}

#[derive(Debug)]
struct SentHint {
    at: HintKey,
    token: Token,
    /// The ring version at send time. Acks count only while it is current, because replicas may change.
    ring: RingVersion,
    size: Size,
    /// The hint's partition; `None` for a counted hint, which a close must not drop.
    partition: Option<PartitionId>,
    /// Nodes that have yet to ack: the target, or the partition's replicas if the target has left.
    waiting: Vec<NodeId>,
    deadline: Mono,
}

impl Hints {
    /// Restores the totals of the hints on disk; `totals` may include other shards' slots.
    pub(crate) fn new(settings: &ShardSettings, totals: &[HintTotal]) -> Self {
        let mut hints = Self::default();
        let count = settings.count;
        for total in totals
            .iter()
            .filter(|total| total.slot % count == settings.index)
        {
            let target = hints.targets.entry(total.target).or_default();
            target.waiting += total.count;
            target.bytes += total.bytes;
            target.counted += total.counted;
            hints.counted += total.counted;
            let slot = Slot {
                count: total.count,
                since: total.oldest,
                swept: 0,
                sweep_due: total.oldest,
            };
            target.slots.insert(total.slot, slot);
            hints.last_seq = hints.last_seq.max(total.last_seq);
        }
        hints.unreported = hints.targets.keys().copied().collect();
        hints
    }

    pub(crate) fn counted(&self) -> u64 {
        self.counted
    }

    /// Returns the targets of counted hints.
    pub(crate) fn counted_targets(&self) -> impl Iterator<Item = NodeId> {
        let counted = self.targets.iter().filter(|(_, target)| target.counted > 0);
        counted.map(|(&node, _)| node)
    }

    /// Returns each target that has hints, with a time in microseconds that is no later than any of their writes, nor
    /// than those of the hints that they have replaced since this node started.
    pub(crate) fn oldest(&self) -> impl Iterator<Item = (NodeId, u64)> {
        self.targets.iter().filter_map(|(&node, target)| {
            let times = target.slots.values().map(|slot| slot.since);
            Some((node, times.min()?))
        })
    }

    /// Returns the targets that may have hints in `slot`.
    pub(crate) fn targets_of(&self, slot: u8) -> Vec<NodeId> {
        let in_slot = |(_, target): &(&NodeId, &TargetHints)| target.slots.contains_key(&slot);
        let targets = self.targets.iter().filter(in_slot);
        targets.map(|(&node, _)| node).collect()
    }

    /// Handles a commit's result. Returns whether the commit belongs to this component.
    pub(crate) fn on_committed(
        &mut self,
        cx: &mut Cx<'_>,
        id: CommitId,
        result: Result<(), StoreError>,
    ) -> bool {
        let Some(pending) = self.commits.remove(&id) else {
            return false;
        };
        match pending {
            Pending::Put(new) => self.on_stored(cx, *new, result),
            Pending::Delete { at, size, why } => {
                if let Some(target) = self.targets.get_mut(&at.target) {
                    target.deleting -= 1;
                }
                match result {
                    Ok(()) => self.on_deleted(cx, at, size, why),
                    // The hint stays on disk and is delivered again, which is harmless because merging is idempotent.
                    Err(_) => self.retry_sweep(cx, at.target, at.slot),
                }
            }
        }
        true
    }

    fn on_deleted(&mut self, cx: &mut Cx<'_>, at: HintKey, size: Size, why: RemovalReason) {
        let target = at.target;
        cx.fx.event(match why {
            RemovalReason::Delivered => Event::HintDelivered { target },
            RemovalReason::Replaced => Event::HintReplaced { target },
            RemovalReason::Dropped { reason, partition } => Event::HintsDropped {
                target,
                count: 1,
                reason,
                partition,
            },
        });
        self.forget(cx, at, size);
        self.deliver(cx, target);
    }

    fn forget(&mut self, cx: &mut Cx<'_>, at: HintKey, size: Size) {
        if let Some(target) = self.targets.get_mut(&at.target) {
            target.subtract(at.slot, 1);
            // A corrupt hint's size and counted flag are unknown, so removing the last hint clears the remainder.
            let (bytes, counted) = if target.slots.is_empty() {
                (target.bytes, target.counted)
            } else {
                (size.weight, u64::from(size.counted).min(target.counted))
            };
            target.bytes = target.bytes.saturating_sub(bytes);
            assert!(
                target.counted <= self.counted,
                "the total covers each target's counted hints"
            );
            target.counted -= counted;
            self.counted -= counted;
        }
        self.report(cx, at.target);
    }

    fn report(&self, cx: &mut Cx<'_>, target: NodeId) {
        let found = self.targets.get(&target);
        cx.fx.event(Event::Hints {
            target,
            waiting: found.map_or(0, |t| t.waiting),
            bytes: found.map_or(0, |t| t.bytes),
        });
    }

    /// Times out overdue deliveries, and starts new ones to live targets.
    pub(crate) fn housekeeping(&mut self, cx: &mut Cx<'_>) {
        for target in std::mem::take(&mut self.unreported) {
            self.report(cx, target);
        }
        let now = cx.now.mono;
        let late: Vec<OpId> = self
            .flights
            .iter()
            .filter(|(_, flight)| flight.deadline <= now)
            .map(|(&op, _)| op)
            .collect();
        for op in late {
            self.end_flight(cx, op, None);
        }
        let targets: Vec<NodeId> = self.targets.keys().copied().collect();
        for target in targets {
            self.deliver(cx, target);
        }
        self.report_cleared(cx);
        let is_member = |node| {
            let view = cx.topo.view.as_ref();
            view.is_some_and(|view| view.config.member(node).is_some())
        };
        self.targets.retain(|&node, target| {
            let rests = matches!(target.delivery, Delivery::Idle) && !target.is_busy();
            !rests || target.waiting > 0 || !target.slots.is_empty() || is_member(node)
        });
    }

    /// Handles a read's result. Returns whether the read belongs to this component.
    pub(crate) fn on_read(
        &mut self,
        cx: &mut Cx<'_>,
        id: ReadId,
        result: &Result<Found, StoreError>,
    ) -> bool {
        if let Some(place) = self.sweeps.remove(&id) {
            self.on_sweep_page(cx, place, result);
            return true;
        }
        let Some(question) = self.reads.remove(&id) else {
            return false;
        };
        let delivery = self.targets.get(&question.target).map(|it| it.delivery);
        assert!(
            matches!(delivery, Some(Delivery::Reading)),
            "a target waits for its batch"
        );
        let has_gathered = self
            .targets
            .get(&question.target)
            .is_some_and(|it| !it.gathered.is_empty());
        match (result, question.settled) {
            (Ok(Found::Hints(found)), Some(count)) if found.is_empty() && !has_gathered => {
                self.recount(cx, &question, count);
            }
            (Ok(Found::Hints(found)), _) => {
                let (mut found, uncommitted) = (found.clone(), self.uncommitted(question.target));
                found.retain(|(at, _)| !uncommitted.contains(at));
                self.gather(cx, &question, &found);
            }
            (Ok(_) | Err(_), _) => self.back_off(cx, question.target),
        }
        true
    }

    /// Returns a target's hints whose commit has no result yet. A read may find them, but they must not be deleted
    /// before they are indexed.
    fn uncommitted(&self, target: NodeId) -> BTreeSet<HintKey> {
        let places = self.commits.values().map(Pending::at);
        places.filter(|at| at.target == target).collect()
    }

    /// Corrects the totals after a slot that should hold `count` hints was read as empty. Hints stored
    /// since the read was issued are not part of `count`.
    fn recount(&mut self, cx: &mut Cx<'_>, question: &BatchRead, count: u64) {
        let Some(target) = self.targets.get_mut(&question.target) else {
            return;
        };
        target.subtract(question.slot, count);
        if target.slots.is_empty() {
            (target.waiting, target.bytes) = (0, 0);
            assert!(
                target.counted <= self.counted,
                "the total covers each target's counted hints"
            );
            self.counted -= target.counted;
            target.counted = 0;
        }
        target.delivery = Delivery::Idle;
        self.report(cx, question.target);
    }

    fn drop_hint(&mut self, cx: &mut Cx<'_>, at: HintKey, hint: &Hint, reason: &'static str) {
        let partition = cx.topo.partition(&hint.key);
        self.latest.remove(at, Some(hint.key.token));
        self.delete(
            cx,
            at,
            Size::of(hint),
            RemovalReason::Dropped { reason, partition },
        );
    }

    /// Drops an unreadable hint, which would otherwise block later ones forever. Only its slot is known, so
    /// all partitions of that slot are queued for anti-entropy.
    fn drop_corrupt(&mut self, cx: &mut Cx<'_>, at: HintKey) {
        let partitions = cx
            .topo
            .view
            .as_ref()
            .map_or(0, |view| view.ring.partitions());
        let first = u32::from(at.slot);
        let slot = (first..partitions).step_by(usize::from(HINT_SLOTS));
        for index in slot {
            let partition = PartitionId(index as u16);
            cx.fx.notify(Notice::HintDropped(partition, at.target));
        }
        let (reason, partition) = ("corrupt", PartitionId(u16::from(at.slot)));
        let (weight, counted) = (0, false);
        let size = Size { weight, counted };
        self.latest.remove(at, None);
        self.delete(cx, at, size, RemovalReason::Dropped { reason, partition });
    }

    fn delete(&mut self, cx: &mut Cx<'_>, at: HintKey, size: Size, mut why: RemovalReason) {
        if let Some(target) = self.targets.get_mut(&at.target) {
            target.deleting += 1;
            if target.replaced.remove(&at).is_some() {
                why = RemovalReason::Replaced;
            }
        }
        // A counted hint that came back after a power loss might be below a floor, and could never be delivered.
        let sync = if size.counted {
            Sync::Fsync
        } else {
            Sync::Policy
        };
        let id = cx.fx.commit(Owner::Handoff, Write::HintDelete { at }, sync);
        self.commits.insert(id, Pending::Delete { at, size, why });
    }

    /// Whether a hint commit is in flight.
    pub(crate) fn has_writes(&self) -> bool {
        !self.commits.is_empty()
    }

    fn back_off(&mut self, cx: &Cx<'_>, node: NodeId) {
        if let Some(target) = self.targets.get_mut(&node) {
            target.gathered.clear();
            target.delivery = Delivery::Backoff(cx.now.mono.plus(BACKOFF));
        }
    }
}

impl TargetHints {
    /// Whether hints are being read, sent or deleted. One step runs at a time, so that no hint is deleted twice.
    fn is_busy(&self) -> bool {
        let has_batch = matches!(
            self.delivery,
            Delivery::Reading | Delivery::Flying { left: 1.., .. }
        );
        has_batch || self.is_sweeping || self.deleting > 0
    }

    fn subtract(&mut self, index: u8, count: u64) {
        self.waiting = self.waiting.saturating_sub(count);
        if let Some(slot) = self.slots.get_mut(&index) {
            slot.count = slot.count.saturating_sub(count);
            if slot.count == 0 {
                self.slots.remove(&index);
            }
        }
    }
}

impl Pending {
    fn at(&self) -> HintKey {
        match self {
            Self::Put(new) => new.at,
            Self::Delete { at, .. } => *at,
        }
    }
}

#[cfg(test)]
mod tests;
