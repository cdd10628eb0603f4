//! Defines each conflict mode: how its states merge, supersede each other and are collected.
//!
//! The shard calls these functions and never tests a mode or a record kind itself.

use torc_ring::ConflictMode;

use crate::codec::{Decode, Encode};
use crate::types::hlc::Hlc;
use crate::types::record::{
    HEADER_LEN, Kind, Outline, Record, RecordError, check, digest, expiry, kind_of, u64_at,
    value_range,
};
use crate::types::siblings::{self, Causal, Dot, Siblings};
use crate::types::version::Digest;

pub(crate) mod dispute;
mod expiry;
pub(crate) mod lww;
pub(crate) mod register;
pub(crate) mod sibling_set;
pub(crate) mod stubs;

/// Whether two replicas that differ each need the other's state, whichever digest is greater.
pub(crate) fn needs_both_states(mode: ConflictMode) -> bool {
    mode == ConflictMode::Siblings
}

/// Whether a bucket of this mode can hold the record.
pub(crate) fn accepts(mode: ConflictMode, record: &Record) -> bool {
    match record.kind() {
        Kind::Value | Kind::Tombstone => mode != ConflictMode::Siblings,
        Kind::Siblings => mode == ConflictMode::Siblings,
        Kind::Register => mode == ConflictMode::Linearizable,
    }
}

/// Whether merging records of this kind always yields the one with the greater digest.
pub(crate) fn greatest_wins(record: &Record) -> bool {
    match record.kind() {
        Kind::Value | Kind::Tombstone | Kind::Register => true,
        Kind::Siblings => false,
    }
}

/// Whether a stored state with this digest certainly makes writing the record unnecessary.
pub(crate) fn supersedes(stored: Digest, record: &Record) -> bool {
    greatest_wins(record) && stored >= record.digest()
}

/// Identifies the writes that a state includes, without its values.
#[derive(Debug)]
pub(crate) enum Stamp {
    Digest(Digest),
    Context(Causal),
}

impl Stamp {
    pub(crate) fn of(record: &Record) -> Self {
        match Siblings::read(record) {
            Ok(set) => Self::Context(set.context().clone()),
            Err(_) => Self::Digest(record.digest()),
        }
    }

    /// Whether this state includes every write of another state of the same key.
    pub(crate) fn includes(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Digest(ours), Self::Digest(theirs)) => ours >= theirs,
            (Self::Context(ours), Self::Context(theirs)) => {
                theirs.dots().all(|dot| ours.covers(dot))
            }
            _ => false,
        }
    }

    /// Estimates the memory that it has allocated, in bytes.
    pub(crate) fn heap_bytes(&self) -> usize {
        match self {
            Self::Digest(_) => 0,
            // A B-tree node has space for eleven entries, and is at least half full unless it is the root.
            Self::Context(context) => (2 * context.len() + 11) * size_of::<Dot>(),
        }
    }
}

/// The metadata of a live key in a listing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Summary {
    /// The digest that the key's ETag is made of.
    pub digest: Digest,
    /// The length of the value, or of all live siblings, in bytes.
    pub value_len: u64,
    /// When the last value expires, in microseconds since 1970.
    pub expiry: Option<u64>,
}

impl Record {
    /// Returns what a listing shows at `micros` since 1970, or `None` if the key is deleted or expired.
    #[must_use]
    pub fn summary(&self, micros: u64) -> Option<Summary> {
        let (value_len, expiry) = match self.kind() {
            Kind::Register => return self.client_view()?.summary(micros),
            Kind::Siblings => {
                let values = self.sibling_values(micros);
                let expiries = values.iter().map(Self::expiry);
                let last = expiries.max_by_key(|at| at.unwrap_or(u64::MAX))?;
                let lengths = values.iter().map(|it| value_range(it.as_bytes()).len());
                (lengths.sum(), last)
            }
            _ if self.is_visible(micros) => (value_range(self.as_bytes()).len(), self.expiry()),
            _ => return None,
        };
        Some(Summary {
            digest: self.digest(),
            value_len: value_len as u64,
            expiry,
        })
    }

    /// Least upper bound of two states of one key: commutative, associative, idempotent.
    ///
    /// # Errors
    /// If the records cannot belong to the same key (a `siblings` and an `lww` record).
    pub fn merge(self, other: Self) -> Result<Self, RecordError> {
        match (self.kind(), other.kind()) {
            (Kind::Siblings, Kind::Siblings) => siblings::merge(self, other),
            (Kind::Siblings, _) | (_, Kind::Siblings) => Err(RecordError::Incompatible),
            _ => Ok(
                if lww::merge_order(self.as_bytes()) >= lww::merge_order(other.as_bytes()) {
                    self
                } else {
                    other
                },
            ),
        }
    }

    /// Whether a reader at `micros` since 1970 sees a value.
    #[must_use]
    pub fn is_visible(&self, micros: u64) -> bool {
        match self.kind() {
            Kind::Value => self.expiry().is_none_or(|at| at > micros),
            // Only a consensus read can tell whether a stored register was chosen.
            Kind::Tombstone | Kind::Register => false,
            Kind::Siblings => siblings::is_visible(self.as_bytes(), micros),
        }
    }

    /// Returns the lowest floor at which this record can be collected. The floor must reach a
    /// tombstone's version, or both the version and the expiry of a value or stub. Returns `None` for a value
    /// without expiry, and for a set that holds one.
    #[must_use]
    pub fn dead_at(&self) -> Option<Hlc> {
        dead_at(self.as_bytes())
    }

    /// [`Self::dead_at`] where floors are `clock_offset` microseconds ahead of physical time.
    #[must_use]
    pub fn dead_at_with(&self, clock_offset: u64) -> Option<Hlc> {
        delayed(self.dead_at(), last_expiry(self.as_bytes()), clock_offset)
    }

    /// Returns the record's metadata.
    #[must_use]
    pub fn outline(&self) -> Outline {
        outline(self.as_bytes())
    }
}

/// [`Record::dead_at`] for encoded bytes that have passed [`Record::parse`].
#[must_use]
pub fn dead_at(bytes: &[u8]) -> Option<Hlc> {
    if bytes.len() < HEADER_LEN {
        return None;
    }
    let version = Hlc(u64_at(bytes, 2));
    let kind = kind_of(bytes);
    let expiry = if kind == Kind::Siblings {
        siblings::last_expiry(bytes)?
    } else {
        u64_at(bytes, 26)
    };
    match (kind, expiry) {
        (Kind::Tombstone | Kind::Siblings, 0) => Some(version),
        (Kind::Value | Kind::Register, 0) => None,
        (Kind::Register, at) => Some(Hlc(at)),
        (Kind::Value | Kind::Tombstone | Kind::Siblings, expiry) => {
            // An expiry too large for a timestamp is never reached.
            let expiry = (expiry <= u64::MAX >> crate::types::hlc::COUNTER_BITS)
                .then(|| Hlc::from_micros(expiry))?;
            Some(version.max(expiry))
        }
    }
}

/// Returns the physical time before which a valid encoded record must not be collected, if it holds a value
/// that expires, or a stub.
#[must_use]
pub fn last_expiry(bytes: &[u8]) -> Option<u64> {
    if kind_of(bytes) == Kind::Siblings {
        return siblings::last_expiry(bytes).filter(|at| *at != 0);
    }
    crate::types::record::client_bytes(bytes).and_then(expiry)
}

/// Returns whether a valid encoded record stores any value, expired or not.
#[must_use]
pub fn holds_value(bytes: &[u8]) -> bool {
    if kind_of(bytes) == Kind::Siblings {
        return siblings::has_content(bytes);
    }
    crate::types::record::client_bytes(bytes).is_some_and(|bytes| kind_of(bytes) == Kind::Value)
}

/// Delays `dead_at` until the ordering time at which the physical clocks reach `expiry`.
pub(crate) fn delayed(dead_at: Option<Hlc>, expiry: Option<u64>, clock_offset: u64) -> Option<Hlc> {
    let Some(expiry) = expiry else { return dead_at };
    let expires_at = expiry
        .checked_add(clock_offset)?
        .checked_mul(Hlc::from_micros(1).0)?;
    Some(dead_at?.max(Hlc(expires_at)))
}

/// Validates the format and checksum of an encoded record and returns its outline, without copying.
///
/// # Errors
/// If the bytes are not a valid record.
pub fn check_outline(bytes: &[u8]) -> Result<Outline, RecordError> {
    check(bytes)?;
    Ok(outline(bytes))
}

/// Returns the outline of bytes that passed [`check`].
fn outline(bytes: &[u8]) -> Outline {
    Outline {
        digest: digest(bytes),
        live: kind_of(bytes) != Kind::Tombstone,
        expiry: expiry(bytes),
        dead_at: dead_at(bytes),
        last_expiry: last_expiry(bytes),
        value_len: value_range(bytes).len() as u64,
    }
}
