//! Stubs: what remains of expired values whose floor cannot rise.
//!
//! A stub keeps the version or dot, the hash and the expiry of its value, and ranks directly above that value. The record
//! also keeps its digest, so replicas regard a stub and its value as equal, and neither is ever copied over the other.
//!
//! That is correct only once the value has expired. If clocks were ahead, a stub can be *early*: one replica has lost a
//! value that another still serves. Such a stub is replaced by a deletion with a new digest, which replicates as usual.

use super::register::first_kept;
use super::sibling_set::set_of;
use crate::types::record::stub::{CHECKSUM_LEN, is_raised};
use crate::types::record::{HEADER_LEN, Kind, Record, client_bytes, expiry, kind_of, ledger_bytes};
use crate::types::siblings::{self, Siblings};

/// Content of at most this many bytes is kept, because a stub would be no smaller.
const KEPT_BYTES_MAX: usize = CHECKSUM_LEN;
/// The same in a register, whose deletion stores a promise.
const KEPT_REGISTER_BYTES_MAX: usize = 64;

/// When some records need attention because of expiry, in microseconds since 1970.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExpiryTimes {
    /// The earliest expiry of a value whose space can be freed.
    pub first_value: Option<u64>,
    /// The latest expiry of a stub. Before that time the stub is early.
    pub last_stub: Option<u64>,
    /// The earliest end of an idempotency window whose receipt keeps a value for replays. It is in ordering time.
    pub first_kept: Option<u64>,
}

impl ExpiryTimes {
    /// Returns the times of a valid encoded record.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        let value = |record: &[u8], kept_max| Self {
            first_value: expiry(record).filter(|_| record.len() - HEADER_LEN > kept_max),
            ..Self::default()
        };
        match kind_of(bytes) {
            Kind::Value => value(bytes, KEPT_BYTES_MAX),
            Kind::Register => Self {
                first_kept: ledger_bytes(bytes).and_then(first_kept),
                ..client_bytes(bytes)
                    .map(|current| value(current, KEPT_REGISTER_BYTES_MAX))
                    .unwrap_or_default()
            },
            Kind::Tombstone => Self {
                last_stub: expiry(bytes).filter(|_| !is_raised(bytes)),
                ..Self::default()
            },
            Kind::Siblings => {
                let mut times = Self::default();
                let _ = siblings::outlines(bytes, |sibling| {
                    let is_large = sibling.content_len > Some(KEPT_BYTES_MAX);
                    times.add(Self {
                        first_value: sibling.expiry.filter(|_| is_large),
                        last_stub: sibling.expiry.filter(|_| sibling.is_stub()),
                        first_kept: None,
                    });
                });
                times
            }
        }
    }

    /// Includes the times of further records.
    pub(crate) fn add(&mut self, other: Self) {
        self.first_value = self.first_value.into_iter().chain(other.first_value).min();
        self.last_stub = self.last_stub.max(other.last_stub);
        self.first_kept = self.first_kept.into_iter().chain(other.first_kept).min();
    }

    /// Returns whether a value whose space can be freed has expired by `micros`.
    #[must_use]
    pub fn has_expired_value(self, micros: u64) -> bool {
        self.first_value.is_some_and(|at| at <= micros)
    }

    /// Returns whether a stub's value has not expired by `micros`.
    #[must_use]
    pub fn has_early_stub(self, micros: u64) -> bool {
        self.last_stub.is_some_and(|at| at > micros)
    }
}

impl Record {
    /// Returns when the record needs attention because of expiry.
    #[must_use]
    pub fn expiry_times(&self) -> ExpiryTimes {
        ExpiryTimes::of(self.as_bytes())
    }

    /// Returns the record with stubs for its values that have expired by `micros` since 1970, or `None` if that frees
    /// nothing. The digest stays the same. A register has no stub, because it expires only by consensus.
    #[must_use]
    pub fn with_stubs(&self, micros: u64) -> Option<Self> {
        if !self.expiry_times().has_expired_value(micros) {
            return None;
        }
        match self.kind() {
            Kind::Value => Some(self.to_stub()),
            Kind::Siblings => {
                let mut set = set_of(Some(self));
                set.drop_content(|sibling| {
                    sibling.content_len() > KEPT_BYTES_MAX
                        && sibling.expiry.is_some_and(|at| at <= micros)
                });
                Some(encode(&set).with_digest_of(self))
            }
            Kind::Tombstone | Kind::Register => None,
        }
    }

    /// Returns the record with deletions for its stubs that are early at `micros` since 1970, or `None` if it has none.
    /// The result has a new digest, and wins a merge with the record and with the values of those stubs.
    #[must_use]
    pub fn without_early_stubs(&self, micros: u64) -> Option<Self> {
        if !self.expiry_times().has_early_stub(micros) {
            return None;
        }
        if self.kind() != Kind::Siblings {
            return Some(self.to_raised_stub());
        }
        let mut set = set_of(Some(self));
        set.retain(|_, sibling| !sibling.is_stub() || sibling.expiry <= Some(micros));
        Some(encode(&set))
    }

    /// Returns the record for a reader at `micros` since 1970 who relies on equal digests having equal values.
    pub(crate) fn comparable_at(self, micros: u64) -> Self {
        self.without_early_stubs(micros).unwrap_or(self)
    }
}

fn encode(set: &Siblings) -> Record {
    set.to_record()
        .expect("a part of an encoded set can be encoded")
}

#[cfg(test)]
mod tests;
