//! The tokenizer for SQL dumps: words, names, strings and symbols.

use std::io::BufRead;

use super::value::{Charset, hex};
use crate::read::{RECORD_BYTES_MAX, line};

/// Maximum length of a name or tag.
const NAME_BYTES_MAX: usize = 1_000;

const UNCLOSED_STRING: &str =
    "the dump ends within a string: it is truncated, or a quote is not closed";

#[derive(PartialEq, Eq)]
pub(super) enum Token {
    /// A keyword, an unquoted name or a number.
    Word(String),
    QuotedName(String),
    Text(Vec<u8>),
    /// An `E'...'` string.
    Escaped(Vec<u8>),
    /// An `X'...'` or `b'...'` string.
    Bytes(Vec<u8>),
    Symbol(u8),
}

impl Token {
    pub(super) fn is(&self, keyword: &str) -> bool {
        matches!(self, Self::Word(word) if word.eq_ignore_ascii_case(keyword))
    }

    pub(super) fn is_any(&self, keywords: &[&str]) -> bool {
        keywords.iter().any(|keyword| self.is(keyword))
    }

    /// Returns the name that this token stands for; unquoted names fold to lower case.
    pub(super) fn name(&self) -> Option<String> {
        match self {
            Self::Word(word) => Some(word.to_ascii_lowercase()),
            Self::QuotedName(name) => Some(name.clone()),
            Self::Text(text) => Some(String::from_utf8_lossy(text).into_owned()),
            _ => None,
        }
    }

    /// Returns how this token changes the depth of brackets.
    pub(super) fn nesting(&self) -> i64 {
        match self {
            Self::Symbol(b'(' | b'[') => 1,
            Self::Symbol(b')' | b']') => -1,
            _ => 0,
        }
    }

    /// Returns the memory that it uses, in bytes.
    pub(super) fn size(&self) -> usize {
        size_of::<Self>()
            + match self {
                Self::Word(text) | Self::QuotedName(text) => text.len(),
                Self::Text(bytes) | Self::Escaped(bytes) | Self::Bytes(bytes) => bytes.len(),
                Self::Symbol(_) => 0,
            }
    }
}

const MYSQL_DUMP: &str = "MySQL dumps are not supported; export the table as CSV or JSON";

/// What the dump has shown about the backslashes in its plain strings.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Backslashes {
    None,
    /// Each could begin one of MySQL's escapes.
    Ambiguous,
    /// The dump is not from MySQL.
    Standard,
}

impl Backslashes {
    fn add(&mut self, text: &[u8]) {
        let mut bytes = text.iter();
        while *self != Self::Standard && bytes.any(|&byte| byte == b'\\') {
            let is_escape = bytes.next().is_some_and(|it| b"0nrtZ\\'\"".contains(it));
            *self = if is_escape {
                Self::Ambiguous
            } else {
                Self::Standard
            };
        }
    }
}

pub(super) struct Scanner<R> {
    input: R,
    pub(super) charset: Charset,
    /// Whether `standard_conforming_strings` is off.
    pub(super) backslash_escapes: bool,
    pub(super) backslashes: Backslashes,
    /// Dumps whose opening comment has been read, but not their closing comment.
    pub(super) open_dumps: u64,
}

impl<R: BufRead> Scanner<R> {
    pub(super) fn new(input: R) -> Self {
        Self {
            input,
            charset: Charset::Raw,
            backslash_escapes: false,
            backslashes: Backslashes::None,
            open_dumps: 0,
        }
    }

    /// Returns the next token, or `None` at the end.
    pub(super) fn token(&mut self) -> Result<Option<Token>, String> {
        let Some(first) = self.next_significant_byte()? else {
            return Ok(None);
        };
        let charset = self.charset;
        Ok(Some(match (first.to_ascii_lowercase(), self.peek()?) {
            (b'\'', _) => {
                let text = self.quoted(self.backslash_escapes)?;
                self.backslashes.add(&text);
                Token::Text(charset.decode(text)?)
            }
            (prefix @ (b'e' | b'b' | b'x'), Some(b'\'')) => {
                self.take()?;
                let text = self.quoted(prefix != b'x')?;
                match prefix {
                    b'e' => Token::Escaped(charset.decode(text)?),
                    b'b' => Token::Bytes(text),
                    _ => Token::Bytes(
                        hex(&text).ok_or("X'...' contains non-hexadecimal characters")?,
                    ),
                }
            }
            (b'"', _) => {
                let name = self.quoted_name()?;
                Token::QuotedName(self.decode_name(name)?)
            }
            (b'`', _) => return Err(MYSQL_DUMP.to_owned()),
            (b'$', _) => self.dollar_quoted()?,
            (b'.', next) if !next.is_some_and(|byte| byte.is_ascii_digit()) => Token::Symbol(first),
            _ => match self.word_from(first)? {
                word if word.is_empty() => Token::Symbol(first),
                word => Token::Word(word),
            },
        }))
    }

    /// Returns the rest of the line, undecoded.
    pub(super) fn line(&mut self) -> Result<Option<Vec<u8>>, String> {
        line(&mut self.input)
    }

    fn decode_name(&self, name: Vec<u8>) -> Result<String, String> {
        Ok(String::from_utf8_lossy(&self.charset.decode(name)?).into_owned())
    }

    /// Reads a string after its opening quote.
    fn quoted(&mut self, escapes: bool) -> Result<Vec<u8>, String> {
        let mut text = Vec::new();
        loop {
            match self.take()?.ok_or(UNCLOSED_STRING)? {
                b'\'' if self.peek()? == Some(b'\'') => {
                    self.take()?;
                    text.push(b'\'');
                }
                b'\'' => return Ok(text),
                b'\\' if escapes => {
                    let escaped = self.escape()?;
                    // The string is decoded afterwards, which would garble a Unicode escape. In
                    // Shift JIS and Big5 a backslash may also be the second byte of a character.
                    let splits_character = matches!(self.charset, Charset::Other(encoding) if !encoding.is_single_byte())
                        && text.last().is_some_and(|byte: &u8| !byte.is_ascii());
                    if splits_character || escaped.len() > 1 && self.charset != Charset::Raw {
                        return Err("an escape is ambiguous in the dump's encoding; name it with --encoding".to_owned());
                    }
                    text.extend(escaped);
                }
                byte => text.push(byte),
            }
            if text.len() > RECORD_BYTES_MAX {
                return Err(format!("a string is longer than {RECORD_BYTES_MAX} bytes"));
            }
        }
    }

    fn escape(&mut self) -> Result<Vec<u8>, String> {
        let byte = self.take()?.ok_or(UNCLOSED_STRING)?;
        Ok(match byte {
            b'n' => vec![b'\n'],
            b't' => vec![b'\t'],
            b'r' => vec![b'\r'],
            b'b' => vec![8],
            b'f' => vec![12],
            b'v' => vec![11],
            b'a' => vec![7],
            b'x' => {
                let code = self.digits(None, 16, 2)?;
                vec![code.ok_or("`\\x` without hexadecimal digits")? as u8]
            }
            b'0'..=b'7' => {
                let code = self.digits(Some(byte), 8, 3)?.unwrap_or_default();
                let byte =
                    u8::try_from(code).map_err(|_| format!("`\\{code:o}` is not a valid byte"))?;
                vec![byte]
            }
            b'u' => self.unicode(4)?,
            b'U' => self.unicode(8)?,
            other => vec![other],
        })
    }

    /// Reads the digits of `\uXXXX` or `\UXXXXXXXX`. A surrogate pair forms one character.
    fn unicode(&mut self, len: usize) -> Result<Vec<u8>, String> {
        let mut code = self.code_point(len)?;
        if (0xD800..0xDC00).contains(&code) {
            if self.take()? != Some(b'\\') || self.take()? != Some(b'u') {
                return Err(format!("`\\u{code:04x}` is an unpaired surrogate"));
            }
            let low = self.code_point(4)?;
            if !(0xDC00..0xE000).contains(&low) {
                return Err(format!(
                    "`\\u{code:04x}\\u{low:04x}` is not a valid surrogate pair"
                ));
            }
            code = 0x1_0000 + ((code - 0xD800) << 10) + (low - 0xDC00);
        }
        let character =
            char::from_u32(code).ok_or(format!("U+{code:04X} is not a valid character"))?;
        Ok(character.to_string().into_bytes())
    }

    fn code_point(&mut self, len: usize) -> Result<u32, String> {
        let mut code = 0;
        for _ in 0..len {
            let digit = self.take()?.and_then(|b| char::from(b).to_digit(16));
            code = code << 4 | digit.ok_or(format!("`\\u` without {len} hexadecimal digits"))?;
        }
        Ok(code)
    }

    /// Reads a number of at most `len` digits, including `first` if it was already read; `None` without any digit.
    fn digits(&mut self, first: Option<u8>, radix: u32, len: usize) -> Result<Option<u32>, String> {
        let digit = |byte: u8| char::from(byte).to_digit(radix);
        let mut number = first.and_then(digit);
        let mut read = usize::from(number.is_some());
        while read < len
            && let Some(next) = self.peek()?.and_then(digit)
        {
            self.take()?;
            number = Some(number.unwrap_or_default() * radix + next);
            read += 1;
        }
        Ok(number)
    }

    /// Reads a quoted name after its opening quote.
    fn quoted_name(&mut self) -> Result<Vec<u8>, String> {
        let mut name = Vec::new();
        loop {
            match self
                .take()?
                .ok_or("the dump ends within a name: it is truncated")?
            {
                b'"' if self.peek()? == Some(b'"') => {
                    self.take()?;
                    name.push(b'"');
                }
                b'"' => return Ok(name),
                byte => name.push(byte),
            }
            if name.len() > NAME_BYTES_MAX {
                return Err(format!("a name is longer than {NAME_BYTES_MAX} bytes"));
            }
        }
    }

    /// Reads the word that begins with this byte; empty if the byte cannot start a word.
    fn word_from(&mut self, first: u8) -> Result<String, String> {
        let part = |b: u8| b.is_ascii_alphanumeric() || b == b'_' || b >= 128;
        let mut word = Vec::new();
        if part(first) || matches!(first, b'.' | b'-' | b'+') {
            word.push(first);
            let number = !first.is_ascii_alphabetic() && first != b'_' && first < 128;
            while let Some(next) = self.peek()? {
                let after_exponent = matches!(word.last(), Some(b'e' | b'E'));
                // A dot is part of a number, but separates names. A sign continues only an exponent.
                let belongs = part(next)
                    || next == b'$'
                    || number && next == b'.'
                    || number && after_exponent && matches!(next, b'-' | b'+');
                if !belongs {
                    break;
                }
                if word.len() >= NAME_BYTES_MAX {
                    return Err(format!("a word is longer than {NAME_BYTES_MAX} bytes"));
                }
                word.push(next);
                self.take()?;
            }
        }
        self.decode_name(word)
    }

    /// Reads `$tag$...$tag$` after its first `$`, or a parameter such as `$1`.
    fn dollar_quoted(&mut self) -> Result<Token, String> {
        let mut tag = vec![b'$'];
        while let Some(byte) = self.peek()? {
            let belongs = byte.is_ascii_alphanumeric() || byte == b'_' || byte >= 128;
            if !belongs && byte != b'$' || tag.len() > NAME_BYTES_MAX {
                return Ok(Token::Symbol(b'$'));
            }
            tag.extend(self.take()?);
            if byte == b'$' {
                break;
            }
        }
        let mut text = Vec::new();
        while !text.ends_with(&tag) {
            text.push(
                self.take()?
                    .ok_or("the dump ends within $$: it is truncated")?,
            );
            if text.len() > RECORD_BYTES_MAX {
                return Err(format!("a string is longer than {RECORD_BYTES_MAX} bytes"));
            }
        }
        text.truncate(text.len() - tag.len());
        Ok(Token::Text(self.charset.decode(text)?))
    }

    /// Tracks the comments with which `pg_dump` and `pg_dumpall` start and end their output.
    fn comment(&mut self) -> Result<(), String> {
        match self.line()?.unwrap_or_default().trim_ascii_end() {
            b"- PostgreSQL database dump" | b"- PostgreSQL database cluster dump" => {
                self.open_dumps += 1;
                self.backslashes = Backslashes::Standard;
            }
            b"- PostgreSQL database dump complete"
            | b"- PostgreSQL database cluster dump complete" => {
                self.open_dumps = self.open_dumps.saturating_sub(1);
            }
            text if text.starts_with(b"- MySQL dump") || text.starts_with(b"- MariaDB dump") => {
                return Err(MYSQL_DUMP.to_owned());
            }
            text if text.contains(&b'\r') => {
                return Err("the dump has CR line endings; convert them to LF".to_owned());
            }
            _ => {}
        }
        Ok(())
    }

    /// Skips whitespace and comments, and consumes the next byte.
    fn next_significant_byte(&mut self) -> Result<Option<u8>, String> {
        loop {
            match self.take()? {
                Some(byte) if byte.is_ascii_whitespace() => {}
                Some(b'-') if self.peek()? == Some(b'-') => {
                    self.comment()?;
                }
                Some(b'/') if self.peek()? == Some(b'*') => {
                    self.take()?;
                    // With ANSI quotes, only the versioned comments show that a dump's strings have MySQL's escapes.
                    if self.peek()? == Some(b'M') {
                        self.take()?;
                    }
                    if self.peek()? == Some(b'!') {
                        self.take()?;
                        if self.peek()?.is_some_and(|byte| byte.is_ascii_digit()) {
                            return Err(MYSQL_DUMP.to_owned());
                        }
                    }
                    while !(self
                        .take()?
                        .ok_or("the dump ends within a comment: it is truncated")?
                        == b'*'
                        && self.peek()? == Some(b'/'))
                    {}
                    self.take()?;
                }
                other => return Ok(other),
            }
        }
    }

    fn peek(&mut self) -> Result<Option<u8>, String> {
        let filled = self.input.fill_buf().map_err(|error| error.to_string())?;
        Ok(filled.first().copied())
    }

    fn take(&mut self) -> Result<Option<u8>, String> {
        let byte = self.peek()?;
        if byte.is_some() {
            self.input.consume(1);
        }
        Ok(byte)
    }
}
