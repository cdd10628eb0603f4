//! Runs the members of a group together: reads their keys once, evaluates them in order, and commits once.
//!
//! Writers first hold their keys, which only avoids conflicts: the commit tests or validates every key that they have
//! read. Readers repeat passes until one finds no change, and hold their keys only if that takes too many.
//!
//! Invariant: no member is answered from an evaluation until a commit or a pass has confirmed what it read. If a shared
//! commit fails without any effect, its members run again, apart from those that may be the cause.

mod loading;
mod outcome;
mod withdrawal;

use std::sync::Arc;

use torc_ring::Feature;

use super::holder::{Holder, reader_lease, wait_for_slot};
use super::plan::Plan;
use super::reads::{Pass, Reads};
use super::transact::{Method, Transact};
use super::work::{Job, Work, uses_of};
use super::{CallResult, IdSpace, Response, TaskCx, backoff};
use crate::conflict::register::{FailureCause, TxnFailure};
use crate::io::client::{ClientError, ClientReply};
use crate::io::program::{Draft, Evaluation};
use crate::io::shard::Output;
use crate::io::transaction::{NARROW_KEYS_MAX, Transaction, TxnEvent, TxnOutcome};
use crate::mutant::Mutant;
use crate::shard::coordinator::intent::Deadlines;
use crate::shard::effects::Notice;
use crate::types::hlc::Hlc;
use crate::types::time::{MS, Mono};
use crate::wire::message::OpId;

/// Readers of up to this many keys repeat their pass before they hold any, because that is cheap and often succeeds.
const FEW_KEYS: usize = 16;
/// The number of those passes, and of the passes within one lease or validation.
const PASSES_MAX: u32 = 3;
/// A member whose deadline is at most this many microseconds after that of its group does not try again.
const DEADLINE_SLACK: u64 = 100 * MS;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// Waits until this time to ask for its holds.
    Paused(Mono),
    /// Reads the keys of transactions that will probably fail, to answer them without holds.
    Screening,
    Holding,
    /// Reads the keys that it has not seen.
    Reading,
    /// Reads keys again, to confirm a snapshot or a plan without writes.
    Confirming,
    /// Deletes the values whose expiry another key has reached.
    Expiring,
    Evaluating,
    /// Reads the pages that an evaluation has asked for.
    Fetching,
    Committing,
    /// Reads keys again for the commit, which holds its locks.
    Validating,
}

#[derive(Debug)]
pub(super) struct Group {
    jobs: Vec<Job>,
    is_read_only: bool,
    /// Its members have been split off from another group, because their conditions seemed to fail.
    is_doubtful: bool,
    /// All its members use a key that has failed before, so it keeps no time for running them apart.
    uses_all_time: bool,
    reads: Reads,
    pages: Reads,
    deadlines: Deadlines,
    phase: Phase,
    /// That of a writer, for all its holds and attempts. It is its oldest member's, so that time in a line counts.
    priority: Option<Hlc>,
    /// That of a narrow snapshot, from its start. Its short holds would otherwise end while it waits for older writers.
    read_priority: Option<Hlc>,
    holder: Option<Holder>,
    plan: Option<Plan>,
    commit: Option<Transact>,
    /// How often it has started again because a key had changed.
    retries: u32,
    /// The passes since then that have found a change.
    failed_passes: u32,
    pass_began: Mono,
    /// The duration of the fastest pass without holds, in microseconds.
    pass_time: u64,
    /// When a call last ended.
    progress_at: Mono,
}

impl Group {
    pub(super) fn new(jobs: Vec<Job>) -> Box<Self> {
        Box::new(Self {
            is_read_only: jobs.iter().all(|job| job.work.is_read_only()),
            is_doubtful: false,
            uses_all_time: false,
            priority: jobs.iter().filter_map(|job| job.priority).min(),
            jobs,
            reads: Reads::default(),
            pages: Reads::default(),
            deadlines: Deadlines::default(),
            phase: Phase::Reading,
            read_priority: None,
            holder: None,
            plan: None,
            commit: None,
            retries: 0,
            failed_passes: 0,
            pass_began: Mono(0),
            pass_time: u64::MAX,
            progress_at: Mono(0),
        })
    }

    pub(super) fn open_attempt(&self) -> Option<(IdSpace, Hlc)> {
        self.commit.as_ref()?.open_attempt()
    }

    pub(super) fn first_member(&self) -> Option<OpId> {
        Some(self.jobs.first()?.member)
    }

    /// Returns the transaction, if that is the only member.
    fn only_transaction(&self) -> Option<Arc<Transaction>> {
        match &self.jobs[..] {
            [
                Job {
                    work: Work::Transaction(transaction),
                    ..
                },
            ] => Some(Arc::clone(transaction)),
            _ => None,
        }
    }

    /// Returns the only member, if it has an outcome to record or look up under an idempotency key.
    fn keyed_transaction(&self) -> Option<Arc<Transaction>> {
        self.only_transaction()
            .filter(|it| it.idempotency_key.is_some() && !self.is_read_only)
    }

    /// Returns whether it has so few keys that its holds cost the others little.
    fn is_narrow(&self) -> bool {
        self.reads.len() <= NARROW_KEYS_MAX
    }

    pub(super) fn start(&mut self, task: &mut TaskCx<'_, '_>) {
        if self.end_if_withdrawn(task) {
            return;
        }
        let now = task.cx.now.mono;
        let deadline = self
            .jobs
            .iter()
            .map(|job| job.deadline)
            .min()
            .unwrap_or(now);
        task.header.request.deadline = deadline;
        self.deadlines = Deadlines::new(now, deadline);
        if self.jobs.len() > 1 && !self.uses_all_time {
            // One member's key may be unavailable. The others then need time to run without it.
            self.deadlines.prepare = now.plus(deadline.since(now) * 3 / 5);
        } else if self.is_read_only {
            self.deadlines.prepare = deadline;
        }
        (self.reads, self.progress_at) = (Reads::new(uses_of(&self.jobs)), now);
        if self.is_read_only {
            self.read_priority = self
                .is_narrow()
                .then(|| task.cx.fx.clock.peek(task.cx.now.wall));
            let known = task
                .changing
                .pass_time(task.header.bucket, self.reads.key(0), now);
            match known.filter(|_| self.reads.len() > FEW_KEYS) {
                Some(pass_time) => {
                    self.pass_time = pass_time;
                    self.wait_for_holds(task);
                }
                None => self.read_missing(task),
            }
        } else if self.is_doubtful && self.reads.needs_any() {
            self.begin_pass(task, Phase::Screening, self.reads.unread());
        } else {
            self.hold_for_writing(task);
        }
        self.arm(task);
    }

    fn arm(&self, task: &mut TaskCx<'_, '_>) {
        let resume = match self.phase {
            Phase::Paused(at) => Some(at),
            Phase::Evaluating => Some(self.deadlines.prepare),
            _ => self.commit.as_ref().and_then(Transact::resume_at),
        };
        let renew = self
            .holder
            .as_ref()
            .filter(|_| !self.is_read_only)
            .map(|it| it.due);
        match resume.into_iter().chain(renew).min() {
            Some(at) => task.header.arm(task.cx, at),
            None => task.header.disarm(task.cx),
        }
    }

    pub(super) fn on_timer(&mut self, task: &mut TaskCx<'_, '_>) {
        let now = task.cx.now.mono;
        if let Some(holder) = self
            .holder
            .as_mut()
            .filter(|it| !self.is_read_only && it.due <= now)
        {
            let progress_at = if self.phase == Phase::Evaluating {
                now
            } else {
                self.progress_at
            };
            holder.renew(
                task,
                self.commit.as_ref().map(Transact::primary),
                progress_at,
            );
        }
        match (self.phase, &mut self.commit) {
            (Phase::Paused(at), _) if at <= now && self.is_read_only => self.hold_for_reading(task),
            (Phase::Paused(at), _) if at <= now => self.hold_for_writing(task),
            (Phase::Evaluating, _) if self.deadlines.prepare <= now => {
                self.fail(task, ClientError::Overloaded);
            }
            (Phase::Committing, Some(commit)) if commit.resume_at().is_some_and(|at| at <= now) => {
                commit.begin_attempt(task);
                self.after_commit_step(task);
            }
            _ => {}
        }
        self.arm(task);
    }

    pub(super) fn on_result(&mut self, task: &mut TaskCx<'_, '_>, tag: usize, result: CallResult) {
        self.progress_at = task.cx.now.mono;
        let has_lost_too_often = self.retries > 0 && self.is_late(task);
        match (self.phase, &mut self.commit, result) {
            (Phase::Committing, Some(commit), result) => {
                commit.on_result(task, tag, result);
                self.after_commit_step(task);
            }
            // A reader may succeed without its hold.
            (Phase::Holding, _, Err(_)) if self.is_read_only => {
                self.on_response(task, tag, Response::Held(None, false));
            }
            (Phase::Fetching, _, Ok(response)) => self.on_fetched(task, tag, response),
            (_, _, Ok(response)) => self.on_response(task, tag, response),
            (_, _, Err(ClientError::Quorum { .. })) if has_lost_too_often => self.time_out(task),
            (_, _, Err(error)) => self.fail(task, error),
        }
        self.arm(task);
    }

    fn on_response(&mut self, task: &mut TaskCx<'_, '_>, tag: usize, response: Response) {
        // Holds prevent the conflicts that would show that they are still needed.
        if matches!(response, Response::Held(_, true)) && !self.is_read_only {
            task.mark_contended(self.reads.key(0));
        }
        let pass = self.reads.on_response(task, tag, response);
        if self.reads.is_too_large() {
            return self.fail_too_large(task, tag);
        }
        let Some(pass) = pass else { return };
        if matches!(self.phase, Phase::Reading | Phase::Confirming) && self.retries == 0 {
            self.pass_time = self.pass_time.min(task.cx.now.mono.since(self.pass_began));
        }
        match (self.phase, pass) {
            (Phase::Screening, _) => self.on_screened(task),
            (Phase::Holding, _) => self.read_missing(task),
            (Phase::Reading, _) => self.on_read(task),
            (Phase::Confirming, Pass::Same) => self.on_confirmed(task),
            (Phase::Validating, Pass::Same) => self.on_validated(task),
            (Phase::Validating, Pass::Unsure) if self.failed_passes < PASSES_MAX => {
                self.failed_passes += 1;
                self.after_commit_step(task);
            }
            _ if self.is_read_only => self.read_again(task),
            _ => self.retry(task),
        }
    }

    fn is_late(&self, task: &TaskCx<'_, '_>) -> bool {
        task.cx.now.mono >= self.deadlines.prepare
    }

    fn time_out(&mut self, task: &mut TaskCx<'_, '_>) {
        let maybe_applied = false;
        let contended = (self.retries > 0).then_some(ClientError::Contended { maybe_applied });
        self.fail(task, contended.unwrap_or(ClientError::Overloaded));
    }

    fn pause(&mut self, task: &TaskCx<'_, '_>, micros: u64) {
        self.phase = Phase::Paused(task.cx.now.mono.plus(micros).min(self.deadlines.prepare));
    }

    fn hold_for_writing(&mut self, task: &mut TaskCx<'_, '_>) {
        if self.is_late(task) {
            return self.time_out(task);
        }
        let cx = &mut *task.cx;
        if !cx.topo.clock_fit {
            return self.fail(task, ClientError::ClockDrift);
        }
        let Some(priority) = self.priority.or_else(|| cx.fx.clock.mint(cx.now.wall).ok()) else {
            cx.fx.notify(Notice::ClockBoundNeeded);
            return self.pause(task, MS);
        };
        self.priority = Some(priority);
        let has_holds = cx.topo.supports(Feature::BusyKeys);
        self.holder = has_holds.then(|| Holder::for_writer(task, priority, self.reads.key(0)));
        // A single key is never locked in vain.
        let tests_early = has_holds && self.reads.needs_any() && self.reads.len() > 1;
        // Blind writes queue as they lock. Holds help only against rivals, for the primary, which is not locked.
        let is_contended = has_holds && self.reads.len() > 1 && self.expects_rivals(task);
        if let Some(transaction) = self
            .only_transaction()
            .filter(|_| !tests_early && !is_contended)
        {
            return self.on_plan(task, Plan::unpredicted(transaction));
        }
        match self
            .holder
            .as_ref()
            .filter(|_| self.reads.needs_any() || is_contended)
        {
            Some(holder) => {
                self.phase = Phase::Holding;
                self.reads.hold(task, holder.lease, self.deadlines.prepare);
            }
            None => self.read_missing(task),
        }
    }

    fn expects_rivals(&self, task: &TaskCx<'_, '_>) -> bool {
        let (bucket, now) = (task.header.bucket, task.cx.now.mono);
        self.jobs.len() > 1
            || (self.is_narrow() && task.contended.contains(bucket, self.reads.key(0), now))
    }

    fn hold_for_reading(&mut self, task: &mut TaskCx<'_, '_>) {
        if self.is_late(task) {
            return self.time_out(task);
        }
        task.actions.resumed = self.jobs.iter().map(|job| job.member).collect();
        let lease = reader_lease(self.pass_time, self.retries - 1);
        let holder = Holder::for_reader(task, self.read_priority, lease);
        self.reads
            .hold(task, holder.lease, holder.due.min(self.deadlines.prepare));
        (self.phase, self.holder) = (Phase::Holding, Some(holder));
    }

    fn read_missing(&mut self, task: &mut TaskCx<'_, '_>) {
        let unread = self.reads.unread();
        if unread.is_empty() {
            return self.on_read(task);
        }
        self.begin_pass(task, Phase::Reading, unread);
    }

    fn begin_pass(
        &mut self,
        task: &mut TaskCx<'_, '_>,
        phase: Phase,
        tags: impl IntoIterator<Item = usize>,
    ) {
        (self.phase, self.pass_began) = (phase, task.cx.now.mono);
        // A writer's commit would wait for the same intents.
        let priority = self.priority.filter(|_| self.holder.is_some());
        self.reads
            .read(task, tags, priority, self.deadlines.prepare);
    }

    fn on_read(&mut self, task: &mut TaskCx<'_, '_>) {
        if self.is_read_only {
            self.confirm(task, (0..self.reads.len()).collect());
        } else {
            self.evaluate(task);
        }
    }

    /// Checks that these keys had the values that were read at one moment of the request.
    fn confirm(&mut self, task: &mut TaskCx<'_, '_>, tags: Vec<usize>) {
        let is_certain = match tags[..] {
            [] => true,
            _ if task.cx.topo.has(Mutant::HeldValueTrusted)
                && (self.holder.is_some() || !self.is_read_only) =>
            {
                true
            }
            _ if task.cx.topo.has(Mutant::SnapshotReadsOnce) && self.is_read_only => true,
            [only] => self.reads.is_fresh(only),
            _ => false,
        };
        if is_certain {
            self.on_confirmed(task);
        } else {
            self.begin_pass(task, Phase::Confirming, tags);
        }
    }

    fn on_confirmed(&mut self, task: &mut TaskCx<'_, '_>) {
        if task.cx.topo.supports(Feature::TransactionReplay)
            && self.reads.expire(task, self.deadlines.prepare)
        {
            self.phase = Phase::Expiring;
            return;
        }
        self.release(task);
        match self.plan.take() {
            Some(plan) => self.finish_without_writes(task, plan),
            None => self.evaluate(task),
        }
    }

    /// Continues a snapshot after a pass has found a change.
    fn read_again(&mut self, task: &mut TaskCx<'_, '_>) {
        let now = task.cx.now.mono;
        if !task.cx.topo.supports(Feature::BusyKeys) {
            self.retries += 1;
            return self.begin_commit(task, &self.reads.locking_read(), Method::LockAll);
        }
        self.failed_passes += 1;
        let is_promising = match &self.holder {
            Some(holder) => now < holder.due,
            None => self.reads.len() <= FEW_KEYS || self.phase == Phase::Expiring,
        };
        if is_promising && self.failed_passes <= PASSES_MAX {
            return self.begin_pass(task, Phase::Confirming, 0..self.reads.len());
        }
        if self.retries == 0 && self.reads.len() > FEW_KEYS {
            task.changing
                .insert(task.header.bucket, self.reads.key(0), now, self.pass_time);
        }
        self.release(task);
        self.wait_for_holds(task);
    }

    fn wait_for_holds(&mut self, task: &TaskCx<'_, '_>) {
        let wait = wait_for_slot(
            task.cx.topo.physical.0,
            reader_lease(self.pass_time, self.retries),
        );
        let left = self.deadlines.prepare.since(task.cx.now.mono);
        (self.retries, self.failed_passes) = (self.retries + 1, 0);
        self.pause(task, wait.min(left / 2));
    }

    /// Starts a writer again, with its priority, after a key has changed.
    fn retry(&mut self, task: &mut TaskCx<'_, '_>) {
        if self.end_if_withdrawn(task) {
            return;
        }
        if let Some(commit) = self.commit.take() {
            commit.cancel(task);
        }
        task.event(TxnEvent::Aborted { cause: "conflict" });
        self.reads.clear();
        self.pages = Reads::default();
        (self.plan, self.retries, self.failed_passes) = (None, self.retries + 1, 0);
        if self.retries == 1 {
            self.hold_for_writing(task);
        } else {
            self.pause(
                task,
                backoff(task.header.request.op, (self.retries - 2).min(4)),
            );
        }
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

    /// A transaction that fails on a value that its key had during the request fails at that moment.
    fn on_screened(&mut self, task: &mut TaskCx<'_, '_>) {
        for (job, failure) in self.take_failing() {
            let (cause, replayed) = ("condition", false);
            let reply = ClientReply::Transacted(TxnOutcome::Failed { failure, replayed });
            task.event(TxnEvent::Aborted { cause });
            task.actions.members.push((job.member, Some(reply)));
        }
        if self.jobs.is_empty() {
            task.actions.is_done = true;
        } else {
            self.reads = Reads::new(uses_of(&self.jobs));
            self.hold_for_writing(task);
        }
    }

    /// Splits off the transactions whose conditions fail, so that the commit need not validate their keys, and nobody
    /// waits while they are confirmed.
    fn split_off_failing(&mut self, task: &mut TaskCx<'_, '_>) {
        let failing = self.take_failing().into_iter();
        let mut jobs: Vec<_> = failing.map(|(job, _)| job).collect();
        for job in jobs.iter_mut().filter(|_| !self.jobs.is_empty()) {
            // Proposers take two groups with one priority for the same.
            job.priority.take_if(|it| Some(*it) == self.priority);
        }
        if !jobs.is_empty() {
            let mut group = Self::new(jobs);
            group.is_doubtful = true;
            task.actions.groups.push(group);
        }
    }

    fn evaluate(&mut self, task: &mut TaskCx<'_, '_>) {
        if !self.is_read_only && !self.is_doubtful && self.keyed_transaction().is_none() {
            self.split_off_failing(task);
            if self.jobs.is_empty() {
                task.actions.is_done = true;
                return self.release(task);
            }
        }
        let (mut transactions, mut programs) = (Vec::new(), Vec::new());
        for job in &self.jobs {
            match &job.work {
                Work::Transaction(transaction) => transactions.push(&**transaction),
                Work::Program(program) => programs.push(Arc::clone(program)),
            }
        }
        if programs.is_empty() {
            let plan = Plan::of_transactions(&transactions, &self.reads);
            return self.on_plan(task, plan);
        }
        let now_ms = task.cx.topo.physical.0 / MS;
        let evaluation = Evaluation {
            bucket: task.header.bucket,
            task: task.header.request.op,
            draft: Draft::new(self.reads.all_stored(), now_ms, task.default_ttl_ms())
                .with_pages(self.pages.all_stored()),
            programs,
            outputs: Vec::new(),
            keeps_failed_writes: task.cx.topo.has(Mutant::FailedProgramWrites),
        };
        self.phase = Phase::Evaluating;
        task.cx.fx.emit(Output::Evaluate(Box::new(evaluation)));
    }

    pub(super) fn on_evaluated(&mut self, task: &mut TaskCx<'_, '_>, mut evaluation: Evaluation) {
        self.progress_at = task.cx.now.mono;
        if evaluation.outputs.is_empty() {
            self.fail(task, ClientError::Overloaded);
        } else if evaluation.draft.is_incomplete()
            && !task.cx.topo.has(Mutant::IncompleteEvaluationCommits)
        {
            self.load(task, evaluation.draft.take_missing());
        } else {
            let is_checked = !task.cx.topo.has(Mutant::GroupCommitsUnchecked);
            self.on_plan(task, Plan::of_programs(evaluation, is_checked));
        }
        self.arm(task);
    }

    fn on_plan(&mut self, task: &mut TaskCx<'_, '_>, plan: Plan) {
        if self.is_read_only {
            return self.finish_without_writes(task, plan);
        }
        let transaction = Arc::clone(&plan.transaction);
        self.plan = Some(plan);
        if transaction.is_read_only() {
            // Holds would help the confirmation only if the keys keep changing.
            if self.retries == 0 {
                self.release(task);
            }
            let tags = self.reads.tags(transaction.ops.iter().map(|op| &op.key));
            return self.confirm(task, tags.into_iter().collect());
        }
        let method = if transaction.ops.len() == 1 && matches!(self.jobs[0].work, Work::Program(_))
        {
            Method::Update
        } else if self.holder.is_some() {
            Method::Validate
        } else {
            Method::LockAll
        };
        self.begin_commit(task, &transaction, method);
    }

    fn begin_commit(
        &mut self,
        task: &mut TaskCx<'_, '_>,
        transaction: &Transaction,
        method: Method,
    ) {
        if self.is_late(task) && !matches!(method, Method::Record(_)) {
            return self.time_out(task);
        }
        let commit = Transact::new(transaction, method, self.priority, self.deadlines);
        self.commit.insert(commit).begin_attempt(task);
        self.after_commit_step(task);
    }

    fn on_validated(&mut self, task: &mut TaskCx<'_, '_>) {
        if let Some(commit) = &mut self.commit {
            commit.on_validated(task, &self.reads);
        }
        self.after_commit_step(task);
    }

    /// Runs the validation that the commit asks for, or handles its outcome.
    fn after_commit_step(&mut self, task: &mut TaskCx<'_, '_>) {
        self.phase = Phase::Committing;
        let Some(commit) = &mut self.commit else {
            return;
        };
        if commit.has_lost() {
            task.mark_contended(self.reads.key(0));
        }
        let Some((event, reply)) = commit.take_outcome(task) else {
            match commit.keys_to_validate().map(|keys| self.reads.tags(keys)) {
                None if commit.resume_at().is_some() => _ = self.end_if_withdrawn(task),
                Some(_) if task.cx.topo.has(Mutant::ValidationSkipped) => self.on_validated(task),
                Some(tags) => self.begin_pass(task, Phase::Validating, tags),
                None => {}
            }
            return;
        };
        self.commit = None;
        match (reply, self.plan.take()) {
            (ClientReply::Transacted(TxnOutcome::Committed(results)), None) => {
                self.reads.on_locking_read(results);
                self.evaluate(task);
            }
            (ClientReply::Transacted(TxnOutcome::Committed(results)), Some(plan)) => {
                self.finish_commit(task, plan, &results);
            }
            (ClientReply::Transacted(TxnOutcome::Failed { failure, .. }), Some(_))
                if failure.cause != FailureCause::TooLarge && self.only_transaction().is_none() =>
            {
                self.retry(task);
            }
            (ClientReply::Transacted(TxnOutcome::Failed { failure, .. }), None)
                if self.is_read_only =>
            {
                self.fail_too_large(task, failure.index.into());
            }
            (reply, _) => self.end(task, (event, reply)),
        }
    }
}
