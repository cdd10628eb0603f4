//! Runs a group that writes. It first holds its keys, or takes them as the previous group has left them.
//!
//! Invariant: either way, the commit tests or validates every key that it has read.

use torc_ring::Feature;

use super::commit::{Method, commit, failed};
use super::group::{Group, Halt, Replies};
use super::holder::Holder;
use super::outcome;
use super::plan::Plan;
use super::reads::{Pass, Reads};
use super::work::{Batch, Cause, Job, Work, uses_of};
use crate::conflict::register::{FailureCause, TxnFailure};
use crate::io::client::{ClientError, ClientReply};
use crate::io::transaction::{TxnEvent, TxnOutcome};
use crate::mutant::Mutant;
use crate::shard::coordinator::register::Response;
use crate::shard::coordinator::register::intent::backoff;
use crate::types::time::MS;

pub(super) struct Writer<'a, 'task> {
    group: &'a mut Group<'task>,
    /// All members are [portable](Work::is_portable) programs.
    is_portable: bool,
    /// It has started from the state that earlier groups have left, without holds.
    uses_recent: bool,
}

impl<'a, 'task> Writer<'a, 'task> {
    pub(super) fn new(group: &'a mut Group<'task>) -> Self {
        let is_portable = group.jobs.iter().all(|job| job.work.is_portable())
            && group.task.supports(Feature::LargeClusters);
        Self {
            group,
            is_portable,
            uses_recent: false,
        }
    }

    pub(super) async fn run(&mut self) -> Replies {
        if self.group.cause == Cause::FailedConditions && self.group.reads.needs_any() {
            // A transaction that fails on a value that its key had during the request fails at that moment.
            read_missing(self.group).await?;
            for (job, failure) in self.take_failing() {
                let (event, reply) = failed(failure);
                self.group.task.respond(job.member, event, reply);
            }
            if self.group.jobs.is_empty() {
                return Ok(Vec::new());
            }
            self.group.reads = Reads::new(uses_of(&self.group.jobs));
        }
        loop {
            match self.try_write().await {
                Err(Halt::Conflict) => self.group.check_withdrawn()?,
                replies => return replies,
            }
            self.group
                .task
                .event(TxnEvent::Aborted { cause: "conflict" });
            if self.uses_recent {
                self.group.reads.mark_shared(self.group.task);
            }
            self.group.reads.clear();
            self.group.retries += 1;
            if let Some(round) = self.group.retries.checked_sub(2) {
                self.group
                    .pause(backoff(self.group.task.id(), round.min(4)))
                    .await?;
            }
        }
    }

    async fn try_write(&mut self) -> Replies {
        self.take_lease().await?;
        // A single key is never locked in vain.
        let may_collide = self.group.holder.is_some() && self.group.reads.len() > 1;
        // Blind writes queue as they lock. Holds help only against rivals, for the primary, which is not locked.
        let holds = self.group.reads.needs_any() || (may_collide && self.group.expects_rivals());
        if let Some(transaction) = self
            .group
            .only_transaction()
            .filter(|_| !(may_collide && holds))
        {
            return self.commit_plan(Plan::unpredicted(transaction)).await;
        }
        self.uses_recent = self.keeps_recent()
            && self.group.retries == 0
            && self
                .group
                .reads
                .take_recent(self.group.task, self.group.reads.unread().len() / 2);
        if holds && !self.uses_recent {
            self.hold().await?;
        }
        read_missing(self.group).await?;
        if self.group.cause != Cause::FailedConditions && self.group.keyed_transaction().is_none() {
            self.split_off_failing();
        }
        self.group.return_late_programs();
        if self.group.jobs.is_empty() {
            return Ok(Vec::new());
        }
        let plan = self.evaluate().await?;
        if plan.transaction.is_read_only() {
            self.confirm_plan(plan).await
        } else {
            self.commit_plan(plan).await
        }
    }

    /// Gives a writer its priority and, if the cluster has holds, its lease.
    async fn take_lease(&mut self) -> Result<(), Halt> {
        loop {
            self.group.check_time()?;
            if !self.group.task.with(|cx, _| cx.topo.clock_fit) {
                return Err(Halt::Failed(ClientError::ClockDrift));
            }
            self.group.priority = self.group.priority.or_else(|| self.group.task.mint());
            if let Some(priority) = self.group.priority {
                let holder =
                    || Holder::for_writer(self.group.task, priority, self.group.reads.key(0));
                self.group.holder = self.group.task.supports(Feature::BusyKeys).then(holder);
                return Ok(());
            }
            self.group.pause(MS).await?;
        }
    }

    /// Returns whether it takes its keys as the previous group has left them, and leaves them for the next.
    fn keeps_recent(&self) -> bool {
        self.is_portable && self.group.is_narrow()
    }

    /// Asks for holds on all its keys, and waits for them.
    async fn hold(&mut self) -> Result<(), Halt> {
        let (group, mut busy) = (&mut *self.group, Vec::new());
        if let Some(holder) = &group.holder {
            group
                .reads
                .hold(group.task, holder.lease, group.deadlines.prepare);
        }
        while group.task.has_calls() {
            let (tag, response) = group.next_response().await?;
            // Holds prevent the conflicts that would show that they are still needed.
            if matches!(response, Response::Held(_, true)) {
                group.mark_contended();
                busy.push(tag);
            }
            group.on_response(tag, response)?;
        }
        if self.keeps_recent() && !busy.is_empty() {
            self.group.mark_busy(&busy);
        }
        Ok(())
    }

    /// Evaluates the members in order. Programs run again until they lack no key or page.
    async fn evaluate(&mut self) -> Result<Plan, Halt> {
        if let Some(plan) = self.group.evaluate_transactions() {
            return Ok(plan);
        }
        let (group, mut pages) = (&mut *self.group, Reads::default());
        let is_checked = !(group.task.has(Mutant::GroupCommitsUnchecked)
            || (self.uses_recent && group.task.has(Mutant::RecentStateUnchecked)));
        loop {
            let mut done = group.evaluate_programs(&pages).await?;
            if group.is_complete(&done) {
                return Ok(Plan::of_programs(*done, is_checked));
            }
            let may_be_valid = self.is_portable && done.draft.is_valid_if_absent();
            let missing = done.draft.take_missing();
            let kept = may_be_valid
                .then_some(done)
                .map(|done| (done, missing.keys.keys().cloned().collect()));
            group.check_time()?;
            // They join the group's reads, so the commit or a pass confirms them like declared ones.
            group.reads.extend(missing.keys);
            if self.uses_recent {
                group.reads.take_recent(group.task, 1);
            }
            group.check_keys()?;
            group.read_pages(missing.pages, &mut pages).await?;
            read_missing(group).await?;
            if let Some((mut done, keys)) = kept
                && group.is_narrow()
                && group.add_absent_keys(&mut done.draft, keys)
            {
                return Ok(Plan::of_programs(*done, is_checked));
            }
        }
    }

    /// Removes and returns the transactions that fail on the values that were read, whatever the others do.
    fn take_failing(&mut self) -> Vec<(Job, TxnFailure)> {
        let mut failing = Vec::new();
        for job in std::mem::take(&mut self.group.jobs) {
            match Plan::failure_of(&job.work, &self.group.reads) {
                Some(failure) => failing.push((job, failure)),
                None => self.group.jobs.push(job),
            }
        }
        failing
    }

    /// Splits off the transactions whose conditions fail, so that the commit need not validate their keys, and no other
    /// request waits while they are confirmed.
    fn split_off_failing(&mut self) {
        let failing = self.take_failing().into_iter();
        let mut batch = Batch::from(failing.map(|(job, _)| job).collect::<Vec<_>>());
        for job in batch
            .jobs
            .iter_mut()
            .filter(|_| !self.group.jobs.is_empty())
        {
            // Proposers take two groups with one priority for the same.
            job.priority.take_if(|it| Some(*it) == self.group.priority);
        }
        batch.cause = Cause::FailedConditions;
        outcome::restart(self.group.task, batch);
    }

    async fn commit_plan(&mut self, mut plan: Plan) -> Replies {
        self.group.offers.outputs = plan.take_delegated_outputs(&self.group.jobs);
        let ops = &plan.transaction.ops;
        let method = if ops.len() == 1 && matches!(self.group.jobs[0].work, Work::Program(_)) {
            Method::Update
        } else if self.uses_recent {
            Method::ValidateRecent
        } else if self.group.holder.is_some() {
            Method::Validate
        } else {
            Method::LockAll
        };
        self.group.check_time()?;
        match commit(self.group, &plan.transaction, method).await? {
            (_, ClientReply::Transacted(TxnOutcome::Committed(results))) => {
                // A write ends the hold on its key, but only at its own proposer.
                let writes = ops.iter().filter(|op| op.action.update().is_some());
                if self.group.reads.tags(writes.map(|op| &op.key)).len() == self.group.reads.len()
                    && !self.group.task.with(|_, task| task.calls.has_failed_over)
                {
                    self.group.holder = None;
                }
                if self.keeps_recent() {
                    self.group
                        .reads
                        .leave_recent(self.group.task, ops, &results);
                }
                Ok(plan.into_replies(&results))
            }
            (_, ClientReply::Transacted(TxnOutcome::Failed { failure, .. }))
                if failure.cause != FailureCause::TooLarge
                    && self.group.only_transaction().is_none() =>
            {
                Err(Halt::Conflict)
            }
            ending => Err(Halt::Ended(ending.into())),
        }
    }

    /// Confirms what writers have read that turn out to write nothing.
    async fn confirm_plan(&mut self, plan: Plan) -> Replies {
        // Holds would help the confirmation only if the keys keep changing.
        if self.group.retries == 0 {
            self.group.release();
        }
        let keys = plan.transaction.ops.iter().map(|op| &op.key);
        let tags = Vec::from_iter(self.group.reads.tags(keys));
        let is_same = self.group.reads.are_confirmed(&tags)
            || self.group.task.has(Mutant::HeldValueTrusted)
            || self.group.pass(tags).await? == Pass::Same;
        if !is_same || self.group.expire().await? {
            return Err(Halt::Conflict);
        }
        self.group.release();
        if self.keeps_recent() {
            self.group
                .reads
                .leave_recent(self.group.task, &plan.transaction.ops, &[]);
        }
        let results = plan.read_results(&self.group.reads);
        let replies = plan.into_replies(&results);
        // An earlier request with the idempotency key may be the very reason for a failure.
        if let Some(transaction) = self.group.keyed_transaction()
            && let [ClientReply::Transacted(TxnOutcome::Failed { failure, .. })] = replies[..]
            && !self.group.task.has(Mutant::FailureSkipsPrimary)
        {
            let ending = commit(self.group, &transaction, Method::Record(failure)).await?;
            return Err(Halt::Ended(ending.into()));
        }
        Ok(replies)
    }
}

/// Reads the keys that the group needs and has not read yet.
async fn read_missing(group: &mut Group<'_>) -> Result<(), Halt> {
    let unread = group.reads.unread();
    if !unread.is_empty() {
        group.pass(unread).await?;
    }
    Ok(())
}
