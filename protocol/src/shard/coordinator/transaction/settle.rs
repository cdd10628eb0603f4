//! Finishes an attempt, on behalf of its coordinator or in its place: learns the decision from the primary,
//! resolves intents, and removes the commit record. Any number of nodes may do so at once.
//!
//! Invariant: a commit record is removed only after every Resolve is chosen.

use bytes::Bytes;
use torc_ring::Feature;

use super::{CallResult, Response, SETTLE_TIMEOUT, TaskCx};
use crate::conflict::register::{Decision, TxnReply, TxnRequest};
use crate::mutant::Mutant;
use crate::shard::coordinator::intent::{Abort, Settle, Start, Verdict};
use crate::types::time::MS;
use crate::wire::register::ProposerRequest;

/// The time that each key adds to the timeout of the Resolves, in microseconds.
const TIME_PER_KEY: u64 = 2 * MS;
/// A call is forwarded, prepared and accepted.
const CALL_ROUND_TRIPS: u64 = 3;

#[derive(Clone, Copy, Debug)]
enum Phase {
    Asking(Abort),
    Resolving { commit: bool },
    Forgetting,
    Withdrawing,
}

#[derive(Debug)]
pub(super) struct Settling {
    pub(super) order: Settle,
    phase: Phase,
    in_flight: usize,
}

impl Settling {
    pub(super) fn new(order: Settle) -> Self {
        let phase = match order.start {
            Start::Ask(abort) => Phase::Asking(abort),
            Start::Resolve { commit } => Phase::Resolving { commit },
            Start::Withdraw => Phase::Withdrawing,
        };
        Self {
            order,
            phase,
            in_flight: 0,
        }
    }

    pub(super) fn start(&mut self, task: &mut TaskCx<'_, '_>) {
        let timeout = SETTLE_TIMEOUT + CALL_ROUND_TRIPS * task.cx.latency.longest_round_trip();
        let (id, deadline) = (self.order.id, task.cx.now.mono.plus(timeout));
        let request = match self.phase {
            Phase::Asking(abort) => match abort {
                _ if task.cx.topo.has(Mutant::NobodyAborts) => TxnRequest::Status(id).into(),
                Abort::Never => TxnRequest::Status(id).into(),
                Abort::IfIdle(priority) if task.cx.topo.supports(Feature::BusyKeys) => {
                    ProposerRequest::AbortIfIdle(id, priority)
                }
                Abort::IfIdle(_) | Abort::Always => TxnRequest::Abort(id).into(),
            },
            Phase::Forgetting => TxnRequest::Forget(id).into(),
            Phase::Withdrawing => TxnRequest::Abort(id).into(),
            Phase::Resolving { commit } => {
                let deadline = deadline.plus(TIME_PER_KEY * self.order.keys.len() as u64);
                self.in_flight = self.order.keys.len();
                for key in &self.order.keys {
                    task.call(0, key, TxnRequest::Resolve { id, commit }, deadline);
                }
                if self.order.keys.is_empty()
                    || (commit && task.cx.topo.has(Mutant::ForgetBeforeResolve))
                {
                    self.on_resolved(task, commit);
                }
                return;
            }
        };
        self.in_flight += 1;
        task.call(0, &self.order.primary, request, deadline);
    }

    pub(super) fn on_result(&mut self, task: &mut TaskCx<'_, '_>, result: CallResult) {
        self.in_flight -= 1;
        match self.phase {
            Phase::Asking(_) => self.on_status(task, result),
            Phase::Resolving { commit } => {
                self.order.forgets &=
                    matches!(result, Ok(Response::Reply(TxnReply::Removed { .. }, _)));
                if self.in_flight == 0 {
                    self.on_resolved(task, commit);
                }
            }
            Phase::Forgetting => task.actions.is_done = self.in_flight == 0,
            Phase::Withdrawing => {
                if let Ok(Response::Reply(TxnReply::Ended(Some(Decision::Aborted)), _)) = result {
                    task.actions.verdict = Some(Some(Verdict::Withdrawn));
                }
                task.actions.is_done = true;
            }
        }
    }

    fn on_status(&mut self, task: &mut TaskCx<'_, '_>, result: CallResult) {
        let verdict = match result {
            Ok(Response::Reply(TxnReply::Committed { locked, .. }, _)) => {
                if self.order.forgets {
                    self.order.keys = locked.into_iter().map(Bytes::from).collect();
                }
                Some(Verdict::Committed)
            }
            Ok(Response::Reply(TxnReply::Ended(_), _)) => Some(Verdict::Ended),
            Ok(Response::Reply(TxnReply::Undecided, _)) => Some(Verdict::Undecided),
            Ok(Response::Reply(TxnReply::Validating, _)) => Some(Verdict::Validating),
            _ => None,
        };
        task.actions.verdict = Some(verdict);
        if matches!(
            verdict,
            None | Some(Verdict::Undecided | Verdict::Validating)
        ) {
            task.actions.is_done = true;
            return;
        }
        let commit = verdict == Some(Verdict::Committed);
        self.phase = Phase::Resolving { commit };
        self.start(task);
    }

    fn on_resolved(&mut self, task: &mut TaskCx<'_, '_>, commit: bool) {
        if commit && self.order.forgets {
            self.phase = Phase::Forgetting;
            self.start(task);
        } else {
            task.actions.is_done = self.in_flight == 0;
        }
    }
}
