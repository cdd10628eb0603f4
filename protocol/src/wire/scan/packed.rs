//! The compact encodings of a [`ShareRequest`] and its page. A scan sends both for most nodes, so with small values
//! they would otherwise outweigh the data.
//!
//! Numbers are LEB128. A key is the length that it shares with the previous one, followed by the rest. An entry omits a
//! digest that it already contains. A node id is an index into the earlier ones, or their count followed by the id.
//!
//! Invariant: a value has exactly one encoding.

use bytes::{Bytes, BytesMut};
use torc_ring::{BucketId, NodeId};

use super::{PackedPage, ScanEntry, ScanPage, ScanRequest, Share, ShareRequest};
use crate::codec::{
    BorrowDecode, BorrowDecoder, BorrowReader as _, Decode, DecodeError, Encode, EncodeError,
    Encoder, Writer as _,
};
use crate::conflict::Summary;
use crate::types::key_range::{BOUND_LEN_MAX, KeyRange};
use crate::types::record::Record;
use crate::types::version::{Digest, Version};
use crate::wire::{Blob, Frame};

/// The maximum number of entries in a page, which bounds the memory of its expanded keys.
pub(crate) const ENTRIES_MAX: usize = 4_096;
/// The maximum number of node ids that later digests can refer to.
const NODES_MAX: usize = 127;
/// Decoded keys share allocations of this many bytes.
const KEYS_CHUNK: usize = 1 << 10;

const IS_VOTE: u8 = 1;
const HAS_RECORD: u8 = 1 << 1;
/// The entry's digest is not that of an included record.
const HAS_DIGEST: u8 = 1 << 2;
const IS_LIVE: u8 = 1 << 3;
/// The summary's digest is not that of the included record or, without one, of the entry.
const HAS_LIVE_DIGEST: u8 = 1 << 4;
const HAS_EXPIRY: u8 = 1 << 5;

const MALFORMED: DecodeError = DecodeError::Other("a packed scan message is malformed");

fn flags_of(entry: &ScanEntry) -> u8 {
    let (included, live) = (entry.record.as_ref().map(Record::digest), entry.live);
    let implied = included.unwrap_or(entry.digest);
    let flag = |bit: u8, is_set: bool| if is_set { bit } else { 0 };
    flag(IS_VOTE, entry.is_vote)
        | flag(HAS_RECORD, included.is_some())
        | flag(HAS_DIGEST, included != Some(entry.digest))
        | flag(IS_LIVE, live.is_some())
        | flag(HAS_LIVE_DIGEST, live.is_some_and(|it| it.digest != implied))
        | flag(HAS_EXPIRY, live.is_some_and(|it| it.expiry.is_some()))
}

struct Packer<'a, E> {
    encoder: &'a mut E,
    nodes: Vec<NodeId>,
}

impl<'a, E: Encoder> Packer<'a, E> {
    fn new(encoder: &'a mut E) -> Self {
        let nodes = Vec::new();
        Self { encoder, nodes }
    }

    fn number(&mut self, mut number: u64) -> Result<(), EncodeError> {
        while number >= 0x80 {
            (number as u8 | 0x80).encode(self.encoder)?;
            number >>= 7;
        }
        (number as u8).encode(self.encoder)
    }

    fn bytes(&mut self, bytes: &[u8]) -> Result<(), EncodeError> {
        self.number(bytes.len() as u64)?;
        self.encoder.writer().write(bytes)
    }

    fn key(&mut self, key: &[u8], previous: &[u8]) -> Result<(), EncodeError> {
        let shared = key.iter().zip(previous).take_while(|(a, b)| a == b).count();
        self.number(shared as u64)?;
        self.bytes(&key[shared..])
    }

    fn optional_key(&mut self, key: Option<&Bytes>, previous: &[u8]) -> Result<(), EncodeError> {
        key.is_some().encode(self.encoder)?;
        key.map_or(Ok(()), |key| self.key(key, previous))
    }

    fn digest(&mut self, digest: Digest) -> Result<(), EncodeError> {
        (digest.version.hlc, digest.hash).encode(self.encoder)?;
        let node = digest.version.node;
        if let Some(index) = self.nodes.iter().position(|it| *it == node) {
            return self.number(index as u64);
        }
        self.number(self.nodes.len() as u64)?;
        self.nodes.push(node);
        self.nodes.truncate(NODES_MAX);
        node.0.encode(self.encoder)
    }

    fn entry(&mut self, entry: &ScanEntry, previous: &[u8]) -> Result<(), EncodeError> {
        let flags = flags_of(entry);
        flags.encode(self.encoder)?;
        self.key(&entry.key.0, previous)?;
        if let Some(record) = &entry.record {
            self.bytes(record.as_bytes())?;
        }
        if flags & HAS_DIGEST != 0 {
            self.digest(entry.digest)?;
        }
        let Some(live) = entry.live else {
            return Ok(());
        };
        if flags & HAS_LIVE_DIGEST != 0 {
            self.digest(live.digest)?;
        }
        self.number(live.value_len)?;
        live.expiry.map_or(Ok(()), |expiry| self.number(expiry))
    }
}

struct Unpacker<'a, D> {
    decoder: &'a mut D,
    keys: BytesMut,
    nodes: Vec<NodeId>,
}

impl<'a, 'de, D: BorrowDecoder<'de, Context = Frame>> Unpacker<'a, D> {
    fn new(decoder: &'a mut D) -> Self {
        let keys = BytesMut::with_capacity(KEYS_CHUNK);
        Self {
            decoder,
            keys,
            nodes: Vec::new(),
        }
    }

    fn number<T: TryFrom<u64>>(&mut self) -> Result<T, DecodeError> {
        let mut number = 0;
        for shift in (0..u64::BITS).step_by(7) {
            let byte = u8::decode(self.decoder)?;
            let bits = u64::from(byte & 0x7f);
            if bits.leading_zeros() < shift || (byte == 0 && shift > 0) {
                break;
            }
            number |= bits << shift;
            if byte < 0x80 {
                return T::try_from(number).map_err(|_| MALFORMED);
            }
        }
        Err(MALFORMED)
    }

    fn slice(&mut self) -> Result<&'de [u8], DecodeError> {
        let len = self.number()?;
        self.decoder.borrow_reader().take_bytes(len)
    }

    fn bytes(&mut self) -> Result<Bytes, DecodeError> {
        let slice = self.slice()?;
        Ok(self.decoder.context().0.slice_ref(slice))
    }

    fn key(&mut self, previous: &[u8]) -> Result<Bytes, DecodeError> {
        let (shared, replaced) = previous.split_at_checked(self.number()?).ok_or(MALFORMED)?;
        let rest = self.slice()?;
        let shares_more = !rest.is_empty() && rest.first() == replaced.first();
        if shares_more || shared.len() + rest.len() > BOUND_LEN_MAX {
            return Err(MALFORMED);
        }
        self.keys.extend_from_slice(shared);
        self.keys.extend_from_slice(rest);
        Ok(self.keys.split().freeze())
    }

    fn optional_key(&mut self, previous: &[u8]) -> Result<Option<Bytes>, DecodeError> {
        let is_some = bool::decode(self.decoder)?;
        is_some.then(|| self.key(previous)).transpose()
    }

    fn node(&mut self) -> Result<NodeId, DecodeError> {
        let index: usize = self.number()?;
        if index != self.nodes.len() {
            return self.nodes.get(index).copied().ok_or(MALFORMED);
        }
        let node = NodeId(u64::decode(self.decoder)?);
        if self.nodes.contains(&node) {
            return Err(MALFORMED);
        }
        self.nodes.push(node);
        self.nodes.truncate(NODES_MAX);
        Ok(node)
    }

    fn digest(&mut self) -> Result<Digest, DecodeError> {
        let (hlc, hash) = Decode::decode(self.decoder)?;
        let node = self.node()?;
        let version = Version { hlc, node };
        Ok(Digest { version, hash })
    }

    fn entry(&mut self, previous: &[u8]) -> Result<ScanEntry, DecodeError> {
        let flags = u8::decode(self.decoder)?;
        let has = |flag: u8| flags & flag != 0;
        let key = Blob(self.key(previous)?);
        let record = has(HAS_RECORD).then(|| Record::parse(self.bytes()?).map_err(|_| MALFORMED));
        let record = record.transpose()?;
        let included = record.as_ref().map(Record::digest);
        let digest = has(HAS_DIGEST).then(|| self.digest()).transpose()?;
        let mut entry = ScanEntry {
            key,
            digest: digest.or(included).ok_or(MALFORMED)?,
            is_vote: has(IS_VOTE),
            live: None,
            record,
        };
        if has(IS_LIVE) {
            let digest = has(HAS_LIVE_DIGEST).then(|| self.digest()).transpose()?;
            entry.live = Some(Summary {
                digest: digest.or(included).unwrap_or(entry.digest),
                value_len: self.number()?,
                expiry: has(HAS_EXPIRY).then(|| self.number()).transpose()?,
            });
        }
        (flags_of(&entry) == flags)
            .then_some(entry)
            .ok_or(MALFORMED)
    }
}

fn last_key(entries: &[ScanEntry]) -> &[u8] {
    entries.last().map_or(&[], |entry| &entry.key.0)
}

impl Encode for PackedPage {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        let (mut out, ScanPage { entries, next }) = (Packer::new(encoder), &self.0);
        out.number(entries.len() as u64)?;
        for (at, entry) in entries.iter().enumerate() {
            out.entry(entry, last_key(&entries[..at]))?;
        }
        out.optional_key(next.as_ref().map(|it| &it.0), last_key(entries))
    }
}

impl<'de> BorrowDecode<'de, Frame> for PackedPage {
    fn borrow_decode<D: BorrowDecoder<'de, Context = Frame>>(
        decoder: &mut D,
    ) -> Result<Self, DecodeError> {
        let mut input = Unpacker::new(decoder);
        let count: usize = input.number()?;
        if count > ENTRIES_MAX {
            return Err(MALFORMED);
        }
        let mut entries = Vec::with_capacity(count);
        for _ in 0..count {
            entries.push(input.entry(last_key(&entries))?);
        }
        let next = input.optional_key(last_key(&entries))?.map(Blob);
        Ok(Self(ScanPage { entries, next }))
    }
}

impl Encode for ShareRequest {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        let (Self { scan, share }, range) = (self, &self.scan.range);
        (range.reverse, scan.values, scan.now_micros).encode(encoder)?;
        let mut out = Packer::new(encoder);
        out.key(&range.prefix, &[])?;
        out.key(&range.start, &range.prefix)?;
        // The end of the empty prefix is longer than any key.
        let is_bounded = range.end != KeyRange::prefixed(range.prefix.clone()).end;
        out.optional_key(is_bounded.then_some(&range.end), &range.start)?;
        out.key(&range.delimiter, &[])?;
        for number in [scan.bucket.0, scan.limit, share.bytes, share.likely_keys] {
            out.number(number.into())?;
        }
        out.bytes(&share.senders)
    }
}

impl<'de> BorrowDecode<'de, Frame> for ShareRequest {
    fn borrow_decode<D: BorrowDecoder<'de, Context = Frame>>(
        decoder: &mut D,
    ) -> Result<Self, DecodeError> {
        let (reverse, values, now_micros) = Decode::decode(decoder)?;
        let mut input = Unpacker::new(decoder);
        let mut range = KeyRange::prefixed(input.key(&[])?);
        range.start = input.key(&range.prefix)?;
        match input.optional_key(&range.start)? {
            Some(end) if end == range.end => return Err(MALFORMED),
            Some(end) => range.end = end,
            None => {}
        }
        (range.delimiter, range.reverse) = (input.key(&[])?, reverse);
        let scan = ScanRequest {
            bucket: BucketId(input.number()?),
            range,
            limit: input.number()?,
            values,
            now_micros,
        };
        let share = Share {
            bytes: input.number()?,
            likely_keys: input.number()?,
            senders: input.bytes()?,
        };
        Ok(Self { scan, share })
    }
}
