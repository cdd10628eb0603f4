//! Delivers stored hints to their targets, a batch at a time.

use bytes::Bytes;
use torc_ring::NodeId;

use super::{
    BACKOFF, BatchRead, DELIVERY_DEADLINE, Delivery, Hints, Pending, REMOTE_BYTES, REMOTE_DEADLINE,
    REMOTE_WINDOW, RemovalReason, SentHint, Size, WINDOW, recipients,
};
use crate::io::store::{Hint, HintKey, Query};
use crate::mutant::Mutant;
use crate::shard::effects::{Cx, Owner, RequestHeader, Timer};
use crate::types::hlc::Hlc;
use crate::types::time::SECOND;
use crate::wire::message::{OpId, Refusal, ReplyKind, RequestKind, WritePurpose};

impl Hints {
    /// Starts the next batch for `node` if it is alive, the rate allows it, and the previous batch is
    /// deleted from disk (otherwise its hints would be read again).
    pub(super) fn deliver(&mut self, cx: &mut Cx<'_>, node: NodeId) {
        let now = cx.now.mono;
        let leaving =
            |pending: &Pending| matches!(pending, Pending::Delete { at, .. } if at.target == node);
        if self.commits.values().any(leaving) {
            return;
        }
        // A member that is being removed as dead is not waited for.
        let member = cx.topo.view.as_ref().is_some_and(|view| {
            view.config.member(node).is_some() && !view.config.abandoned.contains(&node)
        });
        let Some(target) = self.targets.get_mut(&node) else {
            return;
        };
        match target.delivery {
            Delivery::Backoff(until) if until > now => return,
            Delivery::Reading => return,
            Delivery::Flying { left, .. } if left > 0 => return,
            Delivery::Flying { resume, .. } if resume > now => return,
            Delivery::Idle | Delivery::Backoff(_) | Delivery::Flying { .. } => {}
        }
        if target.waiting == 0 && target.slots.is_empty() {
            target.delivery = Delivery::Idle;
            return;
        }
        if member && cx.topo.dead.contains(&node) {
            target.delivery = Delivery::Idle;
            return;
        }
        let mut from_turn = target.slots.range(target.turn..);
        let Some((&slot, _)) = from_turn.next().or_else(|| target.slots.first_key_value()) else {
            return;
        };
        self.read_slot(cx, node, slot);
    }

    fn read_slot(&mut self, cx: &mut Cx<'_>, node: NodeId, slot: u8) {
        let Some(target) = self.targets.get_mut(&node) else {
            return;
        };
        let count = target.slots.get(&slot).copied().unwrap_or(0);
        assert!(
            self.reads.values().all(|read| read.target != node),
            "a target has one batch at a time"
        );
        target.turn = slot.wrapping_add(1);
        target.delivery = Delivery::Reading;
        let gathered = target.gathered.len();
        let in_commit = self
            .commits
            .values()
            .any(|pending| pending.at().target == node);
        let settled = (!in_commit || cx.topo.has(Mutant::HintForgotten)).then_some(count);
        let id = cx.fx.read(
            Owner::Handoff,
            Query::Hints {
                target: node,
                slot,
                after: 0,
                limit: if cx.topo.is_remote(node) {
                    REMOTE_WINDOW - gathered
                } else {
                    WINDOW
                },
            },
        );
        self.reads.insert(
            id,
            BatchRead {
                target: node,
                slot,
                settled,
            },
        );
    }

    /// Sends the hints of a slot. For another region, it adds those of the following slots until the batch is full.
    pub(super) fn gather(
        &mut self,
        cx: &mut Cx<'_>,
        read: &BatchRead,
        found: &[(HintKey, Option<Hint>)],
    ) {
        let node = read.target;
        let Some(target) = self.targets.get_mut(&node) else {
            return;
        };
        if let Some((_, Some(first))) = found.first() {
            target
                .since
                .insert(read.slot, first.record.version().hlc.micros());
        }
        if !cx.topo.is_remote(node) && target.gathered.is_empty() {
            return self.send(cx, node, found);
        }
        let weight = |(_, hint): &(HintKey, Option<Hint>)| hint.as_ref().map_or(0, Hint::weight);
        let mut bytes: u64 = target.gathered.iter().map(weight).sum();
        for entry in found {
            if bytes >= REMOTE_BYTES {
                break;
            }
            bytes += weight(entry);
            target.gathered.push(entry.clone());
        }
        let has_room = bytes < REMOTE_BYTES && target.gathered.len() < REMOTE_WINDOW;
        let next = target.slots.keys().copied().find(|&slot| slot > read.slot);
        if found.is_empty() && !target.gathered.is_empty() {
            // The next batch begins with this slot, and corrects its count.
            target.turn = read.slot;
        } else if let Some(slot) = next.filter(|_| has_room && !found.is_empty()) {
            return self.read_slot(cx, node, slot);
        }
        let batch = std::mem::take(&mut target.gathered);
        self.send(cx, node, &batch);
    }

    pub(super) fn send(
        &mut self,
        cx: &mut Cx<'_>,
        node: NodeId,
        found: &[(HintKey, Option<Hint>)],
    ) {
        let mut left = 0;
        let mut bytes = 0;
        let oldest = cx
            .fx
            .clock
            .peek(cx.now.wall)
            .micros()
            .saturating_sub(cx.topo.settings.hint_age_max);
        for (at, hint) in found {
            let Some(hint) = hint else {
                self.drop_corrupt(cx, *at);
                continue;
            };
            let weight = hint.weight();
            // An untrusted clock cannot determine a hint's age.
            let may_age = !hint.counted || cx.topo.has(Mutant::CountedHintsAge);
            if may_age && cx.topo.clock_fit && hint.record.version().hlc.micros() < oldest {
                self.drop_hint(cx, *at, hint, "age");
                continue;
            }
            let recipients = recipients(cx, node, &hint.key);
            if recipients.is_empty() {
                self.drop_hint(cx, *at, hint, "left");
                continue;
            }
            bytes += weight;
            left += 1;
            self.fly(cx, *at, hint, recipients);
        }
        let resume = cx
            .now
            .mono
            .plus(bytes.saturating_mul(SECOND) / cx.topo.settings.hint_rate.max(1));
        let Some(target) = self.targets.get_mut(&node) else {
            return;
        };
        // If all were dropped, the next batch is read once their deletions are committed.
        target.delivery = if left == 0 {
            Delivery::Idle
        } else {
            Delivery::Flying {
                left,
                failed: false,
                resume,
            }
        };
    }

    /// Ends a delivery. The hint is deleted for the reason in `done`, or retried later if that is `None`.
    pub(super) fn end_flight(&mut self, cx: &mut Cx<'_>, op: OpId, done: Option<RemovalReason>) {
        let Some(flight) = self.flights.remove(&op) else {
            return;
        };
        cx.fx
            .set_timer(Owner::Handoff, op, Some(flight.deadline), None);
        let node = flight.at.target;
        let is_done = done.is_some();
        if let Some(why) = done {
            self.delete(cx, flight.at, flight.size, why);
        }
        let now = cx.now.mono;
        let Some(target) = self.targets.get_mut(&node) else {
            return;
        };
        if let Delivery::Flying {
            left,
            failed,
            resume,
            ..
        } = &mut target.delivery
        {
            assert!(*left > 0, "each delivery belongs to the current batch");
            *left -= 1;
            *failed |= !is_done;
            if *left == 0 {
                let until = if *failed { now.plus(BACKOFF) } else { *resume };
                target.delivery = Delivery::Backoff(until);
                if until > now {
                    cx.fx.schedule(until, Timer::Hints);
                }
                self.deliver(cx, node);
            }
        }
    }

    /// Handles a response to a delivery. Returns whether the operation belongs to this component.
    pub(crate) fn on_reply(
        &mut self,
        cx: &mut Cx<'_>,
        op: OpId,
        from: NodeId,
        kind: &ReplyKind,
    ) -> bool {
        let Some(flight) = self.flights.get_mut(&op) else {
            return false;
        };
        if flight.ring != cx.topo.ring_version() {
            self.end_flight(cx, op, None);
        } else if let ReplyKind::Written { .. } = kind {
            flight.waiting.retain(|&node| node != from);
            if flight.waiting.is_empty() {
                self.end_flight(cx, op, Some(RemovalReason::Delivered));
            }
        } else if flight.waiting.contains(&from) {
            let closed = *kind == ReplyKind::Refused(Refusal::Closed);
            // Safe to drop: a replica that acked the write has it on disk, and the raise compares all replicas.
            let reason = "closed";
            let dropped = |partition| RemovalReason::Dropped { reason, partition };
            let why = flight.partition.filter(|_| closed).map(dropped);
            self.end_flight(cx, op, why);
        }
        true
    }

    /// Handles a delivery's timeout. Returns whether the operation belongs to this component.
    pub(crate) fn on_timer(&mut self, cx: &mut Cx<'_>, op: OpId) -> bool {
        let ours = self.flights.contains_key(&op);
        if ours {
            self.end_flight(cx, op, None);
        }
        ours
    }

    fn fly(&mut self, cx: &mut Cx<'_>, at: HintKey, hint: &Hint, recipients: Vec<NodeId>) {
        assert!(
            !recipients.is_empty(),
            "a delivery needs an acknowledgement"
        );
        let op = cx.fx.new_op();
        let is_remote = recipients.iter().any(|&node| cx.topo.is_remote(node));
        let deadline = cx
            .now
            .mono
            .plus(DELIVERY_DEADLINE + if is_remote { REMOTE_DEADLINE } else { 0 });
        let ask = RequestHeader {
            op,
            ring: cx.topo.ring_version(),
            deadline,
            trace: Bytes::new(),
        };
        for &node in &recipients {
            let kind = RequestKind::Write {
                key: hint.key.clone(),
                record: hint.record.clone(),
                purpose: WritePurpose::Hint,
                floor: Hlc(0),
                // The fallback replica fsynced the write before its ack; delivery must not weaken that durability.
                fsync: hint.counted,
            };
            cx.fx.request(cx.now, node, &ask, kind);
        }
        self.flights.insert(
            op,
            SentHint {
                at,
                ring: ask.ring,
                size: Size::of(hint),
                partition: (!hint.counted).then(|| cx.topo.partition(&hint.key)),
                waiting: recipients,
                deadline,
            },
        );
        cx.fx.set_timer(Owner::Handoff, op, None, Some(deadline));
        if cx.topo.has(Mutant::HintRemovedBeforeAck) {
            self.delete(cx, at, Size::of(hint), RemovalReason::Delivered);
        }
    }
}
