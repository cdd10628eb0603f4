//! Queued writes, which are accepted now and applied later: the queue message, the id for status
//! requests, and the status.
//!
//! Invariant: the version is minted on acceptance and travels with the write, so a message may be delivered
//! any number of times, in any order, to any node. Messages and ids carry a MAC under a cluster key: access
//! to the queue allows dropping or replaying writes, but not forging versions. Formats (big endian):
//!
//! ```text
//! message   format u8 = 1   bucket u32   w u8   length of the key u16   key   record   MAC 16
//! id        format u8 = 1   bucket u32   hlc u64   node u64   hash u64   key   MAC 16
//!           as URL-safe base64 without padding
//! ```
//!
//! `w` is 0 for the bucket's default, 1..=16 for a number, 251 for local, 252 for each,
//! 253 for one, 254 for quorum, 255 for
//! all. This module does not cover transport or the recording of failures.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::{BufMut, Bytes};
use torc_ring::config::REPLICAS_MAX;
use torc_ring::{BucketId, NodeId, Quorum, Secret};

use crate::types::context::is_equal;
use crate::types::hlc::Hlc;
use crate::types::record::{HEADER_LEN, KEY_LEN_MAX, Kind, Record, RecordError, VALUE_LEN_MAX};
use crate::types::version::{Digest, Version};

const FORMAT: u8 = 1;
const MAC_LEN: usize = 16;
const MESSAGE_HEAD: usize = 8;
const ID_HEAD: usize = 29;
/// Maximum length of an encoded id, in bytes.
pub const ID_TEXT_MAX: usize = (ID_HEAD + KEY_LEN_MAX + MAC_LEN).div_ceil(3) * 4;
/// Maximum length of a message, in bytes.
pub const MESSAGE_LEN_MAX: usize = MESSAGE_HEAD
    + KEY_LEN_MAX
    + HEADER_LEN
    + crate::types::record::CONTENT_TYPE_MAX
    + VALUE_LEN_MAX
    + MAC_LEN;
/// Separates these uses of the cluster's secret from all others, and from each other.
const MESSAGE_PURPOSE: &str = "torc 2026 queued write";
const ID_PURPOSE: &str = "torc 2026 id of a queued write";

const W_LOCAL: u8 = 251;
const W_EACH: u8 = 252;
const W_ONE: u8 = 253;
const W_QUORUM: u8 = 254;
const W_ALL: u8 = 255;

/// A queued write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Queued {
    /// Bucket.
    pub bucket: BucketId,
    /// 1..=1024 bytes.
    pub key: Bytes,
    /// A value or a tombstone, with the version minted on acceptance.
    pub record: Record,
    /// Replicas to wait for; the bucket's default otherwise.
    pub w: Option<Quorum>,
}

/// The decoded id of a queued write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteId {
    /// Bucket.
    pub bucket: BucketId,
    /// The key that is written.
    pub key: Bytes,
    /// The digest of the written record.
    pub digest: Digest,
}

impl WriteId {
    /// When the write was accepted, in microseconds since 1970.
    #[must_use]
    pub fn accepted_micros(&self) -> u64 {
        self.digest.version.hlc.micros()
    }
}

/// The reason why a message or id cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QueuedError {
    /// Too short, too long, or with inconsistent lengths.
    #[error("it is malformed or truncated")]
    Malformed,
    /// Issued by another version of torc.
    #[error("it has format {format}, which this node does not support")]
    Unknown {
        /// First byte.
        format: u8,
    },
    /// Not issued by this cluster.
    #[error("it was not issued by this cluster")]
    Forged,
    /// The embedded record is invalid.
    #[error(transparent)]
    Record(#[from] RecordError),
}

/// Signs and verifies messages and ids. Derived once per config from its secret.
#[derive(Clone)]
pub struct QueueKey {
    message: [u8; 32],
    id: [u8; 32],
}

impl std::fmt::Debug for QueueKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("QueueKey(..)")
    }
}

impl QueueKey {
    /// Derives the keys from the cluster's secret.
    #[must_use]
    pub fn new(secret: &Secret) -> Self {
        Self {
            message: blake3::derive_key(MESSAGE_PURPOSE, &secret.0),
            id: blake3::derive_key(ID_PURPOSE, &secret.0),
        }
    }

    /// Encodes and signs a write as a message.
    #[must_use]
    pub fn encode(&self, write: &Queued) -> Vec<u8> {
        let len = MESSAGE_HEAD + write.key.len() + write.record.len() + MAC_LEN;
        let mut out = Vec::with_capacity(len);
        out.put_u8(FORMAT);
        out.put_u32(write.bucket.0);
        out.put_u8(match write.w {
            None => 0,
            Some(Quorum::LOCAL) => W_LOCAL,
            Some(Quorum::EACH) => W_EACH,
            Some(Quorum::Count(count)) => count,
            Some(Quorum::One) => W_ONE,
            Some(Quorum::Quorum) => W_QUORUM,
            Some(Quorum::All) => W_ALL,
        });
        out.put_u16(write.key.len() as u16);
        out.put_slice(&write.key);
        out.put_slice(write.record.as_bytes());
        let mac = mac(&self.message, &out);
        out.put_slice(&mac);
        out
    }

    /// Verifies and decodes a message.
    ///
    /// # Errors
    /// When it was not made by [`Self::encode`] with this secret.
    pub fn decode(&self, message: &Bytes) -> Result<Queued, QueuedError> {
        let signed = checked(&self.message, message)?;
        let head = signed.get(..MESSAGE_HEAD).ok_or(QueuedError::Malformed)?;
        let key_end = MESSAGE_HEAD + usize::from(u16::from_be_bytes([head[6], head[7]]));
        if key_end > signed.len()
            || !(MESSAGE_HEAD + 1..=MESSAGE_HEAD + KEY_LEN_MAX).contains(&key_end)
        {
            return Err(QueuedError::Malformed);
        }
        let w = match head[5] {
            0 => None,
            W_LOCAL => Some(Quorum::LOCAL),
            W_EACH => Some(Quorum::EACH),
            W_ONE => Some(Quorum::One),
            W_QUORUM => Some(Quorum::Quorum),
            W_ALL => Some(Quorum::All),
            count if count <= REPLICAS_MAX => Some(Quorum::Count(count)),
            _ => return Err(QueuedError::Malformed),
        };
        let record = Record::parse(message.slice(key_end..signed.len()))?;
        if record.kind() == Kind::Siblings {
            return Err(QueuedError::Malformed);
        }
        Ok(Queued {
            bucket: BucketId(u32::from_be_bytes([head[1], head[2], head[3], head[4]])),
            key: message.slice(MESSAGE_HEAD..key_end),
            record,
            w,
        })
    }

    /// Returns the id with which the client queries the write's status.
    #[must_use]
    pub fn id(&self, write: &Queued) -> String {
        let digest = write.record.digest();
        let mut out = Vec::with_capacity(ID_HEAD + write.key.len() + MAC_LEN);
        out.put_u8(FORMAT);
        out.put_u32(write.bucket.0);
        out.put_u64(digest.version.hlc.0);
        out.put_u64(digest.version.node.0);
        out.put_u64(digest.hash);
        out.put_slice(&write.key);
        let mac = mac(&self.id, &out);
        out.put_slice(&mac);
        URL_SAFE_NO_PAD.encode(out)
    }

    /// Verifies and decodes an id.
    ///
    /// # Errors
    /// When it was not made by [`Self::id`] with this secret.
    pub fn parse_id(&self, text: &[u8]) -> Result<WriteId, QueuedError> {
        if text.len() > ID_TEXT_MAX {
            return Err(QueuedError::Malformed);
        }
        let bytes = URL_SAFE_NO_PAD
            .decode(text)
            .map_err(|_| QueuedError::Malformed)?;
        let signed = checked(&self.id, &bytes)?;
        let (head, key) = signed
            .split_at_checked(ID_HEAD)
            .ok_or(QueuedError::Malformed)?;
        if !(1..=KEY_LEN_MAX).contains(&key.len()) {
            return Err(QueuedError::Malformed);
        }
        let version = Version {
            hlc: Hlc(word(head, 5)),
            node: NodeId(word(head, 13)),
        };
        Ok(WriteId {
            bucket: BucketId(u32::from_be_bytes([head[1], head[2], head[3], head[4]])),
            key: Bytes::copy_from_slice(key),
            digest: Digest {
                version,
                hash: word(head, 21),
            },
        })
    }
}

/// The status of a queued write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteState {
    /// It has not been stored yet.
    Pending,
    /// It was stored, or what is stored is newer, so that storing it would change nothing.
    Applied {
        /// A reader sees another write.
        superseded: bool,
    },
    /// It was dead-lettered. It can still be applied if it is requeued.
    Failed,
    /// It is too old for its outcome to be known.
    Forgotten,
}

/// Derives a write's status from a quorum read of its key and from whether a failure was recorded.
///
/// Writes older than `lifetime_ms` are never applied from the queue, and younger tombstones and
/// expired values are never collected. So within that time, a key without a newer record has not
/// received the write.
#[must_use]
pub fn judge(
    id: &WriteId,
    (now_micros, lifetime_ms): (u64, u64),
    found: Option<Digest>,
    failed: bool,
) -> WriteState {
    if found == Some(id.digest) {
        return WriteState::Applied { superseded: false };
    }
    if failed {
        return WriteState::Failed;
    }
    if found > Some(id.digest) {
        return WriteState::Applied { superseded: true };
    }
    if is_too_old(id.accepted_micros(), (now_micros, lifetime_ms)) {
        WriteState::Forgotten
    } else {
        WriteState::Pending
    }
}

/// Whether a write accepted at `accepted_micros` is too old to be applied from the queue.
#[must_use]
pub fn is_too_old(accepted_micros: u64, (now_micros, lifetime_ms): (u64, u64)) -> bool {
    now_micros.saturating_sub(accepted_micros) > lifetime_ms.saturating_mul(1_000)
}

fn word(bytes: &[u8], at: usize) -> u64 {
    let mut word = [0; 8];
    word.copy_from_slice(&bytes[at..at + 8]);
    u64::from_be_bytes(word)
}

fn mac(key: &[u8; 32], signed: &[u8]) -> [u8; MAC_LEN] {
    let mut mac = [0; MAC_LEN];
    mac.copy_from_slice(&blake3::keyed_hash(key, signed).as_bytes()[..MAC_LEN]);
    mac
}

/// Verifies the MAC and returns the bytes before it.
fn checked<'a>(key: &[u8; 32], bytes: &'a [u8]) -> Result<&'a [u8], QueuedError> {
    let Some((signed, given)) = bytes.split_last_chunk::<MAC_LEN>() else {
        return Err(QueuedError::Malformed);
    };
    match signed.first() {
        Some(&FORMAT) if is_equal(&mac(key, signed), given) => Ok(signed),
        Some(&FORMAT) => Err(QueuedError::Forged),
        Some(&format) => Err(QueuedError::Unknown { format }),
        None => Err(QueuedError::Malformed),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::types::record::{CONTENT_TYPE_MAX, Parts};

    fn key(seed: u8) -> QueueKey {
        QueueKey::new(&Secret([seed; 32]))
    }

    fn version(hlc: u64) -> Version {
        Version {
            hlc: Hlc::from_micros(hlc),
            node: NodeId(6),
        }
    }

    fn write(key: &[u8], value: Option<&[u8]>, w: Option<Quorum>) -> Queued {
        let record = match value {
            None => Record::tombstone(version(5)),
            Some(value) => Record::value(Parts {
                version: version(5),
                expiry: Some(77),
                content_type: b"text/plain",
                value,
            }),
        };
        Queued {
            bucket: BucketId(3),
            key: Bytes::copy_from_slice(key),
            record,
            w,
        }
    }

    fn quorums() -> impl Strategy<Value = Option<Quorum>> {
        prop_oneof![
            Just(None),
            Just(Some(Quorum::One)),
            Just(Some(Quorum::Quorum)),
            Just(Some(Quorum::All)),
            Just(Some(Quorum::LOCAL)),
            Just(Some(Quorum::EACH)),
            (1..=REPLICAS_MAX).prop_map(|count| Some(Quorum::Count(count))),
        ]
    }

    proptest! {
        #[test]
        fn messages_and_ids_round_trip(
            name in prop::collection::vec(any::<u8>(), 1..=KEY_LEN_MAX),
            value in prop::option::of(prop::collection::vec(any::<u8>(), 0..99)),
            w in quorums(),
        ) {
            let sent = write(&name, value.as_deref(), w);
            prop_assert_eq!(key(1).decode(&key(1).encode(&sent).into()), Ok(sent.clone()));
            let id = key(1).id(&sent);
            prop_assert!(id.len() <= ID_TEXT_MAX);
            let said = key(1).parse_id(id.as_bytes()).expect("a valid id");
            prop_assert_eq!((said.bucket, said.key, said.digest), (sent.bucket, sent.key, sent.record.digest()));
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..120), text in ".{0,80}") {
            prop_assert!(key(1).decode(&bytes.into()).is_err());
            prop_assert!(key(1).parse_id(text.as_bytes()).is_err());
        }

        #[test]
        fn a_signed_body_of_any_form_never_panics(mut body in prop::collection::vec(any::<u8>(), 1..120)) {
            body[0] = FORMAT;
            let keys = key(1);
            let (for_message, for_id) = (mac(&keys.message, &body), mac(&keys.id, &body));
            let _ = keys.decode(&[&body[..], &for_message].concat().into());
            let _ = keys.parse_id(URL_SAFE_NO_PAD.encode([&body[..], &for_id].concat()).as_bytes());
        }
    }

    #[test]
    fn encoding_is_byte_for_byte_stable() {
        let sent = write(b"k", None, Some(Quorum::Quorum));
        let id = "AQAAAAMAAAAAAABQAAAAAAAAAAAGSnEoUrAyKPprk3omxGDSl-UxZ_y4s1Antw";
        assert_eq!(key(7).id(&sent), id);
        let message = key(7).encode(&sent);
        assert_eq!(message[..9], *b"\x01\0\0\0\x03\xfe\0\x01k");
        assert_eq!(message[9..9 + sent.record.len()], **sent.record.as_bytes());
    }

    #[test]
    fn largest_write_has_max_message_length() {
        let longest = Parts {
            version: version(5),
            expiry: Some(77),
            content_type: &[b'c'; CONTENT_TYPE_MAX],
            value: b"",
        };
        let sent = Queued {
            record: Record::value(longest),
            ..write(&[b'k'; KEY_LEN_MAX], None, Some(Quorum::All))
        };
        let without_value = key(1).encode(&sent).len();
        assert_eq!(without_value + VALUE_LEN_MAX, MESSAGE_LEN_MAX);
    }

    #[test]
    fn a_flipped_bit_or_another_clusters_secret_is_refused() {
        let sent = write(b"k", Some(b"v"), None);
        let message = key(1).encode(&sent);
        assert_eq!(
            key(2).decode(&message.clone().into()),
            Err(QueuedError::Forged)
        );
        assert_eq!(
            key(2).parse_id(key(1).id(&sent).as_bytes()),
            Err(QueuedError::Forged)
        );
        for bit in 0..message.len() * 8 {
            let mut bad = message.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(key(1).decode(&bad.into()).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn a_write_is_pending_until_its_key_has_it_or_something_newer() {
        let id = WriteId {
            bucket: BucketId(1),
            key: Bytes::from_static(b"k"),
            digest: Digest {
                version: version(1_000_000),
                hash: 5,
            },
        };
        let at = |micros| {
            Some(Digest {
                version: version(micros),
                hash: 1,
            })
        };
        let soon = (2_000_000, 10_000);
        assert_eq!(judge(&id, soon, None, false), WriteState::Pending);
        assert_eq!(judge(&id, soon, at(999_999), false), WriteState::Pending);
        assert_eq!(
            judge(&id, soon, Some(id.digest), false),
            WriteState::Applied { superseded: false }
        );
        assert_eq!(
            judge(&id, soon, at(1_000_001), false),
            WriteState::Applied { superseded: true }
        );
        assert_eq!(judge(&id, soon, None, true), WriteState::Failed);
        assert_eq!(
            judge(&id, soon, at(1_000_001), true),
            WriteState::Failed,
            "a later write does not hide the failure"
        );
        assert_eq!(
            judge(&id, soon, Some(id.digest), true),
            WriteState::Applied { superseded: false },
            "requeued"
        );
        let late = (11_000_001, 10_000);
        assert_eq!(judge(&id, late, None, false), WriteState::Forgotten);
        assert_eq!(
            judge(&id, late, Some(id.digest), false),
            WriteState::Applied { superseded: false }
        );
    }

    #[test]
    fn max_key_fits_and_malformed_body_is_refused() {
        let signed = |change: &dyn Fn(&mut Vec<u8>), name: &[u8]| {
            let mut message = key(1).encode(&write(name, Some(b"v"), None));
            message.truncate(message.len() - MAC_LEN);
            change(&mut message);
            let mac = mac(&key(1).message, &message);
            key(1).decode(&[&message[..], &mac].concat().into())
        };
        let longest = [b'k'; KEY_LEN_MAX];
        assert!(signed(&|_| (), &longest).is_ok());
        assert!(signed(&|message| message[5] = REPLICAS_MAX, b"k").is_ok());
        let malformed = Err(QueuedError::Malformed);
        let too_many = |message: &mut Vec<u8>| message[5] = REPLICAS_MAX + 1;
        assert_eq!(signed(&too_many, b"k"), malformed);
        let no_key = |message: &mut Vec<u8>| message[6..8].fill(0);
        assert_eq!(signed(&no_key, b"k"), malformed);
        let longer = |message: &mut Vec<u8>| {
            message[6..8].copy_from_slice(&(KEY_LEN_MAX as u16 + 1).to_be_bytes());
            message.extend([0; 2 * KEY_LEN_MAX]);
        };
        assert_eq!(signed(&longer, b"k"), malformed);
        let beyond = |message: &mut Vec<u8>| message[6..8].copy_from_slice(&900_u16.to_be_bytes());
        assert_eq!(signed(&beyond, b"k"), malformed);
    }

    #[test]
    fn id_fits_limit_and_carries_accept_time() {
        let id = key(1).id(&write(&[b'k'; KEY_LEN_MAX], None, None));
        assert!(id.len() <= ID_TEXT_MAX && id.len() + 4 > ID_TEXT_MAX);
        let said = key(1).parse_id(id.as_bytes()).expect("a valid id");
        assert_eq!(said.accepted_micros(), 5);
        let too_long = [id.as_bytes(), b"AAAA"].concat();
        assert_eq!(key(1).parse_id(&too_long), Err(QueuedError::Malformed));
    }

    #[test]
    fn a_write_of_exactly_its_lifetime_may_still_be_stored() {
        assert!(!is_too_old(5, (5 + 7_000, 7)));
        assert!(is_too_old(5, (5 + 7_001, 7)));
    }

    #[test]
    fn debug_output_hides_the_key() {
        assert_eq!(
            format!("{:?}", QueueKey::new(&Secret([1; 32]))),
            "QueueKey(..)"
        );
    }
}
