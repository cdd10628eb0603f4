//! Runs a group that only reads. It repeats passes until one finds no change, and holds its keys only if that takes
//! too many.

use torc_ring::Feature;

use super::commit::{Method, commit};
use super::group::{Group, Halt, PASSES_MAX, Replies};
use super::holder::{Holder, reader_lease, wait_for_slot};
use super::plan::Plan;
use super::reads::{Pass, Reads};
use crate::io::client::ClientReply;
use crate::io::transaction::TxnOutcome;
use crate::mutant::Mutant;
use crate::types::hlc::Hlc;
use crate::types::time::Mono;

/// Readers of up to this many keys repeat their pass before they hold any, because that is cheap and often succeeds.
const FEW_KEYS: usize = 16;
/// Those readers keep the time of this many passes for their holds, which wait for the commits of older writers.
const HOLD_PASSES: u64 = 24;

pub(super) struct Reader<'a, 'task> {
    group: &'a mut Group<'task>,
    /// That of a narrow snapshot, from its start. Its short holds would otherwise end while it waits for older writers.
    priority: Option<Hlc>,
    /// When its last holds end.
    lease_end: Mono,
    /// The passes that have found a change, since it last asked for holds.
    failed_passes: u32,
    /// The duration of the fastest pass without holds, in microseconds.
    pass_time: u64,
}

impl<'a, 'task> Reader<'a, 'task> {
    pub(super) fn new(group: &'a mut Group<'task>) -> Self {
        let now = group.task.with(|cx, _| cx.fx.clock.peek(cx.now.wall));
        Self {
            priority: group.is_narrow().then_some(now),
            lease_end: group.task.now(),
            failed_passes: 0,
            pass_time: u64::MAX,
            group,
        }
    }

    pub(super) async fn run(&mut self) -> Replies {
        if self.group.reads.len() > FEW_KEYS
            && let Some(pass_time) = self.group.pass_time_if_changing()
        {
            self.pass_time = pass_time;
            self.hold().await?;
        }
        self.read_snapshot().await?;
        let plan = self.evaluate().await?;
        let results = plan.read_results(&self.group.reads);
        Ok(plan.into_replies(&results))
    }

    /// Reads until it has the values that all keys had at one moment.
    async fn read_snapshot(&mut self) -> Result<(), Halt> {
        let unread = self.group.reads.unread();
        if !unread.is_empty() {
            self.pass(unread).await?;
        }
        let count = self.group.reads.len();
        let mut is_same = self.confirm().await?;
        while !is_same || self.group.expire().await? {
            if !self.group.task.supports(Feature::BusyKeys) {
                return self.read_under_locks().await;
            }
            self.failed_passes += 1;
            let is_promising = match &self.group.holder {
                Some(_) => self.group.task.now() < self.lease_end,
                None => (count <= FEW_KEYS && self.spare_time() > 0) || is_same,
            };
            if is_promising && self.failed_passes <= PASSES_MAX {
                is_same = self.pass(0..count).await? == Pass::Same;
            } else {
                if self.group.retries == 0 && count > FEW_KEYS {
                    self.group.mark_changing(self.pass_time);
                }
                self.hold().await?;
                is_same = self.confirm().await?;
            }
        }
        self.group.release();
        Ok(())
    }

    /// Returns the time that readers have besides what they need under holds, in microseconds.
    fn spare_time(&self) -> u64 {
        let needed = if self.group.reads.len() <= FEW_KEYS {
            HOLD_PASSES * self.pass_time
        } else {
            0
        };
        self.group
            .deadlines
            .prepare
            .since(self.group.task.now())
            .saturating_sub(needed)
    }

    /// Waits for the readers' next turn, and holds all keys for a new lease.
    async fn hold(&mut self) -> Result<(), Halt> {
        self.group.release();
        let (task, deadline) = (self.group.task, self.group.deadlines.prepare);
        let lease = reader_lease(self.pass_time, self.group.retries);
        (self.group.retries, self.failed_passes) = (self.group.retries + 1, 0);
        let wait = task.with(|cx, _| wait_for_slot(cx.topo.physical.0, lease));
        self.group.pause(wait.min(self.spare_time() / 2)).await?;
        self.group.check_time()?;
        let members = self.group.jobs.iter().map(|job| job.member);
        task.with(|_, task| task.actions.resumed.extend(members));
        let holder = Holder::for_reader(task, self.priority, lease);
        self.lease_end = task.now().plus(lease);
        self.group
            .reads
            .hold(task, holder.lease, self.lease_end.min(deadline));
        self.group.holder = Some(holder);
        while task.has_calls() {
            // It may succeed without some of its holds.
            if let (tag, Ok(response)) = self.group.next_result().await? {
                self.group.on_response(tag, response)?;
            }
        }
        Ok(())
    }

    /// Reads a snapshot in a cluster without holds.
    async fn read_under_locks(&mut self) -> Result<(), Halt> {
        self.group.retries += 1;
        self.group.check_time()?;
        match commit(
            self.group,
            &self.group.reads.locking_read(),
            Method::LockAll,
        )
        .await?
        {
            (_, ClientReply::Transacted(TxnOutcome::Committed(results))) => {
                self.group.reads.on_locking_read(results);
                Ok(())
            }
            (_, ClientReply::Transacted(TxnOutcome::Failed { failure, .. })) => {
                Err(Halt::TooLarge(failure.index.into()))
            }
            ending => Err(Halt::Ended(ending.into())),
        }
    }

    /// Returns whether its keys had the values that were read at one moment of the request.
    async fn confirm(&mut self) -> Result<bool, Halt> {
        let group = &self.group;
        let tags: Vec<_> = (0..group.reads.len()).collect();
        let is_trusted = group.task.has(Mutant::SnapshotReadsOnce)
            || (group.holder.is_some() && group.task.has(Mutant::HeldValueTrusted));
        Ok(is_trusted || group.reads.are_confirmed(&tags) || self.pass(tags).await? == Pass::Same)
    }

    /// Reads these keys once, and measures how long that takes.
    async fn pass(&mut self, tags: impl IntoIterator<Item = usize>) -> Result<Pass, Halt> {
        let began = self.group.task.now();
        let pass = self.group.pass(tags).await?;
        if self.group.retries == 0 {
            self.pass_time = self.pass_time.min(self.group.task.now().since(began));
        }
        Ok(pass)
    }

    /// Evaluates the members in order. Programs run again until they lack no key or page.
    async fn evaluate(&mut self) -> Result<Plan, Halt> {
        if let Some(plan) = self.group.evaluate_transactions() {
            return Ok(plan);
        }
        let mut pages = Reads::default();
        loop {
            let mut done = self.group.evaluate_programs(&pages).await?;
            if self.group.is_complete(&done) {
                let is_checked = !self.group.task.has(Mutant::GroupCommitsUnchecked);
                return Ok(Plan::of_programs(*done, is_checked));
            }
            let mut missing = done.draft.take_missing();
            drop(done);
            for key_use in missing.keys.values_mut() {
                key_use.writes = false;
            }
            self.group.check_time()?;
            self.group.reads.extend(missing.keys);
            self.group.check_keys()?;
            self.group.read_pages(missing.pages, &mut pages).await?;
            if !self.group.reads.unread().is_empty() {
                self.read_snapshot().await?;
            }
        }
    }
}
