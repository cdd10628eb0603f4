//! What readers and writers have in common: their members, their keys, and their waits.
//!
//! Every wait renews the lease of a writer, and ends when a member is withdrawn.

use std::sync::Arc;

use bytes::Bytes;
use torc_ring::Feature;

use super::calls::CallResult;
use super::holder::Holder;
use super::offers::Offers;
use super::reads::{Pass, Reads};
use super::task::{TaskCx, Wake};
use super::work::{Batch, Cause, Job, Work, uses_of};
use crate::io::client::{ClientError, ClientReply};
use crate::io::program::ProgramLimits;
use crate::io::transaction::{NARROW_KEYS_MAX, Transaction, TxnEvent};
use crate::mutant::Mutant;
use crate::shard::coordinator::register::Response;
use crate::shard::coordinator::register::intent::Deadlines;
use crate::types::hlc::Hlc;
use crate::types::time::{MS, Mono};

/// How often a pass is repeated without holds, within one lease, or in a validation.
pub(super) const PASSES_MAX: u32 = 3;
/// A home returns the programs of an origin that has not consented this many microseconds after the locks were taken.
const CONSENT_TIMEOUT: u64 = 200 * MS;

/// A response, and the event that counts it.
pub(super) type Ending = (TxnEvent, ClientReply);

/// The responses of a group's first members. Any others did not fit into its commit.
pub(super) type Replies = Result<Vec<ClientReply>, Halt>;

/// The reason that a group has no results for its members. Only with `Ended` may it have written anything.
pub(super) enum Halt {
    /// A key has changed since a writer read it.
    Conflict,
    Withdrawn,
    Failed(ClientError),
    /// The values have exceeded their limit with that of the key with this tag.
    TooLarge(usize),
    /// Its commit has ended without success.
    Ended(Box<Ending>),
}

pub(super) struct Group<'a> {
    pub(super) task: &'a TaskCx,
    pub(super) jobs: Vec<Job>,
    pub(super) cause: Cause,
    pub(super) reads: Reads,
    pub(super) deadlines: Deadlines,
    /// That of a writer, for all its holds and attempts. It is its oldest member's, so that time in a queue counts.
    pub(super) priority: Option<Hlc>,
    pub(super) holder: Option<Holder>,
    /// That of its running commit.
    pub(super) primary: Option<Bytes>,
    /// How often it has started again because a key had changed.
    pub(super) retries: u32,
    /// When a call last ended.
    pub(super) progress_at: Mono,
    pub(super) offers: Offers,
}

impl<'a> Group<'a> {
    pub(super) fn new(task: &'a TaskCx, batch: Batch, is_read_only: bool) -> Self {
        let (jobs, now) = (batch.jobs, task.now());
        let deadline = jobs.iter().map(|job| job.deadline).min();
        let mut deadlines = Deadlines::new(now, deadline.expect("a group has a member"));
        if jobs.len() > 1 && batch.cause != Cause::FailedKey {
            // One member's key may be unavailable. The others then need time to run without it.
            deadlines.prepare = now.plus(deadlines.end.since(now) * 3 / 5);
        } else if is_read_only {
            deadlines.prepare = deadlines.end;
        }
        Self {
            task,
            cause: batch.cause,
            reads: Reads::new(uses_of(&jobs)),
            deadlines,
            priority: jobs.iter().filter_map(|job| job.priority).min(),
            offers: Offers::default(),
            jobs,
            holder: None,
            primary: None,
            retries: 0,
            progress_at: now,
        }
    }

    /// Returns the transaction, if that is the only member.
    pub(super) fn only_transaction(&self) -> Option<Arc<Transaction>> {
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
    pub(super) fn keyed_transaction(&self) -> Option<Arc<Transaction>> {
        self.only_transaction()
            .filter(|it| it.idempotency_key.is_some() && !it.is_read_only())
    }

    pub(super) fn limits(&self) -> &ProgramLimits {
        match self.jobs.first().map(|job| &job.work) {
            Some(Work::Program(program)) if self.jobs.len() == 1 => &program.limits,
            _ => &ProgramLimits::SHARED,
        }
    }

    /// Returns whether it has so few keys that its holds cost the others little.
    pub(super) fn is_narrow(&self) -> bool {
        self.reads.len() <= NARROW_KEYS_MAX
    }

    pub(super) fn is_late(&self) -> bool {
        self.task.now() >= self.deadlines.prepare
    }

    pub(super) fn check_time(&self) -> Result<(), Halt> {
        if self.is_late() {
            return Err(Halt::Failed(timeout(self.retries > 0)));
        }
        Ok(())
    }

    /// Fails if the keys that its programs have asked for exceed their limits.
    pub(super) fn check_keys(&self) -> Result<(), Halt> {
        let checked = self.reads.check_keys(self.limits());
        checked.map_err(|error| Halt::Failed(error.into()))
    }

    pub(super) fn check_withdrawn(&self) -> Result<(), Halt> {
        if self.jobs.iter().any(|job| job.is_withdrawn) {
            return Err(Halt::Withdrawn);
        }
        Ok(())
    }

    /// Returns the delegated programs whose origins are about to take them back. The others go on with the same reads.
    pub(super) fn return_late_programs(&mut self) {
        let now = self.task.now();
        let is_late = |job: &mut Job| job.origin.is_some_and(|origin| origin.offer_by <= now);
        for job in self.jobs.extract_if(.., is_late) {
            let reply = Some(ClientReply::Failed(ClientError::Overloaded));
            self.task
                .with(|_, task| task.actions.members.push((job.member, reply)));
        }
    }

    /// Waits until all origins have consented to the running attempt, or withdraws the programs of the others.
    pub(super) async fn await_consent(&mut self) -> Result<(), Halt> {
        if self.offers.missing.is_empty() || self.task.has(Mutant::CommitWithoutConsent) {
            return Ok(());
        }
        let until = self
            .task
            .now()
            .plus(CONSENT_TIMEOUT)
            .min(self.deadlines.prepare);
        while !self.offers.missing.is_empty() && self.task.now() < until {
            self.wait_for_any(Some(until)).await?;
        }
        for job in &mut self.jobs {
            job.is_withdrawn |= job
                .origin
                .is_some_and(|it| self.offers.missing.contains(&it.address));
        }
        self.check_withdrawn()
    }

    /// Ends its holds.
    pub(super) fn release(&mut self) {
        if let Some(holder) = self.holder.take() {
            holder.release(self.task);
        }
    }

    /// Waits for a call, an evaluation or the time `until`. Every call ends by its deadline, so it needs no timer.
    pub(super) async fn wait(&mut self, until: Option<Mono>) -> Result<Wake, Halt> {
        loop {
            match self.wait_for_any(until).await? {
                Wake::Message(..) => {}
                wake => return Ok(wake),
            }
        }
    }

    async fn wait_for_any(&mut self, until: Option<Mono>) -> Result<Wake, Halt> {
        loop {
            let renew_at = self.holder.as_ref().and_then(|it| it.renew_at);
            let due = renew_at.into_iter().chain(until).min();
            self.task.with(|cx, task| match due {
                Some(at) => task.header.arm(cx, at),
                None => task.header.disarm(cx),
            });
            match (self.task.next().await, self.task.now()) {
                (Wake::Timer, now) => {
                    if let Some(holder) = &mut self.holder
                        && renew_at.is_some_and(|at| at <= now)
                    {
                        holder.renew(self.task, self.primary.as_ref(), self.progress_at);
                    }
                    if until.is_some_and(|at| at <= now) {
                        return Ok(Wake::Timer);
                    }
                }
                (Wake::Withdrawn(members), _) => {
                    for job in &mut self.jobs {
                        job.is_withdrawn |= members.contains(&job.member);
                    }
                    self.check_withdrawn()?;
                }
                (Wake::Message(from, message), _) => {
                    if let Some(refusing) = self.offers.on_message(from, &message)
                        && !self.task.has(Mutant::CommitWithoutConsent)
                    {
                        for job in &mut self.jobs {
                            job.is_withdrawn |= job.origin.is_some_and(|it| it.address == refusing);
                        }
                        self.check_withdrawn()?;
                    }
                    return Ok(Wake::Message(from, message));
                }
                (wake, now) => {
                    self.progress_at = now;
                    return Ok(wake);
                }
            }
        }
    }

    pub(super) async fn pause(&mut self, micros: u64) -> Result<(), Halt> {
        assert!(!self.task.has_calls(), "a pause would miss a result");
        self.check_withdrawn()?;
        let until = self.task.now().plus(micros).min(self.deadlines.prepare);
        self.wait(Some(until)).await.map(drop)
    }

    /// Returns the tag and the result of the next call that ends.
    pub(super) async fn next_result(&mut self) -> Result<(usize, CallResult), Halt> {
        match self.wait(None).await? {
            Wake::Call(tag, result) => Ok((tag, result)),
            other => unreachable!("only calls are in flight: {other:?}"),
        }
    }

    /// Like [`Self::next_result`], but the group stops if the call has failed.
    pub(super) async fn next_response(&mut self) -> Result<(usize, Response), Halt> {
        match self.next_result().await? {
            (tag, Ok(response)) => Ok((tag, response)),
            (_, Err(ClientError::Quorum { .. })) if self.retries > 0 && self.is_late() => {
                Err(Halt::Failed(timeout(true)))
            }
            (_, Err(error)) => Err(Halt::Failed(error)),
        }
    }

    /// Takes the response to a call that `reads` has started.
    pub(super) fn on_response(&mut self, tag: usize, response: Response) -> Result<Pass, Halt> {
        let pass = self.reads.on_response(self.task, tag, response);
        if self.reads.is_too_large(self.limits()) {
            return Err(Halt::TooLarge(tag));
        }
        Ok(pass)
    }

    /// Reads these keys once.
    pub(super) async fn pass(
        &mut self,
        tags: impl IntoIterator<Item = usize>,
    ) -> Result<Pass, Halt> {
        // A writer's commit would wait for the same intents.
        let priority = self.priority.filter(|_| self.holder.is_some());
        self.reads
            .read(self.task, tags, priority, self.deadlines.prepare);
        self.collect().await
    }

    /// Deletes the values whose expiry another key has reached. Returns whether there were any.
    pub(super) async fn expire(&mut self) -> Result<bool, Halt> {
        let has_any = self.task.supports(Feature::TransactionReplay)
            && self.reads.expire(self.task, self.deadlines.prepare);
        self.collect().await?;
        Ok(has_any)
    }

    /// Waits for the calls that `reads` has started.
    async fn collect(&mut self) -> Result<Pass, Halt> {
        let mut pass = Pass::Same;
        while self.task.has_calls() {
            let (tag, response) = self.next_response().await?;
            pass = pass.max(self.on_response(tag, response)?);
        }
        Ok(pass)
    }
}

/// Returns the error of a request whose time has run out before it wrote anything.
pub(super) fn timeout(has_conflicted: bool) -> ClientError {
    let maybe_applied = false;
    let contended = has_conflicted.then_some(ClientError::Contended { maybe_applied });
    contended.unwrap_or(ClientError::Overloaded)
}
