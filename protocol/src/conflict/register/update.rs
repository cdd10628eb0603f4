//! Updates of a register and their outcomes.

use bytes::Bytes;
use torc_ring::Feature;
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use crate::types::hlc::Hlc;
use crate::types::version::{Digest, Version};

/// A write to a key of a `linearizable` bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Update {
    /// The kind of write.
    pub action: Action,
    /// The value of an [`Action::Put`].
    pub value: Bytes,
    /// The content type of an [`Action::Put`].
    pub content_type: Bytes,
    /// When the new value expires.
    pub expiry: Expiry,
    /// The precondition.
    pub condition: Condition,
    /// The client's idempotency key, hashed by [`Update::hash_key`].
    pub idempotency_key: Option<u64>,
}

/// The kind of an [`Update`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub enum Action {
    /// Stores a value.
    Put,
    /// Deletes the key.
    Delete,
    /// Adds to a signed 64-bit decimal value; an absent key counts as 0.
    Increment(i64),
    /// Changes only the expiry of an existing value. Like any write, it creates a new revision.
    Expire,
}

/// When a written value expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub enum Expiry {
    /// After the bucket's TTL. An increment of an existing key keeps its expiry.
    Default,
    /// After this many milliseconds.
    After(u64),
    /// At this time, in milliseconds since 1970; 0 for never.
    At(u64),
    /// An existing value keeps its expiry, or its lack of one. A new one expires after this many
    /// milliseconds, or after the bucket's TTL.
    Keep(Option<u64>),
    /// Like [`Self::Keep`], but a new value expires at this time, in milliseconds since 1970. Only the coordinator of
    /// a transaction sends it. Needs [`Feature::TransactionReplay`].
    KeepOrAt(u64),
}

/// A precondition with the meaning of RFC 9110, section 13.1. The default always holds.
#[derive(Clone, Debug, Default, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub struct Condition {
    /// The key must have one of these values.
    pub if_match: Option<Tags>,
    /// The key must have none of these values.
    pub if_none_match: Option<Tags>,
}

/// A set of values, named by their entity tags.
#[derive(Clone, Debug, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub enum Tags {
    /// Every value.
    Any,
    /// The values with these digests.
    OneOf(Vec<Digest>),
}

/// The identity that a coordinator gives an update before forwarding it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub struct UpdateId {
    /// The coordinator and a timestamp that it minted.
    pub version: Version,
    /// The coordinator waits for no earlier update of this key, so their outcomes can be dropped.
    pub oldest_open: Hlc,
}

/// The result of an update. Anything but the first two means that the value did not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub enum Outcome {
    /// The value or tombstone with this digest was written.
    Written(Digest),
    /// The counter has this digest and number now.
    Counted(Digest, i64),
    /// The condition did not hold for the value with this digest, or for an absent key.
    ConditionFailed(Option<Digest>),
    /// The value is not a signed 64-bit decimal number.
    NotANumber,
    /// The sum does not fit in 64 bits.
    Overflow,
    /// The idempotency key was used for a different request.
    KeyReused,
    /// The register cannot record another idempotency key yet.
    TooManyKeys,
    /// An [`Action::Expire`] found no value.
    Absent,
    /// The bucket is read-only. Needs [`Feature::ReadOnly`].
    ReadOnly,
    /// The receipt of a transaction. No single-key update has this outcome.
    Transaction(super::Decision),
}

impl Update {
    /// Returns an unconditional update with an empty value.
    #[must_use]
    pub fn new(action: Action) -> Self {
        Self {
            action,
            value: Bytes::new(),
            content_type: Bytes::new(),
            expiry: Expiry::Default,
            condition: Condition::default(),
            idempotency_key: None,
        }
    }

    /// Returns the same update, except that an existing value keeps its expiry. Returns `None` unless
    /// it is a put or an increment without an absolute expiry.
    #[must_use]
    pub fn keeping_ttl(self) -> Option<Self> {
        let ttl_ms = match (self.action, self.expiry) {
            (Action::Delete | Action::Expire, _) | (_, Expiry::At(_) | Expiry::KeepOrAt(_)) => {
                return None;
            }
            (_, Expiry::Default) => None,
            (_, Expiry::After(ms)) => Some(ms),
            (_, Expiry::Keep(ttl_ms)) => ttl_ms,
        };
        Some(Self {
            expiry: Expiry::Keep(ttl_ms),
            ..self
        })
    }

    /// Returns the expiry with its TTL counted from `now_ms`, if the update has a TTL or takes the bucket's.
    pub(crate) fn absolute_expiry(
        &self,
        now_ms: u64,
        default_ttl_ms: Option<u64>,
    ) -> Option<Expiry> {
        let (keeps, ttl_ms) = match (self.action, self.expiry) {
            (Action::Delete, _) | (_, Expiry::At(_) | Expiry::KeepOrAt(_)) => return None,
            (_, Expiry::After(ttl_ms)) => (false, ttl_ms),
            (_, Expiry::Keep(ttl_ms)) => (true, ttl_ms.or(default_ttl_ms)?),
            (action, Expiry::Default) => (matches!(action, Action::Increment(_)), default_ttl_ms?),
        };
        let at = now_ms.saturating_add(ttl_ms);
        Some(if keeps {
            Expiry::KeepOrAt(at)
        } else {
            Expiry::At(at)
        })
    }

    /// Returns the feature without which peers could not decode this update or its outcome, if the
    /// bucket's existence does not imply it.
    pub(crate) fn required_feature(&self) -> Option<Feature> {
        (self.action == Action::Expire || matches!(self.expiry, Expiry::Keep(_)))
            .then_some(Feature::ExpiryUpdates)
    }

    /// Hashes an idempotency key.
    #[must_use]
    pub fn hash_key(key: &[u8]) -> u64 {
        xxh3_64(key)
    }

    /// Hashes the request, to detect an idempotency key that is reused for another one.
    pub(super) fn fingerprint(&self) -> u32 {
        let head = (
            self.action,
            self.expiry,
            &self.condition,
            &self.content_type[..],
        );
        let mut hasher = Xxh3::new();
        hasher.update(&super::state::encode(&head));
        hasher.update(&self.value);
        hasher.digest() as u32
    }
}

impl Condition {
    /// Returns whether the condition holds for the value with this digest, or for an absent key.
    #[must_use]
    pub fn holds(&self, current: Option<Digest>) -> bool {
        let matches = |tags: &Tags| match tags {
            Tags::Any => current.is_some(),
            Tags::OneOf(digests) => current.is_some_and(|digest| digests.contains(&digest)),
        };
        self.if_match.as_ref().is_none_or(matches)
            && !self.if_none_match.as_ref().is_some_and(matches)
    }
}
