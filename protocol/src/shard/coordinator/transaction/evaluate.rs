//! Evaluates the members of a group, and reads the keys and pages that its programs ask for meanwhile.

use std::sync::Arc;

use bytes::Bytes;
use torc_ring::Feature;

use super::group::{Group, Halt};
use super::plan::Plan;
use super::reads::Reads;
use super::task::Wake;
use super::work::Work;
use crate::io::client::ClientError;
use crate::io::program::{Draft, Evaluation, KeyUse, Missing, Need};
use crate::io::shard::Output;
use crate::io::transaction::InvalidTransaction;
use crate::mutant::Mutant;
use crate::types::time::MS;

impl Group<'_> {
    /// Evaluates the members in order. Programs run again until they lack no key or page.
    pub(super) async fn evaluate(&mut self) -> Result<Plan, Halt> {
        let (mut transactions, mut programs) = (Vec::new(), Vec::new());
        for job in &self.jobs {
            match &job.work {
                Work::Transaction(transaction) => transactions.push(&**transaction),
                Work::Program(program) => programs.push(Arc::clone(program)),
            }
        }
        if programs.is_empty() {
            return Ok(Plan::of_transactions(&transactions, &self.reads));
        }
        assert!(transactions.is_empty(), "a group has one kind of member");
        let mut pages = Reads::default();
        loop {
            let ttl_ms = self.task.default_ttl_ms();
            self.task.with(|cx, task| {
                let draft = Draft::new(self.reads.all_stored(), cx.topo.physical.0 / MS, ttl_ms);
                cx.fx.emit(Output::Evaluate(Box::new(Evaluation {
                    bucket: task.header.bucket,
                    task: task.header.request.op,
                    draft: draft.with_pages(pages.all_stored()),
                    programs: programs.clone(),
                    outputs: Vec::new(),
                    may_use_reserve: cx.topo.supports(Feature::CollectionUpkeep),
                    keeps_failed_writes: cx.topo.has(Mutant::FailedProgramWrites),
                })));
            });
            // A running evaluation counts as progress, however long it takes.
            self.progress_at = self.deadlines.prepare;
            let mut done = match self.wait(Some(self.deadlines.prepare)).await? {
                Wake::Evaluated(done) if !done.outputs.is_empty() => done,
                _ => return Err(Halt::Failed(ClientError::Overloaded)),
            };
            let is_checked = !(self.task.has(Mutant::GroupCommitsUnchecked)
                || (self.uses_recent && self.task.has(Mutant::RecentStateUnchecked)));
            if !done.draft.is_incomplete() || self.task.has(Mutant::IncompleteEvaluationCommits) {
                return Ok(Plan::of_programs(*done, is_checked));
            }
            let may_be_valid = self.is_portable && done.draft.is_valid_if_absent();
            let missing = done.draft.take_missing();
            let kept = may_be_valid
                .then_some(done)
                .map(|done| (done, missing.keys.keys().cloned().collect()));
            self.load(missing, &mut pages).await?;
            if let Some((mut done, keys)) = kept
                && self.is_narrow()
                && self.add_absent_keys(&mut done.draft, keys)
            {
                return Ok(Plan::of_programs(*done, is_checked));
            }
        }
    }

    /// Adds the keys that an evaluation has taken for absent to its draft. Returns whether it was right.
    fn add_absent_keys(&self, draft: &mut Draft, keys: Vec<Bytes>) -> bool {
        keys.into_iter().all(|key| {
            let stored = self.reads.stored(&key).expect("it has been read");
            draft.add_stored(key, stored.clone())
                && (!stored.is_live || self.task.has(Mutant::WrongAbsenceKept))
        })
    }

    /// Reads what an evaluation has lacked. Keys join the group's reads, so the commit or a pass confirms them like
    /// declared ones. Pages are not confirmed: their programs recognize a wrong version.
    async fn load(&mut self, mut missing: Missing, pages: &mut Reads) -> Result<(), Halt> {
        self.check_time()?;
        for key_use in missing.keys.values_mut() {
            key_use.writes &= !self.is_read_only;
        }
        let value = KeyUse {
            need: Need::Value,
            writes: false,
        };
        let wanted = missing.pages.into_iter().map(|it| (it, value)).collect();
        self.reads.extend(missing.keys);
        if self.uses_recent {
            self.reads.take_recent(self.task, 1);
        }
        pages.extend(wanted);
        let checked = self.reads.check_keys(self.limits());
        checked.map_err(|error| Halt::Failed(error.into()))?;
        if pages.len() > self.limits().pages {
            return Err(Halt::Failed(InvalidTransaction::ValuesTooLarge.into()));
        }
        pages.read(self.task, pages.unread(), None, self.deadlines.prepare);
        while self.task.has_calls() {
            let (tag, result) = self.next_result().await?;
            pages.on_response(self.task, tag, result.map_err(|error| self.halt(error))?);
            if pages.bytes() > self.limits().page_read_bytes {
                return Err(Halt::Failed(InvalidTransaction::ValuesTooLarge.into()));
            }
        }
        if self.is_read_only && !self.reads.unread().is_empty() {
            self.read_snapshot().await
        } else {
            self.read_missing().await
        }
    }
}
