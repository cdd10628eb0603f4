//! Hinted handoff: durably stores writes that a replica missed, until they are delivered.
//!
//! Invariants: hints stored = delivered + dropped + pending (each drop is counted and names its partition);
//! a hint is removed only after a durable ack from every recipient; hints that counted towards a quorum are
//! never dropped by the age or size limit.
//! Source: Dynamo (2007), section 4.6.

use std::collections::BTreeMap;

use torc_ring::{NodeId, PartitionId, RingVersion};

use crate::io::shard::Event;
use crate::io::store::{
    CommitId, Found, HINT_SLOTS, Hint, HintKey, HintTotal, ReadId, StoreError, Sync, Write,
};
use crate::mutant::Mutant;
use crate::shard::effects::{Cx, Notice, Owner};
use crate::shard::settings::ShardSettings;
use crate::types::hlc::Hlc;
use crate::types::record::Record;
use crate::types::time::{Mono, SECOND};
use crate::wire::message::{OpId, RecordKey, Refusal, ReplyKind};

mod deliver;
mod stand_in;

pub(crate) use self::stand_in::{StandIn, stand_in_refusal};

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
    flights: BTreeMap<OpId, SentHint>,
    last_seq: u64,
    /// Hints on disk or being written that counted towards a write quorum.
    counted: u64,
}

#[derive(Debug, Default)]
struct TargetHints {
    waiting: u64,
    bytes: u64,
    /// The number of pending hints that counted towards a write quorum.
    counted: u64,
    /// Hints on disk by slot, those being removed included.
    slots: BTreeMap<u8, u64>,
    /// For each of `slots`, the time of its oldest hint in microseconds. After a restart it is that of the newest one,
    /// until the slot is read.
    since: BTreeMap<u8, u64>,
    /// The hints that were read for the next batch.
    gathered: Vec<(HintKey, Option<Hint>)>,
    delivery: Delivery,
    /// The next slot in round-robin order, so that undeliverable hints in one slot do not block the others.
    turn: u8,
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
    Put {
        at: HintKey,
        size: Size,
        partition: PartitionId,
        stand_in: Option<StandIn>,
    },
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
            *target.slots.entry(total.slot).or_default() += total.count;
            target
                .since
                .insert(total.slot, Hlc(total.last_seq).micros());
            hints.last_seq = hints.last_seq.max(total.last_seq);
        }
        hints
    }

    /// Stores a hint for a replica that missed a write, within the size limit. With `stand_in` it is a
    /// counted hint: no limit drops it later, and the coordinator gets an ack once it is durable.
    pub(crate) fn store(
        &mut self,
        cx: &mut Cx<'_>,
        target: NodeId,
        key: RecordKey,
        record: Record,
        stand_in: Option<StandIn>,
    ) {
        let partition = cx.topo.partition(&key);
        if stand_in.is_none() && cx.topo.is_kept_out(key.bucket) {
            return cx.fx.event(Event::HintsDropped {
                target,
                count: 1,
                reason: "residency",
                partition,
            });
        }
        let written = record.version().hlc.micros();
        let hint = Hint {
            key,
            record,
            counted: stand_in.is_some(),
        };
        let size = Size::of(&hint);
        let weight = size.weight;
        let kept = self.targets.get(&target).map_or(0, |target| target.bytes);
        if kept + weight > cx.topo.settings.hint_bytes_max {
            match stand_in {
                Some(asker) => asker.refuse(cx, Refusal::Overloaded),
                None if cx.topo.has(Mutant::HintDroppedSilently) => {}
                None => cx.fx.event(Event::HintsDropped {
                    target,
                    count: 1,
                    reason: "bytes",
                    partition,
                }),
            }
            return;
        }
        self.last_seq = (self.last_seq + 1).max(cx.fx.clock.peek(cx.now.wall).0);
        let slot = (partition.0 % u16::from(HINT_SLOTS)) as u8;
        let at = HintKey {
            target,
            slot,
            seq: self.last_seq,
        };
        let sync = if stand_in.is_some() {
            Sync::Fsync
        } else {
            Sync::Policy
        };
        let id = cx
            .fx
            .commit(Owner::Handoff, Write::HintPut { at, hint }, sync);
        self.commits.insert(
            id,
            Pending::Put {
                at,
                size,
                partition,
                stand_in,
            },
        );
        cx.fx.event(Event::HintStored { target });
        let entry = self.targets.entry(target).or_default();
        entry.counted += u64::from(size.counted);
        self.counted += u64::from(size.counted);
        entry.waiting += 1;
        entry.bytes += weight;
        let in_slot = entry.slots.entry(slot).or_default();
        if *in_slot == 0 {
            entry.since.insert(slot, written);
        }
        *in_slot += 1;
        self.report(cx, target);
    }

    pub(crate) fn counted(&self) -> u64 {
        self.counted
    }

    /// Returns each target that has hints, with the time of the oldest in microseconds.
    pub(crate) fn oldest(&self) -> impl Iterator<Item = (NodeId, u64)> {
        self.targets.iter().filter_map(|(&node, target)| {
            let times = target
                .slots
                .keys()
                .filter_map(|slot| target.since.get(slot));
            Some((node, *times.min()?))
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
        match (pending, result) {
            (Pending::Put { stand_in, .. }, Ok(())) => {
                if let Some(asker) = stand_in {
                    asker.tell(cx, "ok");
                    cx.fx
                        .answer(asker.node, asker.ask.op, asker.ask.ring, ReplyKind::StoodIn);
                }
            }
            (
                Pending::Put {
                    at,
                    size,
                    partition,
                    stand_in,
                },
                Err(error),
            ) => {
                // After any other error the hint may still be on disk; a later recount corrects the totals.
                if error == StoreError::Full {
                    self.forget(cx, at, size);
                }
                if let Some(asker) = stand_in {
                    let refusal = if error == StoreError::Full {
                        Refusal::DiskFull
                    } else {
                        Refusal::Storage
                    };
                    asker.refuse(cx, refusal);
                }
                let target = at.target;
                cx.fx.event(Event::HintsDropped {
                    target,
                    count: 1,
                    reason: "full",
                    partition,
                });
            }
            (Pending::Delete { at, size, why }, Ok(())) => {
                let target = at.target;
                cx.fx.event(match why {
                    RemovalReason::Delivered => Event::HintDelivered { target },
                    RemovalReason::Dropped { reason, partition } => Event::HintsDropped {
                        target,
                        count: 1,
                        reason,
                        partition,
                    },
                });
                self.forget(cx, at, size);
                if cx.topo.serving {
                    self.deliver(cx, at.target);
                }
            }
            // The hint stays on disk and is delivered again, which is harmless because merging is idempotent.
            (Pending::Delete { .. }, Err(_)) => {}
        }
        true
    }

    fn forget(&mut self, cx: &mut Cx<'_>, at: HintKey, size: Size) {
        if let Some(target) = self.targets.get_mut(&at.target) {
            target.waiting = target.waiting.saturating_sub(1);
            if let Some(count) = target.slots.get_mut(&at.slot) {
                *count = count.saturating_sub(1);
                if *count == 0 {
                    target.slots.remove(&at.slot);
                }
            }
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
        // Without a config the recipients are unknown.
        if !cx.topo.serving || cx.topo.view.is_none() {
            return;
        }
        let targets: Vec<NodeId> = self.targets.keys().copied().collect();
        for target in targets {
            self.deliver(cx, target);
        }
        let is_member = |node| {
            let view = cx.topo.view.as_ref();
            view.is_some_and(|view| view.config.member(node).is_some())
        };
        self.targets.retain(|&node, target| {
            let rests = matches!(target.delivery, Delivery::Idle);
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
            (Ok(Found::Hints(found)), _) => self.gather(cx, &question, found),
            (Ok(_) | Err(_), _) => self.back_off(cx, question.target),
        }
        true
    }

    /// Corrects the totals after a slot that should hold `count` hints was read as empty. Hints stored
    /// since the read was issued are not part of `count`.
    fn recount(&mut self, cx: &mut Cx<'_>, question: &BatchRead, count: u64) {
        let Some(target) = self.targets.get_mut(&question.target) else {
            return;
        };
        if let Some(believed) = target.slots.get_mut(&question.slot) {
            *believed = believed.saturating_sub(count);
            if *believed == 0 {
                target.slots.remove(&question.slot);
            }
        }
        target.waiting = target.waiting.saturating_sub(count);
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
        self.delete(cx, at, size, RemovalReason::Dropped { reason, partition });
    }

    fn delete(&mut self, cx: &mut Cx<'_>, at: HintKey, size: Size, why: RemovalReason) {
        let id = cx
            .fx
            .commit(Owner::Handoff, Write::HintDelete { at }, Sync::Policy);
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

impl Pending {
    fn at(&self) -> HintKey {
        match self {
            Self::Put { at, .. } | Self::Delete { at, .. } => *at,
        }
    }
}

/// Returns a hint's recipients: the target if it is still a replica, or all current replicas if it is not or is being
/// removed as dead. While the partition moves, the replicas in the target ring are added: their transfer may have
/// finished without this write, and a counted hint may be an acknowledged write's only record.
fn recipients(cx: &Cx<'_>, target: NodeId, key: &RecordKey) -> Vec<NodeId> {
    let Some(view) = cx.topo.view.as_ref() else {
        return Vec::new();
    };
    let Some(bucket) = view.bucket(key.bucket) else {
        return Vec::new();
    };
    let partition = key.token.partition(view.config.partition_bits);
    let owners = view.ring.owners_of(bucket, partition);
    let abandoned = &view.config.abandoned;
    let mut nodes = if owners.contains(target) && !abandoned.contains(&target) {
        vec![target]
    } else {
        let there = owners
            .current
            .iter()
            .filter(|node| !abandoned.contains(node));
        there.copied().collect()
    };
    for node in owners.target.unwrap_or_default() {
        if !nodes.contains(node) {
            nodes.push(*node);
        }
    }
    nodes
}

#[cfg(test)]
mod tests;
