use super::*;
use crate::collection::{Large, canonicalize};

/// Returns the first record with the digest of its collection, and whether that went through a file.
fn read(input: &[u8], long_bytes: usize) -> Option<(Entry, bool)> {
    let [table, key, value] = ["kv", "key", "value"].map(str::to_owned);
    let input = BufReader::with_capacity(1 + input.len() % 16, input);
    let mut records = Records::new(input, Columns { table, key, value }, &Dialect::default());
    records.objects.long_bytes = long_bytes;
    let mut entry = records.next_entry(&mut Warnings::default()).ok()??;
    let Some(text) = records.spilled else {
        return canonicalize(&mut entry).ok().map(|_| (entry, false));
    };
    entry.values[0].bytes = Large::parse(text, true)
        .ok()?
        .digest
        .to_le_bytes()
        .to_vec()
        .into();
    Some((entry, true))
}

#[test]
fn long_value_is_read_like_a_short_one() {
    let content_type = torc_client::collection::CONTENT_TYPE;
    let documents = [
        r#"{"type":"hash","length":2,"items":[["é\"","1"],["b",{"base64":"AA=="}]],"cursor":null}"#,
        r#"{"type":"stream","last_id":"9-0","items":[["1-0","f","v"]]}"#,
    ];
    let mut seeds = Vec::new();
    for document in documents {
        for (encoding, value) in [
            ("text", document.to_owned()),
            ("base64", BASE64.encode(document)),
        ] {
            let record = serde_json::json!({ "key": "abcd", "value": value, "encoding": encoding, "content_type": content_type });
            let record = record.to_string();
            assert!(read(record.as_bytes(), 0).unwrap().1);
            // Other fields that could be the value.
            let others = [
                r#""Value":"x""#,
                r#""value":"x""#,
                r#""siblings":[{"value":"abcd"}]"#,
                r#""create_revision":1,"mod_revision":1"#,
            ];
            for other in others {
                for record in [
                    record.clone(),
                    record.replace("value", "VALUE"),
                    record.replace("encoding", "unused"),
                ] {
                    let fields = &record[1..record.len() - 1];
                    seeds.extend(
                        [
                            format!("{{{other},{fields}}}"),
                            format!("{{{fields},{other}}}"),
                            record,
                        ]
                        .map(Vec::from),
                    );
                }
            }
        }
    }
    crate::edits::feed(&seeds, |input| {
        let [long, short] = [0, usize::MAX].map(|limit| read(input, limit).map(|it| it.0));
        assert_eq!(long, short, "{}", input.escape_ascii());
    });
}
