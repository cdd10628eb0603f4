//! Takes withdrawn members out of a group. The others start again without them.
//!
//! Invariant: no member is taken out while a Decide may still commit.

use std::collections::BTreeSet;

use super::Group;
use crate::io::client::{ClientError, ClientReply};
use crate::io::transaction::TxnEvent;
use crate::mutant::Mutant;
use crate::shard::coordinator::transaction::TaskCx;
use crate::wire::message::OpId;

impl Group {
    pub(in crate::shard::coordinator::transaction) fn withdraw(
        &mut self,
        task: &mut TaskCx<'_, '_>,
        members: &BTreeSet<OpId>,
    ) {
        let mut has_any = false;
        for job in &mut self.jobs {
            if members.contains(&job.member) {
                (job.is_withdrawn, has_any) = (true, true);
            }
        }
        let ignores_decide = task.cx.topo.has(Mutant::WithdrawalIgnoresDecide);
        match &self.commit {
            _ if !has_any => {}
            Some(commit) if !commit.is_preparing() && !ignores_decide => commit.abort(task),
            _ => _ = self.end_if_withdrawn(task),
        }
    }

    /// Ends the group if a member is withdrawn, and returns whether it did. It must have no open Decide.
    pub(super) fn end_if_withdrawn(&mut self, task: &mut TaskCx<'_, '_>) -> bool {
        if !self.jobs.iter().any(|job| job.is_withdrawn) {
            return false;
        }
        self.cancel(task);
        self.release(task);
        for job in self.jobs.extract_if(.., |job| job.is_withdrawn) {
            let (cause, maybe_applied) = ("withdrawn", false);
            let reply = ClientReply::Failed(ClientError::Contended { maybe_applied });
            task.event(TxnEvent::Aborted { cause });
            task.actions.members.push((job.member, Some(reply)));
        }
        if !self.jobs.is_empty() {
            let others = Self::new(std::mem::take(&mut self.jobs));
            task.actions.groups.push(others);
        }
        task.actions.is_done = true;
        true
    }
}
