//! Runs the members of a group together: reads their keys once, evaluates them in order, and commits once.
//!
//! Writers first hold their keys, or take them as the previous group has left them. Either way, the commit tests or
//! validates every key that they have read.
//!
//! Readers repeat passes until one finds no change, and hold their keys only if that takes too many.
//!
//! Invariant: no member is answered from an evaluation until a commit or a pass has confirmed what it read. If a shared
//! commit fails without any effect, its members run again, apart from those that may be the cause.

use torc_ring::Feature;

use super::commit::{Method, commit, failed};
use super::group::{Group, Halt, PASSES_MAX};
use super::holder::{Holder, reader_lease, wait_for_slot};
use super::outcome;
use super::plan::Plan;
use super::reads::{Pass, Reads};
use super::task::TaskCx;
use super::work::{Batch, Job, Work, uses_of};
use crate::conflict::register::{FailureCause, TxnFailure};
use crate::io::client::{ClientError, ClientReply};
use crate::io::program::ProgramLimits;
use crate::io::transaction::{TxnEvent, TxnOutcome};
use crate::mutant::Mutant;
use crate::shard::coordinator::register::intent::backoff;
use crate::types::time::MS;

/// Readers of up to this many keys repeat their pass before they hold any, because that is cheap and often succeeds.
const FEW_KEYS: usize = 16;
/// Those readers keep the time of this many passes for their holds, which wait for the commits of older writers.
const HOLD_PASSES: u64 = 24;

/// The responses of a group's first members. Any others did not fit into its commit.
type Replies = Result<Vec<ClientReply>, Halt>;

pub(crate) async fn run(task: TaskCx, mut batch: Batch) {
    while !batch.jobs.is_empty() {
        let mut group = Group::new(&task, batch);
        let replies = match group.check_withdrawn() {
            Ok(()) if group.is_read_only => group.read().await,
            Ok(()) => group.write().await,
            Err(halt) => Err(halt),
        };
        match replies {
            Ok(replies) => batch = outcome::succeed(group, replies),
            Err(halt) => return outcome::fail(&mut group, halt).await,
        }
    }
}

impl Group<'_> {
    pub(super) fn limits(&self) -> &ProgramLimits {
        match self.jobs.first().map(|job| &job.work) {
            Some(Work::Program(program)) if self.jobs.len() == 1 => &program.limits,
            _ => &ProgramLimits::SHARED,
        }
    }

    async fn write(&mut self) -> Replies {
        if self.is_doubtful && self.reads.needs_any() {
            // A transaction that fails on a value that its key had during the request fails at that moment.
            self.read_missing().await?;
            for (job, failure) in self.take_failing() {
                let (event, reply) = failed(failure);
                self.task.answer(job.member, event, reply);
            }
            if self.jobs.is_empty() {
                return Ok(Vec::new());
            }
            self.reads = Reads::new(uses_of(&self.jobs));
        }
        loop {
            match self.try_write().await {
                Err(Halt::Conflict) => self.check_withdrawn()?,
                replies => return replies,
            }
            self.task.event(TxnEvent::Aborted { cause: "conflict" });
            if self.uses_recent {
                self.reads.mark_shared(self.task);
            }
            self.reads.clear();
            (self.retries, self.failed_passes) = (self.retries + 1, 0);
            if let Some(round) = self.retries.checked_sub(2) {
                self.pause(backoff(self.task.id(), round.min(4))).await?;
            }
        }
    }

    async fn try_write(&mut self) -> Replies {
        self.take_lease().await?;
        // A single key is never locked in vain.
        let may_collide = self.holder.is_some() && self.reads.len() > 1;
        // Blind writes queue as they lock. Holds help only against rivals, for the primary, which is not locked.
        let holds = self.reads.needs_any() || (may_collide && self.expects_rivals());
        if let Some(transaction) = self.only_transaction().filter(|_| !(may_collide && holds)) {
            return self.commit_plan(Plan::unpredicted(transaction)).await;
        }
        self.uses_recent = self.keeps_recent()
            && self.retries == 0
            && self
                .reads
                .take_recent(self.task, self.reads.unread().len() / 2);
        if holds && !self.uses_recent {
            self.hold(self.deadlines.prepare).await?;
        }
        self.read_missing().await?;
        if !self.is_doubtful && self.keyed_transaction().is_none() {
            self.split_off_failing();
        }
        self.return_late_programs();
        if self.jobs.is_empty() {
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
            self.check_time()?;
            if !self.task.with(|cx, _| cx.topo.clock_fit) {
                return Err(Halt::Failed(ClientError::ClockDrift));
            }
            self.priority = self.priority.or_else(|| self.task.mint());
            if let Some(priority) = self.priority {
                let holder = || Holder::for_writer(self.task, priority, self.reads.key(0));
                self.holder = self.task.supports(Feature::BusyKeys).then(holder);
                return Ok(());
            }
            self.pause(MS).await?;
        }
    }

    fn keeps_recent(&self) -> bool {
        self.is_portable && self.is_narrow()
    }

    fn expects_rivals(&self) -> bool {
        self.jobs.len() > 1
            || (self.is_narrow()
                && self.task.with(|cx, task| {
                    task.shared.contended.contains(
                        task.header.bucket,
                        self.reads.key(0),
                        cx.now.mono,
                    )
                }))
    }

    /// Removes and returns the transactions that fail on the values that were read, whatever the others do.
    fn take_failing(&mut self) -> Vec<(Job, TxnFailure)> {
        let mut failing = Vec::new();
        for job in std::mem::take(&mut self.jobs) {
            match Plan::failure_of(&job.work, &self.reads) {
                Some(failure) => failing.push((job, failure)),
                None => self.jobs.push(job),
            }
        }
        failing
    }

    /// Splits off the transactions whose conditions fail, so that the commit need not validate their keys, and no other
    /// request waits while they are confirmed.
    fn split_off_failing(&mut self) {
        let failing = self.take_failing().into_iter();
        let mut batch = Batch::from(failing.map(|(job, _)| job).collect::<Vec<_>>());
        for job in batch.jobs.iter_mut().filter(|_| !self.jobs.is_empty()) {
            // Proposers take two groups with one priority for the same.
            job.priority.take_if(|it| Some(*it) == self.priority);
        }
        batch.is_doubtful = true;
        outcome::restart(self.task, batch);
    }

    async fn commit_plan(&mut self, mut plan: Plan) -> Replies {
        self.offers.outputs = plan.take_delegated_outputs(&self.jobs);
        let ops = &plan.transaction.ops;
        let method = if ops.len() == 1 && matches!(self.jobs[0].work, Work::Program(_)) {
            Method::Update
        } else if self.holder.is_some() {
            Method::Validate
        } else {
            Method::LockAll
        };
        self.check_time()?;
        match commit(self, &plan.transaction, method).await? {
            (_, ClientReply::Transacted(TxnOutcome::Committed(results))) => {
                // A write ends the hold on its key, but only at its own proposer.
                let writes = ops.iter().filter(|op| op.action.update().is_some());
                if self.reads.tags(writes.map(|op| &op.key)).len() == self.reads.len()
                    && !self.task.with(|_, task| task.calls.has_failed_over)
                {
                    self.holder = None;
                }
                if self.keeps_recent() {
                    self.reads.leave_recent(self.task, ops, &results);
                }
                Ok(plan.into_replies(&results))
            }
            (_, ClientReply::Transacted(TxnOutcome::Failed { failure, .. }))
                if failure.cause != FailureCause::TooLarge && self.only_transaction().is_none() =>
            {
                Err(Halt::Conflict)
            }
            ending => Err(Halt::Ended(ending.into())),
        }
    }

    /// Confirms what writers have read that turn out to write nothing.
    async fn confirm_plan(&mut self, plan: Plan) -> Replies {
        // Holds would help the confirmation only if the keys keep changing.
        if self.retries == 0 {
            self.release();
        }
        let keys = plan.transaction.ops.iter().map(|op| &op.key);
        let tags = self.reads.tags(keys).into_iter().collect();
        if !self.confirm(tags).await? || self.expire().await? {
            return Err(Halt::Conflict);
        }
        self.release();
        if self.keeps_recent() {
            self.reads
                .leave_recent(self.task, &plan.transaction.ops, &[]);
        }
        let results = plan.read_results(&self.reads);
        let replies = plan.into_replies(&results);
        // An earlier request with the idempotency key may be the very reason for a failure.
        if let Some(transaction) = self.keyed_transaction()
            && let [ClientReply::Transacted(TxnOutcome::Failed { failure, .. })] = replies[..]
            && !self.task.has(Mutant::FailureSkipsPrimary)
        {
            let ending = commit(self, &transaction, Method::Record(failure)).await?;
            return Err(Halt::Ended(ending.into()));
        }
        Ok(replies)
    }

    async fn read(&mut self) -> Replies {
        let now = self.task.with(|cx, _| cx.fx.clock.peek(cx.now.wall));
        self.read_priority = self.is_narrow().then_some(now);
        let known = self.task.with(|cx, task| {
            task.shared
                .changing
                .pass_time(task.header.bucket, self.reads.key(0), cx.now.mono)
        });
        if let Some(pass_time) = known.filter(|_| self.reads.len() > FEW_KEYS) {
            self.pass_time = pass_time;
            self.hold_for_reading().await?;
        }
        self.read_snapshot().await?;
        let plan = self.evaluate().await?;
        let results = plan.read_results(&self.reads);
        Ok(plan.into_replies(&results))
    }

    /// Reads until it has the values that all keys had at one moment.
    pub(super) async fn read_snapshot(&mut self) -> Result<(), Halt> {
        self.read_missing().await?;
        let count = self.reads.len();
        let mut is_same = self.confirm((0..count).collect()).await?;
        while !is_same || self.expire().await? {
            if !self.task.supports(Feature::BusyKeys) {
                return self.read_under_locks().await;
            }
            self.failed_passes += 1;
            let is_promising = match &self.holder {
                Some(holder) => self.task.now() < holder.due,
                None => (count <= FEW_KEYS && self.spare_time() > 0) || is_same,
            };
            if is_promising && self.failed_passes <= PASSES_MAX {
                is_same = self.pass(0..count).await? == Pass::Same;
            } else {
                if self.retries == 0 && count > FEW_KEYS {
                    self.task.with(|cx, task| {
                        let (changing, key) = (&mut task.shared.changing, self.reads.key(0));
                        changing.insert(task.header.bucket, key, cx.now.mono, self.pass_time);
                    });
                }
                self.hold_for_reading().await?;
                is_same = self.confirm((0..count).collect()).await?;
            }
        }
        self.release();
        Ok(())
    }

    /// Returns the time that readers have besides what they need under holds, in microseconds.
    fn spare_time(&self) -> u64 {
        let needed = if self.reads.len() <= FEW_KEYS {
            HOLD_PASSES * self.pass_time
        } else {
            0
        };
        self.deadlines
            .prepare
            .since(self.task.now())
            .saturating_sub(needed)
    }

    /// Waits for the readers' next turn, and holds all keys for a new lease.
    async fn hold_for_reading(&mut self) -> Result<(), Halt> {
        self.release();
        let (task, deadline) = (self.task, self.deadlines.prepare);
        let lease = reader_lease(self.pass_time, self.retries);
        (self.retries, self.failed_passes) = (self.retries + 1, 0);
        let wait = task.with(|cx, _| wait_for_slot(cx.topo.physical.0, lease));
        self.pause(wait.min(self.spare_time() / 2)).await?;
        self.check_time()?;
        let members = self.jobs.iter().map(|job| job.member);
        task.with(|_, task| task.actions.resumed.extend(members));
        self.holder = Some(Holder::for_reader(task, self.read_priority, lease));
        self.hold(task.now().plus(lease).min(deadline)).await
    }

    /// Reads a snapshot in a cluster without holds.
    async fn read_under_locks(&mut self) -> Result<(), Halt> {
        self.retries += 1;
        self.check_time()?;
        match commit(self, &self.reads.locking_read(), Method::LockAll).await? {
            (_, ClientReply::Transacted(TxnOutcome::Committed(results))) => {
                self.reads.on_locking_read(results);
                Ok(())
            }
            (_, ClientReply::Transacted(TxnOutcome::Failed { failure, .. })) => {
                Err(Halt::TooLarge(failure.index.into()))
            }
            ending => Err(Halt::Ended(ending.into())),
        }
    }

    pub(super) async fn read_missing(&mut self) -> Result<(), Halt> {
        let unread = self.reads.unread();
        if !unread.is_empty() {
            self.pass(unread).await?;
        }
        Ok(())
    }

    /// Returns whether these keys had the values that were read at one moment of the request.
    async fn confirm(&mut self, tags: Vec<usize>) -> Result<bool, Halt> {
        let may_have_held = self.holder.is_some() || !self.is_read_only;
        let is_certain = match tags[..] {
            [] => true,
            _ if self.task.has(Mutant::HeldValueTrusted) && may_have_held => true,
            _ if self.task.has(Mutant::SnapshotReadsOnce) && self.is_read_only => true,
            [only] => self.reads.is_fresh(only),
            _ => false,
        };
        Ok(is_certain || self.pass(tags).await? == Pass::Same)
    }

    /// Deletes the values whose expiry another key has reached. Returns whether there were any.
    async fn expire(&mut self) -> Result<bool, Halt> {
        let has_any = self.task.supports(Feature::TransactionReplay)
            && self.reads.expire(self.task, self.deadlines.prepare);
        self.collect(false).await?;
        Ok(has_any)
    }
}
