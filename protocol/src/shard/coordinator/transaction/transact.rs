//! Commits a transaction: locks the other keys, decides on the primary, and retries after a conflict.
//!
//! Invariant: once a Decide is sent, intents are dropped and the client is told of a failure only on the
//! primary's answer. Without one, the outcome is reported as unknown. Under an idempotency key, only the primary
//! can tell that nothing was written, because an earlier request may have committed.

mod outcome;

use std::ops::Range;

use bytes::Bytes;
use torc_ring::{Feature, NodeId};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::keys::{Keys, TtlOrigin};
use super::reads::Reads;
use super::{CallResult, IdSpace, Response, Settle, TaskCx, backoff};
use crate::conflict::register::{
    Attempt, Decide, DecideExtras, Decision, FailureCause, KEPT_RESULTS_MAX, Lifetime, Outcome,
    TxnFailure, TxnReply, TxnRequest, TxnResult, UpdateId, fingerprint,
};
use crate::io::client::{ClientError, ClientReply};
use crate::io::transaction::{NARROW_KEYS_MAX, Transaction, TxnEvent, TxnOutcome};
use crate::mutant::Mutant;
use crate::shard::coordinator::intent::Deadlines;
use crate::shard::effects::Notice;
use crate::types::hlc::Hlc;
use crate::types::time::{MS, Mono};
use crate::types::version::Version;
use crate::wire::register::ProposerRequest;

/// How a transaction commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Method {
    LockAll,
    /// Validates the keys that it only reads. Needs [`Feature::BusyKeys`].
    Validate,
    /// As one update of its only key. It has no results.
    Update,
    /// It has failed already, and only records that under its idempotency key.
    Record(TxnFailure),
}

#[derive(Debug)]
enum Phase {
    /// Waits until this time to start the next attempt.
    Backoff(Mono),
    Locking {
        missing: usize,
        /// The primary is to be locked after these keys.
        then_primary: bool,
    },
    /// All locks are held, and the caller is to read the validated keys again.
    Validating,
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
    method: Method,
    deadlines: Deadlines,
    /// The same for all attempts. The first one sets it, unless the caller has.
    priority: Option<Hlc>,
    pauses: u32,
    /// It has waited for another transaction, or was aborted by one.
    has_conflicted: bool,
    attempt: Option<Attempt>,
    id_space: IdSpace,
    /// The attempt cannot commit, because it has failed or the bucket was read-only when it began. Its Decide is empty.
    lacks_locks: bool,
    /// The key whose Lock failed in this attempt.
    unlocked: Option<Bytes>,
    ttl_origin: Option<TtlOrigin>,
    /// The last fence that an attempt has met.
    fence: u64,
    phase: Phase,
    /// The response, once it has ended.
    outcome: Option<(TxnEvent, ClientReply)>,
}

impl Transact {
    pub(super) fn new(
        transaction: &Transaction,
        method: Method,
        priority: Option<Hlc>,
        deadlines: Deadlines,
    ) -> Self {
        let is_read_only = transaction.is_read_only();
        let ops = transaction.ops.iter().map(|op| (&op.key[..], &op.action));
        let idempotency_key = transaction.idempotency_key.filter(|_| !is_read_only);
        Self {
            keys: Keys::new(transaction, method == Method::Validate),
            is_read_only,
            idempotency: idempotency_key.map(|key| (key, fingerprint(ops))),
            method,
            deadlines,
            priority,
            pauses: 0,
            has_conflicted: false,
            attempt: None,
            id_space: IdSpace::Narrow,
            lacks_locks: false,
            unlocked: None,
            ttl_origin: None,
            fence: 0,
            phase: Phase::Backoff(Mono(0)),
            outcome: None,
        }
    }

    pub(super) fn open_attempt(&self) -> Option<(IdSpace, Hlc)> {
        Some((self.id_space, self.attempt.as_ref()?.id.version.hlc))
    }

    fn attempt(&self) -> &Attempt {
        self.attempt.as_ref().expect("this phase has an attempt")
    }

    pub(super) fn primary(&self) -> &Bytes {
        &self.keys.primary().key
    }

    /// Returns when [`Self::begin_attempt`] is to be called. Every call ends by its deadline, so only a backoff needs a timer.
    pub(super) fn resume_at(&self) -> Option<Mono> {
        match self.phase {
            Phase::Backoff(at) => Some(at),
            _ => None,
        }
    }

    /// Returns the keys to read again, once all locks are held. [`Self::on_validated`] or [`Self::cancel`] must follow.
    pub(super) fn keys_to_validate(&self) -> Option<impl Iterator<Item = &Bytes>> {
        let keys = self.keys.validated.iter().map(|group| &group.key);
        matches!(self.phase, Phase::Validating).then_some(keys)
    }

    /// Returns whether an attempt has ended in a conflict.
    pub(super) fn has_lost(&self) -> bool {
        self.has_conflicted && self.pauses > 0
    }

    /// Returns whether [`Self::cancel`] is still allowed.
    pub(super) fn is_preparing(&self) -> bool {
        matches!(
            self.phase,
            Phase::Backoff(_) | Phase::Locking { .. } | Phase::Validating
        )
    }

    /// Returns the response once it has ended.
    pub(super) fn take_outcome(
        &mut self,
        task: &mut TaskCx<'_, '_>,
    ) -> Option<(TxnEvent, ClientReply)> {
        let outcome = self.outcome.take()?;
        if let Some(attempt) = self.open_attempt() {
            task.open_attempts.remove(&attempt);
        }
        task.actions.cancels_calls = true;
        Some(outcome)
    }

    /// Ends a transaction that has not sent its Decide.
    pub(super) fn cancel(mut self, task: &mut TaskCx<'_, '_>) {
        self.release(task, 0);
    }

    /// Asks the primary to abort an attempt whose Decide is open, as a rival would. The Decide still brings the outcome.
    pub(super) fn abort(&self, task: &mut TaskCx<'_, '_>) {
        if matches!(self.phase, Phase::Deciding) {
            let (id, primary) = (self.attempt().id, self.primary().clone());
            task.actions.settle = Some(Settle::withdrawal(id, primary));
        }
    }

    pub(super) fn begin_attempt(&mut self, task: &mut TaskCx<'_, '_>) {
        if let Err(error) = self.check_startable(task) {
            return self.fail(task, error);
        }
        let cx = &mut *task.cx;
        let Ok(hlc) = cx.fx.clock.mint(cx.now.wall) else {
            cx.fx.notify(Notice::ClockBoundNeeded);
            return self.pause(task);
        };
        let attempt = Attempt {
            id: self.open_id(task, hlc),
            priority: *self.priority.get_or_insert(hlc),
            primary: self.keys.primary().key.to_vec(),
        };
        let cx = &*task.cx;
        // New intents would keep a change to read-only from completing.
        self.lacks_locks = !self.is_read_only && cx.topo.is_read_only(task.header.bucket);
        let origin = TtlOrigin {
            // As in `lww` buckets. The HLC is not behind the peers' clocks, so a slow coordinator shortens no TTL.
            now_ms: hlc
                .micros()
                .saturating_sub(cx.topo.clock_offset())
                .div_ceil(MS),
            default_ttl_ms: task.default_ttl_ms(),
            can_keep: cx.topo.supports(Feature::TransactionReplay),
        };
        self.ttl_origin = self.keys.need_origin(origin).then_some(origin);
        (self.attempt, self.unlocked) = (Some(attempt), None);
        self.keys.take_results();
        let (first, count) = (self.keys.first_locked(), self.keys.groups.len());
        match self.method {
            Method::Record(failure) => {
                self.lacks_locks = true;
                self.decide(task, Some(failure));
            }
            _ if self.lacks_locks => self.decide(task, None),
            Method::Update => self.update(task),
            _ if first == count => self.decide(task, None),
            // Reads wait once the primary is locked, so that must be the last lock.
            Method::Validate if first == 0 && count > 1 => self.lock(task, 1..count, true),
            _ => self.lock(task, first..count, false),
        }
    }

    /// Returns the id of a new attempt. Receipts are dropped per coordinator, and each shard knows only its own attempts.
    fn open_id(&mut self, task: &mut TaskCx<'_, '_>, hlc: Hlc) -> UpdateId {
        let cx = &*task.cx;
        let shard = cx.topo.settings.index * u8::from(!cx.topo.has(Mutant::ShardsShareIds));
        let token = || {
            cx.record_key(task.header.bucket, self.primary().clone())
                .token
        };
        let (space, name) = match self.method {
            Method::Update => (IdSpace::Updates(token()), &[shard, 2][..]),
            _ if self.keys.all().count() > NARROW_KEYS_MAX => (IdSpace::Wide, &[shard, 1][..]),
            _ => (IdSpace::Narrow, &[shard][..]),
        };
        let node = NodeId(xxh3_64_with_seed(name, cx.topo.node().0));
        self.id_space = space;
        task.open_attempts.insert((space, hlc));
        let oldest = task.open_attempts.range((space, Hlc(0))..).next();
        UpdateId {
            version: Version { hlc, node },
            oldest_open: oldest.map_or(hlc, |&(_, oldest)| oldest),
        }
    }

    fn lock(&mut self, task: &mut TaskCx<'_, '_>, tags: Range<usize>, then_primary: bool) {
        let missing = tags.len();
        for tag in tags {
            let group = &self.keys.groups[tag];
            let lock = TxnRequest::Lock(self.attempt().clone(), group.ops_from(self.ttl_origin));
            task.call(tag, &group.key, lock, self.deadlines.prepare);
        }
        self.phase = Phase::Locking {
            missing,
            then_primary,
        };
    }

    /// Sends the only operation as an update. It has the attempt's id, so an Abort fences it like a Decide.
    fn update(&mut self, task: &mut TaskCx<'_, '_>) {
        let (attempt, primary) = (self.attempt(), self.keys.primary());
        let update = primary.ops[0]
            .1
            .update()
            .expect("this method needs a write");
        let request = if task.cx.topo.supports(Feature::BusyKeys) {
            ProposerRequest::HeldUpdate(attempt.priority, attempt.id, Box::new(update.clone()))
        } else {
            ProposerRequest::Update(attempt.id, Box::new(update.clone()))
        };
        task.call(0, &primary.key, request, self.deadlines.decide);
        self.phase = Phase::Deciding;
    }

    fn on_updated(&mut self, task: &mut TaskCx<'_, '_>, outcome: Outcome) {
        let cause = match outcome {
            Outcome::Written(_) => {
                let reply = ClientReply::Transacted(TxnOutcome::Committed(Vec::new()));
                return self.respond(TxnEvent::Committed, reply);
            }
            Outcome::ReadOnly => return self.report_error(ClientError::ReadOnly),
            Outcome::Transaction(Decision::Aborted) => {
                self.release(task, 1);
                return self.retry(task);
            }
            Outcome::ConditionFailed(digest) => FailureCause::ConditionFailed(digest),
            Outcome::Absent => FailureCause::Absent,
            _ => return self.report_unknown(task),
        };
        self.report_failure(TxnFailure { index: 0, cause });
    }

    /// Checks that an attempt could commit, so that it does not lock keys in vain.
    fn check_startable(&self, task: &TaskCx<'_, '_>) -> Result<(), ClientError> {
        let cx = &*task.cx;
        if cx.now.mono >= self.deadlines.prepare {
            let maybe_applied = false;
            let contended = self
                .has_conflicted
                .then_some(ClientError::Contended { maybe_applied });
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

    fn pause(&mut self, task: &TaskCx<'_, '_>) {
        // A longer pause would cost an old transaction the advantage of its priority.
        let pause = backoff(task.header.request.op, self.pauses.min(4));
        let at = task.cx.now.mono.plus(pause).min(self.deadlines.prepare);
        (self.phase, self.pauses) = (Phase::Backoff(at), self.pauses + 1);
    }

    pub(super) fn on_result(&mut self, task: &mut TaskCx<'_, '_>, tag: usize, result: CallResult) {
        self.has_conflicted |= matches!(result, Ok(Response::Reply(_, true)));
        // After a conflict, a call may start with too little time left.
        let is_late = self.has_conflicted && task.cx.now.mono >= self.deadlines.prepare;
        let result = result.map_err(|error| match error {
            ClientError::Quorum { maybe_applied, .. } if is_late => {
                ClientError::Contended { maybe_applied }
            }
            error => error,
        });
        let is_deciding = matches!(self.phase, Phase::Deciding);
        match (&mut self.phase, result) {
            (Phase::Expiring { .. }, Err(error)) => self.fail(task, error),
            (Phase::Deciding, Ok(Response::Outcome(outcome))) => self.on_updated(task, outcome),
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
                let abort = TxnRequest::Abort(self.attempt().id);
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
            ..
        } = &mut self.phase
        {
            *missing -= 1;
        } else if let Phase::Locking {
            then_primary: true, ..
        } = self.phase
        {
            self.lock(task, 0..1, false);
        } else if self.keys.validated.is_empty() {
            self.on_prepared(task);
        } else {
            self.phase = Phase::Validating;
        }
    }

    /// Continues after a pass has found the validated keys as they are in `reads`.
    pub(super) fn on_validated(&mut self, task: &mut TaskCx<'_, '_>, reads: &Reads) {
        for at in 0..self.keys.validated.len() {
            let group = &mut self.keys.validated[at];
            group.lifetime = reads.lifetime(&group.key);
            let results = group
                .ops
                .iter()
                .map(|(_, action)| reads.result(&group.key, action));
            let results = results.collect();
            if let Err(failure) = self.keys.add_results(self.keys.groups.len() + at, results) {
                return self.on_lock_failed(task, failure);
            }
        }
        self.on_prepared(task);
    }

    fn on_prepared(&mut self, task: &mut TaskCx<'_, '_>) {
        if let Some(at) = Lifetime::partly_expired(&self.keys.lifetimes()) {
            self.release(task, 0);
            self.expire(task, at);
        } else {
            self.decide(task, None);
        }
    }

    /// Expires the remaining keys with the expiry `at`. The primary may be one, since it need not have been locked.
    fn expire(&mut self, task: &mut TaskCx<'_, '_>, at: u64) {
        for (tag, group) in self.keys.all().enumerate() {
            if tag == 0 || group.lifetime == Some(Lifetime::Expires(at)) {
                task.call(
                    tag,
                    &group.key,
                    TxnRequest::Expire(at),
                    self.deadlines.prepare,
                );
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
        self.report_failure(failure);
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
            if self.idempotency.is_some() && self.keys.op_count() <= KEPT_RESULTS_MAX {
                let reverses = task.cx.topo.has(Mutant::KeptResultsMisplaced);
                extras.results = self.keys.kept_results(reverses);
            }
        }
        let request = if task.cx.topo.supports(Feature::TransactionReplay) {
            TxnRequest::DecideWith(decide, extras)
        } else {
            TxnRequest::Decide(decide)
        };
        task.call(0, &primary.key, request, self.deadlines.decide);
    }
}

/// Returns the response to a request that has written nothing because of a call's error.
pub(super) fn not_applied(error: ClientError) -> (TxnEvent, ClientReply) {
    let error = with_effect(error, false).unwrap_or(error);
    (abort_event(error), ClientReply::Failed(error))
}

fn abort_event(error: ClientError) -> TxnEvent {
    let cause = match error {
        ClientError::Contended { .. } => "timeout",
        _ => "unavailable",
    };
    TxnEvent::Aborted { cause }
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
