//! Ends a group: answers its members, or starts them again apart.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::commit::{Method, commit, failed, not_applied};
use super::group::{Ending, Group, Halt};
use super::task::TaskCx;
use super::work::{Batch, Cause};
use crate::conflict::register::{FailureCause, TxnFailure};
use crate::io::client::{ClientError, ClientReply};
use crate::io::transaction::{TxnEvent, TxnOutcome};
use crate::types::time::MS;

/// A member whose deadline is at most this many microseconds after that of its group does not try again.
const DEADLINE_SLACK: u64 = 100 * MS;

/// Answers the first members, and returns the others.
pub(super) fn succeed(mut group: Group<'_>, replies: Vec<ClientReply>, success: TxnEvent) -> Batch {
    assert!(
        !replies.is_empty() || group.jobs.is_empty(),
        "each round answers a member"
    );
    group.release();
    for (job, reply) in group.jobs.drain(..replies.len()).zip(replies) {
        let event = match reply {
            ClientReply::Transacted(TxnOutcome::Failed { .. }) | ClientReply::Failed(_) => {
                TxnEvent::Aborted { cause: "condition" }
            }
            _ => success,
        };
        group.task.respond(job.member, event, reply);
    }
    group.jobs.into()
}

/// Ends a group that has halted. Under an idempotency key the primary is asked first, because an earlier request may
/// have committed.
pub(super) async fn fail(group: &mut Group<'_>, halt: Halt) {
    group.task.cancel_calls();
    group.release();
    let ending = match (halt, group.keyed_transaction()) {
        (Halt::Ended(ending), _) => Ok(*ending),
        (Halt::Failed(error), None) => Ok(not_applied(error)),
        (Halt::Failed(error), Some(it)) => commit(group, &it, Method::LookUp(error)).await,
        (Halt::TooLarge(tag), None) => Ok(failed(too_large(group, tag))),
        (Halt::TooLarge(tag), Some(it)) => {
            commit(group, &it, Method::Record(too_large(group, tag))).await
        }
        (halt, _) => Err(halt),
    };
    match ending {
        Ok(ending) => end(group, &ending),
        Err(Halt::Withdrawn) => withdraw(group),
        Err(_) => unreachable!("a writer retries after a conflict"),
    }
}

/// Starts members as a new group.
pub(super) fn restart(task: &TaskCx, batch: Batch) {
    if !batch.jobs.is_empty() {
        task.with(|_, task| task.actions.groups.push(batch));
    }
}

fn too_large(group: &Group<'_>, tag: usize) -> TxnFailure {
    let (key, only) = (group.reads.key(tag), group.only_transaction());
    let index = only.and_then(|it| it.ops.iter().position(|op| op.key == key));
    TxnFailure {
        index: index.unwrap_or(0) as u16,
        cause: FailureCause::TooLarge,
    }
}

/// Answers the withdrawn members. The others start again without them.
fn withdraw(group: &mut Group<'_>) {
    let (task, cause, maybe_applied) = (group.task, "withdrawn", false);
    for job in group.jobs.extract_if(.., |job| job.is_withdrawn) {
        let reply = ClientReply::Failed(ClientError::Contended { maybe_applied });
        task.respond(job.member, TxnEvent::Aborted { cause }, reply);
    }
    restart(task, std::mem::take(&mut group.jobs).into());
}

/// Passes a failure to the members whose own it may be. The others run again.
fn end(group: &mut Group<'_>, (event, reply): &Ending) {
    let (task, end) = (group.task, group.deadlines.end.plus(DEADLINE_SLACK));
    let is_unknown = matches!(reply, ClientReply::Failed(error) if error.may_have_applied());
    let is_final = is_unknown || group.jobs.len() == 1;
    let failed_key = task.with(|_, task| task.calls.failed_key.take());
    let (mut affected, mut others) = (Vec::new(), Vec::new());
    for job in group.jobs.drain(..) {
        let uses = |failed: &Bytes| job.work.uses().any(|(key, _)| key == failed);
        let is_affected = failed_key.as_ref().map(uses);
        let has_no_time =
            is_affected == Some(true) && group.cause == Cause::FailedKey && job.deadline <= end;
        match is_affected {
            _ if is_final || has_no_time => task.respond(job.member, *event, reply.clone()),
            Some(true) => affected.push(job),
            Some(false) => others.push(job),
            None => task.with(|_, task| task.actions.members.push((job.member, None))),
        }
    }
    // The others go first, so that they do not wait for the holds of those that may be stuck.
    let all = others.iter().chain(&affected);
    let mut priorities: BTreeSet<_> = all.filter_map(|job| job.priority).collect();
    for job in others.iter_mut().chain(&mut affected) {
        job.priority = priorities.pop_first();
    }
    restart(task, others.into());
    let mut stuck = Batch::from(affected);
    stuck.cause = Cause::FailedKey;
    restart(task, stuck);
}
