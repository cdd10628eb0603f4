//! Parts of values. A replica sends one if the client needs only a value's metadata, or a range of its bytes.
//!
//! Invariant: an excerpt counts in a quorum as the digest of its whole record. It is never stored or merged.

use std::ops::Range;

use crate::codec::{Decode, Encode};
use crate::types::record::{Kind, Parts, Record};
use crate::types::siblings::Siblings;
use crate::types::version::Digest;

/// Bytes of a value whose length is not known yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ByteRange {
    /// From the first offset up to the second, which is excluded.
    Span(u64, u64),
    /// This many bytes at the end.
    Suffix(u64),
}

impl ByteRange {
    /// No bytes.
    pub const EMPTY: Self = Self::Span(0, 0);
    /// All bytes.
    pub const ALL: Self = Self::Span(0, u64::MAX);

    /// Returns the offsets in a value of `len` bytes.
    #[must_use]
    pub fn within(self, len: u64) -> Range<u64> {
        match self {
            Self::Span(start, end) => start.min(len)..end.max(start).min(len),
            Self::Suffix(count) => len.saturating_sub(count)..len,
        }
    }
}

/// What a reader needs of a value, besides its metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ValuePart {
    /// The bytes.
    pub range: ByteRange,
    /// The reader needs no bytes of the record with this digest.
    pub known: Option<Digest>,
    /// The whole record is returned unless a part saves more than this many bytes.
    pub slack: u32,
}

/// The place of a part in its value, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Extent {
    /// The offset of the part.
    pub start: u64,
    /// The offset after it.
    pub end: u64,
    /// The length of the whole value.
    pub value_len: u64,
}

/// A part of a value with its metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Excerpt {
    /// The digest of the whole record.
    pub digest: Digest,
    /// What is left of the value.
    pub extent: Extent,
    /// The record with only that part as its value, and with a checksum of its own.
    pub record: Record,
}

impl ValuePart {
    /// Cuts a value, or a set with a single value. Returns `None` if the record is to be returned whole.
    #[must_use]
    pub fn cut(&self, whole: &Record) -> Option<Excerpt> {
        let digest = whole.digest();
        let range = if self.known == Some(digest) {
            ByteRange::EMPTY
        } else {
            self.range
        };
        let extent_in = |value: &[u8]| {
            let value_len = value.len() as u64;
            let Range { start, end } = range.within(value_len);
            let extent = Extent {
                start,
                end,
                value_len,
            };
            (value_len - (end - start) > self.slack.into()).then_some(extent)
        };
        let (extent, record) = match whole.kind() {
            Kind::Value => {
                let value = whole.value_bytes();
                let extent = extent_in(&value)?;
                let record = Record::value(Parts {
                    version: whole.version(),
                    expiry: whole.expiry(),
                    content_type: whole.content_type(),
                    value: &value[extent.start as usize..extent.end as usize],
                });
                (extent, record)
            }
            Kind::Siblings => {
                let mut set = Siblings::read(whole).ok()?;
                let value = set.only_value_mut()?;
                let extent = extent_in(value)?;
                *value = value.slice(extent.start as usize..extent.end as usize);
                (extent, set.to_record().ok()?)
            }
            Kind::Tombstone | Kind::Register => return None,
        };
        Some(Excerpt {
            digest,
            extent,
            record,
        })
    }
}

impl Excerpt {
    /// Returns the record that a client is shown: it has the digest of the whole, so it cannot be stored or sent.
    #[must_use]
    pub fn shown(&self) -> Record {
        self.record.with_hash(self.digest.hash)
    }

    /// Returns whether the fields agree with each other.
    pub(crate) fn is_consistent(&self) -> bool {
        let len = match self.record.kind() {
            Kind::Value => Some(self.record.value_bytes().len()),
            _ => Siblings::read(&self.record)
                .ok()
                .and_then(|mut set| Some(set.only_value_mut()?.len())),
        };
        let Extent {
            start,
            end,
            value_len,
        } = self.extent;
        len.is_some_and(|len| end.checked_sub(start) == Some(len as u64))
            && end <= value_len
            && self.record.version() == self.digest.version
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::conflict::sibling_set::pack;
    use crate::fixture::tombstone;

    fn value(hlc: u64, bytes: &[u8]) -> Record {
        Record::value(Parts {
            version: tombstone(hlc).version(),
            expiry: Some(50),
            content_type: b"text/plain",
            value: bytes,
        })
    }

    fn part(range: ByteRange) -> ValuePart {
        let (known, slack) = (None, 10);
        ValuePart {
            range,
            known,
            slack,
        }
    }

    proptest! {
        #[test]
        fn excerpt_shows_the_metadata_of_the_whole(start in 0..120_u64, end in 0..120_u64, is_suffix: bool, is_set: bool) {
            let bytes: Vec<u8> = (0..100).collect();
            let plain = value(1, &bytes);
            let whole = if is_set { pack(std::slice::from_ref(&plain)).unwrap() } else { plain.clone() };
            let range = if is_suffix { ByteRange::Suffix(start) } else { ByteRange::Span(start, end) };
            let is_wanted = |&at: &u8| if is_suffix { u64::from(at) + start >= 100 } else { (start..end).contains(&at.into()) };
            let wanted: Vec<u8> = bytes.into_iter().filter(is_wanted).collect();
            let excerpt = part(range).cut(&whole);
            prop_assert_eq!(excerpt.is_some(), wanted.len() < 90);
            if let Some(excerpt) = excerpt {
                prop_assert!(excerpt.is_consistent() && excerpt.extent.value_len == 100);
                let shown = excerpt.shown();
                for time in [49, 50] {
                    prop_assert_eq!(shown.digest_at(time), whole.digest_at(time));
                }
                prop_assert_eq!(shown.sibling_context(), whole.sibling_context());
                let shown = shown.sibling_values(0).pop().unwrap_or(shown);
                prop_assert_eq!(shown.value_bytes(), wanted);
                prop_assert_eq!(shown.content_type(), plain.content_type());
            }
        }
    }

    #[test]
    fn known_value_has_no_bytes() {
        let (old, new) = (value(1, &[1; 100]), value(2, &[2; 100]));
        let part = ValuePart {
            known: Some(old.digest()),
            ..part(ByteRange::ALL)
        };
        assert_eq!(part.cut(&old).unwrap().record.value_bytes(), "");
        assert_eq!(part.cut(&new), None);
    }

    #[test]
    fn concurrent_values_and_deletions_stay_whole() {
        let set = pack(&[value(1, &[1; 100]), value(2, &[2; 100])]).unwrap();
        assert_eq!(part(ByteRange::EMPTY).cut(&set), None);
        assert_eq!(part(ByteRange::EMPTY).cut(&tombstone(1)), None);
    }
}
