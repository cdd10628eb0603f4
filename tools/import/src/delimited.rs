//! CSV and other delimited text.

mod ambiguity;
mod dialect;
mod split;

use std::io::BufRead;

use csv::ReaderBuilder;
use torc_client::bulk::Entry;
use torc_client::plural;

pub(crate) use self::ambiguity::check;
pub use self::dialect::CsvDialect;
use self::split::{Field, RawRow, Splitter};
use crate::input::{Peeked, head, peek};
use crate::read::{ColumnType, Columns, Options, Warnings};

const DELIMITERS: &[u8] = b",;\t|";
/// Maximum number of non-empty lines that are searched for the header.
const HEADER_LINES_MAX: usize = 50;

/// The key and the value of a row, without escapes; `None` is NULL.
type Cells = [Option<Vec<u8>>; 2];

pub(crate) struct Rows<R> {
    splitter: Splitter<Peeked<R>>,
    options: Options,
    dialect: CsvDialect,
    delimiter: u8,
    header: Vec<Vec<u8>>,
    /// The positions of the key and the value.
    columns: [usize; 2],
    row: RawRow,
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
            let names: Vec<_> = reader.byte_headers().ok()?.iter().map(Vec::from).collect();
            let has = |name: &str| !positions(&names, name).is_empty();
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
fn positions(header: &[Vec<u8>], name: &str) -> Vec<usize> {
    let all = 0..header.len();
    let exact: Vec<usize> = all
        .clone()
        .filter(|&at| header[at] == name.as_bytes())
        .collect();
    if !exact.is_empty() {
        return exact;
    }
    let name = normalize(name.as_bytes());
    all.filter(|&at| normalize(&header[at]) == name).collect()
}

/// Returns the delimiter with which the first row of a file without a header has `count` fields.
fn find_delimiter(head: &[u8], dialect: CsvDialect, count: usize) -> Result<u8, String> {
    let start = lines(head).next().map_or(0, |(offset, _)| offset);
    let fits = |&delimiter: &u8| {
        let mut row = RawRow::default();
        // The head may end within the row, so an error is left to the real pass.
        let read = Splitter::new(&head[start..], dialect, delimiter, 1).read(&mut row);
        row.len() + usize::from(read.is_err() && row.len() > 0) == count
    };
    let found: Vec<u8> = DELIMITERS.iter().copied().filter(fits).collect();
    let usual = match dialect {
        CsvDialect::Csv => None,
        _ if dialect.has_quotes() => Some(b','),
        _ => Some(b'\t'),
    };
    match (usual.filter(|usual| found.contains(usual)), &found[..]) {
        (Some(delimiter), _) | (None, &[delimiter]) => Ok(delimiter),
        (None, []) => Err(format!(
            "the first row does not have the {} of --columns; see --delimiter and --dialect",
            plural(count, "field")
        )),
        (None, _) => Err(
            "the export is ambiguous: several delimiters fit its first row; pass --delimiter"
                .to_owned(),
        ),
    }
}

fn is_in_quotes(text: &[u8]) -> bool {
    matches!(text, [b'"', .., b'"'])
}

impl<R: BufRead> Rows<R> {
    pub(crate) fn new(
        input: R,
        columns: &Columns,
        options: Options,
        warnings: &mut Warnings,
    ) -> Result<Self, String> {
        let dialect = options.dialect.unwrap_or(CsvDialect::Csv);
        let mut input = peek(input).map_err(|error| error.to_string())?;
        let found = find_header(head(&input), columns, options.delimiter);
        let (offset, delimiter) = match (&options.columns, found, options.delimiter) {
            (Some(_), Some(Header { offset: 0, .. }), _) => {
                return Err("the file has a header; omit --columns".to_owned());
            }
            (None, Some(header), _) => (header.offset, header.delimiter),
            (_, _, Some(delimiter)) => (0, delimiter),
            (Some(names), _, None) => (0, find_delimiter(head(&input), dialect, names.len())?),
            (None, None, None) => (0, b','),
        };
        let title = &head(&input)[..offset];
        let line = title.split(|&byte| byte == b'\n').count() as u64;
        if lines(title).next().is_some() {
            warnings.add(format!(
                "skipped {} above the header",
                plural(lines(title).count(), "line")
            ));
        }
        input.get_mut().0.set_position(offset as u64);
        let mut splitter = Splitter::new(input, dialect, delimiter, line);
        if let Some(crlf) = options.crlf {
            if !dialect.has_bare_cr() {
                return Err("--line-ending applies only to the MySQL dialects".to_owned());
            }
            (splitter.syntax.has_cr_ending, splitter.syntax.has_lf_ending) = (crlf, !crlf);
        }
        let mut row = RawRow::default();
        let header: Vec<Vec<u8>> = if let Some(names) = &options.columns {
            names.iter().map(|name| name.clone().into()).collect()
        } else {
            while splitter.read(&mut row)? && row.text.is_empty() {}
            row.fields().map(|field| field.text.to_vec()).collect()
        };
        if !dialect.has_quotes() && header.iter().any(|name| is_in_quotes(name)) {
            return Err(format!(
                "the header has quotes, which --dialect {dialect} does not use"
            ));
        }
        let position = |name: &str| match positions(&header, name)[..] {
            [at] => Ok(at),
            [] => Err(format!(
                "the header has no column `{name}` (it has {}); see --key-column, --value-column, --delimiter and \
                 --format, or --columns for a file without a header",
                quote_names(header.iter())
            )),
            _ => Err(format!("the header has more than one column `{name}`")),
        };
        let columns = [position(&columns.key)?, position(&columns.value)?];
        let others =
            (0..header.len()).filter(|at| !columns.contains(at) && !header[*at].is_empty());
        let others = quote_names(others.map(|at| &header[at]));
        if !others.is_empty() {
            warnings.add(format!("columns that are not imported: {others}"));
        }
        Ok(Self {
            splitter,
            options,
            dialect,
            delimiter,
            header,
            columns,
            row,
        })
    }

    pub(crate) fn next_entry(&mut self, warnings: &mut Warnings) -> Result<Option<Entry>, String> {
        let Some([key, value]) = self.next_row()? else {
            if self.splitter.syntax.lacks_last_ending {
                warnings
                    .add("the last line has no line break; check that the file is not truncated");
            }
            return Ok(None);
        };
        let texts = || self.row.fields().map(|field| field.text);
        if texts().eq(self.header.iter().map(Vec::as_slice)) {
            warnings.add("a row repeats the header and is imported as a record");
        }
        if !self.dialect.has_quotes() && texts().all(is_in_quotes) {
            warnings.add(format!(
                "a row has quotes around every field, which --dialect {} keeps",
                self.dialect
            ));
        }
        let key = key.ok_or("the key is empty or NULL")?;
        let key = self.decode(key, self.options.key_type, warnings)?;
        let value = value.map(|value| self.decode(value, self.options.value_type, warnings));
        let is_null = value.is_none();
        let mut entry = Entry::new(key, value.transpose()?.unwrap_or_default());
        entry.values.retain(|_| !is_null);
        Ok(Some(entry))
    }

    /// Returns the next row that is not blank.
    fn next_row(&mut self) -> Result<Option<Cells>, String> {
        while self.splitter.read(&mut self.row)? {
            let row = &self.row;
            let fits = row.len() == self.header.len();
            if row.text.is_empty()
                || (!fits || self.options.trim) && row.text.trim_ascii().is_empty()
            {
                continue;
            }
            if !fits {
                return Err(format!(
                    "line {} has {}, but the header has {}: a quote is missing, the line is not \
                     data, or the file is truncated",
                    row.line,
                    plural(row.len(), "field"),
                    self.header.len()
                ));
            }
            let [key, value] = self.columns;
            return Ok(Some([self.cell(key)?, self.cell(value)?]));
        }
        Ok(None)
    }

    fn field(&self, at: usize) -> Field<'_> {
        let mut field = self.row.field(at);
        if self.options.trim {
            field.text = field.text.trim_ascii();
        }
        field
    }

    /// Returns a field of the current row without its escapes, or `None` for NULL.
    fn cell(&self, at: usize) -> Result<Option<Vec<u8>>, String> {
        let Field { text, is_quoted } = self.field(at);
        let null = self.options.null.as_deref().or(self.dialect.null());
        let null = null.filter(|_| !self.options.no_null).map(str::as_bytes);
        let decoded = self.dialect.unescape(text, is_quoted, self.delimiter);
        // cqlsh escapes its marker like any other text.
        let is_cqlsh = matches!(self.dialect, CsvDialect::Cqlsh | CsvDialect::CqlshLegacy);
        let marker = if is_cqlsh && text.contains(&b'\\') {
            decoded.as_deref()
        } else {
            (!is_quoted).then_some(text)
        };
        // Where `\N` is the usual marker, it is no valid escape, whatever the options say.
        let is_usual = decoded.is_none() && self.dialect.null().map(str::as_bytes) == marker;
        if marker.is_some() && (null == marker || is_usual) {
            return Ok(None);
        }
        decoded.map(Some).ok_or_else(|| {
            format!(
                "on line {}, `{:.60}` is not escaped as --dialect {} expects",
                self.row.line,
                String::from_utf8_lossy(text),
                self.dialect
            )
        })
    }

    fn decode(
        &self,
        text: Vec<u8>,
        kind: Option<ColumnType>,
        warnings: &mut Warnings,
    ) -> Result<Vec<u8>, String> {
        let is_padded = text.starts_with(b" ") || text.ends_with(b" ");
        if is_padded && self.dialect == CsvDialect::Csv {
            warnings.add("spaces around keys or values are kept; --trim removes them");
        }
        if kind == Some(ColumnType::Bytea) {
            return self.dialect.binary().decode(&text);
        }
        warnings.check_utf8(&text);
        Ok(text)
    }
}

fn quote_names<'a>(names: impl Iterator<Item = &'a Vec<u8>>) -> String {
    let quote = |name: &Vec<u8>| format!("`{:.60}`", String::from_utf8_lossy(name));
    names.take(20).map(quote).collect::<Vec<_>>().join(", ")
}
