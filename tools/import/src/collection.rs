//! The JSON documents of hashes, sets, sorted sets, lists and streams. `docs/guides/collections.md` has the format.

pub(crate) mod groups;
mod large;
mod sorter;

use std::borrow::Cow;
use std::io::{self, BufWriter, Read, Seek as _, Write as _};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tempfile::SpooledTempFile;
use torc_client::bulk::Entry;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

pub(crate) use self::large::Large;

/// A longer document is kept in a temporary file.
pub(crate) const IN_MEMORY_BYTES_MAX: usize = 4 << 20;
/// Maximum size of a field, member or element, whatever a node's settings.
pub(crate) const ELEMENT_BYTES_MAX: usize = 8 << 20;

/// The text of a document that is too long for memory.
pub(crate) type Spilled = Box<dyn Read + Send>;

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

impl Kind {
    fn is_ordered(self) -> bool {
        matches!(self, Self::List | Self::Stream)
    }
}

pub(crate) fn temporary_file_error(error: impl std::fmt::Display) -> String {
    format!("cannot buffer a collection in TMPDIR: {error}")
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
    items: io::Result<BufWriter<SpooledTempFile>>,
}

impl Builder {
    pub(crate) fn new(kind: Kind) -> Self {
        Self {
            kind,
            length: 0,
            last_id: None,
            largest_element: 0,
            items: Ok(BufWriter::new(SpooledTempFile::new(IN_MEMORY_BYTES_MAX))),
        }
    }

    /// Adds an item. [`Self::finish`] reports a failure.
    pub(crate) fn push(&mut self, item: &[impl AsRef<[u8]>]) {
        self.largest_element = self.largest_element.max(element_bytes(self.kind, item));
        let texts: Vec<_> = item
            .iter()
            .map(|string| Text::new(string.as_ref()))
            .collect();
        let separator: &[u8] = if self.length == 0 { b"" } else { b"," };
        self.length += 1;
        if let Ok(out) = &mut self.items
            && let Err(error) = out
                .write_all(separator)
                .and_then(|()| Ok(serde_json::to_writer(out, &texts)?))
        {
            self.items = Err(error);
        }
    }

    /// Returns the document, in memory or else spilled.
    pub(crate) fn finish(self) -> io::Result<(Vec<u8>, Option<Spilled>)> {
        let (kind, length) = (serde_json::json!(self.kind), self.length);
        let last_id = self
            .last_id
            .map(|(ms, seq)| format!(r#""last_id":"{ms}-{seq}","#));
        let last_id = last_id.unwrap_or_default();
        let head = format!(r#"{{"type":{kind},"length":{length},{last_id}"items":["#);
        let mut items = self.items?.into_inner()?;
        items.rewind()?;
        let (is_spilled, mut bytes) = (items.is_rolled(), Vec::new());
        let mut text = io::Cursor::new(head)
            .chain(items)
            .chain(&br#"],"cursor":null}"#[..]);
        if is_spilled {
            return Ok((bytes, Some(Box::new(text))));
        }
        text.read_to_end(&mut bytes)?;
        Ok((bytes, None))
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
    let (digest, largest) = digest(&entry.values[0].bytes).map_err(invalid)?;
    entry.values[0].bytes = digest.to_le_bytes().to_vec().into();
    Ok(largest)
}

/// Validates a document as a node does. Returns its digest and the size of its largest element.
fn digest(json: &[u8]) -> Result<(u128, usize), String> {
    let document: Document<'_> = serde_json::from_slice(json).map_err(|error| error.to_string())?;
    let mut digest = Digest::new(document.kind);
    let keys = document.items.iter().map(|item| digest.add(item));
    let mut keys = keys.collect::<Result<Vec<_>, _>>()?;
    keys.sort_unstable();
    if keys.windows(2).any(|pair| pair[0] == pair[1]) {
        return Err(DUPLICATE.to_owned());
    }
    Ok((digest.finish(&document)?, digest.largest))
}

const DUPLICATE: &str = "a field or member occurs twice";
const WRONG_STRINGS: &str = "an item has the wrong number of strings";

fn hash_strings<'a>(strings: impl Iterator<Item = &'a [u8]>, seed: u128) -> u128 {
    let hashes = strings.map(xxh3_128).chain([seed]);
    xxh3_128(&hashes.flat_map(u128::to_le_bytes).collect::<Vec<_>>())
}

fn invalid(reason: impl std::fmt::Display) -> String {
    format!("the collection is invalid: {reason}")
}

/// Returns the digest of a collection in the cluster, as [`canonicalize`] stores it; `None` if it is invalid.
pub(crate) async fn stored_digest(
    reader: &mut torc_client::collection::Reader,
) -> Result<Option<u128>, torc_client::Error> {
    let mut digest = None;
    while let Some(page) = reader.next_page().await? {
        let Ok(kind) = serde_json::from_value(page.header.kind.into()) else {
            break;
        };
        let digest = digest.get_or_insert_with(|| Digest::new(kind));
        if !page.content.iter().all(|item| digest.add(item).is_ok()) {
            break;
        } else if page.cursor.is_none() {
            let (length, last_id) = (Some(page.header.length), page.header.last_id);
            return Ok(digest
                .finish(&Document {
                    kind,
                    length,
                    last_id,
                    items: Vec::new(),
                    cursor: None,
                })
                .ok());
        }
    }
    Ok(None)
}

/// Validates and hashes items one at a time.
struct Digest {
    kind: Kind,
    length: u64,
    /// The size of the largest element.
    largest: usize,
    last_id: StreamId,
    /// Of the hashes of the items, with their positions if those matter.
    sum: u128,
    groups: groups::Groups,
}

impl Digest {
    fn new(kind: Kind) -> Self {
        Self {
            kind,
            length: 0,
            largest: 0,
            last_id: (0, 0),
            sum: 0,
            groups: groups::Groups::default(),
        }
    }

    /// Returns a number that orders items as a node stores them. Only equal members have the same.
    fn add(&mut self, item: &RawValue) -> Result<u128, String> {
        let kind = self.kind;
        let item: Vec<Text<'_>> = serde_json::from_str(item.get()).map_err(|it| it.to_string())?;
        let mut item = (item.into_iter().map(Text::into_bytes)).collect::<Result<Vec<_>, _>>()?;
        self.largest = self.largest.max(element_bytes(kind, &item));
        let is_of_group =
            kind == Kind::Stream && item.first().is_some_and(|it| groups::is_label(it));
        match (kind, &mut item[..]) {
            (_, [label, strings @ ..]) if is_of_group => self.groups.add(label, strings)?,
            (Kind::Hash, [_, _]) | (Kind::Set | Kind::List, [_]) => {}
            // Adding 0 turns -0 into 0.
            (Kind::Zset, [_, text]) => *text = (score(text)? + 0.0).to_le_bytes().to_vec(),
            (Kind::Stream, [text, fields @ ..]) if !fields.is_empty() && fields.len() % 2 == 0 => {
                let id = stream_id(text).filter(|id| *id > self.last_id);
                self.last_id = id.ok_or("the IDs of a stream must ascend from 0-1")?;
                *text = id_bytes(self.last_id);
            }
            _ => return Err(WRONG_STRINGS.to_owned()),
        }
        self.length += 1;
        let key = if kind.is_ordered() {
            self.length.into()
        } else {
            u128::from(xxh3_64(&item[0])) << 64 | xxh3_128(&item[0]) >> 64
        };
        // A node moves the items of groups after the entries, and sorts them.
        let position = if is_of_group {
            0
        } else {
            key - u128::from(self.groups.item_count())
        };
        self.sum = self
            .sum
            .wrapping_add(hash_strings(item.iter().map(Vec::as_slice), position));
        Ok(key)
    }

    /// Checks the document's other fields, and returns the digest.
    fn finish(&self, document: &Document<'_>) -> Result<u128, String> {
        if document.cursor.is_some() || document.length.is_some_and(|it| it != self.length) {
            return Err("some of its items are missing".to_owned());
        }
        if self.groups.item_count() == 1 {
            return Err("only a stream with a `group` has `counters`".to_owned());
        }
        let mut last_id = self.last_id;
        match (self.kind, &document.last_id) {
            (Kind::Stream, Some(text)) => {
                last_id = last_id.max(stream_id(text.as_bytes()).ok_or("`last_id` is not an ID")?);
            }
            (kind, _) if kind != Kind::Stream && self.length == 0 => {
                return Err("only a stream can be empty".to_owned());
            }
            _ => {}
        }
        Ok(xxh3_128(
            &[
                &[self.kind as u8][..],
                &id_bytes(last_id),
                &self.sum.to_le_bytes(),
            ]
            .concat(),
        ))
    }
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
        let small = digest(json.as_bytes()).map(|(digest, _)| digest);
        let large = Large::parse(Box::new(io::Cursor::new(json)), true);
        assert_eq!(large.ok().map(|it| it.digest), small.clone().ok());
        small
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
            (
                "stream",
                r#"[["counters","1","0"],["group","b","0","0"],["1","f","v"],["group","a","1","01"]]"#,
                r#"[["1","f","v"],["counters","1","0"],["group","a","1-0","1"],["group","b","0","0"]]"#,
                true,
            ),
            (
                "stream",
                r#"[["counters","1","0"],["group","a","1","1"]]"#,
                r#"[["counters","1","0"],["group","a","2","1"]]"#,
                false,
            ),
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
            ("stream", r#"[["counters","0","0"]]"#),
            ("stream", r#"[["group","g","0","-1"],["counters","0","0"]]"#),
            ("stream", r#"[["counters","0","0"],["group","g","0","-2"]]"#),
            (
                "stream",
                r#"[["counters","0","0"],["group","g","0","0"],["group","g","1","1"]]"#,
            ),
            (
                "stream",
                r#"[["counters","0","0"],["group","g","0","0"],["pending","g","1","c","1","1"]]"#,
            ),
        ] {
            assert!(of(kind, items).is_err(), "{kind} {items}");
        }
    }
}
