//! Replies, and their encoding in RESP2 and RESP3.

use std::collections::VecDeque;
use std::fmt::Write as _;
use std::io::IoSlice;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use crate::Error;
use crate::args::format_double;

/// Longer strings are sent without a copy, so that a reply that repeats one stays small in memory.
const COPY_BYTES_MAX: usize = 256;

/// A version of the protocol.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Protocol {
    /// That of a new connection.
    #[default]
    Resp2 = 2,
    /// After `HELLO 3`.
    Resp3 = 3,
}

/// A reply. RESP2 sends the types that it lacks as the nearest that it has.
#[derive(Clone, Debug)]
pub enum Reply {
    /// A simple string.
    Status(&'static str),
    /// A simple string from a script.
    Line(String),
    /// An error.
    Error(Error),
    /// An integer.
    Integer(i64),
    /// A floating-point number.
    Double(f64),
    /// A boolean.
    Boolean(bool),
    /// A string of any bytes.
    Bulk(Bytes),
    /// Text for people: a verbatim string in RESP3.
    Text(String),
    /// The absence of a string.
    Null,
    /// The absence of an array.
    NullArray,
    /// Items in order.
    Array(Vec<Reply>),
    /// Distinct items.
    Set(Vec<Reply>),
    /// Names and their values, alternating.
    Map(Vec<Reply>),
    /// A message that is no reply to a command.
    Push(Vec<Reply>),
}

impl Reply {
    /// The usual reply of a write.
    pub const OK: Self = Self::Status("OK");

    /// Returns an integer, or the highest one if it does not fit.
    pub fn count(count: impl TryInto<i64>) -> Self {
        Self::Integer(count.try_into().unwrap_or(i64::MAX))
    }

    /// Returns a string.
    pub fn bulk(bytes: impl Into<Bytes>) -> Self {
        Self::Bulk(bytes.into())
    }

    /// Returns an array of strings.
    pub fn bulks(strings: impl IntoIterator<Item = Bytes>) -> Self {
        Self::Array(strings.into_iter().map(Self::Bulk).collect())
    }

    /// Returns a map whose names are strings.
    pub fn map(pairs: impl IntoIterator<Item = (Bytes, Self)>) -> Self {
        let pairs = pairs.into_iter().map(|(name, it)| [Self::Bulk(name), it]);
        Self::Map(pairs.flatten().collect())
    }

    /// Returns the reply of `TIME` for microseconds since 1970.
    pub fn time(micros: u64) -> Self {
        Self::bulks([micros / 1_000_000, micros % 1_000_000].map(|it| it.to_string().into()))
    }

    /// Returns the reply of `PING`.
    ///
    /// # Errors
    /// For more than one argument.
    pub fn pong(args: &[Bytes]) -> Result<Self, Error> {
        match args {
            [] => Ok(Self::Status("PONG")),
            [message] => Ok(Self::Bulk(message.clone())),
            _ => Err(Error::arity("ping")),
        }
    }

    /// Returns the items of an array, a set, a map or a push.
    pub fn items(&self) -> Option<&[Self]> {
        match self {
            Self::Array(items) | Self::Set(items) | Self::Map(items) | Self::Push(items) => {
                Some(items)
            }
            _ => None,
        }
    }
}

impl From<Option<Bytes>> for Reply {
    fn from(value: Option<Bytes>) -> Self {
        value.map_or(Self::Null, Self::Bulk)
    }
}

impl From<Error> for Reply {
    fn from(error: Error) -> Self {
        Self::Error(error)
    }
}

/// Encoded replies that wait to be sent.
#[derive(Debug, Default)]
pub struct Output {
    chunks: VecDeque<Bytes>,
    /// The total length of `chunks`.
    chunk_bytes: usize,
    /// Follows the chunks.
    tail: BytesMut,
    /// The chunks that may still be replaced, by their index.
    alternatives: Vec<(usize, Bytes)>,
}

impl Output {
    /// Returns whether a string of this length is sent without a copy.
    pub fn shares(len: usize) -> bool {
        len > COPY_BYTES_MAX
    }

    /// Returns the number of unsent bytes.
    pub fn len(&self) -> usize {
        self.chunk_bytes + self.tail.len()
    }

    /// Returns whether everything has been sent.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Encodes a reply.
    pub fn push(&mut self, reply: Reply, protocol: Protocol) {
        for item in self.begin(reply, protocol) {
            self.push(item, protocol);
        }
    }

    /// Appends a line that is not a reply, so that the client's parser fails.
    pub fn push_invalid(&mut self, line: &'static str) {
        self.tail.extend_from_slice(line.as_bytes());
        self.tail.extend_from_slice(b"\r\n");
    }

    /// Encodes an error that [`Self::use_alternatives`] can replace, as long as nothing is sent.
    pub fn push_with_alternative(&mut self, error: Error, alternative: Error) {
        let [error, alternative] = [error, alternative].map(|it| {
            let mut output = Self::default();
            output.push(it.into(), Protocol::Resp2);
            output.tail.freeze()
        });
        self.chunk_bytes += self.tail.len() + error.len();
        self.chunks.extend([self.tail.split().freeze(), error]);
        self.alternatives.push((self.chunks.len() - 1, alternative));
    }

    /// Returns whether an error can still be replaced.
    pub fn has_alternatives(&self) -> bool {
        !self.alternatives.is_empty()
    }

    /// Replaces the errors that have alternatives.
    pub fn use_alternatives(&mut self) {
        for (index, alternative) in std::mem::take(&mut self.alternatives) {
            self.chunk_bytes = self.chunk_bytes - self.chunks[index].len() + alternative.len();
            self.chunks[index] = alternative;
        }
    }

    /// Encodes a reply without its items, and returns those. They must follow.
    pub fn begin(&mut self, reply: Reply, protocol: Protocol) -> Vec<Reply> {
        let is_resp3 = protocol == Protocol::Resp3;
        match reply {
            Reply::Status(text) => self.line(b'+', text),
            Reply::Line(text) => self.line(b'+', &text.replace(['\r', '\n'], " ")),
            Reply::Error(error) => self.line(b'-', &error.text.replace(['\r', '\n'], " ")),
            Reply::Integer(number) => self.number(b':', number),
            Reply::Double(number) if is_resp3 => self.line(b',', &format_double(number)),
            Reply::Double(number) => self.string(b'$', format_double(number).into()),
            Reply::Boolean(flag) if is_resp3 => self.line(b'#', if flag { "t" } else { "f" }),
            Reply::Boolean(flag) => self.number(b':', u8::from(flag)),
            Reply::Bulk(bytes) => self.string(b'$', bytes),
            Reply::Text(text) if is_resp3 => self.string(b'=', format!("txt:{text}").into()),
            Reply::Text(text) => self.string(b'$', text.into()),
            Reply::Null | Reply::NullArray if is_resp3 => self.line(b'_', ""),
            Reply::Null => self.line(b'$', "-1"),
            Reply::NullArray => self.line(b'*', "-1"),
            Reply::Set(items) if is_resp3 => return self.header(b'~', 1, items),
            Reply::Map(items) if is_resp3 => return self.header(b'%', 2, items),
            Reply::Push(items) if is_resp3 => return self.header(b'>', 1, items),
            Reply::Array(items) | Reply::Set(items) | Reply::Map(items) | Reply::Push(items) => {
                return self.header(b'*', 1, items);
            }
        }
        Vec::new()
    }

    fn header(&mut self, kind: u8, items_per_entry: usize, items: Vec<Reply>) -> Vec<Reply> {
        self.number(kind, items.len() / items_per_entry);
        items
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
    pub fn held_bytes(&self, is_counted: impl Fn(&Bytes) -> bool) -> usize {
        let uncounted = self.chunks.iter().filter(|chunk| !is_counted(chunk));
        uncounted.map(Bytes::len).sum::<usize>() + self.tail.capacity()
    }

    /// Fills `slices` with the first unsent bytes, and returns how many it used.
    pub fn unsent<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let chunks = self.chunks.iter().map(|chunk| &chunk[..]);
        let pairs = slices.iter_mut().zip(chunks.chain([&self.tail[..]]));
        pairs.fold(0, |used, (slice, chunk)| {
            *slice = IoSlice::new(chunk);
            used + 1
        })
    }

    /// Drops the first `sent` bytes.
    pub fn advance(&mut self, mut sent: usize) {
        self.alternatives.clear();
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
