//! Splits delimited text into rows and fields.
//!
//! The `csv` crate cannot do this job: it does not tell `""` from an empty field, knows escapes only inside quotes,
//! and turns the rows after an unclosed quote into one value.

use std::io::BufRead;

use super::CsvDialect;
use crate::read::{COLUMNS_MAX, RECORD_BYTES_MAX};

pub(super) const TOO_LONG: &str = "a record is longer than";

/// The fields of a row, without their quotes but with their backslash escapes.
#[derive(Default)]
pub(super) struct RawRow {
    /// The line on which the row starts.
    pub(super) line: u64,
    pub(super) text: Vec<u8>,
    /// The end of each field in `text`, and whether it was quoted.
    ends: Vec<(usize, bool)>,
}

#[derive(Clone, Copy)]
pub(super) struct Field<'a> {
    pub(super) text: &'a [u8],
    pub(super) is_quoted: bool,
}

impl RawRow {
    pub(super) fn len(&self) -> usize {
        self.ends.len()
    }

    pub(super) fn field(&self, at: usize) -> Field<'_> {
        let start = at.checked_sub(1).map_or(0, |before| self.ends[before].0);
        let (end, is_quoted) = self.ends[at];
        let text = &self.text[start..end];
        Field { text, is_quoted }
    }

    pub(super) fn fields(&self) -> impl Iterator<Item = Field<'_>> {
        (0..self.len()).map(|at| self.field(at))
    }
}

/// The syntax that has occurred so far.
#[derive(Clone, Copy, Default)]
pub(super) struct Syntax {
    pub(super) has_backslash: bool,
    pub(super) has_quoted_field: bool,
    pub(super) has_doubled_quote: bool,
    /// Whether a row has ended with CR or CRLF.
    pub(super) has_cr_ending: bool,
    /// Whether a row has ended with LF alone.
    pub(super) has_lf_ending: bool,
    pub(super) lacks_last_ending: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    FieldStart,
    Unquoted,
    Quoted,
    /// After a quote inside a quoted field: its end, or half of a doubled quote.
    AfterQuote,
}

pub(super) struct Splitter<R> {
    input: R,
    dialect: CsvDialect,
    delimiter: u8,
    line: u64,
    pub(super) syntax: Syntax,
}

impl<R: BufRead> Splitter<R> {
    pub(super) fn new(input: R, dialect: CsvDialect, delimiter: u8, line: u64) -> Self {
        Self {
            input,
            dialect,
            delimiter,
            line,
            syntax: Syntax::default(),
        }
    }

    /// Reads the next row, which may be blank. Returns false at the end of the input.
    pub(super) fn read(&mut self, row: &mut RawRow) -> Result<bool, String> {
        row.line = self.line;
        row.text.clear();
        row.ends.clear();
        let (mut state, mut quote_line) = (State::FieldStart, self.line);
        loop {
            if row.text.len() > RECORD_BYTES_MAX || row.len() > COLUMNS_MAX {
                return Err(format!(
                    "{TOO_LONG} {RECORD_BYTES_MAX} bytes or {COLUMNS_MAX} fields, or a quote is not closed"
                ));
            }
            let Some(byte) = self.next_byte()? else {
                if state == State::Quoted {
                    return Err(format!(
                        "the quote opened on line {quote_line} is never closed, or the file is truncated"
                    ));
                }
                let is_row = state != State::FieldStart || row.len() > 0;
                self.syntax.lacks_last_ending |= is_row;
                row.ends.push((row.text.len(), state == State::AfterQuote));
                return Ok(is_row);
            };
            state = match (state, byte) {
                (State::Quoted, b'"') => State::AfterQuote,
                (State::Quoted, _) => {
                    self.copy_text(byte, row)?;
                    State::Quoted
                }
                (State::AfterQuote, b'"') if !self.dialect.has_escapes() => {
                    self.syntax.has_doubled_quote = true;
                    row.text.push(byte);
                    State::Quoted
                }
                (State::FieldStart, b'"') if self.dialect.has_quotes() => {
                    self.syntax.has_quoted_field = true;
                    quote_line = self.line;
                    State::Quoted
                }
                _ if byte == self.delimiter => {
                    row.ends.push((row.text.len(), state == State::AfterQuote));
                    State::FieldStart
                }
                _ if self.ends_row(byte)? => {
                    row.ends.push((row.text.len(), state == State::AfterQuote));
                    return Ok(true);
                }
                (State::AfterQuote, _) => {
                    return Err(format!(
                        "the quote opened on line {quote_line} is not closed at the end of a field (line {}); in CSV, a quote inside a field is \"\"",
                        self.line
                    ));
                }
                _ => {
                    self.copy_text(byte, row)?;
                    State::Unquoted
                }
            };
        }
    }

    /// Returns whether this byte starts a line ending, and consumes the rest of one.
    fn ends_row(&mut self, byte: u8) -> Result<bool, String> {
        // MySQL escapes only the first byte of its line ending. The first row shows which one the file has.
        let is_fixed = self.dialect.has_bare_cr();
        let is_end = match byte {
            b'\n' => !(is_fixed && self.syntax.has_cr_ending),
            b'\r' if is_fixed && self.syntax.has_lf_ending => false,
            b'\r' if self.buffer()?.starts_with(b"\n") => self.next_byte()?.is_some(),
            b'\r' => {
                self.line += u64::from(!is_fixed);
                !is_fixed
            }
            _ => false,
        };
        self.syntax.has_lf_ending |= is_end && byte == b'\n';
        self.syntax.has_cr_ending |= is_end && byte == b'\r';
        Ok(is_end)
    }

    /// Appends a byte, any byte that it escapes, and the ordinary bytes after them.
    fn copy_text(&mut self, byte: u8, row: &mut RawRow) -> Result<(), String> {
        row.text.push(byte);
        self.syntax.has_backslash |= byte == b'\\';
        if byte == b'\\' && self.dialect.has_escapes() {
            row.text.extend(self.next_byte()?);
        }
        let delimiter = self.delimiter;
        let is_special =
            |&byte: &u8| byte == delimiter || matches!(byte, b'"' | b'\\' | b'\n' | b'\r');
        let buffer = self.buffer()?;
        let len = buffer.iter().position(is_special).unwrap_or(buffer.len());
        row.text.extend_from_slice(&buffer[..len]);
        self.input.consume(len);
        Ok(())
    }

    fn next_byte(&mut self) -> Result<Option<u8>, String> {
        let byte = self.buffer()?.first().copied();
        self.input.consume(usize::from(byte.is_some()));
        self.line += u64::from(byte == Some(b'\n'));
        Ok(byte)
    }

    fn buffer(&mut self) -> Result<&[u8], String> {
        self.input.fill_buf().map_err(|error| error.to_string())
    }
}
