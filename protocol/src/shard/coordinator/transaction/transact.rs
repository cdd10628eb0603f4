//! Coordinates a client's transaction: locks the other keys, commits on the primary, and retries after a conflict.
//!
//! Invariant: once a Decide is sent, intents are dropped and the client is told of a failure only on the
//! primary's answer. Without one, the outcome is reported as unknown. Under an idempotency key, only the primary
//! can tell that nothing was written, because an earlier request may have committed.

use std::collections::BTreeSet;

use bytes::Bytes;
use torc_ring::{Feature, NodeId};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::keys::{Keys, TtlOrigin};
use super::snapshot::{Progress, Snapshot};
use super::{CallResult, Response, Settle, TaskCx, backoff};
use crate::conflict::register::{
    Attempt, Decide, DecideExtras, Decision, Lifetime, TxnFailure, TxnReply, TxnRequest, TxnResult,
    UpdateId, fingerprint,
};
use crate::io::client::{ClientError, ClientReply};
use crate::io::transaction::{Transaction, TxnEvent, TxnOutcome};
use crate::mutant::Mutant;
use crate::shard::effects::Notice;
use crate::types::hlc::Hlc;
use crate::types::time::{MS, Mono};
use crate::types::version::Version;

/// The most time that is kept for learning the outcome of a Decide without a reply, or for a lookup, in microseconds.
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
    /// Deletes the values whose expiry another key has reached, before the next attempt.
    Expiring {
        missing: usize,
    },
    /// Asks the primary for the outcome under the idempotency key. The request fails with this error if it has none.
    LookingUp(ClientError),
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
    ttl_origin: Option<TtlOrigin>,
    /// The last fence that an attempt has met.
    fence: u64,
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
            ttl_origin: None,
            fence: 0,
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
            return self.fail(task, error);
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
        let view = cx.topo.view.as_ref();
        let bucket = view.and_then(|view| view.bucket(task.header.bucket));
        let origin = TtlOrigin {
            // As in `lww` buckets. The HLC is not behind the peers' clocks, so a slow coordinator shortens no TTL.
            now_ms: hlc
                .micros()
                .saturating_sub(cx.topo.clock_offset())
                .div_ceil(MS),
            default_ttl_ms: bucket.and_then(|bucket| bucket.ttl_ms),
            can_keep: cx.topo.supports(Feature::TransactionReplay),
        };
        self.ttl_origin = self.keys.need_origin(origin).then_some(origin);
        let groups = self
            .keys
            .groups
            .iter()
            .enumerate()
            .filter(|_| !self.lacks_locks);
        for (tag, group) in groups.skip(self.keys.first_locked()) {
            let lock = TxnRequest::Lock(attempt.clone(), group.ops_from(self.ttl_origin));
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
            (Phase::Reading(_) | Phase::Expiring { .. }, Err(error)) => self.fail(task, error),
            (Phase::Locking { .. }, Ok(Response::Reply(TxnReply::Locked(results), _))) => {
                self.on_locked(task, tag, results, None);
            }
            (
                Phase::Locking { .. },
                Ok(Response::Reply(TxnReply::LockedWith(results, lifetime), _)),
            ) => {
                self.on_locked(task, tag, results, Some(lifetime));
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
                self.fail(task, error);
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
            (Phase::Probing { missing } | Phase::Expiring { missing }, _) if *missing > 1 => {
                *missing -= 1;
            }
            (Phase::Expiring { .. }, _) => self.retry(task),
            (&mut Phase::LookingUp(error), result) => self.on_looked_up(task, error, result),
            _ => self.report_unknown(task),
        }
    }

    fn on_locked(
        &mut self,
        task: &mut TaskCx<'_, '_>,
        tag: usize,
        results: Vec<TxnResult>,
        lifetime: Option<Lifetime>,
    ) {
        self.keys.groups[tag].lifetime = lifetime;
        if let Err(failure) = self.keys.add_results(tag, results) {
            self.on_lock_failed(task, failure);
        } else if let Phase::Locking {
            missing: missing @ 2..,
        } = &mut self.phase
        {
            *missing -= 1;
        } else if let Some(at) = self.keys.partly_expired() {
            self.release(task, 0);
            self.expire(task, at);
        } else {
            self.decide(task, None);
        }
    }

    /// Expires the remaining keys with the expiry `at`. The primary may be one, since it need not have been locked.
    fn expire(&mut self, task: &mut TaskCx<'_, '_>, at: u64) {
        for (tag, group) in self.keys.groups.iter().enumerate() {
            if tag == 0 || group.lifetime == Some(Lifetime::Expires(at)) {
                let request = Some(TxnRequest::Expire(at));
                task.call(tag, &group.key, request, self.work_deadline);
            }
        }
        let missing = task.actions.calls.len();
        self.phase = Phase::Expiring { missing };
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
                decide.ops = primary.ops_from(self.ttl_origin);
            }
        }
        (task.actions.cancels_calls, self.phase) = (true, Phase::Deciding);
        let mut extras = DecideExtras {
            fence: self.fence,
            ..DecideExtras::default()
        };
        if failure.is_none() {
            extras.lifetimes.extend(self.keys.lifetimes());
            if self.idempotency.is_some() {
                let reverses = task.cx.topo.has(Mutant::KeptResultsMisplaced);
                extras.results = self.keys.kept_results(reverses);
            }
        }
        let request = if task.cx.topo.supports(Feature::TransactionReplay) {
            TxnRequest::DecideWith(decide, extras)
        } else {
            TxnRequest::Decide(decide)
        };
        task.call(0, &primary.key, Some(request), self.work_deadline);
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
            TxnReply::Replayed(_) => {
                self.release(task, 1);
                return self.report_earlier(task, &reply);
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
        let maybe_applied = false;
        match (decision, &self.phase) {
            // Another node has settled it already.
            (Decision::Committed, _) => self.succeed(task),
            (
                Decision::Aborted | Decision::Fenced(_) | Decision::PartlyExpired(_),
                &Phase::Aborting(error),
            ) => self.fail(task, error),
            // The reply to an Abort has no results.
            (Decision::Replayed(None), &Phase::Aborting(error)) if self.can_look_up(task) => {
                self.fail(task, error);
            }
            (Decision::ReadOnly, _) => report_error(task, ClientError::ReadOnly),
            (Decision::Aborted, _) => self.retry(task),
            // A later request with this key has been told that nothing was written.
            (Decision::Fenced(at), _) if self.priority.is_some_and(|began| began.micros() < at) => {
                self.fail(task, ClientError::Contended { maybe_applied });
            }
            (Decision::Fenced(at), _) => {
                self.fence = at;
                self.pause(task);
            }
            (Decision::PartlyExpired(at), _) => self.expire(task, at),
            (Decision::Failed(failure), _) => report_failure(task, failure),
            _ => self.report_earlier(task, &reply),
        }
    }

    /// Reports what the primary has recorded under the idempotency key.
    fn report_earlier(&mut self, task: &mut TaskCx<'_, '_>, reply: &TxnReply) {
        let outcome = match *reply {
            TxnReply::Replayed(ref kept) => TxnOutcome::Replayed(kept.unpack(self.keys.op_count())),
            TxnReply::Ended(Some(Decision::Replayed(None))) => TxnOutcome::Replayed(None),
            TxnReply::Ended(Some(Decision::Replayed(Some(failure)))) => {
                let replayed = true;
                TxnOutcome::Failed { failure, replayed }
            }
            TxnReply::Ended(Some(Decision::KeyReused)) => TxnOutcome::KeyReused,
            TxnReply::Ended(Some(Decision::TooManyKeys)) => TxnOutcome::TooManyKeys,
            _ => return self.report_unknown(task),
        };
        let cause = "idempotency_key";
        let event = match outcome {
            TxnOutcome::KeyReused | TxnOutcome::TooManyKeys => TxnEvent::Aborted { cause },
            _ => TxnEvent::Replayed,
        };
        respond(task, event, ClientReply::Transacted(outcome));
    }

    fn can_look_up(&self, task: &TaskCx<'_, '_>) -> bool {
        self.idempotency.is_some() && task.cx.topo.supports(Feature::TransactionReplay)
    }

    /// Ends a request that has written nothing itself. An earlier one with its idempotency key may have.
    fn fail(&mut self, task: &mut TaskCx<'_, '_>, error: ClientError) {
        let Some((key, fingerprint)) = self.idempotency.filter(|_| self.can_look_up(task)) else {
            return report_error(task, error);
        };
        if task.cx.topo.has(Mutant::RefusalSkipsReceipt) {
            return report_not_written(task, error);
        }
        (task.actions.cancels_calls, self.phase) = (true, Phase::LookingUp(error));
        let request = Some(TxnRequest::LookUp { key, fingerprint });
        let deadline = task.header.request.deadline;
        task.call(0, &self.keys.primary().key, request, deadline);
    }

    fn on_looked_up(&mut self, task: &mut TaskCx<'_, '_>, error: ClientError, result: CallResult) {
        match result {
            Ok(Response::Reply(TxnReply::Ended(Some(Decision::Fenced(_))), _)) => {
                report_not_written(task, error);
            }
            Ok(Response::Reply(reply, _)) => self.report_earlier(task, &reply),
            _ => report_error(task, error),
        }
    }

    /// Ends an attempt that cannot commit, and drops its intents in the keys from index `first` on.
    fn release(&mut self, task: &mut TaskCx<'_, '_>, first: usize) {
        let Some(attempt) = self.attempt.take() else {
            return;
        };
        task.open_attempts.remove(&attempt.id.version.hlc);
        let mut keys = self.keys.starting_at(first.max(self.keys.first_locked()));
        keys.retain(|key| !self.lacks_locks && Some(key) != self.unlocked.as_ref());
        if matches!(self.phase, Phase::Locking { .. }) {
            let never_locked: BTreeSet<_> = task.calls.waiting_keys().collect();
            keys.retain(|key| !never_locked.contains(key));
        }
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

/// Reports an error after which this request has written nothing.
fn report_error(task: &mut TaskCx<'_, '_>, error: ClientError) {
    let error = with_effect(error, false).unwrap_or(error);
    respond(task, abort_event(error), ClientReply::Failed(error));
}

/// Reports an error after which no request with the idempotency key has written anything.
fn report_not_written(task: &mut TaskCx<'_, '_>, error: ClientError) {
    let outcome = TxnOutcome::NotWritten(with_effect(error, false).unwrap_or(error));
    respond(task, abort_event(error), ClientReply::Transacted(outcome));
}

fn abort_event(error: ClientError) -> TxnEvent {
    let cause = match error {
        ClientError::Contended { .. } => "timeout",
        _ => "unavailable",
    };
    TxnEvent::Aborted { cause }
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
