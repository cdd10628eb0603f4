//! Delivers stored hints to their targets, a batch at a time.

use bytes::Bytes;
use torc_ring::NodeId;

use super::recipients::{must_hand_over, recipients};
use super::{
    BACKOFF, BatchRead, DELIVERY_DEADLINE, Delivery, Hints, REMOTE_BYTES, REMOTE_DEADLINE,
    REMOTE_WINDOW, RemovalReason, SentHint, Size, TargetHints, WINDOW, sweep,
};
use crate::io::store::{Hint, HintKey, Query};
use crate::mutant::Mutant;
use crate::shard::effects::{Cx, Owner, RequestHeader, Timer};
use crate::shard::foreground::WHOLE;
use crate::shard::ledger::Account;
use crate::shard::topology::{GRACE_INTERVALS, Topology};
use crate::types::hlc::Hlc;
use crate::types::time::{Mono, SECOND};
use crate::wire::message::{OpId, Refusal, ReplyKind, RequestKind, WritePurpose};

impl Hints {
    /// Returns whether a live target has more hints than one batch delivers.
    pub(crate) fn has_backlog(&self, topo: &Topology) -> bool {
        let mut targets = self.targets.iter();
        targets.any(|(node, it)| it.waiting > WINDOW as u64 && !topo.dead.contains(node))
    }

    /// Ends the pauses that the previous rate required, which may be hours.
    pub(crate) fn on_new_rate(&mut self, topo: &Topology, now: Mono) {
        for (&node, target) in &mut self.targets {
            topo.settings.ledger.forgive(Account::Hints(node));
            if let Delivery::Backoff(until) | Delivery::Flying { resume: until, .. } =
                &mut target.delivery
            {
                *until = now;
            }
        }
    }

    pub(crate) fn set_share(&mut self, share: u32) {
        self.share = share;
    }

    /// Starts the next step for `node` once the last one has ended: a sweep if one is due, or else a batch if the node
    /// is alive and the rate allows it, or else the deletion of replaced hints.
    pub(super) fn deliver(&mut self, cx: &mut Cx<'_>, node: NodeId) {
        // Without a config the recipients are unknown.
        let Some(view) = cx.topo.view.as_ref().filter(|_| cx.topo.serving) else {
            return;
        };
        // A member that is being removed as dead is not waited for.
        let is_member =
            view.config.member(node).is_some() && !view.config.abandoned.contains(&node);
        let is_down = is_member && cx.topo.dead.contains(&node);
        if self.targets.get(&node).is_none_or(TargetHints::is_busy) || self.start_sweep(cx, node) {
            return;
        }
        let Some(target) = self.targets.get_mut(&node) else {
            return;
        };
        let is_down = is_down && !(target.counted > 0 && must_hand_over(cx.topo));
        let is_paused = match target.delivery {
            Delivery::Backoff(until) | Delivery::Flying { resume: until, .. } => {
                until > cx.now.mono
            }
            Delivery::Idle | Delivery::Reading => false,
        };
        if !is_paused {
            target.delivery = Delivery::Idle;
            let next = target
                .slots
                .range(target.turn..)
                .chain(&target.slots)
                .next();
            if let Some((&slot, _)) = next.filter(|_| !is_down) {
                return self.read_slot(cx, node, slot);
            }
        }
        for (at, size) in std::mem::take(&mut target.replaced) {
            self.delete(cx, at, size, RemovalReason::Replaced);
        }
    }

    fn read_slot(&mut self, cx: &mut Cx<'_>, node: NodeId, slot: u8) {
        let Some(target) = self.targets.get_mut(&node) else {
            return;
        };
        let count = target.slots.get(&slot).map_or(0, |it| it.count);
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
        let expired = sweep::expired_up_to(cx);
        for (at, hint) in found {
            let Some(hint) = hint else {
                self.drop_corrupt(cx, *at);
                continue;
            };
            let weight = hint.weight();
            let may_age = !hint.counted || cx.topo.has(Mutant::CountedHintsAge);
            let written = hint.record.version().hlc.micros();
            if may_age && expired.is_some_and(|expired| written <= expired) {
                self.drop_hint(cx, *at, hint, "age");
                continue;
            }
            let recipients = recipients(cx.topo, node, &hint.key);
            if recipients.is_empty() {
                self.drop_hint(cx, *at, hint, "left");
                continue;
            }
            bytes += weight;
            left += 1;
            self.fly(cx, *at, hint, recipients);
        }
        let settings = &cx.topo.settings;
        let rate = settings.hint_rate.saturating_mul(settings.count.into());
        let rate = rate.saturating_mul(self.share.max(WHOLE).into()) / u64::from(WHOLE);
        let cost = bytes.saturating_mul(SECOND) / rate.max(1);
        let resume = (settings.ledger).charge(Account::Hints(node), cx.now.mono, cost);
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
            self.latest.remove(flight.at, Some(flight.token));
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
        let horizon = cx.topo.lasting_expiry_horizon(cx.now.mono, GRACE_INTERVALS);
        let stub = horizon.and_then(|at| hint.record.with_stubs(at));
        for &node in &recipients {
            let kind = RequestKind::Write {
                key: hint.key.clone(),
                record: stub.as_ref().unwrap_or(&hint.record).clone(),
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
                token: hint.key.token,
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
