//! Commits a transaction: locks the other keys, decides on the primary, and retries after a conflict.
//!
//! Invariant: once a Decide is sent, intents are dropped and the client is told of a failure only on the
//! primary's answer. Without one, the outcome is reported as unknown. Under an idempotency key, only the primary
//! can tell that nothing was written, because an earlier request may have committed.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use torc_ring::Feature;

use super::calls::CallResult;
use super::group::{Ending, Group, Halt, PASSES_MAX, timeout};
use super::keys::{Keys, TtlOrigin};
use super::reads::Pass;
use super::task::{IdSpace, TaskCx};
use super::work::Work;
use crate::conflict::register::{
    Attempt, Decide, DecideExtras, Decision, FailureCause, KEPT_RESULTS_MAX, Lifetime, Outcome,
    TxnFailure, TxnReply, TxnRequest, TxnResult, UpdateId, fingerprint,
};
use crate::io::client::{ClientError, ClientReply};
use crate::io::transaction::{NARROW_KEYS_MAX, Transaction, TxnEvent, TxnOutcome};
use crate::mutant::Mutant;
use crate::shard::coordinator::register::Response;
use crate::shard::coordinator::register::intent::{
    Deadlines, INQUIRY_TIMEOUT, OVERTIME_PAUSE, Settle, backoff,
};
use crate::types::hlc::Hlc;
use crate::types::time::MS;
use crate::wire::register::ProposerRequest;

/// How a transaction commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Method {
    LockAll,
    /// Validates the keys that it only reads. Needs [`Feature::BusyKeys`].
    Validate,
    /// The same, from the state that the previous group has left. Its locks are unlikely to wait.
    ValidateRecent,
    /// As one update of its only key. Its result has only the digest.
    Update,
    /// It has failed already, and only records that under its idempotency key.
    Record(TxnFailure),
    /// It fails with this error, unless the primary has an outcome under its idempotency key.
    LookUp(ClientError),
}

/// The reason that an attempt has no response for the client. The attempt can no longer commit.
enum Setback {
    /// Another transaction has aborted it.
    Conflict,
    /// The next attempt may succeed after a pause.
    Retry,
    /// Some of its keys have reached this expiry, and others have not.
    PartlyExpired(u64),
    Failed(ClientError),
    Halt(Halt),
}

impl From<Halt> for Setback {
    fn from(halt: Halt) -> Self {
        Self::Halt(halt)
    }
}

struct Commit<'a, 'task> {
    group: &'a mut Group<'task>,
    task: &'task TaskCx,
    keys: Keys,
    is_read_only: bool,
    idempotency: Option<(u64, u32)>,
    method: Method,
    deadlines: Deadlines,
    /// The same for all attempts. The first one sets it, unless the group has.
    priority: Option<Hlc>,
    pauses: u32,
    /// The passes that its validations have repeated.
    unsure_passes: u32,
    /// It has waited for another transaction, or was aborted by one.
    has_conflicted: bool,
    /// The last fence that an attempt has met.
    fence: u64,
    current: Current,
}

/// The state of the running attempt.
#[derive(Default)]
struct Current {
    /// Its id, until a task has been started to settle it.
    unsettled: Option<UpdateId>,
    /// The indexes of the keys that may hold its intent.
    locked: BTreeSet<usize>,
    ttl_origin: Option<TtlOrigin>,
    /// Its Decide has been sent, and is not known to have failed.
    may_commit: bool,
    /// The error with which its Decide ended, after which an Abort has asked for the outcome.
    decide_error: Option<ClientError>,
}

/// Runs attempts until one has a response. With `Err`, nothing was written.
pub(super) async fn commit(
    group: &mut Group<'_>,
    transaction: &Transaction,
    method: Method,
) -> Result<Ending, Halt> {
    let is_read_only = transaction.is_read_only();
    let ops = transaction.ops.iter().map(|op| (&op.key[..], &op.action));
    let idempotency_key = transaction.idempotency_key.filter(|_| !is_read_only);
    let mut commit = Commit {
        task: group.task,
        keys: Keys::new(
            transaction,
            matches!(method, Method::Validate | Method::ValidateRecent),
        ),
        is_read_only,
        idempotency: idempotency_key.map(|key| (key, fingerprint(ops))),
        method,
        deadlines: group.deadlines,
        priority: group.priority,
        pauses: 0,
        unsure_passes: 0,
        has_conflicted: false,
        fence: 0,
        current: Current::default(),
        group,
    };
    commit.group.primary = Some(commit.primary());
    let ending = commit.run().await;
    group.primary = None;
    ending
}

impl Commit<'_, '_> {
    async fn run(&mut self) -> Result<Ending, Halt> {
        loop {
            let mut result = self.attempt().await;
            self.close_attempt();
            let has_committed = match result {
                Ok((TxnEvent::Unknown, _)) => None,
                Ok((event, _)) => Some(event == TxnEvent::Committed),
                Err(_) => Some(false),
            };
            self.group.offers.close(self.task, has_committed);
            if let Err(Setback::PartlyExpired(at)) = result {
                result = self.expire(at).await.and(Err(Setback::Conflict));
            }
            match result {
                Ok(ending) => return Ok(ending),
                Err(Setback::Halt(halt)) => return Err(halt),
                Err(Setback::Failed(error)) => return Ok(self.look_up(error).await),
                Err(Setback::Retry) => {}
                Err(Setback::Conflict | Setback::PartlyExpired(_)) => {
                    self.task.event(TxnEvent::Aborted { cause: "conflict" });
                    self.has_conflicted = true;
                }
            }
            // A longer pause would cost an old transaction the advantage of its priority.
            let pause = backoff(self.task.id(), self.pauses.min(4));
            self.pauses += 1;
            if self.has_conflicted {
                self.group.mark_contended();
            }
            self.group.pause(pause).await?;
        }
    }

    /// Runs one attempt. The steps are those of the protocol's section 9.
    async fn attempt(&mut self) -> Result<Ending, Setback> {
        let attempt = self.open_attempt()?;
        // New intents would keep a change to read-only from completing.
        let is_refused = !self.is_read_only
            && self
                .task
                .with(|cx, it| cx.topo.is_read_only(it.header.bucket));

        // 1. Lock the written keys, and validate those that are only read.
        let failure = match self.method {
            Method::Record(failure) => Some(failure),
            _ if is_refused => None,
            _ => self.lock_and_validate(&attempt).await?,
        };
        // An earlier request with the idempotency key may be the very reason for a failure.
        if let Some(failure) = failure
            && (self.idempotency.is_none() || self.task.has(Mutant::FailureSkipsPrimary))
        {
            return Ok(failed(failure));
        }

        // 2. Decide on the primary. This is the commit point.
        self.group.await_consent().await?;
        let request = self.decide_request(&attempt, failure, is_refused);
        let results = match self.decide(attempt.id, request).await? {
            Some(Response::Reply(TxnReply::Committed { results, .. }, _)) => results,
            Some(Response::Reply(reply, _)) => return self.without_record(attempt.id, reply).await,
            Some(Response::Outcome(outcome)) => return self.after_update(outcome),
            _ => return Ok(self.unknown()),
        };

        // 3. Resolve the other keys, and 4. forget the commit record. The client does not wait for that.
        let (primary, others) = (self.primary(), self.keys.starting_at(1));
        self.current.unsettled = None;
        self.task
            .settle(Settle::known(attempt.id, primary, others, true));
        Ok(match self.keys.add_results(0, results) {
            Ok(()) => self.success(),
            Err(_) => self.unknown(),
        })
    }

    fn primary(&self) -> Bytes {
        self.keys.primary().key.clone()
    }

    /// Begins an attempt, unless it could not commit and would lock keys in vain.
    fn open_attempt(&mut self) -> Result<Attempt, Setback> {
        let task = self.task;
        if let Method::LookUp(error) = self.method {
            return Err(Setback::Failed(error));
        } else if self.group.is_late() {
            return Err(Setback::Failed(timeout(self.has_conflicted)));
        } else if !task.with(|cx, _| cx.topo.clock_fit) {
            return Err(Setback::Failed(ClientError::ClockDrift));
        }
        for acceptors in self.keys.groups.iter().map(|it| task.acceptors(&it.key)) {
            task.with(|cx, _| cx.check_available(&acceptors, &[]))
                .map_err(Setback::Failed)?;
        }
        let hlc = task.mint().ok_or(Setback::Retry)?;
        let (id, offset) = (self.open_id(hlc), task.with(|cx, _| cx.topo.clock_offset()));
        let origin = TtlOrigin {
            // As in `lww` buckets. The HLC is not behind the peers' clocks, so a slow coordinator shortens no TTL.
            now_ms: hlc.micros().saturating_sub(offset).div_ceil(MS),
            default_ttl_ms: task.default_ttl_ms(),
            can_keep: task.supports(Feature::TransactionReplay),
        };
        self.current.ttl_origin = self.keys.need_origin(origin).then_some(origin);
        self.current.unsettled = Some(id);
        self.keys.take_results();
        Ok(Attempt {
            id,
            priority: *self.priority.get_or_insert(hlc),
            primary: self.primary().to_vec(),
        })
    }

    /// Returns the id of a new attempt, and offers that to the origins of delegated programs.
    fn open_id(&mut self, hlc: Hlc) -> UpdateId {
        let (task, primary, is_update) = (self.task, self.primary(), self.method == Method::Update);
        if let Some(lane) = self.group.offers.take_lane(task) {
            let id = task.open_id(IdSpace::Lane(lane), hlc);
            self.group
                .offers
                .open(task, (id, lane), &primary, is_update);
            return id;
        }
        let space = if is_update {
            IdSpace::Updates(task.with(|cx, it| cx.record_key(it.header.bucket, primary).token))
        } else if self.keys.all().count() > NARROW_KEYS_MAX {
            IdSpace::Wide
        } else {
            IdSpace::Narrow
        };
        task.open_id(space, hlc)
    }

    /// Ends the running attempt, and drops its intents unless it is being settled already.
    fn close_attempt(&mut self) {
        let mut ended = std::mem::take(&mut self.current);
        self.task.with(|_, task| {
            if let Some(attempt) = task.attempt.take() {
                task.shared.open_attempts.remove(&attempt);
            }
            for never_sent in task.calls.waiting_locks() {
                ended.locked.remove(&never_sent);
            }
        });
        self.task.cancel_calls();
        if let Some(id) = ended.unsettled {
            assert!(!ended.may_commit, "intents stay while a Decide may commit");
            let keys = ended.locked.iter().map(|&at| &self.keys.groups[at].key);
            let settle = Settle::known(id, self.primary(), keys.cloned().collect(), false);
            self.task.settle(settle);
        }
    }

    /// Records that the primary has ended the attempt without a commit, which also drops its own intent.
    fn on_rejected(&mut self) {
        self.current.may_commit = false;
        self.current.locked.remove(&0);
    }

    /// Returns the tag and the result of the next call that ends, unless a member is withdrawn first.
    async fn next_result(&mut self) -> Result<(usize, CallResult), Halt> {
        let (tag, result) = self.group.next_result().await?;
        self.has_conflicted |= matches!(result, Ok(Response::Reply(_, true)));
        if self.has_conflicted && self.pauses > 0 {
            self.group.mark_contended();
        }
        // After a conflict, a call may start with too little time left.
        let is_late = self.has_conflicted && self.group.is_late();
        let result = result.map_err(|error| match error {
            ClientError::Quorum { maybe_applied, .. } if is_late => {
                ClientError::Contended { maybe_applied }
            }
            error => error,
        });
        Ok((tag, result))
    }

    /// Returns the result of the next call that ends. A withdrawal takes effect only before the next attempt.
    async fn finish_call(&mut self) -> CallResult {
        loop {
            if let Ok((_, result)) = self.next_result().await {
                return result;
            }
        }
    }

    /// Returns the failure of an operation, or `None` once all locks are held.
    async fn lock_and_validate(
        &mut self,
        attempt: &Attempt,
    ) -> Result<Option<TxnFailure>, Setback> {
        let (first, count) = (self.keys.first_locked(), self.keys.groups.len());
        // Reads wait once the primary is locked, so that is the last lock, unless the others are unlikely to wait.
        let split = first.max((self.method == Method::Validate).into());
        for tags in [split..count, first..split] {
            if let Some(failure) = self.lock(attempt, tags).await? {
                return Ok(Some(failure));
            }
        }
        if let Some(failure) = self.validate().await? {
            return Ok(Some(failure));
        }
        let expiry = Lifetime::partly_expired(&self.keys.lifetimes());
        expiry.map_or(Ok(None), |at| Err(Setback::PartlyExpired(at)))
    }

    async fn lock(
        &mut self,
        attempt: &Attempt,
        tags: Range<usize>,
    ) -> Result<Option<TxnFailure>, Setback> {
        for tag in tags.clone() {
            let of_key = &self.keys.groups[tag];
            let lock = TxnRequest::Lock(attempt.clone(), of_key.ops_from(self.current.ttl_origin));
            self.task
                .call(tag, &of_key.key, lock, self.deadlines.prepare);
            self.current.locked.insert(tag);
        }
        for _ in tags {
            let (tag, result) = self.next_result().await?;
            let (results, lifetime) = match result.map_err(Setback::Failed)? {
                Response::Reply(TxnReply::Locked(results), _) => (results, None),
                Response::Reply(TxnReply::LockedWith(results, it), _) => (results, Some(it)),
                Response::Reply(TxnReply::LockFailed(failure), _) => {
                    self.current.locked.remove(&tag);
                    return Ok(Some(failure));
                }
                _ => return Err(Setback::Conflict),
            };
            self.keys.groups[tag].lifetime = lifetime;
            if let Err(failure) = self.keys.add_results(tag, results) {
                return Ok(Some(failure));
            }
        }
        Ok(None)
    }

    /// Reads the keys again that are not locked, and takes their results if none has changed.
    async fn validate(&mut self) -> Result<Option<TxnFailure>, Halt> {
        let (group, keys) = (&mut *self.group, &mut self.keys);
        let tags = group.reads.tags(keys.validated.iter().map(|it| &it.key));
        while !tags.is_empty() && !self.task.has(Mutant::ValidationSkipped) {
            match group.pass(tags.clone()).await? {
                Pass::Same => break,
                Pass::Unsure if self.unsure_passes < PASSES_MAX => self.unsure_passes += 1,
                Pass::Unsure | Pass::Changed => return Err(Halt::Conflict),
            }
        }
        Ok((0..keys.validated.len()).find_map(|at| {
            let (of_key, reads) = (&mut keys.validated[at], &group.reads);
            of_key.lifetime = reads.lifetime(&of_key.key);
            let actions = of_key.ops.iter().map(|(_, action)| action);
            let results = actions.map(|it| reads.result(&of_key.key, it)).collect();
            keys.add_results(keys.groups.len() + at, results).err()
        }))
    }

    /// Returns the request that decides an attempt. That of a failed or refused one has no operations.
    fn decide_request(
        &self,
        attempt: &Attempt,
        failure: Option<TxnFailure>,
        is_refused: bool,
    ) -> ProposerRequest {
        let (task, primary) = (self.task, self.keys.primary());
        if self.method == Method::Update && !is_refused {
            // It has the attempt's id, so an Abort fences it like a Decide.
            let update = primary.ops[0].1.update().cloned();
            let update = Box::new(update.expect("this method needs a write"));
            return if task.supports(Feature::BusyKeys) {
                ProposerRequest::HeldUpdate(attempt.priority, attempt.id, update)
            } else {
                ProposerRequest::Update(attempt.id, update)
            };
        }
        let mut decide = Decide {
            attempt: attempt.clone(),
            ops: Vec::new(),
            locked: Vec::new(),
            writes: !self.is_read_only,
            failure,
            idempotency: self.idempotency,
        };
        if failure.is_none() && !is_refused {
            let (first, all) = (self.keys.first_locked(), &self.keys.groups);
            assert!(
                self.current.locked.len() == all.len() - first && !task.has_calls(),
                "a commit holds all its locks"
            );
            decide.locked = all[1..].iter().map(|it| it.key.to_vec()).collect();
            if first > 0 {
                decide.ops = primary.ops_from(self.current.ttl_origin);
            }
        }
        if !task.supports(Feature::TransactionReplay) {
            return TxnRequest::Decide(decide).into();
        }
        let mut extras = DecideExtras {
            fence: self.fence,
            ..DecideExtras::default()
        };
        if failure.is_none() {
            extras.lifetimes.extend(self.keys.lifetimes());
            if self.idempotency.is_some() && self.keys.op_count() <= KEPT_RESULTS_MAX {
                let reverses = task.has(Mutant::KeptResultsMisplaced);
                extras.results = self.keys.kept_results(reverses);
            }
        }
        TxnRequest::DecideWith(decide, extras).into()
    }

    /// Sends the Decide, and returns the primary's answer, or `None` if the outcome stays unknown.
    async fn decide(
        &mut self,
        id: UpdateId,
        request: ProposerRequest,
    ) -> Result<Option<Response>, Setback> {
        let (task, primary) = (self.task, self.primary());
        let overtime = self.group.jobs.first().map_or(0, |job| job.overtime);
        let update = (overtime > 0 && self.method == Method::Update).then(|| request.clone());
        task.cancel_calls();
        task.call(0, &primary, request, self.deadlines.decide);
        self.current.may_commit = true;
        let error = loop {
            match self.next_result().await {
                Ok((_, Ok(response))) => return Ok(Some(response)),
                Ok((_, Err(error))) => break error,
                Err(halt) if task.has(Mutant::WithdrawalIgnoresDecide) => {
                    self.current.may_commit = false;
                    return Err(halt.into());
                }
                // A withdrawal aborts the attempt as a rival would. The Decide still brings the outcome.
                Err(_) => task.settle(Settle::withdrawal(id, primary.clone())),
            }
        };
        if !error.may_have_applied() {
            self.current.may_commit = false;
            return Err(Setback::Failed(error));
        } else if task.has(Mutant::TimeoutReleases) {
            self.on_rejected();
            return Ok(None);
        }
        self.current.decide_error = Some(error);
        if overtime > 0 {
            return Ok(self.inquire(id, update, overtime).await);
        }
        task.call(0, &primary, TxnRequest::Abort(id), self.deadlines.end);
        let response = self.finish_call().await.ok();
        Ok(response.filter(|it| matches!(it, Response::Reply(..))))
    }

    /// Aborts the attempt unless it is decided, and returns the primary's answer. The reply to an Abort lacks the
    /// outcome of an `update`, so that is then sent again, which only fetches its receipt.
    async fn inquire(
        &mut self,
        id: UpdateId,
        update: Option<ProposerRequest>,
        overtime: u64,
    ) -> Option<Response> {
        // Other requests must not wait for this.
        self.group.release();
        self.deadlines.end = self.task.now().plus(overtime);
        let answer = self.ask_until_end(TxnRequest::Abort(id).into()).await?;
        match (&answer, update) {
            (Response::Reply(TxnReply::Ended(None), _), Some(update)) => {
                self.ask_until_end(update).await
            }
            _ => Some(answer),
        }
    }

    /// Repeats a request to the primary until it has an answer.
    async fn ask_until_end(&mut self, request: ProposerRequest) -> Option<Response> {
        let (task, end) = (self.task, self.deadlines.end);
        while task.now() < end {
            let deadline = task.now().plus(INQUIRY_TIMEOUT).min(end);
            task.call(0, &self.primary(), request.clone(), deadline);
            if let Ok(response) = self.finish_call().await {
                return Some(response);
            }
            // A withdrawal only shortens the pause: its request needs the outcome too.
            let until = task.now().plus(OVERTIME_PAUSE).min(end);
            let _ = self.group.wait(Some(until)).await;
        }
        None
    }

    /// Interprets the outcome of [`Method::Update`].
    fn after_update(&mut self, outcome: Outcome) -> Result<Ending, Setback> {
        let failure = |cause| failed(TxnFailure { index: 0, cause });
        let ending = match outcome {
            Outcome::Written(digest) => {
                let digest = Some(digest);
                let outcome = TxnOutcome::Committed(vec![TxnResult {
                    digest,
                    ..TxnResult::default()
                }]);
                (TxnEvent::Committed, ClientReply::Transacted(outcome))
            }
            Outcome::ReadOnly => not_applied(ClientError::ReadOnly),
            Outcome::ConditionFailed(digest) => failure(FailureCause::ConditionFailed(digest)),
            Outcome::Absent => failure(FailureCause::Absent),
            Outcome::Transaction(Decision::Aborted) => {
                self.on_rejected();
                return Err(Setback::Conflict);
            }
            _ => self.unknown(),
        };
        self.current.unsettled = None;
        Ok(ending)
    }

    /// Interprets the answer of a primary that has no commit record of the attempt.
    async fn without_record(&mut self, id: UpdateId, reply: TxnReply) -> Result<Ending, Setback> {
        let decision = match reply {
            // Another node has settled it already.
            TxnReply::Ended(Some(Decision::Committed)) => return Ok(self.success()),
            TxnReply::Ended(Some(decision)) => decision,
            TxnReply::Replayed(_) => {
                self.on_rejected();
                return Ok(self.earlier_outcome(&reply));
            }
            TxnReply::Ended(None) if self.task.has(Mutant::RetryWhenTooOld) => Decision::Aborted,
            TxnReply::Ended(None) => return self.probe(id).await,
            _ => return Ok(self.unknown()),
        };
        self.on_rejected();
        Err(match (decision, self.current.decide_error) {
            (Decision::Aborted | Decision::Fenced(_) | Decision::PartlyExpired(_), Some(error)) => {
                Setback::Failed(error)
            }
            // The reply to an Abort has no results.
            (Decision::Replayed(None), Some(error)) if self.can_look_up() => Setback::Failed(error),
            (Decision::Aborted, _) => Setback::Conflict,
            // A later request with this key has been told that nothing was written.
            (Decision::Fenced(at), _) if self.priority.is_some_and(|began| began.micros() < at) => {
                Setback::Failed(timeout(true))
            }
            (Decision::Fenced(at), _) => {
                (self.fence, self.has_conflicted) = (at, true);
                Setback::Retry
            }
            (Decision::PartlyExpired(at), _) => Setback::PartlyExpired(at),
            (Decision::ReadOnly, _) => return Ok(not_applied(ClientError::ReadOnly)),
            (Decision::Failed(failure), _) => return Ok(failed(failure)),
            _ => return Ok(self.earlier_outcome(&reply)),
        })
    }

    /// The primary no longer knows the attempt. An intent that is still there shows that it never committed.
    async fn probe(&mut self, id: UpdateId) -> Result<Ending, Setback> {
        for key in self.keys.starting_at(1) {
            let request = TxnRequest::Resolve { id, commit: false };
            self.task.call(0, &key, request, self.deadlines.end);
        }
        while self.task.has_calls() {
            let result = self.finish_call().await;
            if let Ok(Response::Reply(TxnReply::Removed { found: true }, _)) = result {
                self.on_rejected();
                return Err(Setback::Conflict);
            }
        }
        Ok(self.unknown())
    }

    /// Expires the remaining keys with the expiry `at`. The primary may be one, since it need not have been locked.
    async fn expire(&mut self, at: u64) -> Result<(), Setback> {
        let (task, deadline) = (self.task, self.deadlines.prepare);
        for (tag, of_key) in self.keys.all().enumerate() {
            if tag == 0 || of_key.lifetime == Some(Lifetime::Expires(at)) {
                task.call(tag, &of_key.key, TxnRequest::Expire(at), deadline);
            }
        }
        while task.has_calls() {
            self.finish_call().await.map_err(Setback::Failed)?;
        }
        Ok(())
    }

    fn can_look_up(&self) -> bool {
        self.idempotency.is_some() && self.task.supports(Feature::TransactionReplay)
    }

    /// Ends a request that has written nothing itself. An earlier one with its idempotency key may have.
    async fn look_up(&mut self, error: ClientError) -> Ending {
        let task = self.task;
        task.cancel_calls();
        let Some((key, fingerprint)) = self.idempotency.filter(|_| self.can_look_up()) else {
            return not_applied(error);
        };
        if !task.has(Mutant::RefusalSkipsReceipt) {
            let request = TxnRequest::LookUp { key, fingerprint };
            task.call(0, &self.primary(), request, self.deadlines.end);
            match self.finish_call().await {
                Ok(Response::Reply(TxnReply::Ended(Some(Decision::Fenced(_))), _)) => {}
                Ok(Response::Reply(reply, _)) => return self.earlier_outcome(&reply),
                _ => return not_applied(error),
            }
        }
        let outcome = TxnOutcome::NotWritten(with_effect(error, false).unwrap_or(error));
        (abort_event(error), ClientReply::Transacted(outcome))
    }

    /// Reports what the primary has recorded under the idempotency key.
    fn earlier_outcome(&mut self, reply: &TxnReply) -> Ending {
        let outcome = match *reply {
            TxnReply::Replayed(ref kept) => TxnOutcome::Replayed(kept.unpack(self.keys.op_count())),
            TxnReply::Ended(Some(Decision::Replayed(None))) => TxnOutcome::Replayed(None),
            TxnReply::Ended(Some(Decision::Replayed(Some(failure)))) => {
                let replayed = true;
                TxnOutcome::Failed { failure, replayed }
            }
            TxnReply::Ended(Some(Decision::KeyReused)) => TxnOutcome::KeyReused,
            TxnReply::Ended(Some(Decision::TooManyKeys)) => TxnOutcome::TooManyKeys,
            _ => return self.unknown(),
        };
        let cause = "idempotency_key";
        let event = match outcome {
            TxnOutcome::KeyReused | TxnOutcome::TooManyKeys => TxnEvent::Aborted { cause },
            _ => TxnEvent::Replayed,
        };
        (event, ClientReply::Transacted(outcome))
    }

    fn success(&mut self) -> Ending {
        // The primary's results are gone if another node has removed the commit record. Programs need none.
        let mut works = self.group.jobs.iter().map(|job| &job.work);
        let needs_none = !self.is_read_only && works.all(|it| matches!(it, Work::Program(_)));
        let Some(results) = self.keys.take_results().or(needs_none.then(Vec::new)) else {
            return self.unknown();
        };
        self.current.unsettled = None;
        let reply = ClientReply::Transacted(TxnOutcome::Committed(results));
        (TxnEvent::Committed, reply)
    }

    /// Gives up without the primary's answer, and leaves the attempt to a task that keeps asking.
    fn unknown(&mut self) -> Ending {
        if let Some(id) = self.current.unsettled.take_if(|_| self.current.may_commit) {
            let (primary, others) = (self.primary(), self.keys.starting_at(1));
            self.task.settle(Settle::unknown(id, primary, others));
        }
        let (cause, maybe_applied) = (self.current.decide_error, !self.is_read_only);
        let cause = cause.and_then(|error| with_effect(error, maybe_applied));
        let error = cause.unwrap_or(ClientError::Quorum {
            required: 1,
            received: 0,
            maybe_applied,
        });
        (TxnEvent::Unknown, ClientReply::Failed(error))
    }
}

/// Returns the response to a transaction that the state of a key rules out.
pub(super) fn failed(failure: TxnFailure) -> Ending {
    let (cause, replayed) = ("condition", false);
    let reply = ClientReply::Transacted(TxnOutcome::Failed { failure, replayed });
    (TxnEvent::Aborted { cause }, reply)
}

/// Returns the response to a request that has written nothing because of a call's error.
pub(super) fn not_applied(error: ClientError) -> Ending {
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
