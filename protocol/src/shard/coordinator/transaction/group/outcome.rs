//! Ends a group: answers its members, or starts them again apart.

use std::collections::BTreeSet;

use super::{DEADLINE_SLACK, Group};
use crate::conflict::register::{FailureCause, TxnFailure};
use crate::io::client::{ClientError, ClientReply};
use crate::io::transaction::{TxnEvent, TxnOp, TxnOutcome, TxnResult};
use crate::mutant::Mutant;
use crate::shard::coordinator::transaction::TaskCx;
use crate::shard::coordinator::transaction::plan::Plan;
use crate::shard::coordinator::transaction::transact::{Method, Transact, not_applied};
use bytes::Bytes;

impl Group {
    pub(super) fn finish_commit(
        &mut self,
        task: &mut TaskCx<'_, '_>,
        plan: Plan,
        results: &[TxnResult],
    ) {
        let writes = plan
            .transaction
            .ops
            .iter()
            .filter(|op| op.action.update().is_some());
        // A write ends the hold on its key, but only at its own proposer.
        let writes_all = self.reads.tags(writes.map(|op| &op.key)).len() == self.reads.len();
        if writes_all && !task.calls.has_failed_over {
            self.holder = None;
        }
        self.finish(task, plan.into_replies(results));
    }

    pub(super) fn finish_without_writes(&mut self, task: &mut TaskCx<'_, '_>, plan: Plan) {
        let results = plan.read_results(&self.reads);
        let replies = plan.into_replies(&results);
        match (self.keyed_transaction(), &replies[..]) {
            // An earlier request with the idempotency key may be the very reason for the failure.
            (Some(transaction), &[ClientReply::Transacted(TxnOutcome::Failed { failure, .. })])
                if !task.cx.topo.has(Mutant::FailureSkipsPrimary) =>
            {
                self.begin_commit(task, &transaction, Method::Record(failure));
            }
            _ => self.finish(task, replies),
        }
    }

    /// Answers the first members, and starts again with any others.
    fn finish(&mut self, task: &mut TaskCx<'_, '_>, replies: Vec<ClientReply>) {
        self.release(task);
        for (job, reply) in self.jobs.drain(..replies.len()).zip(replies) {
            task.event(match reply {
                ClientReply::Transacted(TxnOutcome::Failed { .. }) | ClientReply::Failed(_) => {
                    TxnEvent::Aborted { cause: "condition" }
                }
                _ if self.is_read_only => TxnEvent::Snapshot {
                    locked: self.retries > 0,
                },
                _ => TxnEvent::Committed,
            });
            task.actions.members.push((job.member, Some(reply)));
        }
        if self.jobs.is_empty() {
            task.actions.is_done = true;
        } else {
            *self = *Self::new(std::mem::take(&mut self.jobs));
            self.start(task);
        }
    }

    pub(super) fn release(&mut self, task: &mut TaskCx<'_, '_>) {
        if let Some(holder) = self.holder.take() {
            holder.release(task);
        }
    }

    pub(super) fn cancel(&mut self, task: &mut TaskCx<'_, '_>) {
        task.actions.cancels_calls = true;
        self.plan = None;
        if let Some(commit) = self.commit.take() {
            commit.cancel(task);
        }
    }

    /// Ends a group that has sent no Decide.
    pub(super) fn fail(&mut self, task: &mut TaskCx<'_, '_>, error: ClientError) {
        self.cancel(task);
        let Some(transaction) = self.keyed_transaction() else {
            return self.end(task, not_applied(error));
        };
        self.release(task);
        let lookup = Transact::new(&transaction, Method::LockAll, self.priority, self.deadlines);
        self.commit.insert(lookup).fail(task, error);
        self.after_commit_step(task);
    }

    /// Ends a group whose values have exceeded their limit with that of the key `tag`.
    pub(super) fn fail_too_large(&mut self, task: &mut TaskCx<'_, '_>, tag: usize) {
        self.cancel(task);
        let (key, only) = (self.reads.key(tag), self.only_transaction());
        let ops = only.iter().flat_map(|transaction| &transaction.ops);
        let is_cause = |op: &TxnOp| op.key == key;
        let failure = TxnFailure {
            index: (0..)
                .zip(ops)
                .find(|(_, op)| is_cause(op))
                .map_or(0, |(index, _)| index),
            cause: FailureCause::TooLarge,
        };
        if let Some(transaction) = self.keyed_transaction() {
            self.release(task);
            return self.begin_commit(task, &transaction, Method::Record(failure));
        }
        let (cause, replayed) = ("condition", false);
        let reply = ClientReply::Transacted(TxnOutcome::Failed { failure, replayed });
        self.end(task, (TxnEvent::Aborted { cause }, reply));
    }

    /// Ends an attempt that has failed. A member gets the response only if the failure may be its own.
    pub(super) fn end(
        &mut self,
        task: &mut TaskCx<'_, '_>,
        (event, reply): (TxnEvent, ClientReply),
    ) {
        self.release(task);
        let is_unknown = matches!(reply, ClientReply::Failed(error) if error.may_have_applied());
        let is_final = is_unknown || self.jobs.len() == 1;
        let end = task.header.request.deadline.plus(DEADLINE_SLACK);
        let (mut affected, mut others) = (Vec::new(), Vec::new());
        for job in self.jobs.drain(..) {
            let uses = |failed: &Bytes| job.work.uses().any(|(key, _)| key == failed);
            match task.calls.failed_key.as_ref().map(uses) {
                is_affected
                    if is_final
                        || (is_affected == Some(true)
                            && self.uses_all_time
                            && job.deadline <= end) =>
                {
                    task.event(event);
                    task.actions.members.push((job.member, Some(reply.clone())));
                }
                Some(true) => affected.push(job),
                Some(false) => others.push(job),
                None => task.actions.members.push((job.member, None)),
            }
        }
        // The others go first, so that they do not wait for the holds of those that may be stuck.
        let all = others.iter().chain(&affected);
        let mut priorities: BTreeSet<_> = all.filter_map(|job| job.priority).collect();
        for job in others.iter_mut().chain(&mut affected) {
            job.priority = priorities.pop_first();
        }
        for (jobs, uses_all_time) in [(others, false), (affected, true)] {
            if !jobs.is_empty() {
                let mut group = Self::new(jobs);
                group.uses_all_time = uses_all_time;
                task.actions.groups.push(group);
            }
        }
        task.actions.is_done = true;
    }
}
