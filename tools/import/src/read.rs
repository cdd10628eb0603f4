//! An export as a sequence of records.

use std::collections::BTreeSet;
use std::fmt;
use std::io::{BufRead, Read};

use torc_client::bulk::Entry;

use crate::Error;
use crate::check::VALUE_BYTES_MAX;
use crate::collection::{IN_MEMORY_BYTES_MAX, Large, Spilled, canonicalize};
use crate::delimited::{CsvDialect, Rows};
use crate::json::Records;
use crate::rdb::{Keys, Skipped};
use crate::sql::{Statements, TableName};

/// Maximum number of fields in a record.
pub(crate) const COLUMNS_MAX: usize = 16_384;
const WARNINGS_MAX: usize = 20;
/// Maximum length of a line or value: the largest value that a node supports, in base64, plus a margin.
pub(crate) const RECORD_BYTES_MAX: usize = 96 << 20;

/// A record as an import handles it.
pub(crate) struct Row {
    /// If it is large, its value is its digest.
    pub(crate) entry: Entry,
    pub(crate) large: Option<Box<Large>>,
}

impl Row {
    /// Returns the entry after [`canonicalize`], and the result of that.
    pub(crate) fn canonical(&self) -> Result<(Entry, usize), String> {
        let mut entry = self.entry.clone();
        let size = self
            .large
            .as_ref()
            .map_or_else(|| canonicalize(&mut entry), |it| Ok(it.largest_element))?;
        Ok((entry, size))
    }
}

/// A key with its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// Key.
    pub key: Vec<u8>,
    /// Value.
    pub value: Vec<u8>,
}

/// The file format of an export.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// A header line with column names, then one line per record (RFC 4180).
    Csv,
    /// JSON objects, one per line or in an array. `"encoding":"base64"` marks the key and value as base64.
    JsonLines,
    /// A dump with `INSERT INTO … VALUES` (`pg_dump --inserts`, `cockroach dump`), or `COPY … FROM stdin`.
    Sql,
    /// A snapshot of Redis or Valkey.
    Rdb,
}

impl fmt::Display for Format {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Csv => "csv",
            Self::JsonLines => "jsonl",
            Self::Sql => "sql",
            Self::Rdb => "rdb",
        })
    }
}

/// The location of the key and value in a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Columns {
    /// Table of a SQL dump; others are ignored. An import detects it if this is empty.
    pub table: String,
    /// Column of the key.
    pub key: String,
    /// Column of the value.
    pub value: String,
}

/// How the text of a SQL or CSV column encodes its bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ColumnType {
    /// The text is the value.
    Text,
    /// PostgreSQL's `bytea`, in hex or escape format.
    Bytea,
}

/// How JSON holds its keys and values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JsonLayout {
    /// An object for each record, with the key and value columns as fields.
    Records,
    /// The records of `consul kv export`, whose values are base64.
    Consul,
    /// An object whose member names are the keys.
    Map,
}

/// Additional options for reading an export.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Options {
    /// Detect the format from the content, and use the given format only if that fails.
    pub detect_format: bool,
    /// Character encoding, such as `windows-1252`. Overrides what a SQL dump declares.
    pub encoding: Option<String>,
    /// CSV field delimiter; detected from the header by default.
    pub delimiter: Option<u8>,
    /// Remove whitespace around CSV fields.
    pub trim: bool,
    /// Skip records whose value is NULL, which are errors by default.
    pub skip_nulls: bool,
    /// Type of the key column; by default as a dump declares it.
    pub key_type: Option<ColumnType>,
    /// Type of the value column; by default as a dump declares it.
    pub value_type: Option<ColumnType>,
    /// Layout of a JSON export; detected by default.
    pub json_layout: Option<JsonLayout>,
    /// The program that wrote a CSV file. By default it is read as RFC 4180, and refused if that is ambiguous.
    pub dialect: Option<CsvDialect>,
    /// The column names of a CSV file without a header.
    pub columns: Option<Vec<String>>,
    /// The unquoted CSV field that means NULL; by default that of the dialect.
    pub null: Option<String>,
    /// No CSV field means NULL.
    pub no_null: bool,
    /// Whether the rows of a MySQL export end with CRLF, or with LF; by default as its first row shows.
    pub crlf: Option<bool>,
    /// The Redis database to read. By default it is that of the URL, or else 0, and other keys count as skipped.
    pub database: Option<u32>,
}

/// The options, and what an earlier pass over the export found.
#[derive(Clone, Default)]
pub(crate) struct Dialect {
    pub(crate) options: Options,
    /// Whether the input has been converted to UTF-8.
    pub(crate) is_decoded: bool,
    /// Whether a JSON export without a chosen layout is a flat map.
    pub(crate) is_flat_map: bool,
    /// Tables to read; without them, `Columns::table` is matched while reading.
    pub(crate) tables: Option<BTreeSet<TableName>>,
    /// The cluster's limit on values, once it is known.
    pub(crate) cluster_value_bytes: Option<usize>,
}

impl Dialect {
    pub(crate) fn value_bytes_max(&self) -> usize {
        self.cluster_value_bytes.unwrap_or(VALUE_BYTES_MAX)
    }
}

/// A bounded list of distinct warnings.
#[derive(Default)]
pub(crate) struct Warnings(pub(crate) Vec<String>);

impl Warnings {
    pub(crate) fn add(&mut self, warning: impl AsRef<str>) {
        let warning = warning.as_ref();
        if self.0.len() < WARNINGS_MAX && !self.0.iter().any(|known| known == warning) {
            self.0.push(warning.to_owned());
        }
    }

    /// Warns if a field that should be text is not UTF-8.
    pub(crate) fn check_utf8(&mut self, text: &[u8]) {
        if std::str::from_utf8(text).is_err() {
            self.add("some text is not UTF-8 and is imported byte for byte; to convert it, name its encoding, as in --encoding windows-1252");
        }
    }
}

/// A sequential reader of an export's records.
pub struct Reader<R> {
    source: Source<R>,
    options: Options,
    read: u64,
    pub(crate) nulls: u64,
    pub(crate) skipped: u64,
    pub(crate) warnings: Warnings,
}

enum Source<R> {
    Csv(Box<Rows<R>>),
    Json(Box<Records<R>>),
    Sql(Box<Statements<R>>),
    Rdb(Box<Keys<R>>),
}

impl<R: BufRead> Reader<R> {
    /// Reads an export from its beginning.
    ///
    /// # Errors
    /// When its header lacks a column.
    pub fn new(input: R, format: Format, columns: &Columns) -> Result<Self, Error> {
        Self::with_dialect(input, format, columns, &Dialect::default())
    }

    /// Like [`Reader::new`], with additional options. Unlike [`crate::Checked`], it detects and converts nothing
    /// beforehand.
    ///
    /// # Errors
    /// Like [`Reader::new`].
    pub fn with_options(
        input: R,
        format: Format,
        columns: &Columns,
        options: Options,
    ) -> Result<Self, Error> {
        let dialect = Dialect {
            options,
            ..Dialect::default()
        };
        Self::with_dialect(input, format, columns, &dialect)
    }

    pub(crate) fn with_dialect(
        input: R,
        format: Format,
        columns: &Columns,
        dialect: &Dialect,
    ) -> Result<Self, Error> {
        let mut warnings = Warnings::default();
        let options = dialect.options.clone();
        let source = match format {
            Format::Csv => {
                let rows = Rows::new(input, columns, options.clone(), &mut warnings);
                Source::Csv(Box::new(rows.map_err(|reason| malformed(0, &reason))?))
            }
            Format::JsonLines => {
                Source::Json(Box::new(Records::new(input, columns.clone(), dialect)))
            }
            Format::Sql => Source::Sql(Box::new(Statements::new(
                input,
                columns.clone(),
                dialect.clone(),
            ))),
            Format::Rdb => {
                let keys = Keys::new(input, dialect);
                Source::Rdb(Box::new(keys.map_err(|reason| malformed(0, &reason))?))
            }
        };
        Ok(Self {
            source,
            options,
            read: 0,
            nulls: 0,
            skipped: 0,
            warnings,
        })
    }

    /// Returns the next record without its content type and expiry, or `None` at the end.
    ///
    /// # Errors
    /// When the export is malformed or cannot be read, or the record has siblings.
    pub fn next_record(&mut self) -> Result<Option<Record>, Error> {
        match self.next_entry()? {
            Some(entry) if entry.has_siblings() => {
                Err(malformed(self.read, &"the key has siblings"))
            }
            entry => Ok(entry.map(|mut entry| Record {
                key: entry.key.into(),
                value: entry.values.remove(0).bytes.into(),
            })),
        }
    }

    /// Returns the next record with its metadata and at least one value, or `None` at the end.
    ///
    /// # Errors
    /// When the export is malformed or cannot be read.
    pub fn next_entry(&mut self) -> Result<Option<Entry>, Error> {
        self.next_up_to(u64::MAX)
    }

    /// Like [`Reader::next_entry`], but a collection of several megabytes has only its start.
    ///
    /// # Errors
    /// Like [`Reader::next_entry`].
    pub fn next_preview(&mut self) -> Result<Option<Entry>, Error> {
        self.next_up_to(IN_MEMORY_BYTES_MAX as u64)
    }

    fn next_up_to(&mut self, bytes_max: u64) -> Result<Option<Entry>, Error> {
        let Some((mut entry, spilled)) = self.next_spilled()? else {
            return Ok(None);
        };
        if let Some(text) = spilled {
            let mut bytes = Vec::new();
            text.take(bytes_max)
                .read_to_end(&mut bytes)
                .map_err(|error| malformed(self.read, &error))?;
            entry.values[0].bytes = bytes.into();
        }
        Ok(Some(entry))
    }

    /// Returns the next record. A large collection can be uploaded only if it `keeps_items`.
    pub(crate) fn next_row(&mut self, keeps_items: bool) -> Result<Option<Row>, Error> {
        let Some((mut entry, spilled)) = self.next_spilled()? else {
            return Ok(None);
        };
        let large = spilled
            .map(|text| Large::parse(text, keeps_items).map(Box::new))
            .transpose();
        let large = large.map_err(|reason| malformed(self.read, &reason))?;
        if let Some(large) = &large {
            entry.values[0].bytes = large.digest.to_le_bytes().to_vec().into();
        }
        Ok(Some(Row { entry, large }))
    }

    fn next_spilled(&mut self) -> Result<Option<(Entry, Option<Spilled>)>, Error> {
        let number = self.read + 1;
        while let Some(entry) = self.parse().map_err(|reason| malformed(number, &reason))? {
            if entry.key.is_empty() {
                return Err(malformed(number, &"the key is empty"));
            }
            if !entry.values.is_empty() {
                self.read = number;
                let spilled = match &mut self.source {
                    Source::Json(records) => records.spilled.take(),
                    Source::Rdb(keys) => keys.spilled.take(),
                    Source::Csv(_) | Source::Sql(_) => None,
                };
                return Ok(Some((entry, spilled)));
            }
            if !self.options.skip_nulls {
                return Err(malformed(
                    number,
                    &"the value is NULL; --skip-nulls skips such records",
                ));
            }
            self.nulls += 1;
        }
        Ok(None)
    }

    /// Reads up to the next key of a Redis export that cannot be imported, or to the end. [`Reader::next_entry`]
    /// passes over such keys.
    ///
    /// # Errors
    /// When the export is malformed or cannot be read.
    pub fn next_skipped(&mut self) -> Result<Option<Skipped>, Error> {
        let Source::Rdb(keys) = &mut self.source else {
            return Ok(None);
        };
        loop {
            let key = keys.next_key(&mut self.warnings);
            match key.map_err(|reason| malformed(self.read + 1, &reason))? {
                Some(Ok(_)) => self.read += 1,
                other => return Ok(other.and_then(Result::err)),
            }
        }
    }

    /// After the last record: fails or warns if the export could also be read in another way.
    pub(crate) fn check_ambiguity(&mut self) -> Result<(), Error> {
        let Source::Json(records) = &self.source else {
            return Ok(());
        };
        let checked = records.check_ambiguity(&mut self.warnings);
        checked.map_err(|reason| malformed(0, &reason))
    }

    fn parse(&mut self) -> Result<Option<Entry>, String> {
        let warnings = &mut self.warnings;
        match &mut self.source {
            Source::Csv(rows) => rows.next_entry(warnings),
            Source::Json(records) => records.next_entry(warnings),
            Source::Sql(statements) => statements.next_entry(warnings),
            Source::Rdb(keys) => loop {
                match keys.next_key(warnings)? {
                    Some(Err(_)) => self.skipped += 1,
                    other => return Ok(other.and_then(Result::ok)),
                }
            },
        }
    }
}

/// Returns the error for a record, or for the export as a whole if `record` is 0.
pub(crate) fn malformed(record: u64, reason: &impl ToString) -> Error {
    let reason = reason.to_string();
    Error::Malformed { record, reason }
}

/// Reads one line without its terminator; `None` at the end of the input.
pub(crate) fn line(input: &mut impl BufRead) -> Result<Option<Vec<u8>>, String> {
    let mut line = Vec::new();
    let mut limited = Read::take(input, RECORD_BYTES_MAX as u64);
    let read = limited
        .read_until(b'\n', &mut line)
        .map_err(|error| error.to_string())?;
    if read == 0 {
        return Ok(None);
    }
    if line.pop_if(|last| *last == b'\n').is_none() && read == RECORD_BYTES_MAX {
        return Err(format!("a line is longer than {RECORD_BYTES_MAX} bytes"));
    }
    line.pop_if(|last| *last == b'\r');
    Ok(Some(line))
}

#[cfg(test)]
mod tests {
    use std::io::{self, BufReader};

    use super::*;
    use crate::samples::{columns, pairs};

    fn read_all(text: &[u8], format: Format) -> Result<Vec<(String, String)>, Error> {
        let mut reader = Reader::new(text, format, &columns())?;
        let mut found = Vec::new();
        while let Some(record) = reader.next_record()? {
            found.push(record.texts());
        }
        Ok(found)
    }

    #[test]
    fn csv_finds_columns_by_name_and_unquotes() {
        let text = b"id,value,key\n1,\"a, \"\"b\"\"\nc\",k1\n2,,k2\n";
        let found = read_all(text, Format::Csv).expect("records");
        assert_eq!(found, pairs(&[("k1", "a, \"b\"\nc"), ("k2", "")]));
        let error = read_all(b"id,val\n", Format::Csv).expect_err("no columns");
        assert!(error.to_string().contains("no column `key`"), "{error}");
        assert!(
            read_all(b"key,value\na\n", Format::Csv).is_err(),
            "a row that is too short"
        );
    }

    #[test]
    fn unclosed_quote_hits_the_size_limit() {
        let head = &b"key,value\nk,v\na,\""[..];
        let input = BufReader::new(head.chain(io::repeat(b'x')));
        let mut reader = Reader::new(input, Format::Csv, &columns()).expect("a header");
        assert!(reader.next_record().expect("the first record").is_some());
        let error = reader.next_record().expect_err("the quote is not closed");
        assert!(error.to_string().contains("is longer than"), "{error}");
    }

    #[test]
    fn json_lines_hold_text_base64_and_documents() {
        let text = b"{\"key\":\"a\",\"value\":\"x\"}\r\n\n{\"key\":\"Yg==\",\"value\":\"AP8=\",\"encoding\":\"base64\"}\n{\"key\":\"c\",\"value\":{\"n\":1}}";
        let mut reader = Reader::new(&text[..], Format::JsonLines, &columns()).expect("reader");
        let mut found = Vec::new();
        while let Some(record) = reader.next_record().expect("a record") {
            found.push((record.key, record.value));
        }
        let expected: [(&[u8], &[u8]); 3] = [(b"a", b"x"), (b"b", &[0, 255]), (b"c", b"{\"n\":1}")];
        let expected = expected.map(|(key, value)| (key.to_vec(), value.to_vec()));
        assert_eq!(found, expected);
    }

    #[test]
    fn non_string_json_is_kept_verbatim() {
        let text = br#"{"key":100000000000000000000001,"value":12345678901234567890123}
{"key": 100000000000000000000002 ,"value":{"b": 1.0, "a":"\u00fc"}}
{"key":"old","key":"\u006b\"","value":1e2,"encoding":"text"}
"#;
        let expected = pairs(&[
            ("100000000000000000000001", "12345678901234567890123"),
            ("100000000000000000000002", r#"{"b": 1.0, "a":"\u00fc"}"#),
            ("k\"", "1e2"),
        ]);
        assert_eq!(
            read_all(text, Format::JsonLines).expect("records"),
            expected
        );
    }

    #[test]
    fn malformed_record_error_has_its_number() {
        let text = b"{\"key\":\"a\",\"value\":\"x\"}\n{\"key\":\"b\"}\n";
        let error = read_all(text, Format::JsonLines).expect_err("no value");
        assert_eq!(error.to_string(), "record 2 of the export: no `value`");
        for bad in [
            "nonsense",
            "[]",
            r#"{"key":"","value":"x"}"#,
            r#"{"key":null,"value":"x"}"#,
            r#"{"key":"\ud800","value":"x"}"#,
        ] {
            assert!(
                read_all(bad.as_bytes(), Format::JsonLines).is_err(),
                "{bad}"
            );
        }
    }
}
