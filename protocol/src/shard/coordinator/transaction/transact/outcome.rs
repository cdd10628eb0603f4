//! Ends an attempt: handles the answer of its primary, drops its intents, and reports the outcome.

use super::{Phase, Transact, abort_event, not_applied, with_effect};
use crate::conflict::register::{Decision, TxnFailure, TxnReply, TxnRequest};
use crate::io::client::{ClientError, ClientReply};
use crate::io::transaction::{TxnEvent, TxnOutcome};
use crate::mutant::Mutant;
use crate::shard::coordinator::transaction::{CallResult, Response, Settle, TaskCx};
use std::collections::BTreeSet;
use torc_ring::Feature;

impl Transact {
    pub(super) fn on_decided(&mut self, task: &mut TaskCx<'_, '_>, reply: TxnReply) {
        let (id, others) = (self.attempt().id, self.keys.starting_at(1));
        let decision = match reply {
            TxnReply::Committed { results, .. } => {
                let primary = self.keys.primary().key.clone();
                task.actions.settle = Some(Settle::known(id, primary, others, true));
                let added = self.keys.add_results(0, results);
                return match added {
                    Ok(()) => self.succeed(task),
                    Err(_) => self.report_unknown(task),
                };
            }
            TxnReply::Replayed(_) => {
                self.release(task, 1);
                return self.report_earlier(task, &reply);
            }
            TxnReply::Ended(Some(decision)) => decision,
            TxnReply::Ended(None) if task.cx.topo.has(Mutant::RetryWhenTooOld) => Decision::Aborted,
            TxnReply::Ended(None) if !others.is_empty() => {
                let (missing, commit) = (others.len(), false);
                self.phase = Phase::Probing { missing };
                for key in &others {
                    let request = TxnRequest::Resolve { id, commit };
                    task.call(0, key, request, task.header.request.deadline);
                }
                return;
            }
            _ => return self.report_unknown(task),
        };
        if decision != Decision::Committed {
            self.release(task, 1);
        }
        let maybe_applied = false;
        match (decision, &self.phase) {
            // Another node has settled it already.
            (Decision::Committed, _) => self.succeed(task),
            (
                Decision::Aborted | Decision::Fenced(_) | Decision::PartlyExpired(_),
                &Phase::Aborting(error),
            ) => self.fail(task, error),
            // The reply to an Abort has no results.
            (Decision::Replayed(None), &Phase::Aborting(error)) if self.can_look_up(task) => {
                self.fail(task, error);
            }
            (Decision::ReadOnly, _) => self.report_error(ClientError::ReadOnly),
            (Decision::Aborted, _) => self.retry(task),
            // A later request with this key has been told that nothing was written.
            (Decision::Fenced(at), _) if self.priority.is_some_and(|began| began.micros() < at) => {
                self.fail(task, ClientError::Contended { maybe_applied });
            }
            (Decision::Fenced(at), _) => {
                (self.fence, self.has_conflicted) = (at, true);
                self.pause(task);
            }
            (Decision::PartlyExpired(at), _) => self.expire(task, at),
            (Decision::Failed(failure), _) => self.report_failure(failure),
            _ => self.report_earlier(task, &reply),
        }
    }

    /// Reports what the primary has recorded under the idempotency key.
    fn report_earlier(&mut self, task: &mut TaskCx<'_, '_>, reply: &TxnReply) {
        let outcome = match *reply {
            TxnReply::Replayed(ref kept) => TxnOutcome::Replayed(kept.unpack(self.keys.op_count())),
            TxnReply::Ended(Some(Decision::Replayed(None))) => TxnOutcome::Replayed(None),
            TxnReply::Ended(Some(Decision::Replayed(Some(failure)))) => {
                let replayed = true;
                TxnOutcome::Failed { failure, replayed }
            }
            TxnReply::Ended(Some(Decision::KeyReused)) => TxnOutcome::KeyReused,
            TxnReply::Ended(Some(Decision::TooManyKeys)) => TxnOutcome::TooManyKeys,
            _ => return self.report_unknown(task),
        };
        let cause = "idempotency_key";
        let event = match outcome {
            TxnOutcome::KeyReused | TxnOutcome::TooManyKeys => TxnEvent::Aborted { cause },
            _ => TxnEvent::Replayed,
        };
        self.respond(event, ClientReply::Transacted(outcome));
    }

    fn can_look_up(&self, task: &TaskCx<'_, '_>) -> bool {
        self.idempotency.is_some() && task.cx.topo.supports(Feature::TransactionReplay)
    }

    /// Ends a request that has written nothing itself. An earlier one with its idempotency key may have.
    pub(in crate::shard::coordinator::transaction) fn fail(
        &mut self,
        task: &mut TaskCx<'_, '_>,
        error: ClientError,
    ) {
        let Some((key, fingerprint)) = self.idempotency.filter(|_| self.can_look_up(task)) else {
            return self.report_error(error);
        };
        if task.cx.topo.has(Mutant::RefusalSkipsReceipt) {
            return self.report_not_written(error);
        }
        (task.actions.cancels_calls, self.phase) = (true, Phase::LookingUp(error));
        let request = TxnRequest::LookUp { key, fingerprint };
        let deadline = task.header.request.deadline;
        task.call(0, &self.keys.primary().key, request, deadline);
    }

    pub(super) fn on_looked_up(
        &mut self,
        task: &mut TaskCx<'_, '_>,
        error: ClientError,
        result: CallResult,
    ) {
        match result {
            Ok(Response::Reply(TxnReply::Ended(Some(Decision::Fenced(_))), _)) => {
                self.report_not_written(error);
            }
            Ok(Response::Reply(reply, _)) => self.report_earlier(task, &reply),
            _ => self.report_error(error),
        }
    }

    /// Ends an attempt that cannot commit, and drops its intents in the keys from index `first` on.
    pub(super) fn release(&mut self, task: &mut TaskCx<'_, '_>, first: usize) {
        let Some(attempt) = self.attempt.take() else {
            return;
        };
        task.open_attempts
            .remove(&(self.id_space, attempt.id.version.hlc));
        let spares_primary = matches!(
            self.phase,
            Phase::Locking {
                then_primary: true,
                ..
            }
        );
        let first = first
            .max(self.keys.first_locked())
            .max(spares_primary.into());
        let mut keys = self.keys.starting_at(first);
        keys.retain(|key| !self.lacks_locks && Some(key) != self.unlocked.as_ref());
        if matches!(self.phase, Phase::Locking { .. }) {
            let never_locked: BTreeSet<_> = task.calls.waiting_keys().collect();
            keys.retain(|key| !never_locked.contains(key));
        }
        task.actions.cancels_calls = true;
        task.actions.settle = Some(Settle::known(
            attempt.id,
            attempt.primary.into(),
            keys,
            false,
        ));
    }

    pub(super) fn retry(&mut self, task: &mut TaskCx<'_, '_>) {
        task.event(TxnEvent::Aborted { cause: "conflict" });
        self.has_conflicted = true;
        self.pause(task);
    }

    fn succeed(&mut self, task: &mut TaskCx<'_, '_>) {
        // The primary's results are gone if another node has removed the commit record.
        let Some(results) = self.keys.take_results() else {
            return self.report_unknown(task);
        };
        let event = if self.is_read_only {
            TxnEvent::Snapshot { locked: true }
        } else {
            TxnEvent::Committed
        };
        self.respond(
            event,
            ClientReply::Transacted(TxnOutcome::Committed(results)),
        );
    }

    /// Gives up without the primary's answer, and leaves the attempt to a task that keeps asking.
    pub(super) fn report_unknown(&mut self, task: &mut TaskCx<'_, '_>) {
        if let Some(attempt) = self
            .attempt
            .as_ref()
            .filter(|_| task.actions.settle.is_none())
        {
            let (primary, others) = (self.keys.primary().key.clone(), self.keys.starting_at(1));
            task.actions.settle = Some(Settle::unknown(attempt.id, primary, others));
        }
        let maybe_applied = !self.is_read_only;
        let cause = match self.phase {
            Phase::Aborting(error) => with_effect(error, maybe_applied),
            _ => None,
        };
        let error = cause.unwrap_or(ClientError::Quorum {
            required: 1,
            received: 0,
            maybe_applied,
        });
        self.respond(TxnEvent::Unknown, ClientReply::Failed(error));
    }

    pub(super) fn report_failure(&mut self, failure: TxnFailure) {
        let (cause, replayed) = ("condition", false);
        let outcome = TxnOutcome::Failed { failure, replayed };
        self.respond(
            TxnEvent::Aborted { cause },
            ClientReply::Transacted(outcome),
        );
    }

    /// Reports an error after which this request has written nothing.
    pub(super) fn report_error(&mut self, error: ClientError) {
        self.outcome = Some(not_applied(error));
    }

    /// Reports an error after which no request with the idempotency key has written anything.
    fn report_not_written(&mut self, error: ClientError) {
        let outcome = TxnOutcome::NotWritten(with_effect(error, false).unwrap_or(error));
        self.respond(abort_event(error), ClientReply::Transacted(outcome));
    }

    pub(super) fn respond(&mut self, event: TxnEvent, reply: ClientReply) {
        self.outcome = Some((event, reply));
    }
}
