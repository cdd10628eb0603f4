//! The requests by which transactions use registers, and their results. `docs/internals/protocol.md`, section 9, has
//! the rules, and `state/intents.rs` applies them.

use std::collections::BTreeSet;

use xxhash_rust::xxh3::Xxh3;

use super::{Condition, Current, KeptResults, Update, UpdateId};
use crate::codec::{BorrowDecode, Decode, Encode};
use crate::types::hlc::Hlc;
use crate::types::record::Record;
use crate::types::version::Digest;

/// Maximum total length of the values that a transaction's gets return, in bytes.
pub const TXN_READ_BYTES_MAX: usize = 16 << 20;

/// What a transaction does with a key. If a condition does not hold, the whole transaction fails.
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
#[bincode(decode_context = "crate::wire::Frame")]
pub enum TxnAction {
    /// Returns the value. An absent key is no failure, unless the condition requires a value.
    Get(Condition),
    /// Tests the condition, and returns no value. `if_none_match: Some(Tags::Any)` requires an absent key.
    Check(Condition),
    /// A put, delete, increment or expire, with the condition and expiry options of a single-key update. Its own
    /// idempotency key is ignored.
    Write(Update),
}

impl TxnAction {
    /// Returns the update, if this is a write.
    #[must_use]
    pub fn update(&self) -> Option<&Update> {
        match self {
            Self::Write(update) => Some(update),
            Self::Get(_) | Self::Check(_) => None,
        }
    }

    /// Returns the action's condition.
    #[must_use]
    pub fn condition(&self) -> &Condition {
        match self {
            Self::Get(condition) | Self::Check(condition) => condition,
            Self::Write(update) => &update.condition,
        }
    }

    /// Returns the size of the payload in bytes.
    pub(crate) fn weight(&self) -> usize {
        self.update()
            .map_or_else(|| self.condition().weight(), Update::weight)
    }

    /// Runs a get or a check on a key's value.
    pub(crate) fn read(&self, value: Option<&Record>) -> Result<TxnResult, FailureCause> {
        self.condition().check(value.map(Current::from).as_ref())?;
        Ok(TxnResult {
            existed: value.is_some(),
            digest: value.map(Record::digest),
            expiry: value.and_then(Record::expiry),
            number: None,
            value: value.filter(|_| matches!(self, Self::Get(_))).cloned(),
        })
    }
}

/// The state of a key just after one operation of a committed transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, BorrowDecode)]
#[bincode(decode_context = "crate::wire::Frame")]
pub struct TxnResult {
    /// Whether the key had a value just before the operation.
    pub existed: bool,
    /// The ETag and [revision](crate::register::revision) of the value, or of the tombstone that a delete wrote.
    /// `None` if a get or check found no value.
    pub digest: Option<Digest>,
    /// When the value expires, in microseconds since 1970.
    pub expiry: Option<u64>,
    /// The sum, for an increment.
    pub number: Option<i64>,
    /// The value, for a get that found one. It counts as visible, whatever its expiry.
    pub value: Option<Record>,
}

/// The operation that made a transaction fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct TxnFailure {
    /// Its index in the transaction.
    pub index: u16,
    /// Why it failed.
    pub cause: FailureCause,
}

/// Why an operation of a transaction failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum FailureCause {
    /// The condition did not hold for the value with this digest, or for an absent key.
    ConditionFailed(Option<Digest>),
    /// An increment found a value that is not a signed 64-bit decimal number.
    NotANumber,
    /// The sum does not fit in 64 bits.
    Overflow,
    /// An expire found no value.
    Absent,
    /// The gets exceed [`TXN_READ_BYTES_MAX`], or the key's old and new value together exceed
    /// [`VALUE_LEN_MAX`](crate::types::record::VALUE_LEN_MAX).
    TooLarge,
}

/// One attempt to commit a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Attempt {
    /// Unique to the attempt, and the same in all its registers.
    pub id: UpdateId,
    /// The timestamp of the transaction's first attempt. The lower one wins a conflict.
    pub priority: Hlc,
    /// The key whose register decides the attempt.
    pub primary: Vec<u8>,
}

/// An operation on one register, and its index in the transaction.
pub type IndexedAction = (u16, TxnAction);

/// The update of the primary that commits an attempt, or records why it failed.
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
#[bincode(decode_context = "crate::wire::Frame")]
pub struct Decide {
    /// The attempt.
    pub attempt: Attempt,
    /// The operations on the primary; empty if the attempt has locked it instead.
    pub ops: Vec<IndexedAction>,
    /// The other keys, all locked.
    pub locked: Vec<Vec<u8>>,
    /// The transaction writes some key.
    pub writes: bool,
    /// An operation on a locked key has failed, so the attempt must not commit.
    pub failure: Option<TxnFailure>,
    /// The idempotency key, and the fingerprint of the transaction.
    pub idempotency: Option<(u64, u32)>,
}

/// The part of a Decide that needs [`torc_ring::Feature::TransactionReplay`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct DecideExtras {
    /// The results on the locked keys, for the receipt. Empty without an idempotency key.
    pub results: KeptResults,
    /// The last [fence](Decision::Fenced) that the transaction has met; 0 for none.
    pub fence: u64,
    /// The distinct lifetimes of the locked keys.
    pub lifetimes: Vec<Lifetime>,
}

/// The expiry of a key's last value, in microseconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum Lifetime {
    /// The value is still there.
    Expires(u64),
    /// The value was deleted because it had expired.
    Expired(u64),
}

impl Lifetime {
    /// Returns the time, if only one of two values with the same expiry is gone. Their proposers' clocks differ then.
    pub(crate) fn conflict(self, others: impl IntoIterator<Item = Self>) -> Option<u64> {
        let (at, opposite) = match self {
            Self::Expires(at) => (at, Self::Expired(at)),
            Self::Expired(at) => (at, Self::Expires(at)),
        };
        others.into_iter().any(|it| it == opposite).then_some(at)
    }

    /// Returns an expiry that only some of the keys with these lifetimes have reached.
    pub(crate) fn partly_expired(all: &BTreeSet<Self>) -> Option<u64> {
        all.iter().find_map(|&lifetime| match lifetime {
            Self::Expired(at) if all.contains(&Self::Expires(at)) => Some(at),
            _ => None,
        })
    }
}

/// A request of a transaction, or about one. Each can be repeated. Needs [`torc_ring::Feature::Transactions`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
#[bincode(decode_context = "crate::wire::Frame")]
pub enum TxnRequest {
    /// Run the operations, and hold their result in an intent.
    Lock(Attempt, Vec<IndexedAction>),
    /// Decide the attempt, on its primary.
    Decide(Decide),
    /// Abort the attempt unless it is decided, on its primary.
    Abort(UpdateId),
    /// Report whether the attempt is decided, on its primary.
    Status(UpdateId),
    /// Apply or drop the attempt's intent.
    Resolve {
        /// The attempt.
        id: UpdateId,
        /// Whether it committed.
        commit: bool,
    },
    /// Remove the attempt's commit record, on its primary.
    Forget(UpdateId),
    /// Read the value under any intent.
    ReadStored,
    /// [`Self::Decide`] once the cluster supports [`torc_ring::Feature::TransactionReplay`], which the following
    /// requests need too.
    DecideWith(Decide, DecideExtras),
    /// Report the outcome under an idempotency key, on the primary. If there is none, set a [fence](Decision::Fenced).
    LookUp {
        /// The idempotency key.
        key: u64,
        /// The fingerprint of the transaction.
        fingerprint: u32,
    },
    /// Delete the value if it has this expiry, which another key has reached.
    Expire(u64),
}

/// A register's reply to a [`TxnRequest`], or to another request that meets an intent.
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
#[bincode(decode_context = "crate::wire::Frame")]
pub enum TxnReply {
    /// The intent is stored. There is one result per operation.
    Locked(Vec<TxnResult>),
    /// An operation failed, and the key is not locked.
    LockFailed(TxnFailure),
    /// The primary holds the attempt's commit record.
    Committed {
        /// The other keys.
        locked: Vec<Vec<u8>>,
        /// The results of [`Decide::ops`].
        results: Vec<TxnResult>,
    },
    /// The register has no commit record of the attempt, and will never take its Lock or Decide. `None` if
    /// the attempt is too old for the register to know why.
    Ended(Option<Decision>),
    /// The attempt may still commit.
    Undecided,
    /// The register no longer holds the intent or the commit record.
    Removed {
        /// This request removed an intent.
        found: bool,
    },
    /// The request had no effect, and must wait until this attempt is settled.
    Blocked(Attempt),
    /// The value to read is this one if the attempt has committed.
    Staged(Attempt, Record),
    /// [`Self::Locked`] for a key with a lifetime. This and the following replies need
    /// [`torc_ring::Feature::TransactionReplay`].
    LockedWith(Vec<TxnResult>, Lifetime),
    /// An earlier attempt with the idempotency key committed, with these results.
    Replayed(KeptResults),
    /// [`Self::Undecided`] for an attempt that has locked its primary. It may have taken its place in the serial order
    /// already, so reads wait for its decision. Needs [`torc_ring::Feature::BusyKeys`].
    Validating,
}

/// How an attempt ended, as its receipt records it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Decision {
    /// It committed.
    Committed,
    /// It was aborted.
    Aborted,
    /// An operation failed.
    Failed(TxnFailure),
    /// An earlier attempt with its idempotency key committed, or had this failure.
    Replayed(Option<TxnFailure>),
    /// Its idempotency key was used for a different request.
    KeyReused,
    /// The register cannot record another idempotency key yet.
    TooManyKeys,
    /// It writes, and the bucket is read-only.
    ReadOnly,
    /// Only in the receipt of an idempotency key: it committed, and its results follow. This and the following
    /// decisions need [`torc_ring::Feature::TransactionReplay`].
    CommittedWithResults,
    /// A lookup found no outcome under the idempotency key at this time, in microseconds since 1970. From then on a
    /// Decide must name that time, which none that was already on its way can.
    Fenced(u64),
    /// Only some of its keys with this expiry have expired.
    PartlyExpired(u64),
}

impl TxnReply {
    /// Returns the total length of the values in it, in bytes.
    #[must_use]
    pub fn value_bytes(&self) -> usize {
        match self {
            Self::Locked(results) | Self::LockedWith(results, _) => {
                let values = results.iter().filter_map(|result| result.value.as_ref());
                values.map(Record::len).sum()
            }
            Self::Staged(_, value) => value.len(),
            _ => 0,
        }
    }
}

impl TxnRequest {
    /// Returns the priority with which the request competes for the key, if it does.
    pub(crate) fn priority(&self) -> Option<Hlc> {
        match self {
            Self::Lock(attempt, _) => Some(attempt.priority),
            _ => self.decide().map(|decide| decide.attempt.priority),
        }
    }

    /// Returns the attempt, if the request runs operations and so needs the key for itself.
    pub(crate) fn contender(&self) -> Option<&Attempt> {
        match self {
            Self::Lock(attempt, _) => Some(attempt),
            _ => self
                .decide()
                .filter(|decide| !decide.ops.is_empty() && decide.failure.is_none())
                .map(|decide| &decide.attempt),
        }
    }

    /// Returns whether the request runs an operation that writes.
    pub(crate) fn writes(&self) -> bool {
        self.ops()
            .iter()
            .any(|(_, action)| action.update().is_some())
    }

    /// Returns whether the request runs an operation that [adds data](Update::adds_data).
    pub(crate) fn adds_data(&self) -> bool {
        let mut updates = self.ops().iter().filter_map(|(_, action)| action.update());
        updates.any(Update::adds_data)
    }

    /// Returns the Decide, in either form.
    #[must_use]
    pub fn decide(&self) -> Option<&Decide> {
        match self {
            Self::Decide(decide) | Self::DecideWith(decide, _) => Some(decide),
            _ => None,
        }
    }

    /// Returns the idempotency key whose receipt the request needs.
    pub(crate) fn idempotency_key(&self) -> Option<u64> {
        match self {
            Self::LookUp { key, .. } => Some(*key),
            _ => self.decide()?.idempotency.map(|(key, _)| key),
        }
    }

    /// Returns the operations that the request runs.
    pub(crate) fn ops(&self) -> &[IndexedAction] {
        match self {
            Self::Lock(_, ops) => ops,
            _ => self.decide().map_or(&[], |decide| &decide.ops),
        }
    }

    /// Returns the size of the payload in bytes.
    pub(crate) fn weight(&self) -> usize {
        let values: usize = self.ops().iter().map(|(_, action)| action.weight()).sum();
        let locked = self.decide().into_iter().flat_map(|it| &it.locked);
        let keys: usize = locked.map(Vec::len).sum();
        let results = match self {
            Self::DecideWith(_, extras) => extras.results.len(),
            _ => 0,
        };
        size_of_val(self.ops()) + values + keys + results
    }
}

/// Hashes a transaction's keys and actions, to detect an idempotency key that is reused for another request.
pub(crate) fn fingerprint<'a>(ops: impl Iterator<Item = (&'a [u8], &'a TxnAction)>) -> u32 {
    let mut hasher = Xxh3::new();
    for (key, action) in ops {
        hasher.update(&match action {
            TxnAction::Get(condition) => super::state::encode(&(0_u8, key, condition)),
            TxnAction::Check(condition) => super::state::encode(&(1_u8, key, condition)),
            TxnAction::Write(update) => super::state::encode(&(2_u8, key, update.fingerprint())),
        });
    }
    hasher.digest() as u32
}
