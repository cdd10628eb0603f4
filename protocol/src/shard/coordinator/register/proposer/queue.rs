//! The requests that wait for one register, and the holds on it.
//!
//! Requests get the key in order of priority. Each waits only for older intents and holds, so waits form no cycle and
//! none starves. Waiting is always safe, because the network may delay a request too.

use std::collections::BTreeMap;

use torc_ring::{Feature, NodeId};

use super::leases::LeaseId;
use crate::conflict::register::{Attempt, State, TxnReply, TxnRequest};
use crate::io::shard::Event;
use crate::io::transaction::TxnEvent;
use crate::mutant::Mutant;
use crate::shard::coordinator::context::OpCx;
use crate::types::hlc::Hlc;
use crate::types::record::Record;
use crate::types::time::{MS, Mono};
use crate::types::version::Version;
use crate::wire::message::{OpId, ReplyKind};
use crate::wire::register::{HoldKind, ProposerRequest, RegisterReply};

/// Memory of a waiting request besides its payload, in bytes.
pub(super) const WAITER_BYTES: usize = 4 << 10;
/// Memory of a hold, in bytes.
const HOLD_BYTES: usize = 1 << 10;
/// A write waits this many microseconds for an intent to be resolved. Then its coordinator asks that intent's primary.
const WRITE_WAIT: u64 = 100 * MS;
/// The same for a read, which can then pass an undecided intent.
const READ_WAIT: u64 = 10 * MS;
/// A Forget waits this many microseconds for a round that it can share.
const FORGET_WAIT: u64 = 10 * MS;
/// Likewise for [`ProposerRequest::ResolveWithNext`]. Watches of the key wait as long.
const RESOLVE_WAIT: u64 = 25 * MS;

/// A forwarded request.
#[derive(Debug)]
pub(super) struct Waiter {
    pub(super) node: NodeId,
    pub(super) op: OpId,
    pub(super) deadline: Mono,
    pub(super) request: ProposerRequest,
    /// The reply if the current round succeeds; `None` if the request must wait for the next one.
    pub(super) reply: Option<RegisterReply>,
    /// When it was last found to wait for an intent or a hold.
    pub(super) queued_at: Option<Mono>,
    pub(super) priority: Option<Hlc>,
    /// Its coordinator has turned to another proposer.
    pub(super) is_abandoned: bool,
    /// It is a Resolve that waits for another request.
    awaits_next: bool,
    arrived: Mono,
    /// The last intent that it has waited for, and since when.
    blocker: Option<(Version, Mono)>,
}

/// The holds on a register.
#[derive(Debug, Default)]
pub(super) struct Holds(BTreeMap<LeaseId, HoldKind>);

impl Waiter {
    pub(super) fn new(
        now: Mono,
        node: NodeId,
        op: OpId,
        deadline: Mono,
        request: ProposerRequest,
    ) -> Self {
        let priority = request.priority();
        let awaits_next = matches!(request, ProposerRequest::ResolveWithNext(_));
        let request = match request {
            ProposerRequest::ResolveWithNext(id) => TxnRequest::Resolve { id, commit: true }.into(),
            ProposerRequest::HeldUpdate(_, id, update) => ProposerRequest::Update(id, update),
            request => request,
        };
        Self {
            node,
            op,
            deadline,
            request,
            reply: None,
            queued_at: None,
            priority,
            is_abandoned: false,
            awaits_next,
            arrived: now,
            blocker: None,
        }
    }

    pub(super) fn weight(&self) -> usize {
        WAITER_BYTES + self.request.weight()
    }

    pub(super) fn idempotency_key(&self) -> Option<u64> {
        match &self.request {
            ProposerRequest::Update(_, update) => update.idempotency_key,
            ProposerRequest::Transaction(request) => request.idempotency_key(),
            _ => None,
        }
    }

    /// Returns its place in a round: intents are resolved first, reads see the result, and then the oldest gets the key.
    pub(super) fn rank(&self, cx: &OpCx<'_>) -> (Option<u64>, bool) {
        let is_reversed = cx.topo.has(Mutant::QueueServesYoungest);
        let age = |priority: Hlc| if is_reversed { !priority.0 } else { priority.0 };
        (self.priority.map(age), self.request.is_read())
    }

    fn is_hold(&self) -> bool {
        matches!(self.request, ProposerRequest::Hold { .. })
    }

    fn is_writer(&self) -> bool {
        match self.request {
            ProposerRequest::Hold { kind, .. } => kind == HoldKind::Exclusive,
            _ => self.claim().is_some_and(|(_, writes)| writes),
        }
    }

    pub(super) fn is_forget(&self) -> bool {
        matches!(&self.request, ProposerRequest::Transaction(it) if matches!(**it, TxnRequest::Forget(_)))
    }

    /// Returns the priority of a request that needs the key for itself, and whether it writes.
    fn claim(&self) -> Option<(Hlc, bool)> {
        match &self.request {
            ProposerRequest::Update(..) => Some((self.priority?, true)),
            ProposerRequest::Transaction(it) => Some((it.contender()?.priority, it.writes())),
            _ => None,
        }
    }

    /// Returns until when the request waits for an intent, if that is older and has not taken too long.
    fn wait_for(&mut self, cx: &OpCx<'_>, holder: &Attempt) -> Option<Mono> {
        let (now, id) = (cx.now.mono, holder.id.version);
        let known = self.blocker.filter(|(known, _)| *known == id);
        let (_, since) = *self.blocker.insert(known.unwrap_or((id, now)));
        let is_older =
            Some(holder.priority) < self.priority || cx.topo.has(Mutant::QueueServesYoungest);
        Some(since.plus(WRITE_WAIT)).filter(|&until| is_older && until > now)
    }

    fn mark_queued(&mut self, cx: &mut OpCx<'_>) {
        if self.queued_at.replace(cx.now.mono).is_none() {
            cx.fx.event(Event::Transaction(TxnEvent::Waited));
        }
    }
}

/// Returns until when a Resolve waits for a request that shares its round. `None` if there is no such Resolve, or if that
/// request has arrived.
pub(super) fn resolve_delay(now: Mono, waiters: &[Waiter]) -> Option<Mono> {
    let resolve = waiters.iter().find(|it| it.awaits_next)?;
    let is_alone = waiters.iter().all(|it| it.awaits_next || it.is_forget());
    Some(resolve.arrived.plus(RESOLVE_WAIT)).filter(|&until| is_alone && until > now)
}

impl Holds {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn weight(&self) -> usize {
        self.0.len() * HOLD_BYTES
    }

    /// Adds the hold that a request asks for. Younger writes wait from now on.
    pub(super) fn add(&mut self, waiter: &Waiter) {
        if let ProposerRequest::Hold { lease, kind } = waiter.request {
            self.0.insert(LeaseId::new(waiter.node, lease), kind);
        }
    }

    /// Ends the holds of snapshots once a writer has waited for half of its time, so that no reader can make a write fail.
    /// Returns when to call it again.
    pub(super) fn limit_snapshots(&mut self, now: Mono, waiters: &[Waiter]) -> Option<Mono> {
        self.0.values().find(|&&kind| kind == HoldKind::Snapshot)?;
        let half_time = |it: &Waiter| it.arrived.plus(it.deadline.since(it.arrived) / 2);
        let until = waiters
            .iter()
            .filter(|it| it.is_writer())
            .map(half_time)
            .min()?;
        if until > now {
            return Some(until);
        }
        self.0.retain(|_, kind| *kind != HoldKind::Snapshot);
        None
    }

    pub(super) fn remove(&mut self, lease: LeaseId) -> bool {
        self.0.remove(&lease).is_some()
    }

    /// Ends the hold of a request that has had its turn.
    pub(super) fn on_served(&mut self, waiter: &Waiter) {
        if let Some((priority, _)) = waiter.claim().filter(|_| !self.is_empty()) {
            self.0.retain(|lease, _| lease.priority != priority);
        }
    }

    /// Returns whether an older hold conflicts with a read or a write.
    fn block(&self, priority: Hlc, writes: bool) -> bool {
        let mut older = self
            .0
            .iter()
            .take_while(|(lease, _)| lease.priority < priority);
        older.any(|(_, &kind)| writes || kind == HoldKind::Exclusive)
    }

    /// Returns until when a request waits, unless something changes; `None` if a round should serve it now. `state` is
    /// that of the register, if it is known.
    pub(super) fn delay(
        &self,
        cx: &mut OpCx<'_>,
        waiter: &mut Waiter,
        state: Option<&State>,
    ) -> Option<Mono> {
        let holder = state.and_then(State::holder);
        let is_free =
            self.is_empty() && holder.is_none() && !waiter.is_hold() && !waiter.is_forget();
        if is_free || !cx.topo.supports(Feature::BusyKeys) {
            return None;
        }
        let briefly = |wait| Some(waiter.arrived.plus(wait)).filter(|&until| until > cx.now.mono);
        match waiter.request {
            ProposerRequest::Read => return holder.and(briefly(READ_WAIT)),
            ProposerRequest::Hold { .. } => return Some(waiter.deadline),
            _ if waiter.is_forget() => return briefly(FORGET_WAIT),
            _ => {}
        }
        let (priority, writes) = waiter.claim()?;
        let until = match holder {
            Some(holder) => waiter.wait_for(cx, holder)?,
            None => self.block(priority, writes).then_some(waiter.deadline)?,
        };
        waiter.mark_queued(cx);
        Some(until)
    }

    /// Answers the requests for holds whose turn has come. Call it between rounds. Returns when to call it again, unless
    /// something changes.
    pub(super) fn grant(
        &self,
        cx: &mut OpCx<'_>,
        waiters: &mut Vec<Waiter>,
        state: Option<&State>,
    ) -> Option<Mono> {
        if !waiters.iter().any(Waiter::is_hold) {
            return None;
        }
        let claims = waiters.iter().filter_map(Waiter::claim);
        let oldest_write = claims.map(|(priority, _)| priority).min();
        // The next holder can prepare its write during the round that resolves the intent.
        let resolved = waiters.iter().find_map(|waiter| match &waiter.request {
            ProposerRequest::Transaction(request) => state?.after_resolve(request),
            _ => None,
        });
        let holder = state.and_then(State::holder).filter(|_| resolved.is_none());
        let is_current = |record: &&Record| {
            holder.is_none() && record.expiry().is_none_or(|at| at > cx.topo.physical.0)
        };
        let value = resolved
            .unwrap_or(state.and_then(State::current))
            .filter(is_current)
            .cloned();
        let mut wakes = Vec::new();
        waiters.retain_mut(|waiter| {
            let ProposerRequest::Hold { lease, kind } = waiter.request else {
                return true;
            };
            let is_exclusive = kind == HoldKind::Exclusive;
            let is_behind = oldest_write.is_some_and(|oldest| oldest < lease.priority)
                || self.block(lease.priority, is_exclusive);
            let read_until = waiter.arrived.plus(READ_WAIT);
            let turn = match holder {
                _ if !self.0.contains_key(&LeaseId::new(waiter.node, lease)) => {
                    Ok(RegisterReply::Held(None, false))
                }
                Some(holder) if is_exclusive => {
                    let blocked =
                        || RegisterReply::Transaction(Box::new(TxnReply::Blocked(holder.clone())));
                    waiter
                        .wait_for(cx, holder)
                        .map_or_else(|| Ok(blocked()), Err)
                }
                Some(_) if read_until > cx.now.mono => Err(read_until),
                _ if is_behind => Err(waiter.deadline),
                _ => Ok(RegisterReply::Held(
                    value.clone(),
                    waiter.queued_at.is_some(),
                )),
            };
            match turn {
                Ok(reply) => {
                    let ring = cx.topo.ring_version();
                    cx.fx
                        .respond(waiter.node, waiter.op, ring, ReplyKind::Register(reply));
                    false
                }
                Err(until) => {
                    waiter.mark_queued(cx);
                    wakes.push(until);
                    true
                }
            }
        });
        wakes.into_iter().min()
    }
}
