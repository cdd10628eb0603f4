//! Exports from other stores, in each supported format.
//!
//! The including module has the reader in scope.

use std::io::{BufRead, BufReader};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use super::{Columns, Format, JsonLayout, Options, Reader, Record};

/// Checks that any input yields records until its end or an error, that buffering does not change the result, and that
/// the records survive a round trip.
pub fn import_file(data: &[u8]) {
    for (format, layout) in [
        (Format::Csv, None),
        (Format::JsonLines, None),
        (Format::JsonLines, Some(JsonLayout::Map)),
        (Format::Sql, None),
    ] {
        let (records, error) = read(data, format, layout);
        let bytewise = read(BufReader::with_capacity(1, data), format, layout);
        assert_eq!((&records, &error), (&bytewise.0, &bytewise.1), "{format}");
        assert!(records.iter().all(|record| !record.key.is_empty()));
        let serialized = serialize(&records, format);
        let round_trip = read(serialized.as_slice(), format, None);
        assert_eq!(round_trip, (records, None), "{format}");
    }
}

fn read(
    input: impl BufRead,
    format: Format,
    layout: Option<JsonLayout>,
) -> (Vec<Record>, Option<String>) {
    let columns = Columns {
        table: "kv".to_owned(),
        key: "key".to_owned(),
        value: "value".to_owned(),
    };
    let mut records = Vec::new();
    let mut options = Options::default();
    options.json_layout = layout;
    let mut reader = match Reader::with_options(input, format, &columns, options) {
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
        }
    }
    text
}
