//! Detection and validation of exports as tools and people write them.

use std::io::Write as _;
use std::time::Duration;

use flate2::Compression;
use flate2::write::GzEncoder;
use tempfile::TempDir;
use torc_client::bulk::{Entry, Expiry};
use torc_import::{Checked, ColumnType, Error, JsonLayout, Options};

use super::{FakeStore, export, import, run_import};

const PG_DUMPS: [&[u8]; 3] = [
    include_bytes!("../pg_dump/copy.sql"),
    include_bytes!("../pg_dump/inserts-latin1.sql"),
    include_bytes!("../pg_dump/escapes.sql"),
];

/// Returns the records, sorted by key, and the warnings.
pub(super) fn read_with(
    content: &[u8],
    table: &str,
    set: impl Fn(&mut Options),
) -> Result<(Vec<Entry>, String), Error> {
    let directory = TempDir::new().expect("a directory");
    let mut import = import(&directory, "");
    std::fs::write(&import.export, content).expect("write");
    table.clone_into(&mut import.columns.table);
    let mut options = Options::default();
    options.detect_format = true;
    set(&mut options);
    let checked = Checked::new(&import, &options)?;
    let mut reader = checked.reader()?;
    let mut entries: Vec<Entry> =
        std::iter::from_fn(|| reader.next_entry().expect("checked")).collect();
    entries.sort_by(|a, b| a.key.cmp(&b.key));
    Ok((entries, checked.contents().warnings.join("\n")))
}

#[track_caller]
pub(super) fn read(content: &[u8]) -> Vec<Entry> {
    read_with(content, "", |_| {})
        .unwrap_or_else(|error| panic!("{}: {error}", content.escape_ascii()))
        .0
}

#[track_caller]
pub(super) fn assert_rejected(content: &[u8], cause: &str) {
    let error = read_with(content, "", |_| {}).expect_err(cause).to_string();
    assert!(error.contains(cause), "expected `{cause}` in: {error}");
}

fn gzip(content: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(content).expect("memory");
    encoder.finish().expect("memory")
}

#[test]
fn all_layouts_and_encodings_give_the_same_records() {
    let expected = [Entry::new("city", "Köln"), Entry::new("none", "")];
    for text in [
        "key,value\ncity,Köln\nnone,\"\"\n",
        "Copy of settings;\r\n;\r\n KEY ;\"Value\"\r\ncity;\"Köln\"\r\n;\r\n \r\nnone;\"\"\r\n",
        "sep=|\nvalue|id|key\nKöln|1|city\n\"\"|2|none",
        "\"key\"\t\"value\"\rcity\tKöln\rnone\t\"\"\r",
        "[\n {\"Key\": \"city\",\n  \"Value\": \"Köln\"},\n {\"key\": \"none\", \"value\": \"\"}\n]\n",
        r#"{"key":"Y2l0eQ","value":"S8O2\r\nbG4=","encoding":"base64"} {"key":"none","value":""}"#,
        r#"[{"key":"city","flags":0,"value":"S8O2bG4="},{"key":"none","flags":0,"value":null}]"#,
        r#"{"header":{"revision":9},"kvs":[{"key":"Y2l0eQ==","value":"S8O2bG4="},{"key":"bm9uZQ=="}],"count":2}"#,
        "{\n  \"city\": \"Köln\",\n  \"none\": \"\"\n}\n",
        "INSERT INTO settings (id, key, value, at) VALUES (1, 'city', $$Köln$$, now()), (2, 'none', ''::character varying, NULL);",
        "CREATE TABLE t (INDEX i (key), family varchar(9), value text, key text);\nCREATE TABLE u () INHERITS (t);\nINSERT INTO t VALUES (1, 'Köln', 'city');\nCOPY u FROM stdin;\n2\t\tnone\n\\.\n",
    ] {
        for text in [text.to_owned(), format!("\u{feff}{text}")] {
            let little: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
            for bytes in [text.into_bytes(), little, big] {
                assert_eq!(read(&bytes), expected);
                assert_eq!(
                    read(&[gzip(&bytes[..9]), gzip(&bytes[9..])].concat()),
                    expected
                );
            }
        }
    }
}

#[test]
fn real_pg_dump_output_is_read_as_declared() {
    let expected = [
        Entry::new("\\x41", &b"\0\xff\\'"[..]),
        Entry::new("müsli", ""),
        Entry::new("tab\tit's\nnext", "plain"),
    ];
    for dump in PG_DUMPS {
        for table in [
            "",
            "kv_store",
            "kvdb.kv_store",
            "torc_fixture.kvdb.kv_store",
        ] {
            let found = read_with(dump, table, |_| {}).expect("a dump");
            assert_eq!(found, (expected.to_vec(), String::new()));
        }
    }
    assert_rejected(include_bytes!("../pg_dump/custom.dump"), "custom format");
}

#[test]
fn a_truncated_file_is_refused_wherever_it_ends() {
    for dump in PG_DUMPS {
        let end = dump
            .windows(8)
            .rposition(|word| word == b"complete")
            .expect("a trailer");
        for len in (40..end).step_by(13) {
            assert_rejected(&dump[..len], "truncated");
        }
    }
    for whole in [
        &br#"[{"key":"a","value":1},{"key":"b","value":"2"}]"#[..],
        br#"{"a":1,"b":"2"}"#,
        &gzip(b"key,value\na,1\n"),
    ] {
        for len in 2..whole.len() {
            assert_rejected(&whole[..len], "truncated");
        }
    }
}

#[test]
fn refusals_name_their_cause() {
    for (text, cause) in [
        (" \n", "no records"),
        ("key,value\n,\n", "no records"),
        ("[ ]", "no records"),
        (r#"{"header":{"revision":1}}"#, "no records"),
        (
            "CREATE TABLE t (key text, value text);",
            "no records in the table public.t",
        ),
        ("key,value\nx,\"open\ny,2\n", "quote opened on line 2"),
        ("key,value\nx,\"open\ny,\"2\"\n", "quote opened on line 2"),
        ("key,value,value\nx,1,2\n", "more than one column"),
        ("title\nkey,value\nx,1,5\n", "line 3 has 3 field"),
        (r#"[{"key":"x","value":"1"},]"#, "trailing comma"),
        (
            "-- rows\rCOPY kv (key, value) FROM stdin;\rx\t1\r\\.\r",
            "CR line endings",
        ),
        (
            "COPY kv (key, value) FROM stdin; \nx\t1 \n\\. \n",
            "has spaces",
        ),
        (
            "SET client_encoding = 'EUC_TW'; INSERT INTO kv (key, value) VALUES ('é', '');",
            "client_encoding",
        ),
        ("PK\x03\x04", "zip"),
        (r#"{"kvs":[{"key":"eA=="}],"more":true}"#, "--limit"),
        (r#"{"key":"x","value":"1","ttl":"soon"}"#, "`ttl`"),
        (
            r#"{"key":"x","value":"31","encoding":"hex"}"#,
            "unknown `encoding`",
        ),
        (r#"{"key":"x","value":null}"#, "--skip-nulls"),
        ("INSERT INTO `kv` VALUES ('x','1');", "MySQL"),
        (
            "/*!40101 SET NAMES utf8 */;\nINSERT INTO \"kv\" VALUES ('x','a\\nb');",
            "MySQL",
        ),
        (
            "-- MariaDB dump 10.19\nINSERT INTO \"kv\" VALUES ('x','a\\nb');",
            "MySQL",
        ),
        (
            "INSERT INTO kv (key, value) VALUES ('x', DEFAULT);",
            "not a literal",
        ),
        (
            "INSERT INTO kv (key, value) VALUES ('x', 'a'::text || 'b');",
            "not a literal",
        ),
        (
            "INSERT INTO kv (key, value) VALUES ('x', '1') ('y', '2');",
            "after a row",
        ),
        (
            "Password:\nINSERT INTO kv (key, value) VALUES ('x', '1');",
            "`;` is missing",
        ),
        (
            "COPY kv (key, value) FROM stdin;\nx\t1\t2\n\\.\n",
            "more values",
        ),
        (
            "COPY kv (key, value) FROM stdin WITH CSV;\nx,1\n\\.\n",
            "without options",
        ),
        (
            &format!("key,value\n{},1\n", "k".repeat(1_025)),
            "longer than 1024",
        ),
    ] {
        assert_rejected(text.as_bytes(), cause);
    }
}

#[test]
fn tables_of_one_name_are_never_merged() {
    let row = |value: &str| format!("INSERT INTO kv (key, value) VALUES ('k', '{value}');\n");
    for switch in ["SET search_path = @, pg_catalog;\n", "\\connect @\n"] {
        let dump = ["live", "test"]
            .map(|name| switch.replace('@', name) + &row(name))
            .concat();
        assert_rejected(dump.as_bytes(), "test.");
        assert!(read_with(dump.as_bytes(), "kv", |_| {}).is_err());
        assert!(read_with(dump.as_bytes(), "other.kv", |_| {}).is_err());
        let (found, _) = read_with(dump.as_bytes(), "live.kv", |_| {}).expect("one table");
        assert_eq!(found, [Entry::new("k", "live")]);
    }
}

#[test]
fn ambiguous_input_warning_names_the_option() {
    let check = |content: &[u8], option: &str, set: fn(&mut Options), value: &'static str| {
        let (_, warnings) = read_with(content, "", |_| {}).expect(option);
        assert!(warnings.contains(option), "{warnings}");
        assert_eq!(
            read_with(content, "", set).expect(option),
            (vec![Entry::new("k", value)], String::new())
        );
    };
    check(
        b"key,value\nk,5\x80\n",
        "--encoding",
        |o| o.encoding = Some("cp1252".into()),
        "5€",
    );
    check(b"key, value\nk, v\n", "--trim", |o| o.trim = true, "v");
    let undeclared = b"INSERT INTO t (key, value) VALUES ('k', '\\x41');";
    check(
        undeclared,
        "--value-type",
        |o| o.value_type = Some(ColumnType::Text),
        "\\x41",
    );
}

#[test]
fn json_that_may_be_a_consul_export_needs_a_layout() {
    for text in [
        r#"[{"key":"k","value":"aGk="}]"#,
        r#"[{"Key":"k","Value":"aGk=","Namespace":"n"}]"#,
        r#"{"key":"k","flags":0,"value":"aGk="}"#,
        r#"[{"key":"k","value":"aGk="},{"key":"z","flags":0,"value":"YWJj"}]"#,
    ] {
        assert_rejected(text.as_bytes(), "--json-layout consul");
        let first =
            |set: fn(&mut Options)| read_with(text.as_bytes(), "", set).expect(text).0.remove(0);
        let decoded = first(|o| o.json_layout = Some(JsonLayout::Consul));
        let plain = first(|o| o.json_layout = Some(JsonLayout::Records));
        assert_eq!(
            [decoded, plain],
            ["hi", "aGk="].map(|value| Entry::new("k", value))
        );
    }
    assert_rejected(br#"[{"key":"k","value":"YWJj"}]"#, "ambiguous");
    assert_rejected(
        br#"[{"key":"k","flags":0,"value":"a b c!"}]"#,
        "--json-layout records",
    );
    for (text, value, warns) in [
        (r#"[{"key":"k","value":"blue"}]"#, "blue", true),
        (r#"{"key":"k","value":"aGk="}"#, "aGk=", true),
        (r#"{"key":"k","value":"blue"}"#, "blue", false),
        (r#"[{"key":"k","value":1234}]"#, "1234", false),
        (
            r#"[{"key":"k","value":"aGk="},{"key":"z","value":"1"}]"#,
            "aGk=",
            false,
        ),
    ] {
        let (entries, warnings) = read_with(text.as_bytes(), "", |_| {}).expect(text);
        assert_eq!(entries[0], Entry::new("k", value));
        assert_eq!(warnings.contains("--json-layout"), warns, "{text}");
    }
}

#[test]
fn flat_map_is_imported_unless_ambiguous() {
    let expected = [("a", "1"), ("b", "2.50"), ("c", "true")].map(|(k, v)| Entry::new(k, v));
    assert_eq!(read(br#"{"a":"1", "b": 2.50 ,"c":true}"#), expected);
    let members: Vec<String> = (0..20_000).map(|n| format!(r#""k{n}":"v""#)).collect();
    assert_eq!(
        read(format!("{{{}}}", members.join(",")).as_bytes()).len(),
        20_000
    );
    assert_rejected(br#"{"a":null}"#, "--skip-nulls");
    assert_rejected(br#"{"id":"a"} {"id":"b"}"#, "--key-column");
    for (text, key, value) in [
        (
            r#"{"data":[{"key":"a","value":"1"}]}"#,
            "data",
            r#"[{"key":"a","value":"1"}]"#,
        ),
        (r#"{"id":"a","value":"1"}"#, "id", "a"),
        (r#"{"key":"a","z":"1"}"#, "key", "a"),
    ] {
        assert_rejected(text.as_bytes(), "--json-layout map");
        let as_map = read_with(text.as_bytes(), "", |o| {
            o.json_layout = Some(JsonLayout::Map);
        });
        assert_eq!(as_map.expect(text).0[0], Entry::new(key, value));
    }
    let (_, warnings) =
        read_with(br#"{"key":"a","value":"1","z":"2"}"#, "", |_| {}).expect("a record");
    assert!(warnings.contains("--json-layout map"), "{warnings}");
}

#[test]
fn json_metadata_is_kept() {
    let text = br#"{"key":"a","value":"","ttl":"2m","content_type":"text/csv"}
        {"key":"b","value":"","ttl":120} {"key":"c","value":"","expires_ms":5} {"key":"d","value":null}"#;
    let (entries, _) = read_with(text, "", |options| options.skip_nulls = true).expect("records");
    let expiries: Vec<Expiry> = entries.iter().map(|entry| entry.values[0].expiry).collect();
    let ttl = Expiry::After(Duration::from_secs(120));
    assert_eq!(expiries, [ttl, ttl, Expiry::At(5)]);
    assert_eq!(entries[0].values[0].content_type, "text/csv");
}

#[tokio::test]
async fn an_error_at_the_end_of_the_file_stores_nothing() {
    let directory = TempDir::new().expect("a directory");
    let store = FakeStore::default();
    let result = run_import(&import(&directory, &(export(2_500) + "last,\"")), &store).await;
    assert!(matches!(
        result,
        Err(Error::Malformed { record: 2_501, .. })
    ));
    assert_eq!(*store.puts.lock().expect("lock"), 0);
}

mod aside {
    use super::{assert_rejected, gzip};

    #[test]
    fn an_oversized_record_in_gzip_is_refused_before_its_end() {
        // Reading on would reach the invalid tail and give another error.
        let filler = [gzip(&vec![b'x'; 1 << 20]).repeat(100), b"not gzip".to_vec()].concat();
        for start in [
            "key,value\nk,",
            r#"[{"key":"k","value":""#,
            "COPY kv (key, value) FROM stdin;\nk\t",
        ] {
            assert_rejected(
                &[&gzip(start.as_bytes())[..], &filler].concat(),
                "is longer than",
            );
        }
    }
}
