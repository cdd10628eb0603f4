//! Updates of a register and their outcomes.

use bytes::Bytes;
use torc_ring::Feature;
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::FailureCause;
use crate::codec::{Decode, Encode};
use crate::types::hlc::Hlc;
use crate::types::record::Record;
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
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Action {
    /// Stores a value.
    Put,
    /// Deletes the key.
    Delete,
    /// Adds to a signed 64-bit decimal value; an absent key counts as 0.
    Increment(i64),
    /// Changes only the expiry of an existing value. Like any write, it creates a new revision.
    Expire,
    /// [`Self::Increment`] with options. Needs [`Feature::ValueConditions`].
    Add(Addition),
    /// [`Self::Put`] in a commit that removes data, so that a nearly full disk takes it. Needs
    /// [`Feature::CollectionUpkeep`].
    Shrink,
}

/// An increment that has a condition on its sum, or a stricter syntax.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Addition {
    /// The number to add.
    pub by: i64,
    /// A lower sum is a failed condition.
    pub min: Option<i64>,
    /// A higher sum is a failed condition.
    pub max: Option<i64>,
    /// The stored number may have no plus sign, leading zeros or surrounding whitespace, as in Redis.
    pub is_strict: bool,
}

/// A live value, as conditions and increments see it.
#[derive(Clone, Debug)]
pub(crate) struct Current {
    /// `None` for a value that is not written yet, which no entity tag matches.
    pub(crate) digest: Option<Digest>,
    pub(crate) value: Bytes,
}

/// When a written value expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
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
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Condition {
    /// The key must have one of these values.
    pub if_match: Option<Tags>,
    /// The key must have none of these values.
    pub if_none_match: Option<Tags>,
}

/// A set of values.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Tags {
    /// Every value.
    Any,
    /// The values with these digests.
    OneOf(Vec<Digest>),
    /// The values with these bytes and, if given, one of these digests. Needs [`Feature::ValueConditions`].
    Equal(Vec<u8>, Option<Vec<Digest>>),
}

/// The identity that a coordinator gives an update before forwarding it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct UpdateId {
    /// The coordinator and a timestamp that it minted.
    pub version: Version,
    /// The coordinator waits for no earlier update of this key, so their outcomes can be dropped.
    pub oldest_open: Hlc,
}

/// The result of an update. Anything but the first two means that the value did not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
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
            (action, Expiry::Default) => (action.addition().is_some(), default_ttl_ms?),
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
        if matches!(self.action, Action::Add(_)) || self.condition.needs_value() {
            return Some(Feature::ValueConditions);
        }
        (self.action == Action::Expire || matches!(self.expiry, Expiry::Keep(_)))
            .then_some(Feature::ExpiryUpdates)
    }

    /// Tests whether the update applies to a key with this value, and returns the sum of an increment.
    pub(crate) fn check(&self, current: Option<&Current>) -> Result<Option<i64>, FailureCause> {
        // As in RFC 9110, section 13.2.1, a missing target takes precedence over the condition.
        if self.action == Action::Expire && current.is_none() {
            return Err(FailureCause::Absent);
        }
        self.condition.check(current)?;
        let addition = self.action.addition();
        addition.map(|addition| addition.sum(current)).transpose()
    }

    /// Returns whether the update must not use the disk space that is reserved for deletions.
    pub(crate) fn adds_data(&self) -> bool {
        !matches!(
            self.action,
            Action::Delete | Action::Expire | Action::Shrink
        )
    }

    /// Returns whether the update fails for every absent key.
    #[must_use]
    pub fn requires_value(&self) -> bool {
        self.check(None).is_err()
    }

    /// Returns the size of the payload in bytes.
    #[must_use]
    pub fn weight(&self) -> usize {
        self.value.len() + self.condition.weight()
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

impl Action {
    /// Returns the increment, in either form.
    #[must_use]
    pub fn addition(self) -> Option<Addition> {
        match self {
            Self::Increment(by) => Some(Addition {
                by,
                ..Addition::default()
            }),
            Self::Add(addition) => Some(addition),
            Self::Put | Self::Shrink | Self::Delete | Self::Expire => None,
        }
    }
}

impl From<Addition> for Action {
    /// Uses the form that every cluster version supports, if it suffices.
    fn from(addition: Addition) -> Self {
        if addition.is_strict || addition.is_bounded() {
            Self::Add(addition)
        } else {
            Self::Increment(addition.by)
        }
    }
}

impl Addition {
    pub(crate) fn is_bounded(self) -> bool {
        self.min.is_some() || self.max.is_some()
    }

    fn sum(self, current: Option<&Current>) -> Result<i64, FailureCause> {
        let number = current.map_or(Some(0), |current| self.parse(&current.value));
        let sum = i128::from(number.ok_or(FailureCause::NotANumber)?) + i128::from(self.by);
        if self.min.is_some_and(|min| sum < min.into())
            || self.max.is_some_and(|max| sum > max.into())
        {
            return Err(FailureCause::ConditionFailed(
                current.and_then(|it| it.digest),
            ));
        }
        sum.try_into().map_err(|_| FailureCause::Overflow)
    }

    fn parse(self, text: &[u8]) -> Option<i64> {
        let digits = match text {
            // `echo 5` ends with a newline.
            _ if !self.is_strict => text.trim_ascii(),
            b"0" | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..] => text,
            _ => return None,
        };
        std::str::from_utf8(digits).ok()?.parse().ok()
    }
}

impl From<&Record> for Current {
    fn from(record: &Record) -> Self {
        Self {
            digest: Some(record.digest()),
            value: record.value_bytes(),
        }
    }
}

impl Tags {
    fn contain(&self, current: &Current) -> bool {
        let has_digest = |all: &Vec<Digest>| current.digest.is_some_and(|it| all.contains(&it));
        match self {
            Self::Any => true,
            Self::OneOf(digests) => has_digest(digests),
            Self::Equal(value, digests) => {
                *value == current.value && digests.as_ref().is_none_or(has_digest)
            }
        }
    }
}

impl Condition {
    /// Returns the same condition, except that the key must also have this value.
    #[must_use]
    pub fn and_value(self, value: &[u8]) -> Self {
        let digests = match self.if_match {
            None | Some(Tags::Any) => None,
            Some(Tags::OneOf(digests)) => Some(digests),
            Some(Tags::Equal(other, digests)) if other == value => digests,
            Some(Tags::Equal(..)) => Some(Vec::new()),
        };
        Self {
            if_match: Some(Tags::Equal(value.to_vec(), digests)),
            ..self
        }
    }

    /// Returns whether the condition holds for the value with this digest, or for an absent key. A condition on the
    /// value's bytes takes them to be empty.
    #[must_use]
    pub fn holds(&self, current: Option<Digest>) -> bool {
        let current = current.map(|digest| Current {
            digest: Some(digest),
            value: Bytes::new(),
        });
        self.check(current.as_ref()).is_ok()
    }

    pub(crate) fn check(&self, current: Option<&Current>) -> Result<(), FailureCause> {
        let matches = |tags: &Tags| current.is_some_and(|current| tags.contain(current));
        if self.if_match.as_ref().is_none_or(matches)
            && !self.if_none_match.as_ref().is_some_and(matches)
        {
            return Ok(());
        }
        Err(FailureCause::ConditionFailed(
            current.and_then(|it| it.digest),
        ))
    }

    /// Returns whether the condition compares the value's bytes.
    pub(crate) fn needs_value(&self) -> bool {
        self.compared_values().next().is_some()
    }

    /// Returns the length of the values that it compares, in bytes.
    pub(crate) fn weight(&self) -> usize {
        self.compared_values().map(<[u8]>::len).sum()
    }

    fn compared_values(&self) -> impl Iterator<Item = &[u8]> {
        let all = self.if_match.iter().chain(&self.if_none_match);
        all.filter_map(|tags| match tags {
            Tags::Equal(value, _) => Some(&value[..]),
            Tags::Any | Tags::OneOf(_) => None,
        })
    }
}
