//! The stored state of a key: one join-semilattice, used by every path that moves a value.
//!
//! A [`Record`] is its own encoding: the same bytes are stored, sent and compared, so neither a
//! replica nor a coordinator copies a value to inspect it. Layout (big endian):
//!
//! ```text
//! byte   0      1     2        10       18      26        34        36
//!        format kind  hlc u64  node u64 hash    expiry    ct len    content type, value
//! ```
//!
//! `kind` is 1 for a value, 2 for a tombstone, 3 for a set of siblings (see [`crate::types::siblings`]; its
//! bytes 2..26 hold the same digest). `hash` covers everything else, so it is also the checksum. `expiry` is microseconds since 1970, 0 for never.
//! Kind 4 is a register, and kinds 5 and 6 are the stubs of a value and of a set; each has its own module.
//!
//! Invariant: bytes 2..26 order records of kind 1 and 2 exactly as the semilattice does, so their merge is
//! one comparison of 24 bytes.

use bytes::{BufMut, Bytes, BytesMut};
use torc_ring::NodeId;
use xxhash_rust::xxh3::{Xxh3, xxh3_64_with_seed};

use crate::types::hlc::Hlc;
use crate::types::siblings;
use crate::types::version::{Digest, Version};

mod register;
pub(crate) mod stub;

pub(crate) use self::register::{TransactionSection, client_bytes, ledger_bytes};

/// Bytes before content type and value.
pub const HEADER_LEN: usize = 36;
/// Maximum length of a content type, in bytes.
pub const CONTENT_TYPE_MAX: usize = 256;
/// Maximum length of a key, in bytes.
pub const KEY_LEN_MAX: usize = 1024;
/// Highest configurable limit on a value's length, in bytes.
pub const VALUE_LEN_MAX: usize = 64 << 20;

pub(crate) const FORMAT: u8 = 1;
pub(crate) const KIND_VALUE: u8 = 1;
pub(crate) const KIND_TOMBSTONE: u8 = 2;
pub(crate) const KIND_SIBLINGS: u8 = 3;
pub(crate) const KIND_REGISTER: u8 = 4;
pub(crate) const KIND_STUB: u8 = 5;
pub(crate) const KIND_SIBLING_STUBS: u8 = 6;
const VERSION: std::ops::Range<usize> = 2..18;
pub(crate) const DIGEST: std::ops::Range<usize> = 2..26;

/// A stored state: a value, a tombstone, or a set of siblings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record(Bytes);

/// The kind of a [`Record`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// One value.
    Value,
    /// A deletion, or the stub of an expired value.
    Tombstone,
    /// Concurrent values.
    Siblings,
    /// The accepted state of a consensus register.
    Register,
}

/// The reason why a record cannot be decoded or merged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// Shorter than a record's header.
    #[error("record of {len} bytes is truncated")]
    Truncated {
        /// The actual length in bytes.
        len: usize,
    },
    /// A format that this version does not know.
    #[error("record format {format}, kind {kind} is unknown; it was written by a newer version")]
    Unknown {
        /// First byte.
        format: u8,
        /// Second byte.
        kind: u8,
    },
    /// The content does not match its hash.
    #[error("record content does not match its checksum")]
    Checksum,
    /// Its internal lengths are inconsistent.
    #[error("record is malformed")]
    Malformed,
    /// The two records belong to different conflict modes.
    #[error("records of different conflict modes cannot be merged")]
    Incompatible,
}

/// The fields of a value record.
#[derive(Clone, Copy, Debug)]
pub struct Parts<'a> {
    /// Version that the coordinator minted.
    pub version: Version,
    /// Microseconds since 1970; `None` for never.
    pub expiry: Option<u64>,
    /// At most [`CONTENT_TYPE_MAX`] bytes; empty for none.
    pub content_type: &'a [u8],
    /// At most [`VALUE_LEN_MAX`] bytes.
    pub value: &'a [u8],
}

impl Record {
    /// Creates a value record. Truncates an overlong content type; the front end rejects such requests.
    #[must_use]
    pub fn value(parts: Parts<'_>) -> Self {
        Self::build(KIND_VALUE, parts)
    }

    /// A tombstone.
    #[must_use]
    pub fn tombstone(version: Version) -> Self {
        Self::build(
            KIND_TOMBSTONE,
            Parts {
                version,
                expiry: None,
                content_type: &[],
                value: &[],
            },
        )
    }

    fn build(kind: u8, parts: Parts<'_>) -> Self {
        let content_type = &parts.content_type[..parts.content_type.len().min(CONTENT_TYPE_MAX)];
        let mut buf = BytesMut::with_capacity(HEADER_LEN + content_type.len() + parts.value.len());
        buf.put_u8(FORMAT);
        buf.put_u8(kind);
        buf.put_u64(parts.version.hlc.0);
        buf.put_u64(parts.version.node.0);
        buf.put_u64(0);
        buf.put_u64(parts.expiry.unwrap_or(0));
        buf.put_u16(content_type.len() as u16);
        buf.put_slice(content_type);
        buf.put_slice(parts.value);
        let hash = content_hash(&buf);
        buf[18..26].copy_from_slice(&hash.to_be_bytes());
        Self(buf.freeze())
    }

    /// Fills in the header of a set that [`crate::types::siblings`] has encoded.
    pub(crate) fn from_siblings(mut buf: BytesMut, digest_version: Version) -> Self {
        buf[0] = FORMAT;
        buf[1] = KIND_SIBLINGS;
        buf[2..10].copy_from_slice(&digest_version.hlc.0.to_be_bytes());
        buf[10..18].copy_from_slice(&digest_version.node.0.to_be_bytes());
        let hash = content_hash(&buf);
        buf[18..26].copy_from_slice(&hash.to_be_bytes());
        Self(buf.freeze())
    }

    /// Validates the format and checksum of bytes from disk or the wire.
    ///
    /// # Errors
    /// If the bytes are not a valid record.
    pub fn parse(bytes: Bytes) -> Result<Self, RecordError> {
        check(&bytes)?;
        Ok(Self(bytes))
    }

    /// The encoded bytes.
    #[must_use]
    pub fn as_bytes(&self) -> &Bytes {
        &self.0
    }

    /// Returns a copy in its own allocation. A record from the wire keeps its whole frame alive.
    #[must_use]
    pub fn detached(&self) -> Self {
        Self(Bytes::copy_from_slice(&self.0))
    }

    /// Moves the record into `buffer` if that holds the same bytes. Returns whether it does.
    pub fn share(&mut self, buffer: Bytes) -> bool {
        let is_same = std::ptr::eq(&raw const *buffer, &raw const *self.0) || buffer == self.0;
        if is_same {
            self.0 = buffer;
        }
        is_same
    }

    /// Returns a value's header and content type, with the digest of the whole. Its checksum does not hold, so
    /// it cannot be stored or sent. Other kinds are returned whole.
    pub(crate) fn without_content(&self) -> Self {
        match self.kind() {
            Kind::Value => Self(Bytes::copy_from_slice(
                &self.0[..value_range(&self.0).start],
            )),
            _ => self.clone(),
        }
    }

    /// Returns a copy whose digest has this hash. Its checksum does not hold either.
    pub(crate) fn with_hash(&self, hash: u64) -> Self {
        let mut bytes = BytesMut::from(&self.0[..]);
        bytes[VERSION.end..DIGEST.end].copy_from_slice(&hash.to_be_bytes());
        Self(bytes.freeze())
    }

    /// Passes each value in the record to `visit`, without its metadata: a register has up to two, and a set any number.
    pub(crate) fn for_each_value(&self, visit: &mut dyn FnMut(Bytes)) {
        match self.kind() {
            Kind::Value => visit(self.value_bytes()),
            Kind::Tombstone => {}
            Kind::Siblings => {
                let set = siblings::Siblings::read(self).unwrap_or_default();
                let contents = set.siblings().filter_map(|(_, it)| it.content.as_ref());
                contents.for_each(|content| visit(content.value.clone()));
            }
            Kind::Register => {
                let records = self.client_view().into_iter().chain(self.staged());
                records.for_each(|record| record.for_each_value(visit));
            }
        }
    }

    /// Length of the encoded bytes.
    #[must_use]
    #[allow(clippy::len_without_is_empty)] // a record is never empty
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns the record's kind.
    #[must_use]
    pub fn kind(&self) -> Kind {
        kind_of(&self.0)
    }

    /// Returns the version; for a sibling set, that of its highest dot.
    #[must_use]
    pub fn version(&self) -> Version {
        Version {
            hlc: Hlc(self.u64_at(2)),
            node: NodeId(self.u64_at(10)),
        }
    }

    /// Version and content hash.
    #[must_use]
    pub fn digest(&self) -> Digest {
        digest(&self.0)
    }

    /// Returns when the value expires, in microseconds since 1970. `None` for a sibling set, whose
    /// values expire individually.
    #[must_use]
    pub fn expiry(&self) -> Option<u64> {
        expiry(&self.0)
    }

    /// Content type; empty when there is none.
    #[must_use]
    pub fn content_type(&self) -> &[u8] {
        match self.kind() {
            Kind::Value => &self.0[HEADER_LEN..value_range(&self.0).start],
            Kind::Tombstone | Kind::Siblings | Kind::Register => &[],
        }
    }

    /// The value, sharing the record's memory. Empty for tombstones and siblings.
    #[must_use]
    pub fn value_bytes(&self) -> Bytes {
        match self.kind() {
            Kind::Value => self.0.slice(value_range(&self.0)),
            Kind::Tombstone | Kind::Siblings | Kind::Register => Bytes::new(),
        }
    }

    fn u64_at(&self, at: usize) -> u64 {
        u64_at(&self.0, at)
    }
}

/// A record's metadata, without its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outline {
    /// Version and content hash.
    pub digest: Digest,
    /// Whether it is a value (or siblings), not a tombstone.
    pub live: bool,
    /// As [`Record::expiry`].
    pub expiry: Option<u64>,
    /// As [`Record::dead_at`].
    pub dead_at: Option<Hlc>,
    /// The physical time at which its last value expires.
    pub last_expiry: Option<u64>,
    /// Length of the value in bytes; 0 for tombstones and siblings.
    pub value_len: u64,
}

/// Returns the kind of bytes that passed [`check`].
pub(crate) fn kind_of(bytes: &[u8]) -> Kind {
    match bytes[1] {
        KIND_VALUE => Kind::Value,
        KIND_TOMBSTONE | KIND_STUB => Kind::Tombstone,
        KIND_REGISTER => Kind::Register,
        _ => Kind::Siblings,
    }
}

/// Returns the digest of bytes that passed [`check`].
pub(crate) fn digest(bytes: &[u8]) -> Digest {
    Digest {
        version: Version {
            hlc: Hlc(u64_at(bytes, 2)),
            node: NodeId(u64_at(bytes, 10)),
        },
        hash: u64_at(bytes, 18),
    }
}

/// Returns the byte range of the value, which follows the content type.
pub(crate) fn value_range(bytes: &[u8]) -> std::ops::Range<usize> {
    match bytes[1] {
        KIND_VALUE => {
            let content_type = usize::from(u16::from_be_bytes([bytes[34], bytes[35]]));
            HEADER_LEN + content_type..bytes.len()
        }
        _ => bytes.len()..bytes.len(),
    }
}

pub(crate) fn expiry(bytes: &[u8]) -> Option<u64> {
    match (kind_of(bytes), u64_at(bytes, 26)) {
        (Kind::Siblings | Kind::Register, _) | (_, 0) => None,
        (_, at) => Some(at),
    }
}

/// Validates the format and checksum of an encoded record and returns its digest, without copying.
///
/// # Errors
/// If the bytes are not a valid record.
pub fn check_digest(bytes: &[u8]) -> Result<Digest, RecordError> {
    check(bytes)?;
    Ok(digest(bytes))
}

/// Returns the digest of encoded bytes that have passed [`Record::parse`].
#[must_use]
pub fn digest_of(bytes: &[u8]) -> Option<Digest> {
    (bytes.len() >= HEADER_LEN).then(|| digest(bytes))
}

pub(crate) fn check(bytes: &[u8]) -> Result<(), RecordError> {
    if bytes.len() < HEADER_LEN {
        return Err(RecordError::Truncated { len: bytes.len() });
    }
    let (format, kind) = (bytes[0], bytes[1]);
    if format != FORMAT || !(KIND_VALUE..=KIND_SIBLING_STUBS).contains(&kind) {
        return Err(RecordError::Unknown { format, kind });
    }
    if stub::is_stub(bytes) {
        return stub::check(bytes);
    }
    if content_hash(bytes) != u64_at(bytes, 18) {
        return Err(RecordError::Checksum);
    }
    if kind == KIND_SIBLINGS {
        return siblings::check(bytes);
    }
    if kind == KIND_REGISTER {
        return register::check(bytes);
    }
    let content_type = usize::from(u16::from_be_bytes([bytes[34], bytes[35]]));
    let tombstone_is_bare =
        kind != KIND_TOMBSTONE || (bytes.len() == HEADER_LEN && u64_at(bytes, 26) == 0);
    if content_type > CONTENT_TYPE_MAX
        || HEADER_LEN + content_type > bytes.len()
        || !tombstone_is_bare
    {
        return Err(RecordError::Malformed);
    }
    Ok(())
}

fn content_hash(bytes: &[u8]) -> u64 {
    let (seed, version, rest) = (u64::from(bytes[1]), &bytes[VERSION], &bytes[DIGEST.end..]);
    // Up to this length, xxh3 needs none of the state that a streaming hasher sets up.
    let mut buffer = [0; 240];
    if let Some(joined) = buffer.get_mut(..version.len() + rest.len()) {
        joined[..version.len()].copy_from_slice(version);
        joined[version.len()..].copy_from_slice(rest);
        return xxh3_64_with_seed(joined, seed);
    }
    let mut hasher = Xxh3::with_seed(seed);
    hasher.update(version);
    hasher.update(rest);
    hasher.digest()
}

pub(crate) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    let mut word = [0_u8; 8];
    word.copy_from_slice(&bytes[at..at + 8]);
    u64::from_be_bytes(word)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::conflict::lww::merge_picks_first;

    #[test]
    fn short_and_long_records_use_the_same_hash() {
        for len in DIGEST.end..300 {
            let bytes: Vec<u8> = (0..len).map(|at| at as u8).collect();
            let mut hasher = Xxh3::with_seed(1);
            hasher.update(&[&bytes[VERSION], &bytes[DIGEST.end..]].concat());
            assert_eq!(content_hash(&bytes), hasher.digest(), "{len}");
        }
    }

    fn version(hlc: u64, node: u64) -> Version {
        Version {
            hlc: Hlc(hlc),
            node: NodeId(node),
        }
    }

    fn record() -> impl Strategy<Value = Record> {
        let value = prop::collection::vec(any::<u8>(), 0..4);
        (0..3_u64, 0..3_u64, any::<bool>(), 0..2_u64, value).prop_map(
            |(hlc, node, dead, expiry, value)| {
                if dead {
                    Record::tombstone(version(hlc, node))
                } else {
                    let expiry = (expiry > 0).then_some(expiry);
                    Record::value(Parts {
                        version: version(hlc, node),
                        expiry,
                        content_type: b"t",
                        value: &value,
                    })
                }
            },
        )
    }

    proptest! {
        #[test]
        fn merge_is_a_semilattice(a in record(), b in record(), c in record()) {
            let m = |x: &Record, y: &Record| x.clone().merge(y.clone()).expect("compatible");
            prop_assert_eq!(m(&a, &b), m(&b, &a));
            prop_assert_eq!(m(&m(&a, &b), &c), m(&a, &m(&b, &c)));
            prop_assert_eq!(m(&a, &a), a.clone());
            let picks = merge_picks_first(a.as_bytes(), b.as_bytes()).expect("plain");
            prop_assert_eq!(if picks { a.clone() } else { b.clone() }, m(&a, &b));
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
            if let Ok(record) = Record::parse(bytes.into()) {
                let _ = (record.value_bytes(), record.content_type().len(), record.is_visible(1));
            }
        }

        #[test]
        fn a_flipped_bit_is_detected(bit in 0_usize..(8 * 38)) {
            let good = Record::value(Parts { version: version(9, 1), expiry: None, content_type: b"", value: b"ab" });
            let mut bytes = good.as_bytes().to_vec();
            bytes[bit / 8] ^= 1 << (bit % 8);
            prop_assert!(Record::parse(bytes.into()).is_err());
        }
    }

    #[test]
    fn value_record_keeps_its_fields() {
        let parts = Parts {
            version: version(5, 6),
            expiry: Some(77),
            content_type: b"text/plain",
            value: b"hello",
        };
        let record = Record::parse(Record::value(parts).as_bytes().clone()).expect("parses");
        assert_eq!(record.kind(), Kind::Value);
        assert_eq!(record.version(), version(5, 6));
        assert_eq!(record.content_type(), b"text/plain");
        assert_eq!(&record.value_bytes()[..], b"hello");
        assert!(record.is_visible(76) && !record.is_visible(77));
    }

    #[test]
    fn the_newer_version_wins_and_a_tie_goes_to_the_greater_hash() {
        let old = Record::tombstone(version(1, 9));
        let new = Record::tombstone(version(2, 0));
        assert_eq!(old.clone().merge(new.clone()), Ok(new));
        let value = |v: &'static [u8]| {
            Record::value(Parts {
                version: version(1, 1),
                expiry: None,
                content_type: b"",
                value: v,
            })
        };
        let (a, b) = (value(b"a"), value(b"b"));
        let winner = if a.digest().hash > b.digest().hash {
            a.clone()
        } else {
            b.clone()
        };
        assert_eq!(a.clone().merge(b.clone()), Ok(winner.clone()));
        assert_eq!(b.merge(a), Ok(winner));
    }

    fn value_until(expiry: u64) -> Record {
        Record::value(Parts {
            version: version(9, 1),
            expiry: Some(expiry),
            content_type: b"",
            value: b"v",
        })
    }

    #[test]
    fn sibling_set_and_value_do_not_merge() {
        let dot = siblings::Dot {
            node: NodeId(1),
            epoch: 1,
            hlc: Hlc(1),
        };
        let mut set = siblings::Siblings::default();
        let deletion = siblings::Sibling {
            write: 1,
            expiry: None,
            content: None,
        };
        set.write(&siblings::Causal::new(), dot, deletion);
        let set = set.to_record().expect("fits");
        let plain = value_until(7);
        assert_eq!(
            set.clone().merge(plain.clone()),
            Err(RecordError::Incompatible)
        );
        assert_eq!(
            plain.clone().merge(set.clone()),
            Err(RecordError::Incompatible)
        );
        assert_eq!(merge_picks_first(set.as_bytes(), plain.as_bytes()), None);
        assert_eq!(merge_picks_first(plain.as_bytes(), set.as_bytes()), None);
    }

    #[test]
    fn out_of_range_expiry_is_never_collected() {
        let greatest = u64::MAX >> crate::types::hlc::COUNTER_BITS;
        let dead_at = |expiry| value_until(expiry).dead_at();
        assert_eq!(dead_at(greatest), Some(Hlc::from_micros(greatest)));
        assert_eq!(dead_at(greatest + 1), None);
        assert_eq!(dead_at(u64::MAX), None);
    }

    #[test]
    fn malformed_record_fails_despite_checksum() {
        let with = |record: &Record, change: &dyn Fn(&mut Vec<u8>)| {
            let mut bytes = record.as_bytes().to_vec();
            change(&mut bytes);
            let hash = content_hash(&bytes);
            bytes[18..26].copy_from_slice(&hash.to_be_bytes());
            Record::parse(bytes.into()).err()
        };
        let malformed = Some(RecordError::Malformed);
        let tombstone = Record::tombstone(version(9, 1));
        assert_eq!(with(&tombstone, &|_| ()), None);
        assert_eq!(with(&tombstone, &|bytes| bytes.push(0)), malformed);
        assert_eq!(with(&tombstone, &|bytes| bytes[33] = 1), malformed);
        let typed = |len: usize| {
            move |bytes: &mut Vec<u8>| {
                bytes[34..36].copy_from_slice(&(len as u16).to_be_bytes());
                bytes.extend(vec![0; CONTENT_TYPE_MAX + 1]);
            }
        };
        assert_eq!(with(&value_until(7), &typed(CONTENT_TYPE_MAX)), None);
        assert_eq!(
            with(&value_until(7), &typed(CONTENT_TYPE_MAX + 1)),
            malformed
        );
    }
}
