//! The binary encoding of peer messages, configs and the stored state of registers. Only this module uses bincode.
//!
//! bincode is unmaintained, so a replacement needs only this module and the `#[bincode(..)]` attributes of derived types.
//! Invariant: every format has a limit. Without one, a corrupt length would allocate enough to abort the process.

use bincode::config::{self, Configuration, Fixint, Limit, LittleEndian, Varint};
use bincode::de::DecoderImpl;
pub(crate) use bincode::de::read::BorrowReader;
use bincode::de::read::SliceReader;
pub(crate) use bincode::de::{BorrowDecoder, Decoder};
pub(crate) use bincode::enc::Encoder;
pub(crate) use bincode::enc::write::Writer;
pub(crate) use bincode::error::{DecodeError, EncodeError};
pub(crate) use bincode::{
    BorrowDecode, Decode, Encode, borrow_decode_from_slice, borrow_decode_from_slice_with_context,
    decode_from_slice, encode_into_writer, encode_to_vec, impl_borrow_decode,
};

/// The same formats for types that implement serde's traits.
pub mod serde {
    pub(crate) use bincode::serde::encode_to_vec;
    pub use bincode::serde::{decode_from_slice, encode_into_slice};
}

/// Little-endian integers of fixed width. Decoding allocates at most `LIMIT` bytes.
pub type Fixed<const LIMIT: usize> = Configuration<LittleEndian, Fixint, Limit<LIMIT>>;

/// Like [`Fixed`], but small integers take fewer bytes.
pub type Compact<const LIMIT: usize> = Configuration<LittleEndian, Varint, Limit<LIMIT>>;

/// Returns the format [`Fixed`].
#[must_use]
pub const fn fixed<const LIMIT: usize>() -> Fixed<LIMIT> {
    config::legacy().with_limit()
}

/// Returns the format [`Compact`].
#[must_use]
pub const fn compact<const LIMIT: usize>() -> Compact<LIMIT> {
    config::standard().with_limit()
}

/// Returns a decoder that reads one value after another, without allocating.
pub(crate) fn decoder<const LIMIT: usize>(
    bytes: &[u8],
    format: Compact<LIMIT>,
) -> impl BorrowDecoder<'_, Context = ()> {
    DecoderImpl::new(SliceReader::new(bytes), format, ())
}
