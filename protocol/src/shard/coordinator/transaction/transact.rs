//! Coordinates a client's transaction: locks the other keys, commits on the primary, and retries after a conflict.
//!
//! Invariant: once a Decide is sent, intents are dropped and the client is told of a failure only on the
//! primary's answer. Without one, the outcome is reported as unknown.

use bytes::Bytes;
use torc_ring::NodeId;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::keys::Keys;
use super::snapshot::{Progress, Snapshot};
use super::{CallResult, Response, Settle, TaskCx, backoff};
use crate::conflict::register::{
    Attempt, Decide, Decision, TxnFailure, TxnReply, TxnRequest, UpdateId, fingerprint,
};
use crate::io::client::{ClientError, ClientReply};
use crate::io::transaction::{Transaction, TxnEvent, TxnOutcome};
use crate::mutant::Mutant;
use crate::shard::effects::Notice;
use crate::types::hlc::Hlc;
use crate::types::time::{MS, Mono};
use crate::types::version::Version;

/// The most time that is kept for learning the outcome of a Decide without a reply, in microseconds.
const ABORT_TIME_MAX: u64 = 500 * MS;

#[derive(Debug)]
enum Phase {
    Reading(Snapshot),
    /// Waits for the timer to start the next attempt.
    Backoff,
    Locking {
        missing: usize,
    },
    Deciding,
    /// The Decide failed with this error. An Abort finds out whether it took effect.
    Aborting(ClientError),
    /// The primary no longer knows the attempt. An intent that is still there shows that it never committed.
    Probing {
        missing: usize,
    },
}

#[derive(Debug)]
pub(super) struct Transact {
    keys: Keys,
    is_read_only: bool,
    idempotency: Option<(u64, u32)>,
    /// The deadline of Locks and Decides.
    work_deadline: Mono,
    /// That of the first attempt.
    priority: Option<Hlc>,
    pauses: u32,
    /// It has waited for another transaction, or was aborted by one.
    has_conflicted: bool,
    attempt: Option<Attempt>,
    /// The bucket was read-only when the attempt began. Its Decide is empty, and only asks for an earlier outcome.
    lacks_locks: bool,
    /// The key whose Lock failed in this attempt.
    unlocked: Option<Bytes>,
    phase: Phase,
}

impl Transact {
    pub(super) fn new(transaction: &Transaction, now: Mono, deadline: Mono) -> Self {
        let is_read_only = transaction.is_read_only();
        let ops = transaction.ops.iter().map(|op| (&op.key[..], &op.action));
        let idempotency_key = transaction.idempotency_key.filter(|_| !is_read_only);
        let time = deadline.since(now);
        Self {
            keys: Keys::new(transaction),
            is_read_only,
            idempotency: idempotency_key.map(|key| (key, fingerprint(ops))),
            work_deadline: now.plus(time - ABORT_TIME_MAX.min(time / 5)),
            priority: None,
            pauses: 0,
            has_conflicted: false,
            attempt: None,
            lacks_locks: false,
            unlocked: None,
            phase: Phase::Backoff,
        }
    }

    pub(super) fn open_attempt(&self) -> Option<Hlc> {
        self.attempt.as_ref().map(|attempt| attempt.id.version.hlc)
    }

    fn attempt(&self) -> &Attempt {
        self.attempt.as_ref().expect("this phase has an attempt")
    }

    pub(super) fn start(&mut self, task: &mut TaskCx<'_, '_>) {
        if self.is_read_only {
            self.phase = Phase::Reading(Snapshot::start(task, &self.keys));
        } else {
            self.begin_attempt(task);
        }
    }

    /// Every call ends by the client's deadline, so only a backoff needs the timer.
    pub(super) fn on_timer(&mut self, task: &mut TaskCx<'_, '_>) {
        if matches!(self.phase, Phase::Backoff) {
            self.begin_attempt(task);
        }
    }

    fn begin_attempt(&mut self, task: &mut TaskCx<'_, '_>) {
        if let Err(error) = self.check_startable(task) {
            return report_error(task, error);
        }
        let cx = &mut *task.cx;
        let Ok(hlc) = cx.fx.clock.mint(cx.now.wall) else {
            cx.fx.notify(Notice::ClockBoundNeeded);
            return self.pause(task);
        };
        task.open_attempts.insert(hlc);
        // Receipts are dropped per coordinator, and each shard knows only its own open attempts.
        let shard = cx.topo.settings.index * u8::from(!cx.topo.has(Mutant::ShardsShareIds));
        let node = NodeId(xxh3_64_with_seed(&[shard], cx.topo.node().0));
        let attempt = Attempt {
            id: UpdateId {
                version: Version { hlc, node },
                oldest_open: task.open_attempts.first().copied().unwrap_or(hlc),
            },
            priority: *self.priority.get_or_insert(hlc),
            primary: self.keys.primary().key.to_vec(),
        };
        // New intents would keep a change to read-only from completing.
        self.lacks_locks = !self.is_read_only && cx.topo.is_read_only(task.header.bucket);
        let groups = self
            .keys
            .groups
            .iter()
            .enumerate()
            .filter(|_| !self.lacks_locks);
        for (tag, group) in groups.skip(self.keys.first_locked()) {
            let lock = TxnRequest::Lock(attempt.clone(), group.ops.clone());
            task.call(tag, &group.key, Some(lock), self.work_deadline);
        }
        (self.attempt, self.unlocked) = (Some(attempt), None);
        self.keys.take_results();
        match task.actions.calls.len() {
            0 => self.decide(task, None),
            missing => self.phase = Phase::Locking { missing },
        }
    }

    /// Checks that an attempt could commit, so that it does not lock keys in vain.
    fn check_startable(&self, task: &TaskCx<'_, '_>) -> Result<(), ClientError> {
        let cx = &*task.cx;
        if cx.now.mono >= self.work_deadline {
            let maybe_applied = false;
            let contended = self
                .priority
                .map(|_| ClientError::Contended { maybe_applied });
            return Err(contended.unwrap_or(ClientError::Overloaded));
        }
        if !cx.topo.clock_fit {
            return Err(ClientError::ClockDrift);
        }
        self.keys.groups.iter().try_for_each(|group| {
            let key = cx.record_key(task.header.bucket, group.key.clone());
            cx.check_available(&cx.acceptors(&key), &[])
        })
    }

    fn pause(&mut self, task: &mut TaskCx<'_, '_>) {
        // A longer pause would cost an old transaction the advantage of its priority.
        let pause = backoff(task.header.request.op, self.pauses.min(4));
        let at = task.cx.now.mono.plus(pause).min(self.work_deadline);
        (self.phase, self.pauses) = (Phase::Backoff, self.pauses + 1);
        task.header.arm(task.cx, at);
    }

    pub(super) fn on_result(&mut self, task: &mut TaskCx<'_, '_>, tag: usize, result: CallResult) {
        self.has_conflicted |= matches!(result, Ok(Response::Reply(_, true)));
        // After a conflict, a call may start with too little time left.
        let is_late = self.has_conflicted && task.cx.now.mono >= self.work_deadline;
        let result = result.map_err(|error| match error {
            ClientError::Quorum { maybe_applied, .. } if is_late => {
                ClientError::Contended { maybe_applied }
            }
            error => error,
        });
        let is_deciding = matches!(self.phase, Phase::Deciding);
        match (&mut self.phase, result) {
            (Phase::Reading(snapshot), Ok(Response::Value(record, absence))) => {
                match snapshot.on_read(task, &mut self.keys, tag, record.as_ref(), absence) {
                    Progress::Pending => {}
                    Progress::Complete => self.succeed(task),
                    Progress::Failed(failure) => report_failure(task, failure),
                    Progress::Changed => {
                        task.actions.cancels_calls = true;
                        self.begin_attempt(task);
                    }
                }
            }
            (Phase::Reading(_), Err(error)) => report_error(task, error),
            (Phase::Locking { missing }, Ok(Response::Reply(TxnReply::Locked(results), _))) => {
                *missing -= 1;
                match self.keys.add_results(tag, results) {
                    Ok(()) if *missing == 0 => self.decide(task, None),
                    Ok(()) => {}
                    Err(failure) => self.on_lock_failed(task, failure),
                }
            }
            (Phase::Locking { .. }, Ok(Response::Reply(TxnReply::LockFailed(failure), _))) => {
                self.unlocked = Some(self.keys.groups[tag].key.clone());
                self.on_lock_failed(task, failure);
            }
            (Phase::Locking { .. }, Ok(_)) => {
                self.release(task, 0);
                self.retry(task);
            }
            (Phase::Locking { .. } | Phase::Deciding, Err(error))
                if !(is_deciding && error.may_have_applied()) =>
            {
                self.release(task, 0);
                report_error(task, error);
            }
            (Phase::Deciding | Phase::Aborting(_), Ok(Response::Reply(reply, _))) => {
                self.on_decided(task, reply);
            }
            (Phase::Deciding, Err(error)) if !task.cx.topo.has(Mutant::TimeoutReleases) => {
                self.phase = Phase::Aborting(error);
                let abort = Some(TxnRequest::Abort(self.attempt().id));
                task.call(
                    0,
                    &self.keys.primary().key,
                    abort,
                    task.header.request.deadline,
                );
            }
            (Phase::Deciding, Err(_)) => {
                self.release(task, 1);
                self.report_unknown(task);
            }
            (Phase::Probing { .. }, Ok(Response::Reply(TxnReply::Removed { found: true }, _))) => {
                self.release(task, 1);
                self.retry(task);
            }
            (Phase::Probing { missing }, _) if *missing > 1 => *missing -= 1,
            _ => self.report_unknown(task),
        }
    }

    fn on_lock_failed(&mut self, task: &mut TaskCx<'_, '_>, failure: TxnFailure) {
        // An earlier request with the idempotency key may be the very reason for the failure.
        if self.idempotency.is_some() && !task.cx.topo.has(Mutant::FailureSkipsPrimary) {
            return self.decide(task, Some(failure));
        }
        self.release(task, 0);
        report_failure(task, failure);
    }

    fn decide(&mut self, task: &mut TaskCx<'_, '_>, failure: Option<TxnFailure>) {
        let primary = self.keys.primary();
        let mut decide = Decide {
            attempt: self.attempt().clone(),
            ops: Vec::new(),
            locked: Vec::new(),
            writes: !self.is_read_only,
            failure,
            idempotency: self.idempotency,
        };
        if failure.is_none() && !self.lacks_locks {
            let others = self.keys.groups[1..].iter();
            decide.locked = others.map(|group| group.key.to_vec()).collect();
            if self.keys.first_locked() > 0 {
                decide.ops.clone_from(&primary.ops);
            }
        }
        (task.actions.cancels_calls, self.phase) = (true, Phase::Deciding);
        let request = Some(TxnRequest::Decide(decide));
        task.call(0, &primary.key, request, self.work_deadline);
    }

    fn on_decided(&mut self, task: &mut TaskCx<'_, '_>, reply: TxnReply) {
        let (id, others) = (self.attempt().id, self.keys.starting_at(1));
        let decision = match reply {
            TxnReply::Committed { results, .. } => {
                let primary = self.keys.primary().key.clone();
                task.actions.settle = Some(Settle::known(id, primary, others, true));
                let added = self.keys.add_results(0, results);
                return match added {
                    Ok(()) => self.succeed(task),
                    Err(_) => self.report_unknown(task),
                };
            }
            TxnReply::Ended(Some(decision)) => decision,
            TxnReply::Ended(None) if task.cx.topo.has(Mutant::RetryWhenTooOld) => Decision::Aborted,
            TxnReply::Ended(None) if !others.is_empty() => {
                let (missing, commit) = (others.len(), false);
                self.phase = Phase::Probing { missing };
                for key in &others {
                    let request = Some(TxnRequest::Resolve { id, commit });
                    task.call(0, key, request, task.header.request.deadline);
                }
                return;
            }
            _ => return self.report_unknown(task),
        };
        if decision != Decision::Committed {
            self.release(task, 1);
        }
        let cause = "idempotency_key";
        let (event, outcome) = match (decision, &self.phase) {
            // Another node has settled it already.
            (Decision::Committed, _) => return self.succeed(task),
            (Decision::Aborted, &Phase::Aborting(error)) => return report_error(task, error),
            (Decision::ReadOnly, _) => return report_error(task, ClientError::ReadOnly),
            (Decision::Aborted, _) => return self.retry(task),
            (Decision::Failed(failure), _) => return report_failure(task, failure),
            (Decision::Replayed(None), _) => (TxnEvent::Replayed, TxnOutcome::Replayed),
            (Decision::Replayed(Some(failure)), _) => {
                let replayed = true;
                (TxnEvent::Replayed, TxnOutcome::Failed { failure, replayed })
            }
            (Decision::KeyReused, _) => (TxnEvent::Aborted { cause }, TxnOutcome::KeyReused),
            (Decision::TooManyKeys, _) => (TxnEvent::Aborted { cause }, TxnOutcome::TooManyKeys),
        };
        respond(task, event, ClientReply::Transacted(outcome));
    }

    /// Ends an attempt that cannot commit, and drops its intents in the keys from index `first` on.
    fn release(&mut self, task: &mut TaskCx<'_, '_>, first: usize) {
        let Some(attempt) = self.attempt.take() else {
            return;
        };
        task.open_attempts.remove(&attempt.id.version.hlc);
        let mut keys = self.keys.starting_at(first.max(self.keys.first_locked()));
        keys.retain(|key| !self.lacks_locks && Some(key) != self.unlocked.as_ref());
        task.actions.cancels_calls = true;
        task.actions.settle = Some(Settle::known(
            attempt.id,
            attempt.primary.into(),
            keys,
            false,
        ));
    }

    fn retry(&mut self, task: &mut TaskCx<'_, '_>) {
        task.event(TxnEvent::Aborted { cause: "conflict" });
        self.has_conflicted = true;
        self.pause(task);
    }

    fn succeed(&mut self, task: &mut TaskCx<'_, '_>) {
        // The primary's results are gone if another node has removed the commit record.
        let Some(results) = self.keys.take_results() else {
            return self.report_unknown(task);
        };
        let event = if self.is_read_only {
            let locked = self.attempt.is_some();
            TxnEvent::Snapshot { locked }
        } else {
            TxnEvent::Committed
        };
        respond(
            task,
            event,
            ClientReply::Transacted(TxnOutcome::Committed(results)),
        );
    }

    /// Gives up without the primary's answer, and leaves the attempt to a task that keeps asking.
    fn report_unknown(&self, task: &mut TaskCx<'_, '_>) {
        if let Some(attempt) = self
            .attempt
            .as_ref()
            .filter(|_| task.actions.settle.is_none())
        {
            let (primary, others) = (self.keys.primary().key.clone(), self.keys.starting_at(1));
            task.actions.settle = Some(Settle::unknown(attempt.id, primary, others));
        }
        let maybe_applied = !self.is_read_only;
        let cause = match self.phase {
            Phase::Aborting(error) => with_effect(error, maybe_applied),
            _ => None,
        };
        let error = cause.unwrap_or(ClientError::Quorum {
            required: 1,
            received: 0,
            maybe_applied,
        });
        respond(task, TxnEvent::Unknown, ClientReply::Failed(error));
    }
}

fn report_failure(task: &mut TaskCx<'_, '_>, failure: TxnFailure) {
    let (cause, replayed) = ("condition", false);
    let outcome = TxnOutcome::Failed { failure, replayed };
    respond(
        task,
        TxnEvent::Aborted { cause },
        ClientReply::Transacted(outcome),
    );
}

/// Reports an error after which nothing was written.
fn report_error(task: &mut TaskCx<'_, '_>, error: ClientError) {
    let cause = match error {
        ClientError::Contended { .. } => "timeout",
        _ => "unavailable",
    };
    let error = with_effect(error, false).unwrap_or(error);
    respond(
        task,
        TxnEvent::Aborted { cause },
        ClientReply::Failed(error),
    );
}

fn respond(task: &mut TaskCx<'_, '_>, event: TxnEvent, reply: ClientReply) {
    task.event(event);
    task.header.answer(task.cx, 0, reply);
    task.actions.is_done = true;
}

/// Returns a call's error as that of the whole transaction; `None` for one that never leaves an effect.
fn with_effect(mut error: ClientError, may_have_applied: bool) -> Option<ClientError> {
    let (ClientError::Quorum { maybe_applied, .. }
    | ClientError::DiskFull { maybe_applied, .. }
    | ClientError::Contended { maybe_applied }) = &mut error
    else {
        return None;
    };
    *maybe_applied = may_have_applied;
    Some(error)
}
