//! Delimited files as databases write them.

use torc_client::bulk::Entry;
use torc_import::{ColumnType, CsvDialect, JsonLayout, Options};

use super::formats::{assert_rejected, read, read_with};

/// Tables as written by PostgreSQL 15, MariaDB 10.11, and cqlsh 6.2's formatter under Python 3.11 and 3.9.
#[rustfmt::skip]
const EXPORTS: [(CsvDialect, &str); 13] = [
    (CsvDialect::PostgresText, "key\tvalue\nplain\tKöln\nlines\ta\\nb\\r\\nc\npath\tC:\\\\new\\\\table\nnull\t\\N\nempty\t\nmarker\t\\\\N\nword\tNULL\nquoted\t\"hi\", she said\nwhole\t\"json\"\ntab\\tkey\tx\\ty\nctl\t\u{1}\\b\\f\\v\u{1a}\u{a0}\ndot\t\\\\.\nend\tx\\\\\n"),
    (CsvDialect::PostgresText, "key,value\nplain,Köln\nlines,a\\nb\\r\\nc\npath,C:\\\\new\\\\table\nnull,\\N\nempty,\nmarker,\\\\N\nword,NULL\nquoted,\"hi\"\\, she said\nwhole,\"json\"\ntab\\tkey,x\\ty\nctl,\u{1}\\b\\f\\v\u{1a}\u{a0}\ndot,\\\\.\nend,x\\\\\n"),
    (CsvDialect::PostgresText, "plain\tKöln\nlines\ta\\nb\\r\\nc\npath\tC:\\\\new\\\\table\nnull\t\\N\nempty\t\nmarker\t\\\\N\nword\tNULL\nquoted\t\"hi\", she said\nwhole\t\"json\"\ntab\\tkey\tx\\ty\nctl\t\u{1}\\b\\f\\v\u{1a}\u{a0}\ndot\t\\\\.\nend\tx\\\\\n"),
    (CsvDialect::PostgresCsv, "key,value\nplain,Köln\nlines,\"a\nb\r\nc\"\npath,C:\\new\\table\nnull,\nempty,\"\"\nmarker,\\N\nword,NULL\nquoted,\"\"\"hi\"\", she said\"\nwhole,\"\"\"json\"\"\"\ntab\tkey,x\ty\nctl,\u{1}\u{8}\u{c}\u{b}\u{1a}\u{a0}\ndot,\\.\nend,x\\\n"),
    (CsvDialect::PostgresCsv, "key,value\n\"plain\",\"Köln\"\n\"lines\",\"a\nb\r\nc\"\n\"path\",\"C:\\new\\table\"\n\"null\",\n\"empty\",\"\"\n\"marker\",\"\\N\"\n\"word\",\"NULL\"\n\"quoted\",\"\"\"hi\"\", she said\"\n\"whole\",\"\"\"json\"\"\"\n\"tab\tkey\",\"x\ty\"\n\"ctl\",\"\u{1}\u{8}\u{c}\u{b}\u{1a}\u{a0}\"\n\"dot\",\"\\.\"\n\"end\",\"x\\\"\n"),
    (CsvDialect::PostgresCsv, "plain,Köln\nlines,\"a\nb\r\nc\"\npath,C:\\new\\table\nnull,\nempty,\"\"\nmarker,\\N\nword,NULL\nquoted,\"\"\"hi\"\", she said\"\nwhole,\"\"\"json\"\"\"\ntab\tkey,x\ty\nctl,\u{1}\u{8}\u{c}\u{b}\u{1a}\u{a0}\ndot,\\.\nend,x\\\n"),
    (CsvDialect::Mysql, "plain\tKöln\nlines\ta\\\nb\r\\\nc\npath\tC:\\\\new\\\\table\nnull\t\\N\nempty\t\nmarker\t\\\\N\nword\tNULL\nquoted\t\"hi\", she said\nwhole\t\"json\"\ntab\\\tkey\tx\\\ty\nctl\t\\0\u{8}\u{1a}\nend\tx\\\\\ncr\tx\r\n"),
    (CsvDialect::Mysql, "plain,Köln\nlines,a\\\nb\r\\\nc\npath,C:\\\\new\\\\table\nnull,\\N\nempty,\nmarker,\\\\N\nword,NULL\nquoted,\"hi\"\\, she said\nwhole,\"json\"\ntab\tkey,x\ty\nctl,\\0\u{8}\u{1a}\nend,x\\\\\ncr,x\r\n"),
    (CsvDialect::MysqlQuoted, "\"plain\",\"Köln\"\n\"lines\",\"a\\\nb\r\\\nc\"\n\"path\",\"C:\\\\new\\\\table\"\n\"null\",\\N\n\"empty\",\"\"\n\"marker\",\"\\\\N\"\n\"word\",\"NULL\"\n\"quoted\",\"\\\"hi\\\", she said\"\n\"whole\",\"\\\"json\\\"\"\n\"tab\tkey\",\"x\ty\"\n\"ctl\",\"\\0\u{8}\u{1a}\"\n\"end\",\"x\\\\\"\n\"cr\",\"x\r\"\n"),
    (CsvDialect::MysqlQuoted, "\"plain\",\"Köln\"\r\n\"lines\",\"a\nb\\\r\nc\"\r\n\"path\",\"C:\\\\new\\\\table\"\r\n\"null\",\\N\r\n\"empty\",\"\"\r\n\"marker\",\"\\\\N\"\r\n\"word\",\"NULL\"\r\n\"quoted\",\"\\\"hi\\\", she said\"\r\n\"whole\",\"\\\"json\\\"\"\r\n\"tab\tkey\",\"x\ty\"\r\n\"ctl\",\"\\0\u{8}\u{1a}\"\r\n\"end\",\"x\\\\\"\r\n\"cr\",\"x\\\r\"\r\n"),
    (CsvDialect::MysqlBatch, "key\tvalue\nplain\tKöln\nlines\ta\\nb\r\\nc\npath\tC:\\\\new\\\\table\nnull\tNULL\nempty\t\nmarker\t\\\\N\nword\tNULL\nquoted\t\"hi\", she said\nwhole\t\"json\"\ntab\\tkey\tx\\ty\nctl\t\\0\u{8}\u{1a}\nend\tx\\\\\ncr\tx\r\n"),
    (CsvDialect::Cqlsh, "key,value\r\nplain,Köln\r\nlines,a\\\\nb\\\\r\\\\nc\r\npath,C:\\\\\\\\new\\\\\\\\table\r\nnull,\r\nempty,\r\nmarker,\\\\\\\\N\r\nquoted,\"\\\"hi\\\", she said\"\r\nwhole,\\\"json\\\"\r\ntab\\\\tkey,x\\\\ty\r\nctl,\\\\x00\\\\x08\\\\x1a\\\\x7f\\\\x85\\\\xa0\r\nend,x\\\\\\\\\r\nce,\"a,\\\\\\\\\"\r\n"),
    (CsvDialect::CqlshLegacy, "key,value\r\nplain,Köln\r\nlines,\"a\\nb\\r\\nc\"\r\npath,\"C:\\\\new\\\\table\"\r\nnull,\r\nempty,\r\nmarker,\"\\\\N\"\r\nquoted,\"\\\"hi\\\", she said\"\r\nwhole,\\\"json\\\"\r\n\"tab\\tkey\",\"x\\ty\"\r\nctl,\"\\x00\\x08\\x1a\\x7f\\x85\\xa0\"\r\nend,\"x\\\\\"\r\nce,\"a,\\\\\"\r\n"),
];

/// Returns the value that a table of `EXPORTS` had; `None` if it was NULL, or the dialect writes it like NULL.
fn original(dialect: CsvDialect, key: &str) -> Option<&'static str> {
    let is_postgres = dialect.name().starts_with("postgres");
    let is_cqlsh = dialect.name().starts_with("cqlsh");
    Some(match key {
        "null" => return None,
        "empty" if is_cqlsh => return None,
        "word" if dialect == CsvDialect::MysqlBatch => return None,
        "plain" => "Köln",
        "lines" => "a\nb\r\nc",
        "path" => r"C:\new\table",
        "empty" => "",
        "marker" => r"\N",
        "word" => "NULL",
        "quoted" => r#""hi", she said"#,
        "whole" => r#""json""#,
        "tab\tkey" => "x\ty",
        "ctl" if is_postgres => "\x01\x08\x0c\x0b\x1a\u{a0}",
        "ctl" if is_cqlsh => "\0\x08\x1a\x7f\u{85}\u{a0}",
        "ctl" => "\0\x08\x1a",
        "dot" => r"\.",
        "end" => r"x\",
        "cr" => "x\r",
        "ce" => r"a,\",
        _ => panic!("unexpected key {key:?}"),
    })
}

fn name_columns(text: &str, options: &mut Options) {
    options.columns = (!text.starts_with("key")).then(|| vec!["key".into(), "value".into()]);
}

fn entries(text: &str, set: impl Fn(&mut Options)) -> Vec<Entry> {
    let read = read_with(text.as_bytes(), "", set);
    read.unwrap_or_else(|error| panic!("{text}: {error}")).0
}

#[test]
fn database_exports_are_decoded_in_their_dialect() {
    for (dialect, text) in EXPORTS {
        let set = |options: &mut Options| {
            options.dialect = Some(dialect);
            name_columns(text, options);
        };
        let error = read_with(text.as_bytes(), "", set).expect_err(text);
        assert!(error.to_string().contains("--skip-nulls"), "{error}");
        let found = entries(text, |options| {
            set(options);
            options.skip_nulls = true;
        });
        let count = match dialect {
            CsvDialect::Cqlsh | CsvDialect::CqlshLegacy => 10,
            CsvDialect::MysqlBatch => 11,
            _ => 12,
        };
        assert_eq!(found.len(), count, "{text}");
        for entry in found {
            let key = str::from_utf8(&entry.key).expect("text");
            let value = original(dialect, key).expect("not NULL");
            assert_eq!(entry.values[0].bytes, value, "{dialect}: {key}");
        }
    }
}

#[test]
fn database_exports_are_refused_without_their_dialect() {
    for (dialect, text) in EXPORTS {
        let read = read_with(text.as_bytes(), "", |options| name_columns(text, options));
        let error = read.expect_err(text).to_string();
        let option = match dialect {
            CsvDialect::PostgresCsv => "--null ''".to_owned(),
            _ => format!("--dialect {dialect}"),
        };
        assert!(error.contains(&option), "{text}: {error}");
    }
}

#[test]
fn each_ambiguity_names_its_option() {
    for (text, option) in [
        ("key\tvalue\nk\ta\\nb\n", "--dialect postgres-text"),
        ("key\tvalue\nk\tC:\\temp\n", "--dialect csv"),
        ("key\tvalue\nk\t\"json\"\n", "--dialect postgres-text"),
        ("key\tvalue\nk\tcr\r\n", "--dialect mysql-batch"),
        ("key,value\nk,C:\\\\temp\n", "--dialect postgres-text"),
        ("key,value\r\nk,a\\\\nb\r\n", "--dialect cqlsh"),
        ("key,value\r\nk,\"a\\nb\"\r\n", "--dialect cqlsh-legacy"),
        ("key,value\na,1\nk,\n", "line 3 is empty"),
        ("key,value\nk,NULL\n", "--null NULL"),
        ("key,value\na,\"\"\"\"\nk,\\N\n", "--null '\\N'"),
        ("key,value\nk,\\x00ff\n", "--value-type bytea"),
        ("key,value\nk,a\\377\n", "--value-type bytea"),
        (
            "key,value\n0x00ff,v\n",
            "--key-type bytea with --dialect cqlsh",
        ),
        ("a,1\nb,2\n", "--columns"),
    ] {
        assert_rejected(text.as_bytes(), option);
    }
    assert_rejected(b"PGCOPY\n\xff\r\n\0", "binary COPY");
}

#[test]
fn csv_that_no_database_wrote_needs_no_option() {
    for (field, value) in [
        (r"C:\new\table", r"C:\new\table"),
        (r"\\host\share\new", r"\\host\share\new"),
        (r"^\d+\t$", r"^\d+\t$"),
        (r#""{""a"":""x\ny""}""#, r#"{"a":"x\ny"}"#),
        (r#""""#, ""),
        (r#""NULL""#, "NULL"),
        ("0x41", "0x41"),
        (r"\x41", r"\x41"),
    ] {
        let text = format!("key,value\nk,{field}\nz,\"other\"\n");
        assert_eq!(read(text.as_bytes())[0], Entry::new("k", value));
    }
}

#[test]
fn null_marker_can_be_chosen() {
    let text = "key,value\na,\nb,\\N\nc,\"\\N\"\n";
    let [a, b, c] = [("a", ""), ("b", "\\N"), ("c", "\\N")].map(|(k, v)| Entry::new(k, v));
    let with = |null: Option<&str>| {
        entries(text, |options| {
            options.dialect = Some(CsvDialect::Csv);
            options.null = null.map(str::to_owned);
            (options.no_null, options.skip_nulls) = (null.is_none(), true);
        })
    };
    assert_eq!(with(Some("")), [b.clone(), c.clone()]);
    assert_eq!(with(Some("\\N")), [a.clone(), c.clone()]);
    assert_eq!(with(None), [a, b, c]);

    let escaped = read_with(b"key\tvalue\na\tx\\ny\nb\t\\N\n", "", |it| {
        it.no_null = true;
    });
    let error = escaped.expect_err("the marker does not settle the escapes");
    assert!(error.to_string().contains("postgres-text"), "{error}");
}

#[test]
fn binary_columns_need_their_type() {
    for (dialect, field) in [
        (CsvDialect::PostgresCsv, r"\x00ff5c0a"),
        (CsvDialect::PostgresCsv, r"\000\377\\\012"),
        (CsvDialect::PostgresText, r"\\x00ff5c0a"),
        (CsvDialect::PostgresText, r"\\000\\377\\\\\\012"),
        (CsvDialect::Cqlsh, "0x00ff5c0a"),
        (CsvDialect::MysqlBatch, "0x00FF5C0A"),
    ] {
        let text = format!("key\tvalue\nk\t{field}\n");
        let untyped = read_with(text.as_bytes(), "", |it| it.dialect = Some(dialect));
        assert!(
            untyped
                .expect_err(field)
                .to_string()
                .contains("--value-type")
        );
        let found = entries(&text, |options| {
            options.dialect = Some(dialect);
            options.value_type = Some(ColumnType::Bytea);
        });
        assert_eq!(found, [Entry::new("k", &b"\0\xff\\\n"[..])]);
    }
}

#[test]
fn wrong_dialect_names_the_right_one() {
    for (wrong, text, right) in [
        (
            CsvDialect::Cqlsh,
            "key,value\nk,\"a\\\\b\"\n",
            "cqlsh-legacy",
        ),
        (
            CsvDialect::CqlshLegacy,
            "key,value\nk,a\\\\nb\n",
            "--dialect cqlsh",
        ),
        (CsvDialect::Mysql, "key\tvalue\nk\ta\\nb\n", "mysql-batch"),
        (
            CsvDialect::Mysql,
            "\"key\",\"value\"\n\"k\",\"v\"\n",
            "has quotes",
        ),
    ] {
        let read = read_with(text.as_bytes(), "", |it| it.dialect = Some(wrong));
        let error = read.expect_err(text).to_string();
        assert!(error.contains(right), "{error}");
    }
}

#[test]
fn json_with_doubled_backslashes_needs_a_layout() {
    for (value, is_ambiguous) in [
        (r"a\\nb\\\\c", true),
        (r"a\nb\\n", false),
        (r"C:\\Users", false),
    ] {
        let text = format!(r#"{{"key":"k","value":"{value}"}}"#);
        let error = read_with(text.as_bytes(), "", |_| {}).err();
        let names_option = error.is_some_and(|it| it.to_string().contains("--json-layout records"));
        assert_eq!(names_option, is_ambiguous, "{value}");
        entries(&text, |it| it.json_layout = Some(JsonLayout::Records));
    }
}

#[test]
fn a_map_with_doubled_backslashes_needs_a_layout() {
    let text = br#"{"a":"l1\\nl2"}"#;
    assert_rejected(text, "--json-layout map");
    let confirm = |it: &mut Options| it.json_layout = Some(JsonLayout::Map);
    let (entries, warnings) = read_with(text, "", confirm).unwrap();
    assert_eq!(entries, [Entry::new("a", r"l1\nl2")]);
    assert!(warnings.contains("COPY"), "{warnings}");
}

#[test]
fn sql_whose_backslashes_may_be_escapes_needs_a_declaration() {
    let insert = r#"INSERT INTO "kv" ("key", "value") VALUES ('a', 'l1\nl2');"#;
    assert_rejected(insert.as_bytes(), "standard_conforming_strings");
    for evidence in [
        "SET standard_conforming_strings = on;",
        "PRAGMA foreign_keys=OFF;",
        r"INSERT INTO kv (key, value) VALUES ('b', 'C:\Users');",
    ] {
        let entries = read(format!("{evidence}\n{insert}").as_bytes());
        assert_eq!(entries[0], Entry::new("a", r"l1\nl2"), "{evidence}");
    }
}

#[test]
fn cr_at_the_end_of_a_mysql_row_needs_a_line_ending() {
    let options = |crlf| {
        move |options: &mut Options| {
            options.dialect = Some(CsvDialect::Mysql);
            options.columns = Some(vec!["key".into(), "value".into()]);
            options.crlf = crlf;
        }
    };
    for text in ["a\tx\r\nb\ty\n", "a\tx\r\nb\ty\r\n"] {
        let error = read_with(text.as_bytes(), "", options(None)).expect_err(text);
        assert!(error.to_string().contains("--line-ending lf"), "{error}");
    }
    for (crlf, value) in [(false, "x\r"), (true, "x")] {
        let expected = [Entry::new("a", value), Entry::new("b", value)];
        assert_eq!(entries("a\tx\r\nb\tx\r\n", options(Some(crlf))), expected);
    }
}
