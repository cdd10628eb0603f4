//! CSV and other delimited text.

use std::io::{self, Read};

use csv::{ByteRecord, ReaderBuilder};
use torc_client::bulk::Entry;
use torc_client::plural;

use crate::input::{Peeked, head, peek};
use crate::read::{COLUMNS_MAX, ColumnType, Columns, Options, RECORD_BYTES_MAX, Warnings};
use crate::sql::bytea;

const DELIMITERS: &[u8] = b",;\t|";
/// Maximum number of non-empty lines that are searched for the header.
const HEADER_LINES_MAX: usize = 50;

pub(crate) struct Rows<R> {
    reader: csv::Reader<QuoteChecker<Peeked<R>>>,
    header: ByteRecord,
    key: usize,
    value: usize,
    row: ByteRecord,
    title_lines: u64,
}

pub(crate) struct Header {
    /// Offset of the header line in bytes.
    pub(crate) offset: usize,
    delimiter: u8,
}

/// Finds the first line that names both columns, and the delimiter with which it does.
pub(crate) fn find_header(head: &[u8], columns: &Columns, delimiter: Option<u8>) -> Option<Header> {
    let delimiters = delimiter.as_ref().map_or(DELIMITERS, std::slice::from_ref);
    let key = normalize(columns.key.as_bytes());
    for (offset, line) in lines(head).take(HEADER_LINES_MAX) {
        // Building a parser is slow, so rule out most lines first.
        if !normalize(line).contains(&key) {
            continue;
        }
        for &delimiter in delimiters.iter().filter(|byte| line.contains(byte)) {
            let mut reader = ReaderBuilder::new()
                .delimiter(delimiter)
                .from_reader(&head[offset..]);
            let names = reader.byte_headers().ok()?;
            let has = |name: &str| !positions(names, name).is_empty();
            if has(&columns.key) && has(&columns.value) {
                return Some(Header { offset, delimiter });
            }
        }
    }
    None
}

/// Returns the non-blank lines with their offsets.
pub(crate) fn lines(text: &[u8]) -> impl Iterator<Item = (usize, &[u8])> {
    let mut next = 0;
    text.split(|byte| matches!(byte, b'\n' | b'\r'))
        .filter_map(move |line| {
            let offset = next;
            next += line.len() + 1;
            (!line.trim_ascii().is_empty()).then_some((offset, line))
        })
}

/// Folds case, spacing and quoting, so that `User ID` matches `user_id`.
fn normalize(name: &[u8]) -> String {
    let is_ignored =
        |c: char| c.is_whitespace() || matches!(c, '_' | '"' | '\u{feff}' | '\u{200b}');
    String::from_utf8_lossy(name)
        .replace(is_ignored, "")
        .to_lowercase()
}

/// Returns the columns of exactly this name or, if there are none, of a similar name.
fn positions(header: &ByteRecord, name: &str) -> Vec<usize> {
    let all = 0..header.len();
    let exact: Vec<usize> = all
        .clone()
        .filter(|&at| &header[at] == name.as_bytes())
        .collect();
    if !exact.is_empty() {
        return exact;
    }
    let name = normalize(name.as_bytes());
    all.filter(|&at| normalize(&header[at]) == name).collect()
}

impl<R: Read> Rows<R> {
    pub(crate) fn new(
        input: R,
        columns: &Columns,
        delimiter: Option<u8>,
        warnings: &mut Warnings,
    ) -> Result<Self, String> {
        let mut input = peek(input).map_err(|error| error.to_string())?;
        let Header { offset, delimiter } =
            find_header(head(&input), columns, delimiter).unwrap_or(Header {
                offset: 0,
                delimiter: delimiter.unwrap_or(b','),
            });
        let title = &head(&input)[..offset];
        let title_lines = title.split(|&byte| byte == b'\n').count() as u64 - 1;
        if lines(title).next().is_some() {
            warnings.add(format!(
                "skipped {} above the header",
                plural(lines(title).count(), "line")
            ));
        }
        input.get_mut().0.set_position(offset as u64);
        let mut reader = ReaderBuilder::new()
            .delimiter(delimiter)
            .flexible(true)
            .from_reader(QuoteChecker::new(input, delimiter, title_lines + 1));
        let header = reader
            .byte_headers()
            .map_err(|error| error.to_string())?
            .clone();
        let position = |name: &str| match positions(&header, name)[..] {
            [at] => Ok(at),
            [] => Err(format!(
                "the header has no column `{name}` (it has {}); see --key-column, --value-column, --delimiter and --format",
                quote_names(header.iter())
            )),
            _ => Err(format!("the header has more than one column `{name}`")),
        };
        let (key, value) = (position(&columns.key)?, position(&columns.value)?);
        let others =
            (0..header.len()).filter(|&at| at != key && at != value && !header[at].is_empty());
        let others = quote_names(others.map(|at| &header[at]));
        if !others.is_empty() {
            warnings.add(format!("columns that are not imported: {others}"));
        }
        Ok(Self {
            reader,
            header,
            key,
            value,
            row: ByteRecord::new(),
            title_lines,
        })
    }

    pub(crate) fn next_entry(
        &mut self,
        options: &Options,
        warnings: &mut Warnings,
    ) -> Result<Option<Entry>, String> {
        let row = &mut self.row;
        while self
            .reader
            .read_byte_record(row)
            .map_err(|error| error.to_string())?
        {
            let fits = row.len() == self.header.len();
            if row.as_slice().is_empty()
                || (!fits || options.trim) && row.as_slice().trim_ascii().is_empty()
            {
                continue;
            }
            if !fits {
                return Err(format!(
                    "line {} has {}, but the header has {}: a quote is missing, the line is not \
                     data, or the file is truncated",
                    self.title_lines + row.position().map_or(0, csv::Position::line),
                    plural(row.len(), "field"),
                    self.header.len()
                ));
            }
            let (key, value) = (&row[self.key], &row[self.value]);
            if *row == self.header {
                warnings.add("a row repeats the header and is imported as a record");
            }
            return Ok(Some(Entry::new(
                decode(key, options.key_type, options.trim, warnings)?,
                decode(value, options.value_type, options.trim, warnings)?,
            )));
        }
        if self.reader.get_ref().record_bytes > 0 {
            warnings.add("the last line has no line break; check that the file is not truncated");
        }
        Ok(None)
    }
}

fn decode(
    mut field: &[u8],
    kind: Option<ColumnType>,
    trim: bool,
    warnings: &mut Warnings,
) -> Result<Vec<u8>, String> {
    if trim {
        field = field.trim_ascii();
    } else if field.starts_with(b" ") || field.ends_with(b" ") {
        warnings.add("spaces around keys or values are kept; --trim removes them");
    }
    match kind {
        Some(ColumnType::Bytea) => return bytea(field),
        None if field.starts_with(b"\\x") => {
            warnings.add("fields that start with \\x are imported as text; --key-type bytea and --value-type bytea decode them");
        }
        _ => {}
    }
    warnings.check_utf8(field);
    Ok(field.to_vec())
}

fn quote_names<'a>(names: impl Iterator<Item = &'a [u8]>) -> String {
    let quote = |name| format!("`{:.60}`", String::from_utf8_lossy(name));
    names.take(20).map(quote).collect::<Vec<_>>().join(", ")
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    FieldStart,
    Unquoted,
    Quoted,
    /// After a quote inside a quoted field: its end, or half of an escaped quote.
    AfterQuote,
}

/// Checks quoting and record sizes on the way to the `csv` crate, which accepts any input and would
/// turn the rows after an unclosed quote into one value.
struct QuoteChecker<R> {
    input: R,
    delimiter: u8,
    state: State,
    line: u64,
    quote_line: u64,
    record_bytes: usize,
    fields: usize,
    /// Reported once the bytes before it have been parsed.
    error: Option<String>,
}

impl<R> QuoteChecker<R> {
    fn new(input: R, delimiter: u8, line: u64) -> Self {
        Self {
            input,
            delimiter,
            state: State::FieldStart,
            line,
            quote_line: line,
            record_bytes: 0,
            fields: 0,
            error: None,
        }
    }

    fn accept(&mut self, byte: u8) -> Result<(), String> {
        self.record_bytes += 1;
        self.state = match (self.state, byte) {
            (State::Quoted, b'"') => State::AfterQuote,
            (State::Quoted, _) | (State::AfterQuote, b'"') => State::Quoted,
            (State::FieldStart, b'"') => {
                self.quote_line = self.line;
                State::Quoted
            }
            (_, b'\n' | b'\r') => {
                (self.record_bytes, self.fields) = (0, 0);
                State::FieldStart
            }
            _ if byte == self.delimiter => {
                self.fields += 1;
                State::FieldStart
            }
            (State::AfterQuote, _) => {
                return Err(format!(
                    "the quote opened on line {} is not closed at the end of a field (line {}); write a quote inside a field as \"\"",
                    self.quote_line, self.line
                ));
            }
            _ => State::Unquoted,
        };
        self.line += u64::from(byte == b'\n');
        if self.record_bytes > RECORD_BYTES_MAX || self.fields > COLUMNS_MAX {
            return Err(format!(
                "a record is longer than {RECORD_BYTES_MAX} bytes or {COLUMNS_MAX} fields, or a quote is not closed"
            ));
        }
        Ok(())
    }
}

impl<R: Read> Read for QuoteChecker<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut valid = 0;
        if self.error.is_none() {
            let read = self.input.read(buffer)?;
            if read == 0 && self.state == State::Quoted {
                self.error = Some(format!(
                    "the quote opened on line {} is never closed, or the file is truncated",
                    self.quote_line
                ));
            }
            while valid < read {
                if let Err(error) = self.accept(buffer[valid]) {
                    self.error = Some(error);
                    break;
                }
                valid += 1;
            }
        }
        match &self.error {
            Some(error) if valid == 0 => Err(io::Error::other(error.clone())),
            _ => Ok(valid),
        }
    }
}
