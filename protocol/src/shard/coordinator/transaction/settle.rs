//! Finishes an attempt, on behalf of its coordinator or in its place: learns the decision from the primary,
//! resolves intents, and removes the commit record. Any number of nodes may do so at once.
//!
//! Invariant: a commit record is removed only after every Resolve is chosen.

use bytes::Bytes;
use torc_ring::Feature;

use super::{CallResult, Response, SETTLE_TIMEOUT, TaskCx};
use crate::conflict::register::{Attempt, Decision, TxnReply, TxnRequest, UpdateId};
use crate::mutant::Mutant;
use crate::types::hlc::Hlc;
use crate::types::time::MS;
use crate::wire::register::ProposerRequest;

/// The time that each key adds to the timeout of the Resolves, in microseconds.
const TIME_PER_KEY: u64 = 2 * MS;
/// A call is forwarded, prepared and accepted.
const CALL_ROUND_TRIPS: u64 = 3;

/// Whether to abort an attempt that is undecided.
#[derive(Clone, Copy, Debug)]
pub(in crate::shard::coordinator) enum Abort {
    Never,
    /// Unless its coordinator renews a lease with this priority.
    IfIdle(Hlc),
    Always,
}

/// What a primary says about an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::shard::coordinator) enum Verdict {
    Committed,
    /// It was aborted, or all its intents are resolved. Either way, an intent that remains may be dropped.
    Ended,
    Undecided,
    /// It is undecided, but reads must not pass its intents.
    Validating,
    /// The waiting update itself is aborted.
    Withdrawn,
}

#[derive(Clone, Copy, Debug)]
enum Phase {
    Asking(Abort),
    Resolving { commit: bool },
    Forgetting,
    Withdrawing,
}

#[derive(Debug)]
pub(in crate::shard::coordinator) struct Settle {
    id: UpdateId,
    primary: Bytes,
    /// The keys to resolve.
    keys: Vec<Bytes>,
    /// After a commit, it resolves all keys and removes the commit record.
    forgets: bool,
    phase: Phase,
    in_flight: usize,
}

impl Settle {
    /// Settles what an attempt holds in one key. The commit record stays for the attempt's coordinator, which
    /// may still need its results, unless the record itself is in the way.
    pub(in crate::shard::coordinator) fn intent(
        holder: &Attempt,
        key: &Bytes,
        abort: Abort,
    ) -> Self {
        Self {
            forgets: holder.primary == *key,
            phase: Phase::Asking(abort),
            ..Self::unknown(holder.id, holder.primary.clone().into(), vec![key.clone()])
        }
    }

    /// Aborts an attempt unless it has committed, and settles it. It may have locked `keys`.
    pub(super) fn unknown(id: UpdateId, primary: Bytes, keys: Vec<Bytes>) -> Self {
        Self {
            id,
            primary,
            keys,
            forgets: true,
            phase: Phase::Asking(Abort::Always),
            in_flight: 0,
        }
    }

    /// Aborts an update or a Decide unless it has been applied. Its waiter gets a verdict only if that succeeds.
    pub(in crate::shard::coordinator) fn withdrawal(id: UpdateId, key: Bytes) -> Self {
        Self {
            phase: Phase::Withdrawing,
            ..Self::unknown(id, key, Vec::new())
        }
    }

    /// Settles an attempt that has committed, or that never will.
    pub(super) fn known(id: UpdateId, primary: Bytes, keys: Vec<Bytes>, commit: bool) -> Self {
        Self {
            phase: Phase::Resolving { commit },
            ..Self::unknown(id, primary, keys)
        }
    }

    /// Returns whether this does all the work of `other`, which settles the same attempt.
    pub(super) fn covers(&self, other: &Self) -> bool {
        (self.forgets || !other.forgets) && other.keys.iter().all(|key| self.keys.contains(key))
    }

    /// Adds the work of `other`, which settles the same attempt. Neither may have started.
    pub(super) fn merge(&mut self, mut other: Self) {
        self.forgets |= other.forgets;
        other.keys.retain(|key| !self.keys.contains(key));
        self.keys.append(&mut other.keys);
    }

    /// Returns the most calls that it can have in flight, as far as it knows the keys.
    pub(super) fn key_count(&self) -> usize {
        self.keys.len().max(1)
    }

    pub(super) fn start(&mut self, task: &mut TaskCx<'_, '_>) {
        let timeout = SETTLE_TIMEOUT + CALL_ROUND_TRIPS * task.cx.latency.longest_round_trip();
        let (id, deadline) = (self.id, task.cx.now.mono.plus(timeout));
        let request = match self.phase {
            Phase::Asking(abort) => match abort {
                _ if task.cx.topo.has(Mutant::NobodyAborts) => TxnRequest::Status(id).into(),
                Abort::Never => TxnRequest::Status(id).into(),
                Abort::IfIdle(priority) if task.cx.topo.supports(Feature::BusyKeys) => {
                    ProposerRequest::AbortIfIdle(id, priority)
                }
                Abort::IfIdle(_) | Abort::Always => TxnRequest::Abort(id).into(),
            },
            Phase::Forgetting => TxnRequest::Forget(id).into(),
            Phase::Withdrawing => TxnRequest::Abort(id).into(),
            Phase::Resolving { commit } => {
                let deadline = deadline.plus(TIME_PER_KEY * self.keys.len() as u64);
                self.in_flight = self.keys.len();
                for key in &self.keys {
                    task.call(0, key, TxnRequest::Resolve { id, commit }, deadline);
                }
                if self.keys.is_empty() || (commit && task.cx.topo.has(Mutant::ForgetBeforeResolve))
                {
                    self.on_resolved(task, commit);
                }
                return;
            }
        };
        self.in_flight += 1;
        task.call(0, &self.primary, request, deadline);
    }

    pub(super) fn on_result(&mut self, task: &mut TaskCx<'_, '_>, result: CallResult) {
        self.in_flight -= 1;
        match self.phase {
            Phase::Asking(_) => self.on_status(task, result),
            Phase::Resolving { commit } => {
                self.forgets &= matches!(result, Ok(Response::Reply(TxnReply::Removed { .. }, _)));
                if self.in_flight == 0 {
                    self.on_resolved(task, commit);
                }
            }
            Phase::Forgetting => task.actions.is_done = self.in_flight == 0,
            Phase::Withdrawing => {
                if let Ok(Response::Reply(TxnReply::Ended(Some(Decision::Aborted)), _)) = result {
                    task.actions.verdict = Some(Some(Verdict::Withdrawn));
                }
                task.actions.is_done = true;
            }
        }
    }

    fn on_status(&mut self, task: &mut TaskCx<'_, '_>, result: CallResult) {
        let verdict = match result {
            Ok(Response::Reply(TxnReply::Committed { locked, .. }, _)) => {
                if self.forgets {
                    self.keys = locked.into_iter().map(Bytes::from).collect();
                }
                Some(Verdict::Committed)
            }
            Ok(Response::Reply(TxnReply::Ended(_), _)) => Some(Verdict::Ended),
            Ok(Response::Reply(TxnReply::Undecided, _)) => Some(Verdict::Undecided),
            Ok(Response::Reply(TxnReply::Validating, _)) => Some(Verdict::Validating),
            _ => None,
        };
        task.actions.verdict = Some(verdict);
        if matches!(
            verdict,
            None | Some(Verdict::Undecided | Verdict::Validating)
        ) {
            task.actions.is_done = true;
            return;
        }
        let commit = verdict == Some(Verdict::Committed);
        self.phase = Phase::Resolving { commit };
        self.start(task);
    }

    fn on_resolved(&mut self, task: &mut TaskCx<'_, '_>, commit: bool) {
        if commit && self.forgets {
            self.phase = Phase::Forgetting;
            self.start(task);
        } else {
            task.actions.is_done = self.in_flight == 0;
        }
    }
}
