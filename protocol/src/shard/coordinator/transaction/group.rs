//! The state of a group, and its waits. Every wait renews its lease, and ends when a member is withdrawn.

use std::sync::Arc;

use bytes::Bytes;
use torc_ring::Feature;

use super::calls::CallResult;
use super::holder::Holder;
use super::offers::Offers;
use super::reads::{Pass, Reads};
use super::task::{TaskCx, Wake};
use super::work::{Batch, Job, Work, uses_of};
use crate::io::client::{ClientError, ClientReply};
use crate::io::transaction::{NARROW_KEYS_MAX, Transaction, TxnEvent};
use crate::mutant::Mutant;
use crate::shard::coordinator::register::Response;
use crate::shard::coordinator::register::intent::Deadlines;
use crate::types::hlc::Hlc;
use crate::types::time::{MS, Mono};
use crate::wire::delegation::{HomeRequest, HomeRequestKind};
use crate::wire::message::RequestKind;

/// How often a pass is repeated without holds, within one lease, or in a validation.
pub(super) const PASSES_MAX: u32 = 3;
/// A home returns the programs of an origin that has not consented this many microseconds after the locks were taken.
const CONSENT_TIMEOUT: u64 = 200 * MS;

/// A response, and the event that counts it.
pub(super) type Ending = (TxnEvent, ClientReply);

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
    pub(super) is_read_only: bool,
    /// See [`Batch`].
    pub(super) is_doubtful: bool,
    pub(super) uses_all_time: bool,
    pub(super) reads: Reads,
    pub(super) deadlines: Deadlines,
    /// That of a writer, for all its holds and attempts. It is its oldest member's, so that time in a queue counts.
    pub(super) priority: Option<Hlc>,
    /// That of a narrow snapshot, from its start. Its short holds would otherwise end while it waits for older writers.
    pub(super) read_priority: Option<Hlc>,
    pub(super) holder: Option<Holder>,
    /// That of its running commit.
    pub(super) primary: Option<Bytes>,
    /// How often it has started again because a key had changed.
    pub(super) retries: u32,
    /// The passes since then that have found a change.
    pub(super) failed_passes: u32,
    /// The duration of the fastest pass without holds, in microseconds.
    pub(super) pass_time: u64,
    /// When a call last ended.
    pub(super) progress_at: Mono,
    /// All members are [portable](Work::is_portable) programs that write.
    pub(super) is_portable: bool,
    /// It has started from the state that earlier groups have left, without holds.
    pub(super) uses_recent: bool,
    pub(super) offers: Offers,
}

impl<'a> Group<'a> {
    pub(super) fn new(task: &'a TaskCx, batch: Batch) -> Self {
        let (jobs, now) = (batch.jobs, task.now());
        let deadline = jobs.iter().map(|job| job.deadline).min();
        let mut deadlines = Deadlines::new(now, deadline.expect("a group has a member"));
        let is_read_only = jobs.iter().all(|job| job.work.is_read_only());
        if jobs.len() > 1 && !batch.uses_all_time {
            // One member's key may be unavailable. The others then need time to run without it.
            deadlines.prepare = now.plus(deadlines.end.since(now) * 3 / 5);
        } else if is_read_only {
            deadlines.prepare = deadlines.end;
        }
        Self {
            task,
            is_read_only,
            is_doubtful: batch.is_doubtful,
            uses_all_time: batch.uses_all_time,
            reads: Reads::new(uses_of(&jobs)),
            deadlines,
            priority: jobs.iter().filter_map(|job| job.priority).min(),
            is_portable: !is_read_only
                && jobs.iter().all(|job| job.work.is_portable())
                && task.supports(Feature::LargeClusters),
            uses_recent: false,
            offers: Offers::default(),
            jobs,
            read_priority: None,
            holder: None,
            primary: None,
            retries: 0,
            failed_passes: 0,
            pass_time: u64::MAX,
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
            .filter(|it| it.idempotency_key.is_some() && !self.is_read_only)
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

    /// Marks the keys for which it has had to wait as busy, and agrees on their label with their other users.
    fn mark_busy(&self, tags: &[usize]) {
        self.task.with(|cx, task| {
            let (bucket, shared, now) = (task.header.bucket, &mut task.shared, cx.now.mono);
            let keys = cx.tokens(bucket, (0..self.reads.len()).map(|tag| self.reads.key(tag)));
            for &tag in tags {
                shared.recent.mark_shared(bucket, self.reads.key(tag), now);
                shared.busy.mark(keys[tag], keys[tag], now);
            }
            let lowest = tags.iter().map(|&tag| keys[tag]).min();
            if let Some((token, label)) = lowest.zip(shared.busy.unite(&keys))
                && let Some(home) = cx.other_home(bucket, token)
            {
                let kind = HomeRequestKind::MergeLabel(label);
                let request = RequestKind::Home(Box::new(HomeRequest {
                    bucket,
                    token,
                    kind,
                }));
                cx.fx.request(cx.now, home, &task.header.request, request);
            }
        });
    }

    /// Ends its holds.
    pub(super) fn release(&mut self) {
        if let Some(holder) = self.holder.take() {
            holder.release(self.task);
        }
    }

    pub(super) fn mark_contended(&self) {
        self.task.with(|cx, task| {
            task.shared
                .contended
                .insert(task.header.bucket, self.reads.key(0), cx.now.mono);
        });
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
            let lease = self.holder.as_mut().filter(|_| !self.is_read_only);
            let due = lease.iter().map(|it| it.due).chain(until).min();
            self.task.with(|cx, task| match due {
                Some(at) => task.header.arm(cx, at),
                None => task.header.disarm(cx),
            });
            match (self.task.next().await, self.task.now()) {
                (Wake::Timer, now) => {
                    if let Some(lease) = lease.filter(|it| it.due <= now) {
                        lease.renew(self.task, self.primary.as_ref(), self.progress_at);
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

    /// Returns the reason to stop after a call has failed.
    pub(super) fn halt(&self, error: ClientError) -> Halt {
        Halt::Failed(match error {
            ClientError::Quorum { .. } if self.retries > 0 && self.is_late() => timeout(true),
            error => error,
        })
    }

    /// Reads these keys once.
    pub(super) async fn pass(
        &mut self,
        tags: impl IntoIterator<Item = usize>,
    ) -> Result<Pass, Halt> {
        let (began, deadline) = (self.task.now(), self.deadlines.prepare);
        // A writer's commit would wait for the same intents.
        let priority = self.priority.filter(|_| self.holder.is_some());
        self.reads.read(self.task, tags, priority, deadline);
        let pass = self.collect(false).await?;
        if self.retries == 0 {
            self.pass_time = self.pass_time.min(self.task.now().since(began));
        }
        Ok(pass)
    }

    /// Asks for holds on all its keys, and waits for them.
    pub(super) async fn hold(&mut self, deadline: Mono) -> Result<(), Halt> {
        if let Some(holder) = &self.holder {
            self.reads.hold(self.task, holder.lease, deadline);
        }
        // A reader may succeed without its hold.
        self.collect(self.is_read_only).await.map(drop)
    }

    /// Waits for the calls that `reads` has started.
    pub(super) async fn collect(&mut self, ignores_errors: bool) -> Result<Pass, Halt> {
        let (mut pass, mut busy) = (Pass::Same, Vec::new());
        while self.task.has_calls() {
            let (tag, response) = match self.next_result().await? {
                (tag, Ok(response)) => (tag, response),
                _ if ignores_errors => continue,
                (_, Err(error)) => return Err(self.halt(error)),
            };
            // Holds prevent the conflicts that would show that they are still needed.
            if matches!(response, Response::Held(_, true)) && !self.is_read_only {
                self.mark_contended();
                busy.push(tag);
            }
            pass = pass.max(self.reads.on_response(self.task, tag, response));
            if self.reads.is_too_large(self.limits()) {
                return Err(Halt::TooLarge(tag));
            }
        }
        if self.is_portable && self.is_narrow() && !busy.is_empty() {
            self.mark_busy(&busy);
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
