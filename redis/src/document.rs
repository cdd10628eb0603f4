//! Collections as JSON documents, for HTTP. `docs/guides/collections.md` has the format.

mod edit;
mod groups;
mod upload;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use torc_protocol::io::program::Draft;

pub use self::edit::Edit;
pub use self::upload::{Commit, Part, Uploaded};
use crate::args::{double, format_double};
use crate::collection::Counters;
use crate::commands::list::End;
use crate::commands::stream::{self, Id};
use crate::commands::{members, zset};
use crate::db::Open;
use crate::tree::Entry;
use crate::{Context, Db, Error, Kind};

/// A page ends with the item at which it reaches this many bytes.
const PAGE_BYTES: usize = 512 << 10;
/// The number of leaves from which the length of a page is estimated.
const PAGE_LEAVES: usize = 128;
/// Maximum number of chunks in a document.
const CHUNKS_MAX: usize = 2_000;
const WRONG_STRINGS: Error = Error::fixed("ERR an item has the wrong number of strings");

/// A collection, or consecutive items of one.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Document {
    #[serde(rename = "type")]
    kind: Kind,
    /// The number of items in the whole collection.
    #[serde(default)]
    length: Option<u64>,
    /// The highest ID that a stream has had.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    last_id: Option<String>,
    items: Vec<Vec<Text>>,
    /// The position of the next items, if there are any.
    #[serde(default)]
    cursor: Option<String>,
    /// In place of the items, if they were requested.
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    chunks: Option<Vec<Chunk>>,
}

/// Consecutive items. Two chunks with the same digest have the same cursor and items.
#[derive(Clone, Debug, Serialize)]
struct Chunk {
    cursor: String,
    length: u64,
    bytes: usize,
    digest: String,
}

/// A string, or `{"base64": …}` for bytes that JSON cannot carry compactly.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(untagged)]
enum Text {
    Plain(String),
    Binary { base64: String },
}

impl From<Bytes> for Text {
    fn from(bytes: Bytes) -> Self {
        let is_control = |byte: &u8| byte.is_ascii_control() && !byte.is_ascii_whitespace();
        match std::str::from_utf8(&bytes) {
            Ok(text) if !bytes.iter().any(is_control) => Self::Plain(text.to_owned()),
            _ => Self::Binary {
                base64: STANDARD.encode(bytes),
            },
        }
    }
}

impl Text {
    fn bytes(&self) -> Result<Bytes, Error> {
        match self {
            Self::Plain(text) => Ok(Bytes::copy_from_slice(text.as_bytes())),
            Self::Binary { base64 } => STANDARD
                .decode(base64)
                .map(Bytes::from)
                .map_err(Error::invalid),
        }
    }
}

/// A place in a collection of one type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cursor(Bytes);

impl Cursor {
    /// Returns `None` unless the text has the form of a cursor.
    pub fn parse(text: &str) -> Option<Self> {
        let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
        (!bytes.is_empty()).then(|| Self(bytes.into()))
    }

    fn text(kind: Kind, key: &[u8]) -> String {
        URL_SAFE_NO_PAD.encode([&[kind as u8], key].concat())
    }
}

fn item(kind: Kind, counters: Counters, entry: Entry) -> Vec<Bytes> {
    match kind {
        Kind::List => vec![entry.1],
        Kind::Stream => groups::item(counters, &entry).unwrap_or_else(|| {
            let (id, fields) = stream::decode(entry);
            [id.to_string().into()].into_iter().chain(fields).collect()
        }),
        Kind::Hash | Kind::Set | Kind::Zset => match members::decode(kind, entry).1 {
            (name, _) if kind == Kind::Set => vec![name],
            (name, value) if kind == Kind::Hash => vec![name, value],
            (name, score) => vec![name, format_double(zset::decode_score(&score)).into()],
        },
    }
}

/// Opens a collection of the cursor's type, and returns the cursor's position.
fn open_at<'o, 'a, 'c>(
    db: &'o mut Db<'a>,
    key: &Bytes,
    cursor: Option<&'c Cursor>,
) -> Option<(Open<'o, 'a>, &'c [u8])> {
    let kind = Kind::of(db.get(key)?)?;
    let from = cursor.map_or(Some(&[][..]), |it| it.0.strip_prefix(&[kind as u8]))?;
    Some((db.open(key, kind).ok()?, from))
}

/// Returns how many items a page reads at first, and how many it may have, judging by the sizes of the leaves.
fn page_length(open: &mut Open<'_, '_>, from: &[u8], limit: usize) -> (usize, usize) {
    let (mut count, mut bytes) = (0, 0);
    for leaf in open.leaves(from, limit.min(PAGE_LEAVES)).found {
        (count, bytes) = (limit.min(count + leaf.count as usize), bytes + leaf.bytes());
        if bytes >= PAGE_BYTES && count > 0 {
            return (count, count);
        }
    }
    (count, limit)
}

/// Adds an item that has been [decoded](Document::decoded_items).
fn add_item(open: &mut Open<'_, '_>, item: &[Bytes]) -> Result<(), Error> {
    match (open.kind(), item) {
        (Kind::Hash, [name, value]) => drop(open.set_member(name, value)),
        (Kind::Set, [name]) => drop(open.set_member(name, b"")),
        (Kind::Zset, [name, score]) => open.set_score(name, double(score)?),
        (Kind::List, [element]) => open.push(End::Right, element.clone()),
        (Kind::Stream, [label, strings @ ..]) if groups::is_label(label) => {
            groups::add(open, label, strings)?;
        }
        (Kind::Stream, [id, fields @ ..]) if fields.len() % 2 == 0 && !fields.is_empty() => {
            let unordered = |_| Error::invalid("the IDs of a stream must ascend from 0-1");
            let added = open.counters().added;
            open.append(Id::parse(id, 0)?, fields).map_err(unordered)?;
            // The item `counters` already includes this entry.
            if open.has_groups() {
                open.set_counters(Counters {
                    added,
                    ..open.counters()
                });
            }
        }
        _ => return Err(WRONG_STRINGS),
    }
    Ok(())
}

impl Document {
    /// Returns a document without items, whose cursor is at the start.
    fn outline(open: &Open<'_, '_>) -> Self {
        let kind = open.kind();
        Self {
            kind,
            length: Some(open.item_count()),
            last_id: (kind == Kind::Stream).then(|| open.last_id().to_string()),
            items: Vec::new(),
            cursor: Some(Cursor::text(kind, b"")),
            chunks: None,
        }
    }

    /// Returns up to `limit` items from `cursor` on. Returns `None` unless the key is a collection of the cursor's type.
    pub fn read(
        db: &mut Db<'_>,
        key: &Bytes,
        cursor: Option<&Cursor>,
        limit: usize,
    ) -> Option<Self> {
        let (mut open, from) = open_at(db, key, cursor)?;
        let (kind, (step, limit)) = (open.kind(), page_length(&mut open, from, limit));
        let (mut document, mut bytes, mut last) = (Self::outline(&open), 0, Bytes::new());
        document.cursor = None;
        let (ranks, counters) = (open.rank(from)..open.item_count(), open.counters());
        open.search_in_steps(step as u64 + 1, ranks, false, |_, entry| {
            if document.items.len() >= limit || bytes >= PAGE_BYTES {
                // The shortest position after the last item.
                let common = last
                    .iter()
                    .zip(&entry.0)
                    .take_while(|(a, b)| a == b)
                    .count();
                document.cursor = Some(Cursor::text(
                    kind,
                    &entry.0[..entry.0.len().min(common + 1)],
                ));
                return false;
            }
            (bytes, last) = (bytes + entry.0.len() + entry.1.len(), entry.0.clone());
            document.items.push(
                item(kind, counters, entry)
                    .into_iter()
                    .map(Text::from)
                    .collect(),
            );
            true
        });
        Some(document)
    }

    /// Like [`Self::read`], and also reads as much of the collection's index, so that the loss of any page shows.
    pub fn read_checked(
        db: &mut Db<'_>,
        key: &Bytes,
        cursor: Option<&Cursor>,
        limit: usize,
    ) -> Option<Self> {
        let document = Self::read(db, key, cursor, limit)?;
        let (mut open, from) = open_at(db, key, cursor)?;
        // An index has no more entries than there are items.
        let first = open.item_count() + open.rank(from);
        open.range(first..first + document.items.len() as u64);
        Some(document)
    }

    /// Like [`Self::read`], but describes up to `limit` chunks instead of items, if the collection has pages.
    pub fn read_chunks(
        db: &mut Db<'_>,
        key: &Bytes,
        cursor: Option<&Cursor>,
        limit: usize,
    ) -> Option<Self> {
        let (mut open, from) = open_at(db, key, cursor)?;
        if !open.has_pages() {
            drop(open);
            return Self::read(db, key, cursor, limit);
        }
        let (kind, leaves) = (open.kind(), open.leaves(from, limit.min(CHUNKS_MAX)));
        // An index follows the items.
        let before = leaves
            .found
            .first()
            .map_or(0, |first| open.rank(&first.low));
        let (mut remaining, mut chunks) = (open.item_count().saturating_sub(before), Vec::new());
        for leaf in leaves.found {
            let length = leaf.count.min(remaining);
            // The item `counters` is the first after a stream's entries, and shows data of the head.
            let has_counters =
                (remaining - length + 1..=remaining).contains(&open.record_counts().items);
            let mut seed = vec![kind as u8];
            if has_counters {
                let Counters { added, deleted, .. } = open.counters();
                seed.extend(
                    [added, deleted.0, deleted.1]
                        .map(u64::to_be_bytes)
                        .as_flattened(),
                );
            }
            remaining -= length;
            chunks.extend((length > 0).then(|| Chunk {
                cursor: Cursor::text(kind, &leaf.low),
                length,
                bytes: leaf.bytes(),
                digest: URL_SAFE_NO_PAD.encode(leaf.digest(&seed).to_be_bytes()),
            }));
        }
        let next = leaves.next.filter(|_| remaining > 0);
        Some(Self {
            chunks: Some(chunks),
            cursor: next.map(|low| Cursor::text(kind, &low)),
            ..Self::outline(&open)
        })
    }

    /// Returns all items of a collection without pages, and none of a larger one. Returns `None` for a damaged head.
    pub fn of_head(head: Bytes) -> Option<Self> {
        let (key, mut draft) = (Bytes::from_static(b"key"), Draft::empty(0, 0));
        draft.put_head(&key, head);
        let read = |db: &mut Db<'_>| {
            let kind = Kind::of(db.get(&key)?)?;
            let open = db.open(&key, kind).ok()?;
            let outline = open.has_pages().then(|| Self::outline(&open));
            drop(open);
            outline.or_else(|| Self::read(db, &key, None, usize::MAX))
        };
        Db::run(&mut draft, Context::DETACHED, read).ok()?.0
    }

    /// Returns the head of a collection without pages that has these items.
    ///
    /// # Errors
    /// Unless it is a whole and valid collection.
    pub fn to_head(&self) -> Result<Bytes, Error> {
        let (key, mut draft) = (Bytes::from_static(b"key"), Draft::empty(0, 0));
        let write = |db: &mut Db<'_>| {
            self.add_items(db, &key)
                .and_then(|()| self.finish(db, &key))
        };
        let written = Db::run(&mut draft, Context::DETACHED, write);
        written
            .map_err(|_| Error::invalid("the collection is too large"))?
            .0?;
        Ok(draft.get(&key).ok_or(Error::NO_KEY)?.value.clone())
    }

    /// Returns whether it has items of consumer groups, which need a cluster version of their own.
    pub fn has_groups(&self) -> bool {
        let mut labels = self
            .items
            .iter()
            .filter_map(|item| item.first()?.bytes().ok());
        self.kind == Kind::Stream && labels.any(|it| groups::is_label(&it))
    }

    /// Returns the strings of each item, and stops the run if one is too long.
    fn decoded_items(&self, db: &mut Db<'_>) -> Result<Vec<Vec<Bytes>>, Error> {
        let items = self
            .items
            .iter()
            .map(|item| item.iter().map(Text::bytes).collect());
        let items: Vec<Vec<Bytes>> = items.collect::<Result<_, _>>()?;
        db.check_element(items.iter().flatten().map(Bytes::len).max().unwrap_or(0));
        Ok(items)
    }

    fn add_items(&self, db: &mut Db<'_>, key: &Bytes) -> Result<(), Error> {
        let mut open = db.open(key, self.kind)?;
        let expected = open.item_count() + self.items.len() as u64;
        open.set_counters(open.counters());
        for item in self.decoded_items(open.db)? {
            add_item(&mut open, &item)?;
        }
        (open.item_count() == expected)
            .then_some(())
            .ok_or(Error::fixed("ERR a field or member occurs twice"))
    }

    /// Checks that all items have been added.
    fn finish(&self, db: &mut Db<'_>, key: &Bytes) -> Result<(), Error> {
        let mut open = db.open(key, self.kind)?;
        if self.cursor.is_some()
            || self
                .length
                .is_some_and(|length| length != open.item_count())
        {
            return Err(Error::invalid(
                "the document is only a part of its collection",
            ));
        }
        if open.record_counts().items == 1 {
            return Err(Error::invalid(
                "only a stream with a `group` has `counters`",
            ));
        }
        if !open.exists() {
            return Err(Error::invalid("only a stream can be empty"));
        }
        if let Some(id) = self.last_id.as_ref().filter(|_| self.kind == Kind::Stream) {
            let mut counters = open.counters();
            counters.ends = counters.ends.max(Id::parse(id.as_bytes(), 0)?.parts());
            open.set_counters(counters);
        }
        Ok(())
    }
}
