//! What a request does when it meets another transaction's intent: it asks that transaction's primary, has the
//! intent resolved if it is decided, and tries again.
//!
//! It aborts a younger holder at once, and an older one only after a timeout, and only if that makes no progress. So waits
//! form no cycle, and the oldest transaction keeps its locks. Source: Rosenkrantz, Stearns and Lewis, "System Level Concurrency Control
//! for Distributed Database Systems" (1978): wound-wait.

use torc_ring::{Feature, NodeId};

use super::{Phase, Progress, RegisterOp, Response, WAIT};
use crate::conflict::register::{Attempt, TxnReply, TxnRequest};
use crate::io::shard::Event;
use crate::io::transaction::TxnEvent;
use crate::mutant::Mutant;
use crate::shard::coordinator::context::OpCx;
use crate::shard::coordinator::register::intent::{Abort, Settle, Verdict, backoff};
use crate::shard::effects::Step;
use crate::types::record::Record;
use crate::types::time::{Mono, SECOND};
use crate::wire::register::ProposerRequest;

/// A request aborts an older holder after waiting for it this long, in microseconds.
const HOLDER_TIMEOUT: u64 = SECOND;
/// On slow links it waits this many round trips, up to twice as long. An attempt needs about six.
const HOLDER_ROUND_TRIPS: u64 = 12;

/// A request's wait for the last intent that it met.
#[derive(Debug)]
pub(super) struct Wait {
    holder: Attempt,
    since: Mono,
    /// How often this holder has blocked the request.
    rounds: u32,
    /// For a read: the value if the holder has committed.
    staged: Option<Record>,
}

impl RegisterOp {
    pub(super) fn on_transaction_reply(
        &mut self,
        cx: &mut OpCx<'_>,
        from: NodeId,
        reply: TxnReply,
    ) -> Progress {
        let (holder, staged) = match reply {
            TxnReply::Blocked(holder) => (holder, None),
            TxnReply::Staged(holder, staged) => (holder, Some(staged)),
            reply => {
                self.result = Some(Response::Reply(reply, self.was_blocked()));
                return (Step::Done, None);
            }
        };
        let is_late = staged.is_some() && self.request != ProposerRequest::Read;
        if is_late || !matches!(self.phase, Phase::Forwarded { to, .. } if to == from) {
            return WAIT;
        }
        let now = cx.now.mono;
        let (since, rounds) = match &self.wait {
            Some(wait) if wait.holder.id == holder.id => (wait.since, wait.rounds + 1),
            Some(_) => (now, 0),
            None => {
                cx.fx.event(Event::Transaction(TxnEvent::Waited));
                (now, 0)
            }
        };
        // An equal priority is that of the request's own earlier attempt.
        let is_older = self
            .request
            .priority()
            .or(self.read_priority)
            .is_some_and(|own| own <= holder.priority || cx.topo.has(Mutant::EverybodyAborts));
        let nodes = self.acceptors.nodes().iter();
        let responsive = nodes.filter(|&&node| !cx.latency.is_silent(node));
        let round_trip = responsive.map(|&node| cx.latency.mean(node)).max();
        let timeout = (HOLDER_ROUND_TRIPS * round_trip.unwrap_or(0))
            .clamp(HOLDER_TIMEOUT, 2 * HOLDER_TIMEOUT);
        let abort = if is_older {
            Abort::Always
        } else if now.since(since) >= timeout {
            Abort::IfIdle(holder.priority)
        } else {
            Abort::Never
        };
        self.settle = Some(Box::new(Settle::intent(&holder, &self.key.key, abort)));
        self.wait = Some(Box::new(Wait {
            holder,
            since,
            rounds,
            staged,
        }));
        self.phase = Phase::Settling;
        self.header.caller.repaired = true;
        self.arm(cx, self.header.request.deadline);
        WAIT
    }

    /// Handles what the holder's primary has said; `None` if it could not be asked. A Resolve is on its way
    /// if the holder is decided, and reaches the proposer first.
    pub(in crate::shard::coordinator) fn on_verdict(
        &mut self,
        cx: &mut OpCx<'_>,
        verdict: Option<Verdict>,
    ) -> Progress {
        match verdict {
            Some(Verdict::Withdrawn) => return self.on_withdrawn(cx),
            Some(verdict @ (Verdict::NotWithdrawn | Verdict::AbortFailed)) => {
                return self.on_failed_abort(cx, verdict);
            }
            _ => {}
        }
        let (Phase::Settling, Some(wait)) = (&self.phase, &mut self.wait) else {
            return WAIT;
        };
        let rounds = wait.rounds;
        let passes = verdict == Some(Verdict::Ended)
            || (verdict == Some(Verdict::Undecided) && self.read_priority.is_none());
        match (wait.staged.take(), verdict) {
            (Some(staged), Some(Verdict::Committed)) => return self.found(cx, Some(staged), None),
            // Either the holder had no place in the serial order yet, or its intent is resolved by now. Any other intent is newer
            // than this read, and so is the moment at which the value under it was current.
            (Some(_), _) if passes => {
                self.request = TxnRequest::ReadStored.into();
                self.begin(cx);
            }
            (None, Some(Verdict::Committed | Verdict::Ended)) if rounds == 0 => self.begin(cx),
            _ => {
                self.phase = Phase::Paused;
                // A write waits at the proposer too.
                let is_queued = !self.request.is_read() && cx.topo.supports(Feature::BusyKeys);
                let pause = backoff(self.header.request.op, if is_queued { 0 } else { rounds });
                self.arm(cx, cx.now.mono.plus(pause));
            }
        }
        WAIT
    }
}
