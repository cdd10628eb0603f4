//! Admits new hints within the limits, and stores them.

use torc_ring::{NodeId, PartitionId};

use super::latest::{self, Entry};
use super::{Hints, Pending, Size, Slot, StandIn, sweep};
use crate::io::shard::Event;
use crate::io::store::{HINT_SLOTS, Hint, HintKey, StoreError, Sync, Write};
use crate::mutant::Mutant;
use crate::shard::effects::{Cx, Owner};
use crate::types::record::Record;
use crate::wire::message::{RecordKey, Refusal, ReplyKind};

/// Maximum size of a node's hints for one node of another region, in bytes. Each replica there gets its own copy of a
/// hint, and from each coordinator of the key, so a larger backlog is left to anti-entropy.
const REMOTE_BACKLOG_MAX: u64 = 64 << 10;

/// A hint that is being stored.
#[derive(Debug)]
pub(super) struct NewHint {
    pub(super) at: HintKey,
    size: Size,
    partition: PartitionId,
    /// The time of its write, in microseconds.
    written: u64,
    entry: Option<Entry>,
    fallback: Option<StandIn>,
}

/// The limit that keeps a hint from being stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Limit {
    /// The bucket's data must stay in other regions.
    Residency,
    RemoteBacklog,
    TargetBytes,
    DiskSpace,
}

impl Limit {
    /// Returns its reason in [`Event::HintsDropped`].
    fn label(self) -> &'static str {
        match self {
            Self::Residency => "residency",
            Self::RemoteBacklog => "region",
            Self::TargetBytes => "bytes",
            Self::DiskSpace => "full",
        }
    }
}

impl Hints {
    /// Stores a hint for a replica that missed a write, within the limits. With `fallback` it is a
    /// counted hint: no limit drops it later, and the coordinator gets an ack once it is durable.
    pub(crate) fn store(
        &mut self,
        cx: &mut Cx<'_>,
        target: NodeId,
        key: RecordKey,
        record: Record,
        fallback: Option<StandIn>,
    ) {
        let partition = cx.topo.partition(&key);
        let written = record.version().hlc.micros();
        let hint = Hint {
            key,
            record,
            counted: fallback.is_some(),
        };
        if let Some(limit) = self.exceeded_limit(cx, target, &hint) {
            let reason = limit.label();
            cx.fx
                .tracer
                .on_hint_result((target, partition, written), Some(reason));
            match fallback {
                Some(asker) if limit == Limit::DiskSpace => asker.refuse(cx, Refusal::DiskFull),
                Some(asker) => asker.refuse(cx, Refusal::Overloaded),
                None if limit == Limit::TargetBytes && cx.topo.has(Mutant::HintDroppedSilently) => {
                }
                None => cx.fx.event(Event::HintsDropped {
                    target,
                    count: 1,
                    reason,
                    partition,
                }),
            }
            return;
        }
        self.last_seq = (self.last_seq + 1).max(cx.fx.clock.peek(cx.now.wall).0);
        let at = HintKey {
            target,
            slot: (partition.0 % u16::from(HINT_SLOTS)) as u8,
            seq: self.last_seq,
        };
        let size = Size::of(&hint);
        let new = NewHint {
            at,
            size,
            partition,
            written,
            entry: Entry::of(at, &hint),
            fallback,
        };
        let sync = if size.counted {
            Sync::Fsync
        } else {
            Sync::Policy
        };
        let write = Write::HintPut { at, hint };
        let id = cx.fx.commit(Owner::Handoff, write, sync);
        self.commits.insert(id, Pending::Put(Box::new(new)));
        let totals = self.targets.entry(target).or_default();
        if size.counted {
            totals.counted_in.add(partition, totals.counted == 0);
        }
        totals.counted += u64::from(size.counted);
        self.counted += u64::from(size.counted);
        totals.waiting += 1;
        totals.bytes += size.weight;
        let slot = totals.slots.entry(at.slot).or_insert(Slot::EMPTY);
        slot.count += 1;
        slot.since = slot.since.min(written);
        self.report(cx, target);
    }

    fn exceeded_limit(&self, cx: &Cx<'_>, target: NodeId, hint: &Hint) -> Option<Limit> {
        let settings = &cx.topo.settings;
        let bytes = self.targets.get(&target).map_or(0, |it| it.bytes) + hint.weight();
        let remote_max = REMOTE_BACKLOG_MAX / u64::from(settings.count);
        if !hint.counted && cx.topo.is_kept_out(hint.key.bucket) {
            Some(Limit::Residency)
        } else if !hint.counted && bytes > remote_max && cx.topo.is_remote(target) {
            Some(Limit::RemoteBacklog)
        } else if bytes > settings.hint_bytes_max {
            Some(Limit::TargetBytes)
        } else if !self.has_space_for(hint.weight()) {
            Some(Limit::DiskSpace)
        } else {
            None
        }
    }

    pub(super) fn on_stored(
        &mut self,
        cx: &mut Cx<'_>,
        new: NewHint,
        result: Result<(), StoreError>,
    ) {
        let (at, target) = (new.at, new.at.target);
        let is_shed = at.seq <= self.shed_up_to;
        if let Some(slot) = self.slot(target, at.slot).filter(|_| !new.size.counted) {
            let due = if is_shed { sweep::AT_ONCE } else { new.written };
            slot.sweep_due = slot.sweep_due.min(due);
        }
        let dropped = result.err().map(|error| {
            if error == StoreError::Full {
                "full"
            } else {
                "storage"
            }
        });
        cx.fx
            .tracer
            .on_hint_result((target, new.partition, new.written), dropped);
        if let Err(error) = result {
            return self.on_store_failed(cx, &new, error);
        }
        if let Some(asker) = new.fallback {
            asker.tell(cx, "ok");
            cx.fx
                .respond(asker.node, asker.ask.op, asker.ask.ring, ReplyKind::StoodIn);
        }
        let index_max = latest::BYTES_MAX / usize::from(cx.topo.settings.count);
        let replaced = new.entry.and_then(|it| self.latest.insert(it, index_max));
        match replaced.zip(self.targets.get_mut(&target)) {
            Some(((old, size), totals)) => {
                totals.replaced.insert(old, size);
                self.deliver(cx, target);
            }
            None => cx.fx.event(Event::HintStored { target }),
        }
    }

    fn on_store_failed(&mut self, cx: &mut Cx<'_>, new: &NewHint, error: StoreError) {
        let (target, is_full) = (new.at.target, error == StoreError::Full);
        // After any other error the hint may still be on disk; a later recount corrects the totals.
        if is_full {
            self.forget(cx, new.at, new.size);
        }
        match &new.fallback {
            Some(asker) if is_full => asker.refuse(cx, Refusal::DiskFull),
            Some(asker) => asker.refuse(cx, Refusal::Storage),
            None => {}
        }
        cx.fx.event(Event::HintStored { target });
        cx.fx.event(Event::HintsDropped {
            target,
            count: 1,
            reason: if is_full { "full" } else { "storage" },
            partition: new.partition,
        });
    }
}
