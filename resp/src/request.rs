//! An incremental parser of requests: arrays of bulk strings, and inline commands.
//!
//! Invariant: memory grows only with the bytes received, never with a declared length, and each byte is examined a
//! bounded number of times. Requests do not nest. This file is also compiled into a fuzz target.

use bytes::Bytes;
use torc_redis::args::integer;

/// The memory that an argument takes besides its content, in bytes.
pub(crate) const ARG_BYTES: usize = 48;
/// Maximum length of an inline command, as in Redis.
const INLINE_BYTES_MAX: usize = 64 << 10;
/// Maximum length of a line such as `$5`.
const HEADER_BYTES_MAX: usize = 32;
const HTTP_METHODS: [&str; 10] = [
    "GET", "HEAD", "POST", "PUT", "DELETE", "CONNECT", "OPTIONS", "TRACE", "PATCH", "PRI",
];
/// The first byte of a TLS handshake.
pub(crate) const TLS_HANDSHAKE: u8 = 0x16;

/// The sizes of a command, with [`ARG_BYTES`] for each argument, up to which it is returned, and up to which it is skipped.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) kept: usize,
    pub(crate) skipped: usize,
}

/// Input that is not a command. Except after [`Self::Skipped`], the connection must be closed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ParseError {
    Malformed(&'static str),
    /// The command with this name exceeds [`Limits::kept`]. All of it has been consumed.
    Skipped(Bytes),
    /// The command exceeds [`Limits::skipped`], or its name exceeds [`Limits::kept`].
    TooLarge,
    /// HTTP or TLS. A web page may have sent it, so none of it may run.
    Foreign,
}

#[derive(Debug, Default)]
pub(crate) struct Parser {
    args: Vec<Bytes>,
    /// The number of arguments that the current array still lacks.
    missing: usize,
    /// The declared length of the current argument, and the part of it that has arrived. Neither includes skipped bytes.
    partial: Option<(usize, Vec<u8>)>,
    /// The size of `args`, with [`ARG_BYTES`] for each.
    bytes: usize,
    /// The size of the dropped arguments, including the current one. If it is not zero, `args` has only the name.
    skipped: usize,
    /// The length of the start of an inline command that is known to have no line break.
    searched: usize,
    /// Whether the last command was a plain line of text.
    pub(crate) was_inline: bool,
}

impl Parser {
    /// Returns the next command, which has at least one argument, and advances `input` over the bytes consumed. After
    /// `None`, call it again with the rest of `input` and more bytes.
    pub(crate) fn parse(
        &mut self,
        input: &mut &[u8],
        limits: Limits,
    ) -> Result<Option<Vec<Bytes>>, ParseError> {
        while self.missing == 0 {
            self.was_inline = input.first() != Some(&b'*');
            match input.first() {
                None => return Ok(None),
                Some(&TLS_HANDSHAKE) => return Err(ParseError::Foreign),
                Some(b'*') => {
                    let Some(count) = header(input, "invalid multibulk length")? else {
                        return Ok(None);
                    };
                    // Redis ignores an array of zero or negative length.
                    self.missing = usize::try_from(count).unwrap_or(0);
                    if self.missing > limits.skipped / ARG_BYTES {
                        return Err(ParseError::TooLarge);
                    }
                    self.args = Vec::with_capacity(self.missing.min(8));
                }
                Some(_) => match self.inline(input, limits.kept)? {
                    Some(args) if args.is_empty() => {}
                    other => return Ok(other),
                },
            }
        }
        while self.missing > 0 {
            let Some(arg) = self.bulk(input, limits)? else {
                return Ok(None);
            };
            if self.skipped == 0 {
                self.bytes += arg.len() + ARG_BYTES;
                self.args.push(arg);
            }
            self.missing -= 1;
        }
        self.bytes = 0;
        let mut args = std::mem::take(&mut self.args);
        if std::mem::take(&mut self.skipped) > 0 {
            return Err(ParseError::Skipped(args.remove(0)));
        }
        Ok(Some(args))
    }

    /// Returns whether part of a command has been consumed.
    pub(crate) fn is_in_command(&self) -> bool {
        self.missing > 0
    }

    /// Returns the memory that the incomplete command takes.
    pub(crate) fn held_bytes(&self) -> usize {
        self.bytes + self.partial.as_ref().map_or(0, |(_, part)| part.capacity())
    }

    /// Checks the size of the command with a further argument, and begins to skip the command if it is too large to keep.
    fn admit(&mut self, len: usize, limits: Limits) -> Result<(), ParseError> {
        let bytes = len.saturating_add(self.bytes + self.skipped + ARG_BYTES);
        let Some(name) = self.args.first() else {
            return (bytes <= limits.kept)
                .then_some(())
                .ok_or(ParseError::TooLarge);
        };
        if bytes > limits.skipped {
            return Err(ParseError::TooLarge);
        }
        // The number of the remaining arguments may already decide it.
        if self.skipped > 0 || bytes + (self.missing - 1) * ARG_BYTES > limits.kept {
            self.bytes = name.len() + ARG_BYTES;
            self.skipped = bytes - self.bytes;
            self.args.truncate(1);
            self.args.shrink_to_fit();
        }
        Ok(())
    }

    fn bulk(&mut self, input: &mut &[u8], limits: Limits) -> Result<Option<Bytes>, ParseError> {
        const INVALID: &str = "invalid bulk length";
        let (mut len, mut part) = match (self.partial.take(), input.first()) {
            (Some(partial), _) => partial,
            (None, None) => return Ok(None),
            (None, Some(b'$')) => match header(input, INVALID)?.map(usize::try_from) {
                None => return Ok(None),
                Some(Err(_)) => return Err(ParseError::Malformed(INVALID)),
                Some(Ok(len)) => {
                    self.admit(len, limits)?;
                    (len, Vec::new())
                }
            },
            (None, Some(_)) => return Err(ParseError::Malformed("expected '$'")),
        };
        if self.skipped > 0 {
            let count = input.len().min(len);
            (len, *input) = (len - count, &input[count..]);
        }
        let (arrived, rest) = input.split_at(input.len().min(len - part.len()));
        if part.len() + arrived.len() > part.capacity() {
            let capacity = (2 * part.len() + arrived.len()).min(len);
            part.reserve_exact(capacity - part.len());
        }
        part.extend_from_slice(arrived);
        *input = rest;
        if part.len() < len || rest.len() < 2 {
            self.partial = Some((len, part));
            return Ok(None);
        }
        let error = ParseError::Malformed("a bulk string is longer than declared");
        *input = rest.strip_prefix(b"\r\n").ok_or(error)?;
        Ok(Some(part.into()))
    }

    fn inline(
        &mut self,
        input: &mut &[u8],
        bytes_max: usize,
    ) -> Result<Option<Vec<Bytes>>, ParseError> {
        let limit = bytes_max.min(INLINE_BYTES_MAX);
        let window = &input[..input.len().min(limit)];
        let unsearched = window.get(self.searched..).unwrap_or_default();
        let Some(at) = unsearched.iter().position(|byte| *byte == b'\n') else {
            self.searched = window.len();
            if window.len() == limit {
                return Err(ParseError::Malformed("too big inline request"));
            }
            return Ok(None);
        };
        let (line, rest) = input.split_at(std::mem::take(&mut self.searched) + at + 1);
        *input = rest;
        if is_http(line) {
            return Err(ParseError::Foreign);
        }
        let unbalanced = ParseError::Malformed("unbalanced quotes in request");
        split_words(line).map(Some).ok_or(unbalanced)
    }
}

/// Consumes a line of one type byte and a number, if it is complete.
fn header(input: &mut &[u8], invalid: &'static str) -> Result<Option<i64>, ParseError> {
    let window = &input[..input.len().min(HEADER_BYTES_MAX)];
    let Some(end) = window.iter().position(|byte| *byte == b'\n') else {
        if window.len() == HEADER_BYTES_MAX {
            return Err(ParseError::Malformed(invalid));
        }
        return Ok(None);
    };
    let number = window[1..end]
        .strip_suffix(b"\r")
        .and_then(|it| integer(it).ok());
    *input = &input[end + 1..];
    number.map(Some).ok_or(ParseError::Malformed(invalid))
}

/// Recognizes a request line, and the `Host` header that follows one with any other method.
fn is_http(line: &[u8]) -> bool {
    let mut words = line.trim_ascii().split(|byte| *byte == b' ');
    let (first, last) = (words.next().unwrap_or_default(), words.nth(1));
    let is = |name: &str| first.eq_ignore_ascii_case(name.as_bytes());
    let has_version = last.is_some_and(|word| word.starts_with(b"HTTP/"));
    is("Host:") || is("POST") || (has_version && HTTP_METHODS.into_iter().any(is))
}

/// Splits a line as `redis-cli` does. Returns `None` for an open quote, or for text right after a closing one.
fn split_words(mut line: &[u8]) -> Option<Vec<Bytes>> {
    let mut words = Vec::new();
    loop {
        line = line.trim_ascii_start();
        if line.is_empty() {
            return Some(words);
        }
        let is_special = |byte: &u8| byte.is_ascii_whitespace() || b"\"'".contains(byte);
        let (plain, rest) = line.split_at(line.iter().position(is_special).unwrap_or(line.len()));
        let mut word = plain.to_vec();
        line = match rest {
            [quote @ (b'"' | b'\''), quoted @ ..] => unquote(quoted, *quote, &mut word)?,
            _ => rest,
        };
        words.push(word.into());
    }
}

/// Appends the text up to the closing quote to `word`, and returns the rest.
fn unquote<'a>(mut text: &'a [u8], quote: u8, word: &mut Vec<u8>) -> Option<&'a [u8]> {
    let digit = |byte: u8| char::from(byte).to_digit(16).unwrap_or(0) as u8;
    loop {
        let (byte, len) = match (quote, text) {
            (_, []) => return None,
            (b'"', [b'\\', b'x', high, low, ..])
                if high.is_ascii_hexdigit() && low.is_ascii_hexdigit() =>
            {
                (digit(*high) * 16 + digit(*low), 4)
            }
            (b'"', [b'\\', escaped, ..]) => match escaped {
                b'n' => (b'\n', 2),
                b'r' => (b'\r', 2),
                b't' => (b'\t', 2),
                b'b' => (0x08, 2),
                b'a' => (0x07, 2),
                other => (*other, 2),
            },
            (b'\'', [b'\\', b'\'', ..]) => (b'\'', 2),
            (_, [byte, rest @ ..]) if *byte == quote => {
                let is_end = rest.first().is_none_or(u8::is_ascii_whitespace);
                return is_end.then_some(rest);
            }
            (_, [byte, ..]) => (*byte, 1),
        };
        word.push(byte);
        text = &text[len..];
    }
}
