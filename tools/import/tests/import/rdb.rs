//! RDB files. `tests/rdb/regenerate.sh` writes the samples.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use torc_client::bulk::Expiry;
use torc_client::collection::CONTENT_TYPE;
use torc_import::{Checked, Columns, Error, Format, Import, Options, export_name};

const REDIS_6: &[u8] = include_bytes!("../../../../tests/fuzz/seeds/import_file/redis-6.rdb");
const REDIS_7: &[u8] = include_bytes!("../../../../tests/fuzz/seeds/import_file/redis-7.rdb");
const REDIS_8: &[u8] = include_bytes!("../../../../tests/fuzz/seeds/import_file/redis-8.rdb");
const VALKEY_9: &[u8] = include_bytes!("../../../../tests/fuzz/seeds/import_file/valkey-9.rdb");

fn check_path(export: &Path, database: Option<u32>) -> Result<Checked, Error> {
    let import = Import {
        export: export.to_owned(),
        format: Format::JsonLines,
        columns: Columns {
            table: String::new(),
            key: "key".to_owned(),
            value: "value".to_owned(),
        },
        bucket: "default".to_owned(),
        checkpoint: "unused".into(),
        verify_only: false,
        only_missing: false,
        patience: Duration::ZERO,
    };
    let mut options = Options::default();
    options.database = database;
    Checked::new(&import, &options)
}

fn check(bytes: &[u8], database: Option<u32>) -> Result<Checked, Error> {
    let file = tempfile::NamedTempFile::new().expect("a file");
    fs::write(&file, bytes).expect("written");
    check_path(file.path(), database)
}

/// Returns a file without a checksum.
fn file(records: &[u8]) -> Vec<u8> {
    [b"REDIS0012", records, b"\xff", &[0; 8]].concat()
}

fn skipped(export: &Checked) -> Vec<String> {
    let mut reader = export.reader().expect("a reader");
    let keys = std::iter::from_fn(|| reader.next_skipped().expect("a key"));
    let mut keys: Vec<_> = keys.map(|key| key.to_string()).collect();
    assert_eq!(keys.len() as u64, export.contents().skipped);
    keys.sort();
    keys
}

/// Returns the key `group` of a sample that was written at this time. Regenerating a sample changes the time.
fn group(entries_read: &str, time: &str) -> Value {
    let document = json!({"type": "stream", "items": [
        ["1-1", "f", "v"],
        ["1-2", "f", "v"],
        ["counters", "2", "0-0"],
        ["group", "g", "1-2", entries_read],
        ["consumer", "g", "consumer", time, time],
        ["pending", "g", "1-1", "consumer", time, "1"],
        ["pending", "g", "1-2", "consumer", time, "1"],
    ]});
    json!({"key": "group", "value": document.to_string(), "content_type": CONTENT_TYPE})
}

#[test]
fn every_server_yields_the_same_keys() {
    let list = [
        "0",
        "12",
        "-1",
        "127",
        "-4096",
        "30000",
        "-8388608",
        "2147483647",
        "-9223372036854775808",
        "",
    ];
    let mut list = list.map(|element| json!([element])).to_vec();
    list.extend([json!([{"base64": "AA=="}]), json!(["text"])]);
    let stream = json!([
        ["2-0", "f", "b"],
        ["2-1", "f", "c"],
        ["3-0", "g", "d", "h", "4"]
    ]);
    let collections = json!({
        "list": {"type": "list", "items": list},
        "intset": {"type": "set", "items": [["5"], ["-70000"]]},
        "set": {"type": "set", "items": [["a"], ["1"]]},
        "hash": {"type": "hash", "items": [["f", "v"], ["n", "7"]]},
        "big-hash": {"type": "hash", "items": [["a", "1"], ["b", "2"], ["c", "3"], ["d", "4"]]},
        "zset": {"type": "zset", "items": [["a", "-inf"], ["b", "0.5"], ["c", "3"]]},
        "big-zset": {"type": "zset", "items": [["a", "-inf"], ["b", "0.5"], ["c", "3"], ["d", "inf"]]},
        "stream": {"type": "stream", "last_id": "4-0", "items": stream},
        "empty-stream": {"type": "stream", "last_id": "7-7", "items": []},
    });
    let mut lines = vec![
        json!({"key": "Ymlu/w==", "value": "AP4=", "encoding": "base64"}),
        json!({"key": "int8", "value": "-128"}),
        json!({"key": "int16", "value": "-300"}),
        json!({"key": "int32", "value": "70000"}),
        json!({"key": "lzf", "value": "ab".repeat(24)}),
    ];
    for (key, value) in collections.as_object().unwrap() {
        lines.push(json!({"key": key, "value": value.to_string(), "content_type": CONTENT_TYPE}));
    }
    for (sample, group) in [
        (REDIS_6, Some(group("-1", "1798622186871"))),
        (REDIS_7, Some(group("2", "1798622187089"))),
        (REDIS_8, None),
        (VALKEY_9, Some(group("2", "1798622187515"))),
    ] {
        let lines: Value = lines.iter().cloned().chain(group).collect();
        let expected = check(lines.to_string().as_bytes(), None).unwrap();
        let export = check(sample, None).unwrap();
        assert_eq!(export.contents().format, "rdb");
        assert_eq!(
            export.contents().checksum_export,
            expected.contents().checksum_export
        );
        let mut reader = export.reader().unwrap();
        while let Some(entry) = reader.next_entry().unwrap() {
            let expiry = match &entry.key[..] {
                b"int8" | b"hash" => Expiry::At(4_102_444_800_123),
                _ => Expiry::Never,
            };
            assert_eq!(entry.values[0].expiry, expiry, "{entry:?}");
        }
    }
}

#[test]
fn unsupported_keys_are_named() {
    let common = [
        r#""": the key is empty"#,
        r#""other": it is in database 3; choose one with --database"#,
    ];
    let newer = [
        r#""field-expiry": the hash has fields with an expiry"#,
        r#""big-field-expiry": the hash has fields with an expiry"#,
        r#""group": the stream has pending entries without a consumer"#,
        r#""array": the type array is not supported"#,
        r#""producer": the stream has idempotent producers"#,
        r#""vectors": the module type vectorset is not supported"#,
    ];
    for (sample, count) in [(REDIS_6, 0), (REDIS_7, 0), (VALKEY_9, 2), (REDIS_8, 6)] {
        let mut expected = [&common[..], &newer[..count]].concat();
        expected.sort_unstable();
        assert_eq!(skipped(&check(sample, None).unwrap()), expected);
    }
}

#[test]
fn keys_beyond_limits_are_skipped_and_escaped() {
    let records = [
        &b"\0\x10\xff\xff\0torc.hidden\0\x1b\x01v"[..],
        &[b"\0\x44\x01", &[b'k'; 1_025][..], b"\x01v"].concat(),
        b"\xfc\xff\xff\xff\xff\xff\xff\xff\x7f\0\x04late\x01v",
        b"\xf3\x01abcd\x02\x07\0\0\x04meta\x01v",
        &[
            b"\x01\x05large\x01\x80\0\x80\0\x01",
            &vec![b'x'; (8 << 20) + 1][..],
        ]
        .concat(),
    ];
    let export = check(&file(&records.concat()), None).unwrap();
    let expected = [
        r#""\xff\xff\x00torc.hidden\x00\x1b": the key has a prefix that torc reserves"#,
        &format!(
            r#""{}": the key is longer than 1024 bytes"#,
            "k".repeat(1_025)
        ),
        r#""large": an element has 8388609 bytes, and the limit is 8388608"#,
        r#""late": it expires after the year 9999"#,
        r#""meta": it has metadata of a module"#,
    ];
    assert_eq!(skipped(&export), expected);
}

#[test]
fn chosen_database_ignores_the_others() {
    let export = check(REDIS_8, Some(3)).unwrap();
    assert_eq!((export.contents().keys, export.contents().skipped), (1, 0));
    assert!(check(br#"{"key":"a","value":"1"}"#, Some(0)).is_err());
}

#[test]
fn expired_keys_are_counted() {
    let records = b"\xfd\x01\0\0\0\0\x01a\x01v\xf8\x05\x03\x01z\x02\x01a\x031.5\x01b\xfe";
    let export = check(&file(records), None).unwrap();
    assert_eq!((export.contents().keys, export.contents().expired), (2, 1));
}

#[test]
fn truncated_or_changed_files_are_refused() {
    for at in 0..REDIS_8.len() {
        assert!(check(&REDIS_8[..at], None).is_err(), "cut at {at}");
        let mut changed = REDIS_8.to_vec();
        changed[at] ^= 1 << (at % 8);
        assert!(check(&changed, None).is_err(), "changed at {at}");
    }
}

#[test]
fn errors_name_their_cause() {
    let cases = BTreeMap::from([
        ("append-only", [REDIS_7, b"*1\r\n$4\r\nPING\r\n"].concat()),
        ("ends early", file(b"\0\x01k\x80\x3f\xff\xff\xff")),
        ("LZF", file(b"\0\x01k\xc3\x02\x80\x3f\xff\xff\xff\0a")),
        ("occurs twice", file(b"\x02\x01k\x02\x01a\x01a")),
        ("type 99", file(b"\x63\x01k")),
    ]);
    for (cause, bytes) in cases {
        let error = check(&bytes, None).err().expect(cause).to_string();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn gzip_and_replication_marker_are_accepted() {
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(&[REDIS_7, &[b'a'; 40]].concat()).unwrap();
    assert_eq!(
        check(&gzip.finish().unwrap(), None)
            .unwrap()
            .contents()
            .keys,
        15
    );
}

#[test]
fn messages_omit_the_password() {
    let name = export_name(Path::new("rediss://app:se@cret@host:1/2?a=b"));
    assert_eq!(name, "rediss://host:1/2");
    for url in [
        "redis://:secret@127.0.0.1:x",
        "redis://127.0.0.1:x/secret@host",
    ] {
        let error = check_path(Path::new(url), None).err().unwrap().to_string();
        assert!(
            error.contains("invalid") && !error.contains("secret"),
            "{error}"
        );
    }
}
