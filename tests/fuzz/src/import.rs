//! Exports from other stores, in each supported format.
//!
//! The including module has the reader in scope.

use std::io::{BufRead, BufReader};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use super::{Columns, CsvDialect, Format, JsonLayout, Options, Reader, Record};

/// Checks that any input yields records until its end or an error, that buffering does not change the result, and that
/// the records survive a round trip.
pub fn import_file(data: &[u8]) {
    for (format, layout) in [
        (Format::Csv, None),
        (Format::JsonLines, None),
        (Format::JsonLines, Some(JsonLayout::Map)),
        (Format::Sql, None),
    ] {
        let mut options = Options::default();
        options.json_layout = layout;
        let records = read_both_ways(data, format, &options);
        let serialized = serialize(&records, format);
        let round_trip = read(serialized.as_slice(), format, &Options::default());
        assert_eq!(round_trip, (records, None), "{format}");
    }
    rdb_file(data);
    // One dialect for each input keeps the target fast.
    let choice = data.iter().fold(0, |sum, &byte| sum + usize::from(byte));
    let dialect = CsvDialect::ALL[choice % CsvDialect::ALL.len()];
    let mut options = Options::default();
    options.dialect = Some(dialect);
    options.skip_nulls = true;
    read_both_ways(data, Format::Csv, &options);
    options.columns = Some(vec!["key".to_owned(), "value".to_owned()]);
    read_both_ways(data, Format::Csv, &options);

    let record = Record {
        key: b"k".to_vec(),
        value: [b"v", data].concat(),
    };
    let row = [b"k\t", &escape(&record.value, dialect)[..], b"\n"].concat();
    options.columns = None;
    let export = [b"key\tvalue\n", &row[..]].concat();
    let round_trip = read(export.as_slice(), Format::Csv, &options);
    assert_eq!(round_trip, (vec![record], None), "{dialect}");
}

/// Reads the input as an RDB file, and as one value of each server. A checksum of 0 lets mutations pass.
pub fn rdb_file(data: &[u8]) {
    let file = |magic: &[u8]| {
        let (code, value) = data.split_at(data.len().min(1));
        [magic, code, b"\x01k", value, b"\xff", &[0; 8]].concat()
    };
    for file in [data.to_vec(), file(b"REDIS0014"), file(b"VALKEY080")] {
        read_both_ways(&file, Format::Rdb, &Options::default());
        let Ok(mut reader) = Reader::new(&file[..], Format::Rdb, &columns()) else {
            continue;
        };
        while let Ok(Some(entry)) = reader.next_entry() {
            if entry.is_collection() {
                let document: serde_json::Value =
                    serde_json::from_slice(&entry.values[0].bytes).expect("valid JSON");
                let items = document["items"].as_array().expect("items");
                assert_eq!(document["length"], items.len());
            }
        }
    }
}

/// Writes a tab-delimited field as the dialect's program does.
fn escape(field: &[u8], dialect: CsvDialect) -> Vec<u8> {
    let replace = |text: &[u8], pairs: &[(u8, &[u8])]| -> Vec<u8> {
        let escaped = text.iter().flat_map(|byte| {
            let pair = pairs.iter().find(|(plain, _)| plain == byte);
            pair.map_or(std::slice::from_ref(byte), |pair| pair.1)
                .to_vec()
        });
        escaped.collect()
    };
    let quote = |text: Vec<u8>| [b"\"", &text[..], b"\""].concat();
    let common = [
        (b'\\', &b"\\\\"[..]),
        (b'\n', b"\\n"),
        (b'\t', b"\\t"),
        (b'\r', b"\\r"),
    ];
    let outfile = [common[0], (b'\n', b"\\\n"), (b'\t', b"\\\t"), (0, b"\\0")];
    let quotes = [(b'"', &b"\\\""[..])];
    match dialect {
        CsvDialect::PostgresText => replace(field, &common),
        CsvDialect::MysqlBatch => replace(field, &common[..3]),
        CsvDialect::Mysql => replace(field, &outfile),
        CsvDialect::MysqlQuoted => quote(replace(&replace(field, &outfile), &quotes)),
        CsvDialect::Cqlsh => replace(&replace(field, &common), &[common[0], quotes[0]]),
        CsvDialect::CqlshLegacy => quote(replace(&replace(field, &common), &quotes)),
        _ => quote(replace(field, &[(b'"', b"\"\"")])),
    }
}

/// Returns the records before the end or an error, and checks that buffering changes neither.
fn read_both_ways(data: &[u8], format: Format, options: &Options) -> Vec<Record> {
    let whole = read(data, format, options);
    let bytewise = read(BufReader::with_capacity(1, data), format, options);
    assert_eq!(whole, bytewise, "{format}");
    assert!(whole.0.iter().all(|record| !record.key.is_empty()));
    whole.0
}

fn columns() -> Columns {
    Columns {
        table: "kv".to_owned(),
        key: "key".to_owned(),
        value: "value".to_owned(),
    }
}

fn read(input: impl BufRead, format: Format, options: &Options) -> (Vec<Record>, Option<String>) {
    let mut records = Vec::new();
    let mut reader = match Reader::with_options(input, format, &columns(), options.clone()) {
        Ok(reader) => reader,
        Err(error) => return (records, Some(error.to_string())),
    };
    loop {
        match reader.next_record() {
            Ok(Some(record)) => records.push(record),
            Ok(None) => return (records, None),
            Err(error) => return (records, Some(error.to_string())),
        }
    }
}

fn serialize(records: &[Record], format: Format) -> Vec<u8> {
    let mut text = Vec::new();
    if matches!(format, Format::Csv) {
        text.extend(b"key,value\n");
    }
    for record in records {
        let (key, value) = (record.key.as_slice(), record.value.as_slice());
        match format {
            Format::Csv => {
                for (field, end) in [(key, b','), (value, b'\n')] {
                    text.push(b'"');
                    for &byte in field {
                        text.push(byte);
                        if byte == b'"' {
                            text.push(byte);
                        }
                    }
                    text.extend([b'"', end]);
                }
            }
            Format::JsonLines => {
                let (key, value) = (STANDARD.encode(key), STANDARD.encode(value));
                let line = format!(
                    "{{\"encoding\":\"base64\",\"key\":\"{key}\",\"value\":\"{value}\"}}\n"
                );
                text.extend(line.into_bytes());
            }
            // Escape strings and byte literals are the two notations that can hold any bytes.
            Format::Sql => {
                let hex = |prefix: &str, bytes: &[u8]| -> String {
                    let digits = bytes.iter().map(|byte| format!("{prefix}{byte:02x}"));
                    digits.collect()
                };
                let row = format!(
                    "INSERT INTO kv (key, value) VALUES (e'{}', '\\x{}');\n",
                    hex("\\x", key),
                    hex("", value)
                );
                text.extend(row.into_bytes());
            }
            Format::Rdb => unreachable!("not a text format"),
        }
    }
    text
}
