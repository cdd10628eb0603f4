//! The first pass over an export: detects how to read it and validates every record.

use std::collections::HashMap;
use std::io::BufRead;
use std::time::SystemTime;

use encoding_rs::Encoding;
use torc_client::bulk::{Entry, EntryValue, Expiry};
use torc_client::plural;
use xxhash_rust::xxh3::xxh3_128;

use crate::checkpoint::file_error;
use crate::delimited::{self, find_header, lines};
use crate::input::{Input, head, peek};
use crate::read::{Dialect, Warnings, malformed};
use crate::run::{checksum, format_checksum, may_have_expired};
use crate::{Columns, Error, Format, Import, JsonLayout, Options, Reader, json, sql};

/// Limits that no node can be configured to exceed.
const KEY_BYTES_MAX: usize = 1_024;
const VALUE_BYTES_MAX: usize = 64 << 20;
const NO_RECORDS: &str = "the export holds no records";
const EXPIRY_UNIT: &str = "`expires_ms` is in milliseconds since 1970, not seconds";

/// An export in which every record is valid, and at least one key has not expired.
pub struct Checked {
    pub(crate) import: Import,
    input: Input,
    encoding: Option<&'static Encoding>,
    dialect: Dialect,
    contents: Contents,
    /// The last record of each key, by the key's hash: 32 bytes per key, plus the map's overhead.
    last_records: HashMap<u128, LastRecord>,
    pub(crate) size: u64,
    pub(crate) modified: SystemTime,
    pub(crate) largest: Entry,
    pub(crate) largest_record: u64,
    pub(crate) first_with_siblings: Option<u64>,
    pub(crate) first_with_metadata: Option<u64>,
}

struct LastRecord {
    number: u64,
    /// Checksum of the unexpired values; 0 if there are none.
    checksum: u64,
}

/// A summary of the contents of an export.
#[derive(Clone, Debug, Default, serde::Serialize)]
#[non_exhaustive]
pub struct Contents {
    /// The format in which it is read.
    pub format: String,
    /// The tables that are read from a SQL dump.
    pub tables: Vec<String>,
    /// Number of records.
    pub records: u64,
    /// Number of distinct keys.
    pub keys: u64,
    /// Keys among them whose last record has already expired.
    pub expired: u64,
    /// Checksum of the keys and their last values, independent of order.
    pub checksum_export: String,
    /// Anything that is left out or may be misread.
    pub warnings: Vec<String>,
}

impl Checked {
    /// Reads the whole export. Needs no cluster.
    ///
    /// # Errors
    /// When it is unreadable, empty, wholly expired, malformed, truncated or ambiguous.
    pub fn new(import: &Import, options: &Options) -> Result<Self, Error> {
        let mut import = import.clone();
        let path = import.export.clone();
        let unreadable = |source| file_error("read", &path, source);
        let encoding = options.encoding.as_deref().map(find_encoding).transpose()?;
        let input = Input::new(&path).map_err(|source| file_error("open", &path, source))?;
        let text = input.text(encoding).map_err(unreadable)?;
        let mut dialect = Dialect {
            options: options.clone(),
            is_decoded: text.is_decoded,
            is_flat_map: false,
            tables: None,
        };
        let reader = peek(text.reader).map_err(unreadable)?;
        if head(&reader).trim_ascii().is_empty() {
            return Err(malformed(0, &format!("{NO_RECORDS}: it is empty")));
        }
        if options.json_layout.is_some() {
            import.format = Format::JsonLines;
        } else if options.dialect.is_some() || options.columns.is_some() {
            import.format = Format::Csv;
        } else if options.detect_format {
            import.format =
                detect(head(&reader), &import.columns, options).unwrap_or(import.format);
        }
        let mut warnings = Warnings::default();
        if import.format == Format::Csv {
            let open = || input.text(encoding).map(|text| text.reader);
            delimited::check(open, &import.columns, options)?;
        } else if import.format == Format::Sql {
            let tables = sql::select_tables(reader, &import.columns, &dialect, &mut warnings);
            dialect.tables = Some(tables.map_err(|reason| malformed(0, &reason))?);
        } else if import.format == Format::JsonLines && options.json_layout.is_none() {
            dialect.is_flat_map = json::is_flat_map(reader, &import.columns);
        }
        let detected = dialect.is_flat_map.then_some(JsonLayout::Map);
        let format = match (options.json_layout.or(detected), options.dialect) {
            (Some(JsonLayout::Map), _) => "json map".to_owned(),
            (None, Some(dialect)) => dialect.to_string(),
            _ => import.format.to_string(),
        };
        let mut checked = Self {
            contents: Contents {
                format,
                tables: dialect
                    .tables
                    .iter()
                    .flatten()
                    .map(ToString::to_string)
                    .collect(),
                warnings: warnings.0,
                ..Contents::default()
            },
            import,
            input,
            encoding,
            dialect,
            last_records: HashMap::new(),
            size: 0,
            modified: SystemTime::now(),
            largest: Entry::default(),
            largest_record: 0,
            first_with_siblings: None,
            first_with_metadata: None,
        };
        checked.scan()?;
        let metadata = checked.input.metadata().map_err(unreadable)?;
        checked.size = metadata.len();
        checked.modified = metadata.modified().map_err(unreadable)?;
        Ok(checked)
    }

    /// Returns a summary of the export's contents.
    pub fn contents(&self) -> &Contents {
        &self.contents
    }

    /// Reads the records from the start.
    ///
    /// # Errors
    /// When the export can no longer be read.
    pub fn reader(&self) -> Result<Reader<impl BufRead + use<>>, Error> {
        let Import {
            export,
            format,
            columns,
            ..
        } = &self.import;
        let text = self
            .input
            .text(self.encoding)
            .map_err(|source| file_error("read", export, source))?;
        Reader::with_dialect(text.reader, *format, columns, &self.dialect)
    }

    /// Describes how the export is read, for the checkpoint.
    pub(crate) fn reading(&self) -> String {
        let Columns { key, value, .. } = &self.import.columns;
        let tables = self.contents.tables.join(",");
        format!(
            "{} table={tables} key={key} value={value}",
            self.import.format
        )
    }

    /// Returns the number of the last record of a key, or 0.
    pub(crate) fn last_record(&self, key: &[u8]) -> u64 {
        self.last_records
            .get(&xxh3_128(key))
            .map_or(0, |last| last.number)
    }

    fn scan(&mut self) -> Result<(), Error> {
        let mut reader = self.reader()?;
        let now = SystemTime::now();
        let is_live = |value: &&EntryValue| {
            !(matches!(value.expiry, Expiry::At(_)) && may_have_expired(value.expiry, now))
        };
        let mut number = 0;
        while let Some(entry) = reader.next_entry()? {
            number += 1;
            if entry.key.len() > KEY_BYTES_MAX {
                return Err(malformed(
                    number,
                    &format!("the key is longer than {KEY_BYTES_MAX} bytes"),
                ));
            }
            if largest_value(&entry) > VALUE_BYTES_MAX {
                return Err(malformed(
                    number,
                    &format!("the value is longer than {VALUE_BYTES_MAX} bytes"),
                ));
            }
            if entry.has_siblings() {
                self.first_with_siblings.get_or_insert(number);
            }
            let EntryValue {
                content_type,
                expiry,
                ..
            } = &entry.values[0];
            if !content_type.is_empty() || *expiry != Expiry::BucketDefault {
                self.first_with_metadata.get_or_insert(number);
            }
            let checksum = checksum(&entry.key, entry.values.iter().filter(is_live));
            self.last_records
                .insert(xxh3_128(&entry.key), LastRecord { number, checksum });
            if number == 1 || largest_value(&entry) > largest_value(&self.largest) {
                (self.largest, self.largest_record) = (entry, number);
            }
        }
        reader.check_ambiguity()?;
        let contents = &mut self.contents;
        if number == 0 {
            return Err(match contents.tables.first() {
                Some(table) => malformed(0, &format!("{NO_RECORDS} in the table {table}")),
                None => malformed(0, &NO_RECORDS),
            });
        }
        contents.records = number;
        contents.keys = self.last_records.len() as u64;
        let checksums = self.last_records.values().map(|last| last.checksum);
        contents.expired = checksums.clone().filter(|&sum| sum == 0).count() as u64;
        if contents.expired == contents.keys {
            return Err(malformed(
                0,
                &format!("every key of the export has already expired ({EXPIRY_UNIT})"),
            ));
        }
        contents.checksum_export = format_checksum(checksums.fold(0, u64::wrapping_add));
        contents.warnings.append(&mut reader.warnings.0);
        for (count, what) in [
            (reader.nulls, "skipped because of a NULL value"),
            (
                contents.expired,
                &format!("already expired ({EXPIRY_UNIT})"),
            ),
            (
                number - contents.keys,
                "replaced by a later record with the same key",
            ),
        ] {
            if count > 0 {
                contents
                    .warnings
                    .push(format!("{} {what}", plural(count, "record")));
            }
        }
        if largest_value(&self.largest) == 0 {
            contents.warnings.push("every value is empty".to_owned());
        }
        Ok(())
    }
}

fn largest_value(entry: &Entry) -> usize {
    entry
        .values
        .iter()
        .map(|value| value.bytes.len())
        .max()
        .unwrap_or(0)
}

fn find_encoding(label: &str) -> Result<&'static Encoding, Error> {
    let find = |label: &str| Encoding::for_label_no_replacement(label.as_bytes());
    find(label).or_else(|| find(&label.replace('-', ""))).ok_or_else(|| {
        malformed(0, &format!("unknown --encoding `{label}`; examples are windows-1252, utf-16le and shift_jis"))
    })
}

fn detect(head: &[u8], columns: &Columns, options: &Options) -> Option<Format> {
    let mut visible = head.iter().filter(|byte| !byte.is_ascii_whitespace());
    if let (b'{', b'"' | b'}') | (b'[', b'{' | b']') = (visible.next()?, visible.next()?) {
        return Some(Format::JsonLines);
    }
    // A column list can look like a CSV header, and a CSV value can hold SQL: the earlier one decides.
    let statement = lines(head).find(|(_, line)| is_sql(line));
    match (statement, find_header(head, columns, options.delimiter)) {
        (Some((offset, _)), Some(header)) if header.offset < offset => Some(Format::Csv),
        (Some(_), _) => Some(Format::Sql),
        (None, header) => header.map(|_| Format::Csv),
    }
}

fn is_sql(line: &[u8]) -> bool {
    const STARTS: [&str; 7] = [
        "insert into",
        "upsert into",
        "create table",
        "set client_encoding",
        "begin;",
        "-- postgresql database",
        "-- mysql dump",
    ];
    let line = String::from_utf8_lossy(line.trim_ascii()).to_ascii_lowercase();
    STARTS.iter().any(|start| line.starts_with(start))
        || line.starts_with("copy ") && line.contains("from stdin")
}
