//! Encodes a message for a peer. Where bytes are costly, the frame is compact, and its values are compressed.
//!
//! Invariant: each value is compressed by itself, with no dictionary or state from any other. So a frame's length tells
//! nothing about what two values, or a value and a secret, have in common.

use std::cell::RefCell;
use std::sync::{Arc, OnceLock};

use bytes::{BufMut, Bytes, BytesMut};
use torc_protocol::message::{PeerBody, PeerMessage, ReplyKind, Request, RequestKind};
use torc_protocol::record::Record;
use torc_protocol::sync_message::{SyncAnswer, SyncAsk, SyncBody, SyncEntry};
use torc_protocol::wire::register::RegisterReply;
use torc_protocol::wire::scan::{PackedPage, ScanEntry};
use torc_protocol::wire::{self, MESSAGE_LEN_MAX, WireError};
use zstd::zstd_safe::CCtx;

use super::frame::PREFIX_LEN;
use super::segments;

/// A shorter value rarely shrinks by more than the headers that it needs.
const VALUE_LEN_MIN: usize = 256;
/// The fastest level that still codes single bytes by their frequency.
const LEVEL: i32 = 1;
/// A value is sent compressed if that saves one part in this many, and [`HEADERS_LEN`].
const SAVING_MIN: usize = 16;
const HEADERS_LEN: usize = 20;
/// The number of bytes of a value that predict whether it shrinks.
const SAMPLE_LEN: usize = 128;
/// Random bytes have about 101 distinct values in a sample, and text has up to 65.
const DISTINCT_MAX: usize = 84;
/// A message takes about a millisecond to copy with this many bytes of values, or to compress with the second number.
const INLINE_COPY_MAX: usize = 1 << 20;
const INLINE_COMPRESSION_MAX: usize = 128 << 10;

/// A value that probably shrinks. The first message to be encoded compresses it.
#[derive(Debug)]
struct Value {
    plain: Bytes,
    compressed: OnceLock<Option<Box<[u8]>>>,
}

impl Value {
    /// Returns `None` if it does not shrink enough.
    fn compressed(&self) -> Option<&[u8]> {
        thread_local! {
            static CONTEXT: RefCell<CCtx<'static>> = RefCell::new(CCtx::create());
        }
        let compress = || {
            let len_max = self.plain.len() - self.plain.len() / SAVING_MIN - HEADERS_LEN;
            let mut out = Vec::with_capacity(len_max);
            let len = CONTEXT.with_borrow_mut(|it| it.compress(&mut out, &self.plain, LEVEL));
            len.is_ok_and(|len| len <= len_max).then(|| out.into())
        };
        self.compressed.get_or_init(compress).as_deref()
    }
}

/// Returns false for a short value, and for one that looks random, such as an image or a ciphertext. This costs a
/// fiftieth of an attempt to compress a kilobyte.
fn may_shrink(value: &[u8]) -> bool {
    if value.len() < VALUE_LEN_MIN {
        return false;
    }
    let mut seen = [false; 256];
    for &byte in value
        .iter()
        .step_by(value.len() / SAMPLE_LEN)
        .take(SAMPLE_LEN)
    {
        seen[usize::from(byte)] = true;
    }
    seen.into_iter().filter(|&it| it).count() <= DISTINCT_MAX
}

/// The values of a sender's previous message. A write goes to its replicas in a row, so they share one compression.
#[derive(Debug, Default)]
pub(crate) struct RecentValues(Vec<Arc<Value>>);

impl RecentValues {
    /// Releases their memory.
    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }
}

/// A message that is not encoded yet.
#[derive(Debug)]
pub(super) struct Outgoing {
    pub(super) message: PeerMessage,
    /// See [`payload_len`].
    pub(super) payload: usize,
    /// The values to compress; `None` for a frame in the plain format.
    values: Option<Vec<Arc<Value>>>,
}

impl Outgoing {
    pub(super) fn plain(message: PeerMessage) -> Self {
        Self {
            payload: payload_len(&message),
            message,
            values: None,
        }
    }

    /// Needs [`torc_ring::Feature::Compression`].
    pub(super) fn compact(message: PeerMessage, recent: &mut RecentValues) -> Self {
        let (payload, mut values) = (payload_len(&message), Vec::new());
        if payload >= VALUE_LEN_MIN {
            message.for_each_value(&mut |plain| match recent.0.get(values.len()) {
                Some(known) if known.plain.as_ptr_range() == plain.as_ptr_range() => {
                    values.push(Arc::clone(known));
                }
                _ if may_shrink(&plain) => {
                    let compressed = OnceLock::new();
                    values.push(Arc::new(Value { plain, compressed }));
                }
                _ => {}
            });
        }
        if !values.is_empty() {
            recent.0.clone_from(&values);
        }
        Self {
            message,
            payload,
            values: Some(values),
        }
    }

    /// Returns whether encoding it would hold up a thread of the runtime.
    pub(super) fn is_slow(&self) -> bool {
        let values = self.values.iter().flatten();
        self.payload > INLINE_COPY_MAX
            || values.map(|it| it.plain.len()).sum::<usize>() > INLINE_COMPRESSION_MAX
    }

    /// Compresses the values now, unless that was done. Returns whether any has shrunk.
    pub(super) fn compress(&self) -> bool {
        let values = self.values.iter().flatten();
        values.filter_map(|it| it.compressed()).count() > 0
    }

    /// Appends the frame with its prefix, and returns its length once it is expanded. After an error `out` is unchanged.
    pub(super) fn encode(&self, out: &mut BytesMut) -> Result<usize, WireError> {
        let start = out.len();
        out.put_u32_le(0);
        let expanded = match &self.values {
            None => wire::encode(&self.message, out),
            Some(values) if self.compress() => self.encode_segments(values, out),
            Some(_) => wire::encode_compact(&self.message, &mut |piece| out.put_slice(piece))
                .map(|()| out.len() - start - PREFIX_LEN),
        };
        let expanded = expanded.and_then(|len| match len {
            ..=MESSAGE_LEN_MAX => Ok(len),
            len => Err(WireError::TooLong { len }),
        });
        if expanded.is_ok() {
            let len = out.len() - start - PREFIX_LEN;
            (&mut out[start..]).put_u32_le(len as u32);
        } else {
            out.truncate(start);
        }
        expanded
    }

    fn encode_segments(
        &self,
        values: &[Arc<Value>],
        out: &mut BytesMut,
    ) -> Result<usize, WireError> {
        let values = values.iter();
        let mut values = values
            .filter_map(|it| Some((&it.plain, it.compressed()?)))
            .peekable();
        let mut writer = segments::Writer::new(out);
        wire::encode_compact(&self.message, &mut |mut piece| {
            while let Some(&(plain, compressed)) = values.peek()
                && let Some(offset) = offset_in(piece, plain)
            {
                writer.copy(&piece[..offset]);
                writer.compressed(compressed, plain.len());
                piece = &piece[offset + plain.len()..];
                values.next();
            }
            writer.copy(piece);
        })?;
        Ok(writer.finish())
    }
}

/// Returns the offset of `part`, if its memory lies within that of `whole`.
fn offset_in(whole: &[u8], part: &[u8]) -> Option<usize> {
    let offset = part.as_ptr().addr().checked_sub(whole.as_ptr().addr())?;
    (offset + part.len() <= whole.len()).then_some(offset)
}

/// Estimates a large message's encoded length in bytes from its payload, without encoding it.
pub(crate) fn payload_len(message: &PeerMessage) -> usize {
    match &message.body {
        PeerBody::Request(request) => written_len(request),
        PeerBody::Relay(relay) => written_len(&relay.request),
        PeerBody::Reply(reply) => match &reply.kind {
            ReplyKind::Register(RegisterReply::Transaction(reply)) => reply.value_bytes(),
            ReplyKind::Delegation(message) => message.weight(),
            ReplyKind::Scanned(page) | ReplyKind::ScannedShare(PackedPage(page)) => {
                let len =
                    |it: &ScanEntry| it.key.0.len() + it.record.as_ref().map_or(0, Record::len);
                page.entries.iter().map(len).sum()
            }
            other => other.value().map_or(0, Record::len),
        },
        PeerBody::Sync(message) => match &message.body {
            SyncBody::Ask {
                ask: SyncAsk::Push { entries, .. },
                ..
            }
            | SyncBody::Answer(
                SyncAnswer::Records { entries, .. } | SyncAnswer::Vote { entries, .. },
            ) => entries.iter().map(SyncEntry::weight).sum(),
            SyncBody::Answer(
                SyncAnswer::Digests { entries, .. } | SyncAnswer::Names { entries, .. },
            ) => 48 * entries.len(),
            SyncBody::Answer(SyncAnswer::Journal(Some(page))) => 8 * page.fingerprints.len(),
            SyncBody::Answer(SyncAnswer::Sums { sums, .. }) => 16 * sums.len(),
            _ => 0,
        },
        PeerBody::Cluster(_) | PeerBody::Floor(_) => 0,
    }
}

fn written_len(request: &Request) -> usize {
    match &request.kind {
        RequestKind::Write { record, .. } | RequestKind::StandIn { record, .. } => {
            record.as_bytes().len()
        }
        RequestKind::Acceptor { request, .. } => request.weight(),
        RequestKind::Proposer { request, .. } => request.weight(),
        RequestKind::Mint { write, .. } => write.record.len(),
        RequestKind::Home(request) => request.weight(),
        _ => 0,
    }
}

#[cfg(test)]
mod tests;
