//! The wire format: a version byte, then the message in the [fixed-width format](codec::Fixed), under a length
//! limit. A [compact](encode_compact) frame has another first byte, and integers of variable width.
//! Values are never copied: a decoded message shares the frame.
//!
//! Invariant: whatever bytes arrive, decoding ends in a message or an error, and allocates no more than
//! the frame's own length (a hostile length prefix without the limit would abort the process).

use bytes::{BufMut, Bytes, BytesMut};
use torc_ring::{BucketId, ClusterVersion, Config, ConfigError, Token};

use crate::codec::{
    self, BorrowDecode, BorrowDecoder, Decode, DecodeError, Encode, EncodeError, Encoder,
};
use crate::types::excerpt::Excerpt;
use crate::types::record::{KEY_LEN_MAX, Record, VALUE_LEN_MAX};
use crate::types::siblings::SiblingLimit;
use crate::wire::message::{PeerMessage, RecordKey, SiblingWrite};

pub mod acceptor;
pub mod change_log;
pub mod cluster;
pub mod delegation;
pub mod floor;
pub mod journal;
pub mod message;
pub mod register;
pub mod scan;
pub mod snapshot;
pub mod sync;
mod values;

/// Version of this format; a peer that speaks another one is refused.
pub const WIRE_VERSION: u8 = 3;
/// The first byte of a compact frame. Needs [`torc_ring::Feature::Compression`].
const COMPACT: u8 = 0x40 | WIRE_VERSION;
/// Maximum length of an encoded message, in bytes: the largest value plus overhead.
pub const MESSAGE_LEN_MAX: usize = VALUE_LEN_MAX + (4 << 20);

const _: () = assert!(MESSAGE_LEN_MAX > VALUE_LEN_MAX + KEY_LEN_MAX + message::TRACE_LEN_MAX);

/// The reason why a message cannot be encoded or decoded.
#[derive(Debug, thiserror::Error)]
pub enum WireError {
    /// The frame is empty.
    #[error("peer frame is empty")]
    Empty,
    /// Another version of the format.
    #[error("peer uses wire version {theirs}, this node {WIRE_VERSION}; upgrade the older node")]
    Version {
        /// The peer's wire version.
        theirs: u8,
    },
    /// Over the limit.
    #[error("peer frame of {len} bytes exceeds the limit of {MESSAGE_LEN_MAX}")]
    TooLong {
        /// Length in bytes.
        len: usize,
    },
    /// The frame is malformed.
    #[error("peer frame cannot be decoded: {0}")]
    Decode(#[from] DecodeError),
    /// Bytes after the end of the message.
    #[error("peer frame has trailing bytes ({left})")]
    Trailing {
        /// The number of trailing bytes.
        left: usize,
    },
    /// Cannot be encoded.
    #[error("message cannot be encoded: {0}")]
    Encode(#[from] EncodeError),
    /// The configuration is invalid.
    #[error("received configuration is invalid: {0}")]
    Config(#[from] ConfigError),
}

/// The frame that a message is being decoded from; lets [`Blob`] share its memory.
#[derive(Clone, Debug)]
pub struct Frame(Bytes);

/// Bytes inside a message, sharing the frame's memory when decoded.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Blob(pub Bytes);

fn config() -> codec::Fixed<MESSAGE_LEN_MAX> {
    codec::fixed()
}

/// Appends the encoded message to `out`, without a length prefix, and returns its length.
///
/// # Errors
/// When the message is over the limit; `out` is then as it was.
pub fn encode(message: &PeerMessage, out: &mut BytesMut) -> Result<usize, WireError> {
    let start = out.len();
    out.put_u8(WIRE_VERSION);
    let mut writer = Appender(out);
    let result = codec::encode_into_writer(message, &mut writer, config());
    let len = out.len() - start;
    match result {
        Ok(()) if len <= MESSAGE_LEN_MAX => Ok(len),
        Ok(()) => {
            out.truncate(start);
            Err(WireError::TooLong { len })
        }
        Err(error) => {
            out.truncate(start);
            Err(error.into())
        }
    }
}

/// Encodes a message in the [compact format](codec::Compact), and passes the frame to `write` in pieces. Each of
/// the message's [values](PeerMessage::for_each_value) lies within one piece, at its own address. The caller limits the length.
///
/// # Errors
/// When the message cannot be encoded.
pub fn encode_compact(
    message: &PeerMessage,
    write: &mut dyn FnMut(&[u8]),
) -> Result<(), WireError> {
    write(&[COMPACT]);
    let format = codec::compact::<MESSAGE_LEN_MAX>();
    Ok(codec::encode_into_writer(message, Pieces(write), format)?)
}

/// The message in `frame` (without a length prefix), sharing its memory.
///
/// # Errors
/// If the frame is not a valid message. No input causes a panic.
pub fn decode(frame: &Bytes) -> Result<PeerMessage, WireError> {
    match frame.first() {
        None => return Err(WireError::Empty),
        Some(&(WIRE_VERSION | COMPACT)) => {}
        Some(&theirs) => return Err(WireError::Version { theirs }),
    }
    if frame.len() > MESSAGE_LEN_MAX {
        return Err(WireError::TooLong { len: frame.len() });
    }
    let body = frame.slice(1..);
    let context = Frame(body.clone());
    let (message, used) = if frame[0] == COMPACT {
        let format = codec::compact::<MESSAGE_LEN_MAX>();
        codec::borrow_decode_from_slice_with_context(&body, format, context)?
    } else {
        codec::borrow_decode_from_slice_with_context(&body, config(), context)?
    };
    if used < body.len() {
        return Err(WireError::Trailing {
            left: body.len() - used,
        });
    }
    Ok(message)
}

/// A configuration without replica tables or recovering members.
const CONFIG_PLAIN: u8 = 1;
/// A configuration with replica tables but no recovering members.
const CONFIG_TABLES: u8 = 2;
/// A configuration with recovering members.
const CONFIG_RECOVERING: u8 = 3;
/// A configuration above the base cluster version: that version, all base fields, the extension sections.
const CONFIG_VERSIONED: u8 = 4;
/// The same, followed by the region fields.
const CONFIG_REGIONS: u8 = 5;
/// The suffix that [`CONFIG_PLAIN`] omits: two empty table lists and an empty list of recovering members.
const NOTHING: [u8; 24] = [0; 24];

/// Returns a configuration's format byte, and the number of trailing bytes to omit.
fn form(value: &Config) -> (u8, usize) {
    let has_tables = !value.tables.is_empty() || !value.target_tables.is_empty();
    if !value.recovering.is_empty() {
        (CONFIG_RECOVERING, 0)
    } else if has_tables {
        (CONFIG_TABLES, 8)
    } else {
        (CONFIG_PLAIN, NOTHING.len())
    }
}

/// Encodes a configuration for wire and disk. Empty trailing fields are omitted, so a configuration
/// that does not use them keeps the encoding from before they existed.
///
/// # Errors
/// When it is over the limit.
pub fn encode_config(value: &Config) -> Result<Bytes, WireError> {
    if value.cluster_version > ClusterVersion::BASE {
        let parts = (
            CONFIG_VERSIONED,
            value.cluster_version,
            value,
            &value.extensions,
        );
        let mut out = codec::serde::encode_to_vec(parts, config())?;
        if value.uses_regions() {
            out[0] = CONFIG_REGIONS;
            out.extend(codec::serde::encode_to_vec(
                value.stored_regions(),
                config(),
            )?);
        }
        return Ok(out.into());
    }
    let (version, left_out) = form(value);
    let mut out = vec![version];
    out.extend(codec::serde::encode_to_vec(value, config())?);
    out.truncate(out.len() - left_out);
    Ok(out.into())
}

/// The configuration in these bytes, checked by [`Config::validate`].
///
/// # Errors
/// If the bytes are malformed or the configuration is invalid.
pub fn decode_config(bytes: &[u8]) -> Result<Config, WireError> {
    let (&version, body) = bytes.split_first().ok_or(WireError::Empty)?;
    let left_out = match version {
        CONFIG_PLAIN => NOTHING.len(),
        CONFIG_TABLES => 8,
        CONFIG_RECOVERING => 0,
        CONFIG_VERSIONED | CONFIG_REGIONS => return decode_versioned_config(version, body),
        theirs => return Err(WireError::Version { theirs }),
    };
    let body = [body, &NOTHING[..left_out]].concat();
    let (value, used): (Config, usize) = codec::serde::decode_from_slice(&body, config())?;
    if used < body.len() {
        return Err(WireError::Trailing {
            left: body.len() - used,
        });
    }
    if form(&value).0 != version {
        let error =
            DecodeError::Other("a configuration is encoded in the wrong format for its version");
        return Err(error.into());
    }
    value.validate()?;
    Ok(value)
}

fn decode_versioned_config(format: u8, body: &[u8]) -> Result<Config, WireError> {
    let (version, used): (ClusterVersion, _) = codec::serde::decode_from_slice(body, config())?;
    if !version.is_supported() {
        return Err(ConfigError::UnsupportedVersion { version }.into());
    }
    let ((base, extensions), len) = codec::serde::decode_from_slice(&body[used..], config())?;
    let mut value = Config {
        cluster_version: version,
        extensions,
        ..base
    };
    if format == CONFIG_REGIONS {
        let (regions, _) = codec::serde::decode_from_slice(&body[used + len..], config())?;
        value.restore_regions(regions);
    }
    // Rules out trailing bytes, and sections that are repeated, out of order or empty.
    if encode_config(&value)?.split_first() != Some((&format, body)) {
        return Err(DecodeError::Other("a configuration is not encoded canonically").into());
    }
    value.validate()?;
    Ok(value)
}

struct Appender<'a>(&'a mut BytesMut);

impl codec::Writer for Appender<'_> {
    fn write(&mut self, bytes: &[u8]) -> Result<(), EncodeError> {
        self.0.put_slice(bytes);
        Ok(())
    }
}

struct Pieces<'a>(&'a mut dyn FnMut(&[u8]));

impl codec::Writer for Pieces<'_> {
    fn write(&mut self, bytes: &[u8]) -> Result<(), EncodeError> {
        self.0(bytes);
        Ok(())
    }
}

impl Encode for Blob {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        self.0.as_ref().encode(encoder)
    }
}

impl<'de> BorrowDecode<'de, Frame> for Blob {
    fn borrow_decode<D: BorrowDecoder<'de, Context = Frame>>(
        decoder: &mut D,
    ) -> Result<Self, DecodeError> {
        let slice = <&'de [u8]>::borrow_decode(decoder)?;
        // An empty slice may point outside the frame, where `slice_ref` would panic.
        if slice.is_empty() {
            Ok(Self::default())
        } else {
            Ok(Self(decoder.context().0.slice_ref(slice)))
        }
    }
}

impl Encode for Record {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        self.as_bytes().as_ref().encode(encoder)
    }
}

impl<'de> BorrowDecode<'de, Frame> for Record {
    fn borrow_decode<D: BorrowDecoder<'de, Context = Frame>>(
        decoder: &mut D,
    ) -> Result<Self, DecodeError> {
        let bytes = Blob::borrow_decode(decoder)?.0;
        Self::parse(bytes)
            .map_err(|_| DecodeError::Other("record is malformed or fails its checksum"))
    }
}

impl Encode for Excerpt {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        (self.digest, self.extent, &self.record).encode(encoder)
    }
}

impl<'de> BorrowDecode<'de, Frame> for Excerpt {
    fn borrow_decode<D: BorrowDecoder<'de, Context = Frame>>(
        decoder: &mut D,
    ) -> Result<Self, DecodeError> {
        let excerpt = Self {
            digest: Decode::decode(decoder)?,
            extent: Decode::decode(decoder)?,
            record: Record::borrow_decode(decoder)?,
        };
        if !excerpt.is_consistent() {
            return Err(DecodeError::Other("an excerpt does not match its record"));
        }
        Ok(excerpt)
    }
}

/// The flags of a [`SiblingWrite`]. Without [`FLAG_COPY`], their byte is the `bool` that older nodes expect.
const FLAG_FSYNC: u8 = 1;
const FLAG_COPY: u8 = 2;

impl Encode for SiblingWrite {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        self.record.encode(encoder)?;
        self.seen.encode(encoder)?;
        let fsync = if self.fsync { FLAG_FSYNC } else { 0 };
        match self.limit {
            SiblingLimit::Write => fsync.encode(encoder),
            SiblingLimit::Copy => (fsync | FLAG_COPY).encode(encoder),
        }
    }
}

impl<'de> BorrowDecode<'de, Frame> for SiblingWrite {
    fn borrow_decode<D: BorrowDecoder<'de, Context = Frame>>(
        decoder: &mut D,
    ) -> Result<Self, DecodeError> {
        let record = Record::borrow_decode(decoder)?;
        let seen = BorrowDecode::borrow_decode(decoder)?;
        let flags = u8::decode(decoder)?;
        let limit = match flags & !FLAG_FSYNC {
            0 => SiblingLimit::Write,
            FLAG_COPY => SiblingLimit::Copy,
            _ => return Err(DecodeError::Other("sibling write has an unknown flag")),
        };
        Ok(Self {
            record,
            seen,
            fsync: flags & FLAG_FSYNC != 0,
            limit,
        })
    }
}

impl Encode for RecordKey {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        self.bucket.0.encode(encoder)?;
        self.token.0.encode(encoder)?;
        self.key.as_ref().encode(encoder)
    }
}

impl<'de> BorrowDecode<'de, Frame> for RecordKey {
    fn borrow_decode<D: BorrowDecoder<'de, Context = Frame>>(
        decoder: &mut D,
    ) -> Result<Self, DecodeError> {
        let bucket = BucketId(u32::decode(decoder)?);
        let token = Token(u64::decode(decoder)?);
        let key = Blob::borrow_decode(decoder)?.0;
        if key.is_empty() || key.len() > KEY_LEN_MAX {
            return Err(DecodeError::Other("key is empty or too long"));
        }
        Ok(Self { bucket, token, key })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{config as cluster, key, tombstone};
    use crate::types::hlc::Hlc;
    use crate::types::record::{Parts, VALUE_LEN_MAX};
    use crate::wire::message::{
        OpId, PeerBody, Reply, ReplyKind, Request, RequestKind, WritePurpose,
    };

    fn write(value_len: usize, trace_len: usize) -> PeerMessage {
        let record = Record::value(Parts {
            version: tombstone(1).version(),
            expiry: None,
            content_type: b"",
            value: &vec![0; value_len],
        });
        let request = Request {
            op: OpId::new(0, 1),
            ring: torc_ring::RingVersion(1),
            remaining_us: 1,
            trace: Blob(vec![b't'; trace_len].into()),
            kind: RequestKind::Write {
                key: key(0),
                record,
                purpose: WritePurpose::Client,
                fsync: false,
                floor: Hlc(0),
            },
        };
        PeerMessage {
            hlc: Hlc(0),
            body: PeerBody::Request(request),
        }
    }

    #[test]
    fn message_length_limit_is_exact() {
        let mut out = BytesMut::new();
        let head = encode(&write(VALUE_LEN_MAX, 0), &mut out).expect("fits") - VALUE_LEN_MAX;
        let room = MESSAGE_LEN_MAX - VALUE_LEN_MAX - head;
        out.clear();
        assert_eq!(
            encode(&write(VALUE_LEN_MAX, room), &mut out).ok(),
            Some(MESSAGE_LEN_MAX)
        );
        let longest = out.split().freeze();
        assert!(decode(&longest).is_ok());
        assert!(encode(&write(VALUE_LEN_MAX, room + 1), &mut out).is_err());
        assert!(out.is_empty(), "the buffer is restored");
        let longer = [&longest[..], &[0]].concat();
        assert!(matches!(
            decode(&longer.into()),
            Err(WireError::TooLong { .. })
        ));
    }

    #[test]
    fn trailing_bytes_are_rejected_and_counted() {
        let reply = Reply {
            op: OpId::new(0, 1),
            ring: torc_ring::RingVersion(1),
            floor: Hlc(0),
            kind: ReplyKind::StoodIn,
        };
        let message = PeerMessage {
            hlc: Hlc(0),
            body: PeerBody::Reply(reply),
        };
        let mut out = BytesMut::new();
        encode(&message, &mut out).expect("small");
        out.extend([0; 3]);
        assert!(matches!(
            decode(&out.freeze()),
            Err(WireError::Trailing { left: 3 })
        ));
        let mut config = encode_config(&cluster(3)).expect("small").to_vec();
        config.extend([0; 3]);
        assert!(matches!(
            decode_config(&config),
            Err(WireError::Trailing { left: 3 })
        ));
    }
}
