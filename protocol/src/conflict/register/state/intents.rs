//! The part of a register's state that belongs to transactions: one intent, and commit records.
//!
//! Invariants: while an intent is stored, the value changes only by resolving it. Removing an intent leaves a
//! receipt for its attempt, so a late Lock cannot store it again. The first Decide or Abort of an attempt leaves
//! one too, so the primary decides once.

use super::{RoundContext, State, encode, format};
use crate::codec::{self, Decode, Encode};
use crate::conflict::register::{
    Attempt, Decide, DecideExtras, Decision, FailureCause, IndexedAction, KeptResults, Lifetime,
    Outcome, TXN_READ_BYTES_MAX, TxnAction, TxnFailure, TxnReply, TxnRequest, TxnResult, UpdateId,
};
use crate::mutant::Mutant;
use crate::types::hlc::Hlc;
use crate::types::record::{Record, TransactionSection, VALUE_LEN_MAX};
use crate::types::version::Digest;

/// Maximum [weight](CommitRecord::weight) of a register's commit records. A single one may exceed it.
const COMMIT_BYTES_MAX: usize = 256 << 10;

/// A register's intent and commit records. Either prevents its collection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Unsettled {
    intent: Option<Intent>,
    /// The value or tombstone that the intent writes, if it writes.
    staged: Option<Record>,
    /// Oldest first.
    commits: Vec<CommitRecord>,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
struct Intent {
    attempt: Attempt,
    /// The round that ran the operations. A repeated Lock runs them in it again, and so has the same results.
    context: RoundContext,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
struct CommitRecord {
    id: UpdateId,
    locked: Vec<Vec<u8>>,
    results: Vec<StoredResult>,
}

/// A [`TxnResult`] of a Decide, which runs no get.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
struct StoredResult {
    existed: bool,
    digest: Option<Digest>,
    expiry: Option<u64>,
    number: Option<i64>,
}

/// The effect of a transaction's operations on one key.
struct Execution {
    results: Vec<TxnResult>,
    written: Option<Record>,
}

impl CommitRecord {
    /// Returns an upper bound of its size in bytes, encoded and decoded.
    fn weight(&self) -> usize {
        let keys: usize = self.locked.iter().map(|key| key.len() + 32).sum();
        128 + keys + 80 * self.results.len()
    }

    fn reply(&self) -> TxnReply {
        let results = self.results.iter().map(|result| TxnResult {
            existed: result.existed,
            digest: result.digest,
            expiry: result.expiry,
            number: result.number,
            value: None,
        });
        TxnReply::Committed {
            locked: self.locked.clone(),
            results: results.collect(),
        }
    }
}

impl Unsettled {
    pub(super) fn decode(record: &Record) -> Option<Self> {
        let Some(bytes) = record.transaction_entries() else {
            return Some(Self::default());
        };
        let ((intent, commits), used) = codec::decode_from_slice(bytes, format()).ok()?;
        (used == bytes.len()).then(|| Self {
            intent,
            staged: record.staged(),
            commits,
        })
    }

    /// Returns `None` if there is nothing to store.
    pub(super) fn encode(&self) -> Option<TransactionSection<'_>> {
        (self.intent.is_some() || !self.commits.is_empty()).then(|| TransactionSection {
            staged: self.staged.as_ref(),
            entries: encode(&(&self.intent, &self.commits)),
        })
    }
}

impl State {
    /// Returns the attempt that has locked the register.
    #[must_use]
    pub fn holder(&self) -> Option<&Attempt> {
        self.unsettled.intent.as_ref().map(|intent| &intent.attempt)
    }

    /// Returns the attempts that have a commit record here, oldest first.
    pub fn commit_records(&self) -> impl Iterator<Item = UpdateId> {
        self.unsettled.commits.iter().map(|commit| commit.id)
    }

    pub(crate) fn is_held_by(&self, id: UpdateId) -> bool {
        self.holder().is_some_and(|it| it.id.version == id.version)
    }

    /// Returns the value or tombstone that the register will have, if this request resolves its intent.
    #[allow(clippy::option_option, reason = "the key may have neither")]
    pub(crate) fn after_resolve(&self, request: &TxnRequest) -> Option<Option<&Record>> {
        let &TxnRequest::Resolve { id, commit } = request else {
            return None;
        };
        let staged = self.unsettled.staged.as_ref().filter(|_| commit);
        self.is_held_by(id).then(|| staged.or(self.current()))
    }

    /// Returns why a single-key update cannot be applied yet.
    pub(crate) fn blocks_update(&self, id: UpdateId) -> Option<TxnReply> {
        let holder = self.holder().filter(|_| self.is_new(id))?;
        Some(TxnReply::Blocked(holder.clone()))
    }

    /// Returns why a read at `wall` cannot return [`State::current`]. An expired value is deleted before anyone
    /// sees it absent, and that has to wait for the intent like any write.
    pub(crate) fn blocks_read(&self, wall: u64, ignores_staged: bool) -> Option<TxnReply> {
        let holder = self.holder()?.clone();
        let staged = self.unsettled.staged.as_ref().filter(|_| !ignores_staged);
        let is_expired = |record: &Record| record.expiry().is_some_and(|at| at <= wall);
        if self.has_expired(wall) || staged.is_some_and(is_expired) {
            return Some(TxnReply::Blocked(holder));
        }
        Some(TxnReply::Staged(holder, staged?.clone()))
    }

    /// Returns the reply to a request that leaves the state as it is, where that is cheap to tell.
    pub(crate) fn peek(&self, request: &TxnRequest) -> Option<TxnReply> {
        let id = match request {
            TxnRequest::Status(id) => return Some(self.status(*id)),
            TxnRequest::Expire(_) => return self.holder().cloned().map(TxnReply::Blocked),
            _ => request.contender()?.id,
        };
        self.blocks_update(id).filter(|_| !self.is_held_by(id))
    }

    /// Applies a request other than [`TxnRequest::ReadStored`], which [`State::blocks_read`] answers.
    pub(crate) fn transact(
        &mut self,
        request: &TxnRequest,
        context: &RoundContext,
        has: impl Fn(Mutant) -> bool + Copy,
    ) -> Option<TxnReply> {
        let ignores_intent = request.decide().is_some() && has(Mutant::DecideIgnoresIntent);
        if let Some(reply) = self.peek(request).filter(|_| !ignores_intent) {
            return Some(reply);
        }
        Some(match *request {
            TxnRequest::Lock(ref attempt, ref ops) => self.lock(attempt, ops, context, has),
            TxnRequest::Decide(ref decide) => self.decide(decide, None, context, has),
            TxnRequest::DecideWith(ref decide, ref extras) => {
                let reply = self.decide(decide, Some(extras), context, has);
                self.with_results(reply, request.idempotency_key())
            }
            TxnRequest::LookUp { key, fingerprint } => self.look_up((key, fingerprint), context),
            TxnRequest::Expire(at) => {
                if self.lifetime() == Some(Lifetime::Expires(at)) {
                    self.end_lifetime(context);
                }
                TxnReply::Removed { found: false }
            }
            TxnRequest::Abort(id) if has(Mutant::AbortWithoutReceipt) && self.is_new(id) => {
                TxnReply::Ended(Some(Decision::Aborted))
            }
            TxnRequest::Abort(id) => self.conclude(id, Decision::Aborted, context),
            TxnRequest::Resolve { id, commit } => {
                let holder = self.holder().filter(|_| has(Mutant::ResolveIgnoresId));
                let id = holder.map_or(id, |holder| holder.id);
                let found = self.is_held_by(id);
                let decision = if commit {
                    Decision::Committed
                } else {
                    Decision::Aborted
                };
                self.conclude(id, decision, context);
                TxnReply::Removed { found }
            }
            TxnRequest::Forget(id) => {
                let commits = &mut self.unsettled.commits;
                commits.retain(|commit| commit.id.version != id.version);
                TxnReply::Removed { found: false }
            }
            TxnRequest::Status(_) | TxnRequest::ReadStored => return None,
        })
    }

    fn status(&self, id: UpdateId) -> TxnReply {
        let mut commits = self.unsettled.commits.iter();
        if let Some(commit) = commits.find(|commit| commit.id.version == id.version) {
            return commit.reply();
        }
        match self.outcome_of(id) {
            Some(Outcome::Transaction(decision)) => TxnReply::Ended(Some(decision)),
            _ if self.is_new(id) => TxnReply::Undecided,
            _ => TxnReply::Ended(None),
        }
    }

    fn lock(
        &mut self,
        attempt: &Attempt,
        ops: &[IndexedAction],
        context: &RoundContext,
        has: impl Fn(Mutant) -> bool,
    ) -> TxnReply {
        let context = match &self.unsettled.intent {
            Some(intent) if self.is_held_by(attempt.id) => intent.context,
            None if self.is_new(attempt.id) || has(Mutant::LockAppliedTwice) => *context,
            _ => return TxnReply::Ended(None),
        };
        match self.run(ops, &context) {
            Ok(Execution { results, written }) => {
                if written.is_some() || !has(Mutant::ChecksNotLocked) {
                    let attempt = attempt.clone();
                    self.unsettled.intent = Some(Intent { attempt, context });
                    self.unsettled.staged = written;
                }
                TxnReply::Locked(results)
            }
            Err(failure) => TxnReply::LockFailed(failure),
        }
    }

    fn decide(
        &mut self,
        decide: &Decide,
        extras: Option<&DecideExtras>,
        context: &RoundContext,
        has: impl Fn(Mutant) -> bool,
    ) -> TxnReply {
        let id = decide.attempt.id;
        let lacks_lock = decide.ops.is_empty()
            && decide.failure.is_none()
            && !self.is_held_by(id)
            && !has(Mutant::ChecksNotLocked);
        let is_refused = self.read_only && decide.writes;
        if !self.is_new(id) || (lacks_lock && !is_refused) {
            return self.conclude(id, Decision::Aborted, context);
        }
        let earlier = decide
            .idempotency
            .and_then(|idempotency| self.keyed_decision(idempotency))
            .filter(|_| decide.failure.is_some() || !has(Mutant::ReplayCommits));
        let refusal = earlier
            .or(is_refused.then_some(Decision::ReadOnly))
            .or_else(|| self.obstacle(decide, extras, &has));
        if let Some(decision) = refusal {
            return self.conclude(id, decision, context);
        }
        let execution = match decide.failure {
            Some(failure) => Err(failure),
            None => self.run(&decide.ops, context),
        };
        let (mut recorded, mut results) = (Decision::Committed, KeptResults::default());
        let decision = match execution {
            Ok(execution) => {
                if let Some(extras) = extras.filter(|_| decide.idempotency.is_some()) {
                    (recorded, results) = (Decision::CommittedWithResults, extras.results.clone());
                    let indexes = decide.ops.iter().map(|&(index, _)| index);
                    results.add(indexes.zip(&execution.results));
                }
                if let Err(oldest) = self.commit(decide, execution) {
                    return TxnReply::Blocked(Attempt {
                        id: oldest,
                        ..decide.attempt.clone()
                    });
                }
                Decision::Committed
            }
            Err(failure) => {
                recorded = Decision::Failed(failure);
                recorded
            }
        };
        if let Some(idempotency) = decide.idempotency {
            self.record_keyed(
                idempotency,
                Outcome::Transaction(recorded),
                results,
                context,
            );
        }
        self.conclude(id, decision, context)
    }

    /// Returns why this attempt must not commit, although a later one may.
    fn obstacle(
        &self,
        decide: &Decide,
        extras: Option<&DecideExtras>,
        has: impl Fn(Mutant) -> bool,
    ) -> Option<Decision> {
        let fence = decide.idempotency.and_then(|(key, _)| self.fence_of(key));
        if let Some(at) = fence.filter(|_| !has(Mutant::FenceIgnored))
            && extras.is_none_or(|extras| extras.fence != at)
        {
            return Some(Decision::Fenced(at));
        }
        let others = extras?.lifetimes.iter().copied();
        self.lifetime()?
            .conflict(others)
            .map(Decision::PartlyExpired)
    }

    /// Writes the primary and adds the commit record. Fails with the oldest record's attempt if there is no space.
    fn commit(&mut self, decide: &Decide, execution: Execution) -> Result<(), UpdateId> {
        let results = execution.results.iter().map(|result| StoredResult {
            existed: result.existed,
            digest: result.digest,
            expiry: result.expiry,
            number: result.number,
        });
        let record = CommitRecord {
            id: decide.attempt.id,
            locked: decide.locked.clone(),
            results: results.collect(),
        };
        let commits = &mut self.unsettled.commits;
        let stored: usize = commits.iter().map(CommitRecord::weight).sum();
        if let Some(oldest) = commits.first()
            && stored + record.weight() > COMMIT_BYTES_MAX
        {
            return Err(oldest.id);
        }
        commits.push(record);
        if let Some(written) = execution.written {
            self.set(written);
        }
        Ok(())
    }

    /// Records how an attempt ended unless the register knows already, resolves its intent, and returns its status.
    fn conclude(&mut self, id: UpdateId, decision: Decision, context: &RoundContext) -> TxnReply {
        if self.is_new(id) {
            self.record_outcome(id, Outcome::Transaction(decision));
        }
        if !self.is_held_by(id) {
            return self.status(id);
        }
        self.unsettled.intent = None;
        let staged = self.unsettled.staged.take();
        if let Some(staged) = staged.filter(|_| decision == Decision::Committed) {
            self.set(staged);
        }
        self.delete_expired(context);
        match self.status(id) {
            // The intent shows that no earlier request has concluded the attempt.
            TxnReply::Ended(None) => TxnReply::Ended(Some(decision)),
            status => status,
        }
    }

    /// Runs operations on a copy of the value.
    fn run(&self, ops: &[IndexedAction], context: &RoundContext) -> Result<Execution, TxnFailure> {
        let mut copy = Self::absent(Hlc(0));
        copy.current.clone_from(&self.current);
        let (mut results, mut read_bytes, mut has_written) = (Vec::new(), 0, false);
        let len = |state: &Self| state.value().map_or(0, |it| it.value_bytes().len());
        for (index, action) in ops {
            let index = *index;
            let result = copy.run_one(action, context);
            let result = result.map_err(|cause| TxnFailure { index, cause })?;
            has_written |= action.update().is_some();
            read_bytes += result.value.as_ref().map_or(0, |_| len(&copy));
            if read_bytes > TXN_READ_BYTES_MAX
                || (has_written && len(self) + len(&copy) > VALUE_LEN_MAX)
            {
                let cause = FailureCause::TooLarge;
                return Err(TxnFailure { index, cause });
            }
            results.push(result);
        }
        let written = copy.current.filter(|_| has_written);
        Ok(Execution { results, written })
    }

    fn run_one(
        &mut self,
        action: &TxnAction,
        context: &RoundContext,
    ) -> Result<TxnResult, FailureCause> {
        let TxnAction::Write(update) = action else {
            return action.read(self.value());
        };
        let existed = self.value().is_some();
        let (digest, number) = match self.execute(update, context) {
            Outcome::Written(digest) => (digest, None),
            Outcome::Counted(digest, number) => (digest, Some(number)),
            Outcome::ConditionFailed(digest) => return Err(FailureCause::ConditionFailed(digest)),
            Outcome::NotANumber => return Err(FailureCause::NotANumber),
            Outcome::Overflow => return Err(FailureCause::Overflow),
            Outcome::Absent => return Err(FailureCause::Absent),
            other => unreachable!("{other:?} comes from a receipt"),
        };
        Ok(TxnResult {
            existed,
            digest: Some(digest),
            expiry: self.value().and_then(Record::expiry),
            number,
            value: None,
        })
    }
}
