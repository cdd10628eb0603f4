//! Finishes an attempt, on behalf of its coordinator or in its place: learns the decision from the primary,
//! resolves intents, and removes the commit record. Any number of nodes may do so at once.
//!
//! Invariant: a commit record is removed only after every Resolve is chosen.

use bytes::Bytes;
use torc_ring::Feature;

use super::task::{TaskCx, Wake};
use crate::conflict::register::{Decision, TxnReply, TxnRequest};
use crate::mutant::Mutant;
use crate::shard::coordinator::register::Response;
use crate::shard::coordinator::register::intent::{Abort, Settle, Start, Verdict};
use crate::types::time::{MS, Mono, SECOND};
use crate::wire::message::OpId;
use crate::wire::register::ProposerRequest;

/// Timeout of a call that no client waits for, in microseconds. Replicas settle whatever it leaves.
const SETTLE_TIMEOUT: u64 = 2 * SECOND;
/// The time that each key adds to the timeout of the Resolves, in microseconds.
const TIME_PER_KEY: u64 = 2 * MS;
/// A call is forwarded, prepared and accepted.
const CALL_ROUND_TRIPS: u64 = 3;

/// Settles the task's attempt. `waiter` is a blocked operation that gets the primary's verdict.
pub(crate) async fn run(task: TaskCx, waiter: Option<OpId>) {
    let (id, primary, start) = with_settle(&task, |it| (it.id, it.primary.clone(), it.start));
    let call_primary = |request: ProposerRequest| task.call(0, &primary, request, deadline(&task));
    let tell = |verdict| task.with(|_, it| it.actions.verdict = waiter.zip(Some(verdict)));
    let has_committed = || task.with(|_, it| it.shared.wide_commits.contains(id.version));
    let commit = match start {
        Start::Resolve { commit } => commit,
        Start::Withdraw => {
            call_primary(TxnRequest::Abort(id).into());
            return tell(Some(match next_reply(&task).await {
                Some(TxnReply::Ended(Some(Decision::Aborted))) => Verdict::Withdrawn,
                Some(_) => Verdict::NotWithdrawn,
                None => Verdict::AbortFailed,
            }));
        }
        Start::Ask(_)
            if waiter.is_some() && !with_settle(&task, |it| it.forgets) && has_committed() =>
        {
            tell(Some(Verdict::Committed));
            true
        }
        Start::Ask(abort) => {
            call_primary(match abort {
                _ if task.has(Mutant::NobodyAborts) => TxnRequest::Status(id).into(),
                Abort::Never => TxnRequest::Status(id).into(),
                Abort::IfIdle(priority) if task.supports(Feature::BusyKeys) => {
                    ProposerRequest::AbortIfIdle(id, priority)
                }
                Abort::IfIdle(_) | Abort::Always => TxnRequest::Abort(id).into(),
            });
            let verdict = match next_reply(&task).await {
                Some(TxnReply::Committed { locked, .. }) => {
                    task.with(|_, it| it.shared.wide_commits.add(id.version, locked.len()));
                    with_settle(&task, |it| {
                        if it.forgets {
                            it.keys = locked.into_iter().map(Bytes::from).collect();
                        }
                    });
                    Verdict::Committed
                }
                Some(TxnReply::Ended(_)) => Verdict::Ended,
                Some(TxnReply::Undecided) => return tell(Some(Verdict::Undecided)),
                Some(TxnReply::Validating) => return tell(Some(Verdict::Validating)),
                _ => return tell(None),
            };
            tell(Some(verdict));
            verdict == Verdict::Committed
        }
    };

    let keys = with_settle(&task, |it| it.keys.clone());
    let resolve_by = deadline(&task).plus(TIME_PER_KEY * keys.len() as u64);
    for key in keys {
        let request = if commit && with_settle(&task, |it| it.awaited.contains(&key)) {
            ProposerRequest::ResolveWithNext(id)
        } else {
            TxnRequest::Resolve { id, commit }.into()
        };
        task.call(0, &key, request, resolve_by);
    }
    while task.has_calls() && !task.has(Mutant::ForgetBeforeResolve) {
        let is_resolved = matches!(next_reply(&task).await, Some(TxnReply::Removed { .. }));
        with_settle(&task, |it| it.forgets &= is_resolved);
    }

    if commit && with_settle(&task, |it| it.forgets) {
        call_primary(TxnRequest::Forget(id).into());
    }
    while task.has_calls() {
        next_reply(&task).await;
    }
}

/// The request stays in the task, where recovery sees which work is under way.
fn with_settle<T>(task: &TaskCx, function: impl FnOnce(&mut Settle) -> T) -> T {
    task.with(|_, task| function(task.settling.as_mut().expect("the task settles")))
}

fn deadline(task: &TaskCx) -> Mono {
    let round_trip = task.with(|cx, _| cx.latency.longest_round_trip());
    task.now()
        .plus(SETTLE_TIMEOUT + CALL_ROUND_TRIPS * round_trip)
}

/// Waits for a call to end. Returns `None` if it has failed.
async fn next_reply(task: &TaskCx) -> Option<TxnReply> {
    match task.next().await {
        Wake::Call(_, Ok(Response::Reply(reply, _))) => Some(reply),
        _ => None,
    }
}
