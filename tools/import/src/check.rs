//! The first pass over an export: detects how to read it and validates every record.

use std::collections::HashMap;
use std::io::BufRead;
use std::path::PathBuf;
use std::time::SystemTime;

use encoding_rs::Encoding;
use torc_client::bulk::{Entry, EntryValue, Expiry};
use torc_client::{Client, plural};
use xxhash_rust::xxh3::xxh3_128;

use crate::checkpoint::file_error;
use crate::collection::ELEMENT_BYTES_MAX;
use crate::delimited::{self, find_header, lines};
use crate::input::{Input, head, peek};
use crate::rdb::{self, live};
use crate::read::{Dialect, Warnings, malformed};
use crate::run::{checksum, format_checksum, has_expired};
use crate::{Columns, Error, Format, Import, JsonLayout, Options, Reader, json, sql};

/// Limits that no node can be configured to exceed.
const KEY_BYTES_MAX: usize = 1_024;
pub(crate) const VALUE_BYTES_MAX: usize = 64 << 20;
/// Nodes keep the pages of collections under this prefix.
const RESERVED_PREFIX: &[u8] = b"\xff\xff\0torc.hidden\0";
const NO_RECORDS: &str = "the export holds no records";
const EXPIRY_UNIT: &str = "`expires_ms` is in milliseconds since 1970, not seconds";

/// An export in which every record is valid, and at least one key has not expired or is skipped.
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
    /// The record with the largest value or element, and that size.
    pub(crate) largest: Entry,
    largest_bytes: usize,
    pub(crate) largest_record: u64,
    pub(crate) first_with_siblings: Option<u64>,
    pub(crate) first_with_metadata: Option<u64>,
    pub(crate) first_collection: Option<u64>,
    pub(crate) has_expiry: bool,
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
    /// Keys of a Redis export that cannot be imported, and are not records. [`Reader::next_skipped`] names them.
    pub skipped: u64,
    /// Checksum of the keys and their last values, independent of order.
    pub checksum_export: String,
    /// Anything that is left out or may be misread.
    pub warnings: Vec<String>,
}

impl Checked {
    /// Reads the whole export. Needs no cluster. A Redis server is first copied to a temporary file.
    ///
    /// # Errors
    /// When it is unreadable, empty, wholly expired, malformed, truncated or ambiguous.
    pub fn new(import: &Import, options: &Options) -> Result<Self, Error> {
        let mut import = import.clone();
        let (input, options) = open(&mut import, options.clone())?;
        let (path, options) = (import.export.clone(), &options);
        let unreadable = |source| file_error("read", &path, source);
        let encoding = options.encoding.as_deref().map(find_encoding).transpose()?;
        let text = input.text(encoding).map_err(unreadable)?;
        let mut dialect = Dialect {
            options: options.clone(),
            is_decoded: text.is_decoded,
            ..Dialect::default()
        };
        let reader = peek(text.reader).map_err(unreadable)?;
        if head(&reader).trim_ascii().is_empty() {
            return Err(malformed(0, &format!("{NO_RECORDS}: it is empty")));
        }
        if rdb::is_rdb(head(&reader)) {
            import.format = Format::Rdb;
        } else if options.database.is_some() {
            return Err(malformed(
                0,
                &"--database is only for Redis and its RDB files",
            ));
        } else if options.json_layout.is_some() {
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
            _ if import.format == Format::Rdb => import.format.to_string(),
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
            largest_bytes: 0,
            largest_record: 0,
            first_with_siblings: None,
            first_with_metadata: None,
            first_collection: None,
            has_expiry: false,
        };
        checked.scan()?;
        let metadata = checked.input.metadata().map_err(unreadable)?;
        checked.size = metadata.len();
        checked.modified = metadata.modified().map_err(unreadable)?;
        Ok(checked)
    }

    /// Skips the keys of a Redis export whose values exceed the cluster's limit. Otherwise such a key fails the import.
    ///
    /// # Errors
    /// When no node responds, or the export can no longer be read.
    pub async fn apply_limits(&mut self, client: &Client) -> Result<(), Error> {
        if self.import.format != Format::Rdb {
            return Ok(());
        }
        let limit = match client.limits().await {
            Ok(limits) => usize::try_from(limits.value_bytes).unwrap_or(usize::MAX),
            // A node older than 0.3.0 does not tell its limit.
            Err(error) if error.problem().is_some_and(|it| it.status == 404) => return Ok(()),
            Err(error) => {
                return Err(Error::Unavailable {
                    record: 1,
                    stored: 0,
                    source: Some(Box::new(error)),
                });
            }
        };
        if self.largest_bytes <= limit {
            return Ok(());
        }
        self.dialect.cluster_value_bytes = Some(limit);
        self.last_records.clear();
        self.contents.warnings.clear();
        (self.first_with_metadata, self.first_collection) = (None, None);
        self.scan()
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
        let mode = if self.import.only_missing {
            " only-missing"
        } else {
            ""
        };
        if self.import.format == Format::Rdb {
            let database = self.dialect.options.database.unwrap_or(0);
            return format!("rdb database={database}{mode}");
        }
        let Columns { key, value, .. } = &self.import.columns;
        let tables = self.contents.tables.join(",");
        format!(
            "{} table={tables} key={key} value={value}{mode}",
            self.import.format
        )
    }

    /// Returns whether the export has a record of this key.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        self.last_records.contains_key(&xxh3_128(key))
    }

    /// Returns the number of the last record of a key, or 0.
    pub(crate) fn last_record(&self, key: &[u8]) -> u64 {
        self.last_records
            .get(&xxh3_128(key))
            .map_or(0, |last| last.number)
    }

    fn scan(&mut self) -> Result<(), Error> {
        let mut reader = self.reader()?;
        let is_live = |value: &&EntryValue| !has_expired(value);
        let mut number = 0;
        while let Some(row) = reader.next_row(false)? {
            number += 1;
            let checked = check_key(&row.entry.key).and_then(|()| row.canonical());
            let ((canonical, size), entry) = (
                checked.map_err(|reason| malformed(number, &reason))?,
                row.entry,
            );
            self.has_expiry |= entry
                .values
                .iter()
                .any(|it| matches!(it.expiry, Expiry::At(_) | Expiry::After(_)));
            let (what, limit) = if entry.is_collection() {
                self.first_collection.get_or_insert(number);
                ("an element", ELEMENT_BYTES_MAX)
            } else {
                ("the value", VALUE_BYTES_MAX)
            };
            if size > limit {
                let reason = format!("{what} is longer than {limit} bytes");
                return Err(malformed(number, &reason));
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
            let checksum = checksum(&entry.key, canonical.values.iter().filter(is_live));
            self.last_records
                .insert(xxh3_128(&entry.key), LastRecord { number, checksum });
            if number == 1 || size > self.largest_bytes {
                (self.largest, self.largest_bytes, self.largest_record) = (entry, size, number);
            }
        }
        reader.check_ambiguity()?;
        self.summarize(number, reader)
    }

    fn summarize(&mut self, number: u64, mut reader: Reader<impl BufRead>) -> Result<(), Error> {
        let contents = &mut self.contents;
        contents.skipped = reader.skipped;
        if number == 0 && contents.skipped == 0 {
            return Err(match contents.tables.first() {
                Some(table) => malformed(0, &format!("{NO_RECORDS} in the table {table}")),
                None => malformed(0, &NO_RECORDS),
            });
        }
        contents.records = number;
        contents.keys = self.last_records.len() as u64;
        let checksums = self.last_records.values().map(|last| last.checksum);
        contents.expired = checksums.clone().filter(|&sum| sum == 0).count() as u64;
        let expired = match self.import.format {
            Format::Rdb => "already expired".to_owned(),
            _ => format!("already expired ({EXPIRY_UNIT})"),
        };
        if contents.expired == contents.keys && contents.skipped == 0 {
            return Err(malformed(
                0,
                &format!("every key of the export has {expired}"),
            ));
        }
        contents.checksum_export = format_checksum(checksums.fold(0, u64::wrapping_add));
        contents.warnings.append(&mut reader.warnings.0);
        for (count, what) in [
            (reader.nulls, "skipped because of a NULL value"),
            (contents.expired, &expired),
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
        if number > 0 && self.largest_bytes == 0 {
            contents.warnings.push("every value is empty".to_owned());
        }
        Ok(())
    }
}

/// Opens a file or copies a server. For a server, it removes the password from `import` and sets the database.
fn open(import: &mut Import, mut options: Options) -> Result<(Input, Options), Error> {
    let name = PathBuf::from(live::export_name(&import.export));
    let Some(url) = live::url(&import.export) else {
        let input =
            Input::new(&import.export).map_err(|source| file_error("open", &name, source))?;
        return Ok((input, options));
    };
    let (file, database) =
        live::copy(url, options.database).map_err(|source| file_error("copy", &name, source))?;
    (import.export, options.database) = (name, database);
    Ok((Input::from_file(file), options))
}

/// Fails with the reason if no node can store the key.
pub(crate) fn check_key(key: &[u8]) -> Result<(), String> {
    if key.is_empty() {
        Err("the key is empty".to_owned())
    } else if key.len() > KEY_BYTES_MAX {
        Err(format!("the key is longer than {KEY_BYTES_MAX} bytes"))
    } else if key.starts_with(RESERVED_PREFIX) {
        Err("the key has a prefix that torc reserves".to_owned())
    } else {
        Ok(())
    }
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
