//! Evaluates the members of a group on what it has read, and reads the pages that its programs ask for.

use std::sync::Arc;

use bytes::Bytes;
use torc_ring::Feature;

use super::group::{Group, Halt};
use super::plan::Plan;
use super::reads::Reads;
use super::task::Wake;
use super::work::Work;
use crate::io::client::ClientError;
use crate::io::program::{Draft, Evaluation, KeyUse, Need};
use crate::io::shard::Output;
use crate::io::transaction::InvalidTransaction;
use crate::mutant::Mutant;
use crate::types::time::MS;

impl Group<'_> {
    /// Evaluates the members in order. Returns `None` if they are programs.
    pub(super) fn evaluate_transactions(&self) -> Option<Plan> {
        let transactions = self.jobs.iter().map(|job| match &job.work {
            Work::Transaction(transaction) => Some(&**transaction),
            Work::Program(_) => None,
        });
        let transactions: Vec<_> = transactions.collect::<Option<_>>()?;
        Some(Plan::of_transactions(&transactions, &self.reads))
    }

    /// Has the shell run the programs once, in order.
    pub(super) async fn evaluate_programs(
        &mut self,
        pages: &Reads,
    ) -> Result<Box<Evaluation>, Halt> {
        let programs = self.jobs.iter().map(|job| match &job.work {
            Work::Program(program) => Arc::clone(program),
            Work::Transaction(_) => unreachable!("a group has one kind of member"),
        });
        let programs = programs.collect();
        let ttl_ms = self.task.default_ttl_ms();
        self.task.with(|cx, task| {
            let draft = Draft::new(self.reads.all_stored(), cx.topo.physical.0 / MS, ttl_ms);
            cx.fx.emit(Output::Evaluate(Box::new(Evaluation {
                bucket: task.header.bucket,
                task: task.header.request.op,
                draft: draft.with_pages(pages.all_stored()),
                programs,
                outputs: Vec::new(),
                may_use_reserve: cx.topo.supports(Feature::CollectionUpkeep),
                keeps_failed_writes: cx.topo.has(Mutant::FailedProgramWrites),
            })));
        });
        // A running evaluation counts as progress, however long it takes.
        self.progress_at = self.deadlines.prepare;
        match self.wait(Some(self.deadlines.prepare)).await? {
            Wake::Evaluated(done) if !done.outputs.is_empty() => Ok(done),
            _ => Err(Halt::Failed(ClientError::Overloaded)),
        }
    }

    /// Returns whether the programs have lacked no key or page.
    pub(super) fn is_complete(&self, done: &Evaluation) -> bool {
        !done.draft.is_incomplete() || self.task.has(Mutant::IncompleteEvaluationCommits)
    }

    /// Adds the keys that an evaluation has taken for absent to its draft. Returns whether it was right.
    pub(super) fn add_absent_keys(&self, draft: &mut Draft, keys: Vec<Bytes>) -> bool {
        keys.into_iter().all(|key| {
            let stored = self.reads.stored(&key).expect("it has been read");
            draft.add_stored(key, stored.clone())
                && (!stored.is_live || self.task.has(Mutant::WrongAbsenceKept))
        })
    }

    /// Reads the pages that an evaluation has lacked, unless the programs then exceed their limits. Pages are not
    /// confirmed: their programs recognize a wrong version.
    pub(super) async fn read_pages(
        &mut self,
        missing: impl IntoIterator<Item = Bytes>,
        pages: &mut Reads,
    ) -> Result<(), Halt> {
        let value = KeyUse {
            need: Need::Value,
            writes: false,
        };
        pages.extend(missing.into_iter().map(|it| (it, value)).collect());
        if pages.len() > self.limits().pages {
            return Err(Halt::Failed(InvalidTransaction::ValuesTooLarge.into()));
        }
        pages.read(self.task, pages.unread(), None, self.deadlines.prepare);
        while self.task.has_calls() {
            let (tag, response) = self.next_response().await?;
            pages.on_response(self.task, tag, response);
            if pages.bytes() > self.limits().page_read_bytes {
                return Err(Halt::Failed(InvalidTransaction::ValuesTooLarge.into()));
            }
        }
        Ok(())
    }
}
