//! The JSON documents of hashes, sets, sorted sets, lists and streams. `docs/collections.md` has the format.

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use torc_client::bulk::Entry;
use xxhash_rust::xxh3::{Xxh3, xxh3_128};

/// Maximum size of a document, which is held in memory.
pub(crate) const DOCUMENT_BYTES_MAX: usize = 1 << 30;
/// Maximum size of a field, member or element, whatever a node's settings.
pub(crate) const ELEMENT_BYTES_MAX: usize = 8 << 20;

/// The milliseconds and sequence number of a stream entry.
pub(crate) type StreamId = (u64, u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Kind {
    Hash,
    Set,
    Zset,
    List,
    Stream,
}

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Text<'a> {
    Plain(Cow<'a, str>),
    Binary { base64: String },
}

impl<'a> Text<'a> {
    fn new(bytes: &'a [u8]) -> Self {
        let is_control = |byte: &u8| byte.is_ascii_control() && !byte.is_ascii_whitespace();
        match std::str::from_utf8(bytes) {
            Ok(text) if !bytes.iter().any(is_control) => Self::Plain(text.into()),
            _ => Self::Binary {
                base64: STANDARD.encode(bytes),
            },
        }
    }

    fn into_bytes(self) -> Result<Vec<u8>, String> {
        match self {
            Self::Plain(text) => Ok(text.into_owned().into_bytes()),
            Self::Binary { base64 } => STANDARD.decode(base64).map_err(|error| error.to_string()),
        }
    }
}

/// Returns the length of an item that a node limits: all fields of a stream entry, or else its longest string.
fn element_bytes(kind: Kind, item: &[impl AsRef<[u8]>]) -> usize {
    let lengths = item.iter().map(|it| it.as_ref().len());
    match kind {
        Kind::Stream => lengths.skip(1).sum(),
        _ => lengths.max().unwrap_or(0),
    }
}

/// Builds a document one item at a time.
pub(crate) struct Builder {
    pub(crate) kind: Kind,
    pub(crate) length: u64,
    pub(crate) last_id: Option<StreamId>,
    /// The size of the largest string in any item, or of the largest stream entry.
    pub(crate) largest_element: usize,
    items: Vec<u8>,
}

impl Builder {
    pub(crate) fn new(kind: Kind) -> Self {
        Self {
            kind,
            length: 0,
            last_id: None,
            largest_element: 0,
            items: Vec::new(),
        }
    }

    /// Adds an item, unless the document is too large.
    pub(crate) fn push(&mut self, item: &[impl AsRef<[u8]>]) {
        self.largest_element = self.largest_element.max(element_bytes(self.kind, item));
        for (index, string) in item.iter().map(AsRef::as_ref).enumerate() {
            if self.is_too_large() {
                return;
            }
            self.items.extend(match (index, self.length) {
                (0, 0) => &b"["[..],
                (0, _) => b",[",
                _ => b",",
            });
            serde_json::to_writer(&mut self.items, &Text::new(string)).expect("strings serialize");
        }
        self.items.push(b']');
        self.length += 1;
    }

    pub(crate) fn is_too_large(&self) -> bool {
        self.items.len() > DOCUMENT_BYTES_MAX
    }

    pub(crate) fn finish(mut self) -> Vec<u8> {
        let (kind, length) = (serde_json::json!(self.kind), self.length);
        let last_id = self
            .last_id
            .map(|(ms, seq)| format!(r#""last_id":"{ms}-{seq}","#));
        let last_id = last_id.unwrap_or_default();
        let head = format!(r#"{{"type":{kind},"length":{length},{last_id}"items":["#);
        self.items.splice(..0, head.into_bytes());
        self.items.extend(br#"],"cursor":null}"#);
        self.items
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Document<'a> {
    #[serde(rename = "type")]
    kind: Kind,
    length: Option<u64>,
    last_id: Option<String>,
    #[serde(borrow)]
    items: Vec<&'a RawValue>,
    cursor: Option<String>,
}

/// Returns whether a JSON string starts like a document that `torc export` wrote, as text or in base64.
pub(crate) fn starts_document(json: &[u8]) -> bool {
    json.starts_with(br#""{\"type\":\""#) || json.starts_with(b"\"eyJ0eXBlIjoi")
}

/// Replaces a collection's document with a digest that ignores notation, and the order of hashes and sets. Returns
/// the size of the entry's largest value or element.
pub(crate) fn canonicalize(entry: &mut Entry) -> Result<usize, String> {
    if !entry.is_collection() {
        let sizes = entry.values.iter().map(|value| value.bytes.len());
        return Ok(sizes.max().unwrap_or(0));
    }
    let (digest, largest) = digest(&entry.values[0].bytes)
        .map_err(|reason| format!("the collection is invalid: {reason}"))?;
    entry.values[0].bytes = digest.to_le_bytes().to_vec().into();
    Ok(largest)
}

/// Validates a document as a node does. Returns its digest and the size of its largest element.
fn digest(json: &[u8]) -> Result<(u128, usize), String> {
    let document: Document<'_> = serde_json::from_slice(json).map_err(|error| error.to_string())?;
    let (kind, length) = (document.kind, document.items.len() as u64);
    if document.cursor.is_some() || document.length.is_some_and(|it| it != length) {
        return Err("some of its items are missing".to_owned());
    }
    if length == 0 && kind != Kind::Stream {
        return Err("only a stream can be empty".to_owned());
    }
    // The hashes of each item's first string, and of its others.
    let mut hashes = Vec::with_capacity(document.items.len());
    let (mut largest, mut last_id) = (0, (0, 0));
    for item in document.items {
        let item: Vec<Text<'_>> = serde_json::from_str(item.get()).map_err(|it| it.to_string())?;
        let mut item = (item.into_iter().map(Text::into_bytes)).collect::<Result<Vec<_>, _>>()?;
        largest = largest.max(element_bytes(kind, &item));
        match (kind, &mut item[..]) {
            (Kind::Hash, [_, _]) | (Kind::Set | Kind::List, [_]) => {}
            // Adding 0 turns -0 into 0.
            (Kind::Zset, [_, text]) => *text = (score(text)? + 0.0).to_le_bytes().to_vec(),
            (Kind::Stream, [text, fields @ ..]) if !fields.is_empty() && fields.len() % 2 == 0 => {
                let id = stream_id(text).filter(|id| *id > last_id);
                last_id = id.ok_or("the IDs of a stream must ascend from 0-1")?;
                *text = id_bytes(last_id);
            }
            _ => return Err("an item has the wrong number of strings".to_owned()),
        }
        let others = item[1..].iter().map(|it| xxh3_128(it).to_le_bytes());
        let others: Vec<u8> = others.flatten().collect();
        hashes.push((xxh3_128(&item[0]), xxh3_128(&others)));
    }
    if !matches!(kind, Kind::List | Kind::Stream) {
        hashes.sort_unstable();
        if hashes.windows(2).any(|pair| pair[0].0 == pair[1].0) {
            return Err("a field or member occurs twice".to_owned());
        }
    }
    if let Some(text) = document.last_id.filter(|_| kind == Kind::Stream) {
        last_id = last_id.max(stream_id(text.as_bytes()).ok_or("`last_id` is not an ID")?);
    }
    let mut digest = Xxh3::new();
    digest.update(&[kind as u8]);
    digest.update(&id_bytes(last_id));
    for (first, others) in hashes {
        digest.update([first, others].map(u128::to_le_bytes).as_flattened());
    }
    Ok((digest.digest128(), largest))
}

fn score(text: &[u8]) -> Result<f64, &'static str> {
    let number = std::str::from_utf8(text)
        .ok()
        .and_then(|it| it.parse().ok());
    (number.filter(|it: &f64| !it.is_nan())).ok_or("a score is not a number")
}

fn stream_id(text: &[u8]) -> Option<StreamId> {
    let text = std::str::from_utf8(text).ok()?;
    let (ms, seq) = text.split_once('-').unwrap_or((text, "0"));
    Some((ms.parse().ok()?, seq.parse().ok()?))
}

fn id_bytes((ms, seq): StreamId) -> Vec<u8> {
    [ms, seq].map(u64::to_be_bytes).concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(kind: &str, items: &str) -> Result<u128, String> {
        let json = format!(r#"{{"type":"{kind}","items":{items}}}"#);
        digest(json.as_bytes()).map(|(digest, _)| digest)
    }

    #[test]
    fn digest_ignores_notation_and_set_order() {
        for (kind, a, b, is_equal) in [
            (
                "set",
                r#"[["a"],["b"]]"#,
                r#"[["b"],[{"base64":"YQ=="}]]"#,
                true,
            ),
            (
                "zset",
                r#"[["a","1e3"],["b","-0"]]"#,
                r#"[["b","0"],["a","1000"]]"#,
                true,
            ),
            (
                "zset",
                r#"[["a","1"]]"#,
                r#"[["a","1.0000000000000002"]]"#,
                false,
            ),
            (
                "hash",
                r#"[["a","1"],["b","2"]]"#,
                r#"[["a","2"],["b","1"]]"#,
                false,
            ),
            ("list", r#"[["a"],["b"]]"#, r#"[["b"],["a"]]"#, false),
            (
                "stream",
                r#"[["1","f","v"]]"#,
                r#"[["1-0","f","v"]],"last_id":"1-0""#,
                true,
            ),
            ("stream", "[]", r#"[],"last_id":"1-0""#, false),
        ] {
            assert_eq!(
                of(kind, a).unwrap() == of(kind, b).unwrap(),
                is_equal,
                "{a} {b}"
            );
        }
        assert_ne!(of("set", r#"[["a"]]"#), of("list", r#"[["a"]]"#));
    }

    #[test]
    fn stream_entry_counts_as_one_element() {
        let json = br#"{"type":"stream","items":[["1-1","a","12","b","345"]]}"#;
        assert_eq!(digest(json).unwrap().1, 7);
    }

    #[test]
    fn invalid_documents_are_refused() {
        for (kind, items) in [
            ("set", "[]"),
            ("set", "[[]]"),
            ("set", r#"[["a"]],"cursor":"AQ""#),
            ("set", r#"[["a"]],"length":2"#),
            ("hash", r#"[["a","1"],["a","2"]]"#),
            ("zset", r#"[["a","nan"]]"#),
            ("stream", r#"[["2-0","f","v"],["1-0","f","v"]]"#),
            ("stream", r#"[["1-0","f"]]"#),
        ] {
            assert!(of(kind, items).is_err(), "{kind} {items}");
        }
    }
}
