//! Replies, and their encoding in RESP2 and RESP3.

use std::collections::VecDeque;
use std::fmt::Write as _;
use std::io::IoSlice;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use super::error::Error;

/// Longer strings are sent without a copy, so that a reply that repeats one stays small in memory.
const COPY_BYTES_MAX: usize = 256;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Protocol {
    #[default]
    Resp2 = 2,
    Resp3 = 3,
}

#[derive(Clone, Debug)]
pub(super) enum Reply {
    Status(&'static str),
    Error(Error),
    Integer(i64),
    Bulk(Bytes),
    /// Text for people: a verbatim string in RESP3.
    Text(String),
    Null,
    NullArray,
    Array(Vec<Reply>),
    Set(Vec<Reply>),
    Map(Vec<(Bytes, Reply)>),
}

impl Reply {
    pub(super) const OK: Self = Self::Status("OK");

    pub(super) fn count(count: impl TryInto<i64>) -> Self {
        Self::Integer(count.try_into().unwrap_or(i64::MAX))
    }

    pub(super) fn bulk(bytes: impl Into<Bytes>) -> Self {
        Self::Bulk(bytes.into())
    }
}

impl From<Error> for Reply {
    fn from(error: Error) -> Self {
        Self::Error(error)
    }
}

/// Encoded replies that wait to be sent.
#[derive(Debug, Default)]
pub(super) struct Output {
    chunks: VecDeque<Bytes>,
    /// The total length of `chunks`.
    chunk_bytes: usize,
    /// Follows the chunks.
    tail: BytesMut,
}

impl Output {
    pub(super) fn len(&self) -> usize {
        self.chunk_bytes + self.tail.len()
    }

    pub(super) fn push(&mut self, reply: Reply, protocol: Protocol) {
        let is_resp3 = protocol == Protocol::Resp3;
        match reply {
            Reply::Status(text) => self.line(b'+', text),
            Reply::Error(error) => self.line(b'-', &error.text.replace(['\r', '\n'], " ")),
            Reply::Integer(number) => self.number(b':', number),
            Reply::Bulk(bytes) => self.string(b'$', bytes),
            Reply::Text(text) if is_resp3 => self.string(b'=', format!("txt:{text}").into()),
            Reply::Text(text) => self.string(b'$', text.into()),
            Reply::Null | Reply::NullArray if is_resp3 => self.line(b'_', ""),
            Reply::Null => self.line(b'$', "-1"),
            Reply::NullArray => self.line(b'*', "-1"),
            Reply::Set(items) if is_resp3 => self.items(b'~', items, protocol),
            Reply::Array(items) | Reply::Set(items) => self.items(b'*', items, protocol),
            Reply::Map(pairs) => {
                if is_resp3 {
                    self.number(b'%', pairs.len());
                } else {
                    self.number(b'*', 2 * pairs.len());
                }
                for (name, value) in pairs {
                    self.string(b'$', name);
                    self.push(value, protocol);
                }
            }
        }
    }

    /// Starts an array whose items follow singly.
    pub(super) fn begin_array(&mut self, len: usize) {
        self.number(b'*', len);
    }

    fn items(&mut self, kind: u8, items: Vec<Reply>, protocol: Protocol) {
        self.number(kind, items.len());
        for item in items {
            self.push(item, protocol);
        }
    }

    fn line(&mut self, kind: u8, text: &str) {
        self.tail.put_u8(kind);
        self.tail.put_slice(text.as_bytes());
        self.tail.put_slice(b"\r\n");
    }

    fn number(&mut self, kind: u8, number: impl std::fmt::Display) {
        self.tail.put_u8(kind);
        let _ = write!(self.tail, "{number}\r\n");
    }

    fn string(&mut self, kind: u8, bytes: Bytes) {
        self.number(kind, bytes.len());
        if bytes.len() <= COPY_BYTES_MAX {
            self.tail.put_slice(&bytes);
        } else {
            self.chunk_bytes += self.tail.len() + bytes.len();
            self.chunks.extend([self.tail.split().freeze(), bytes]);
        }
        self.tail.put_slice(b"\r\n");
    }

    /// Returns the bytes that this holds, without the strings for which `is_counted` holds.
    pub(super) fn held_bytes(&self, is_counted: impl Fn(&Bytes) -> bool) -> usize {
        let uncounted = self.chunks.iter().filter(|chunk| !is_counted(chunk));
        uncounted.map(Bytes::len).sum::<usize>() + self.tail.capacity()
    }

    /// Fills `slices` with the first unsent bytes, and returns how many it used.
    pub(super) fn unsent<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let chunks = self.chunks.iter().map(|chunk| &chunk[..]);
        let pairs = slices.iter_mut().zip(chunks.chain([&self.tail[..]]));
        pairs.fold(0, |used, (slice, chunk)| {
            *slice = IoSlice::new(chunk);
            used + 1
        })
    }

    /// Drops the first `sent` bytes.
    pub(super) fn advance(&mut self, mut sent: usize) {
        while let Some(chunk) = self.chunks.front_mut() {
            let len = chunk.len().min(sent);
            chunk.advance(len);
            (sent, self.chunk_bytes) = (sent - len, self.chunk_bytes - len);
            if !chunk.is_empty() {
                return;
            }
            self.chunks.pop_front();
        }
        self.tail.advance(sent);
    }
}
