//! Collections as JSON documents, for HTTP. `docs/collections.md` has the format.

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use torc_protocol::io::program::Draft;
use torc_protocol::register::Expiry;
use torc_protocol::types::hidden::PREFIX;
use xxhash_rust::xxh3::xxh3_128;

use crate::args::{double, format_double};
use crate::commands::list::End;
use crate::commands::stream::{self, Id};
use crate::commands::{members, zset};
use crate::db::Open;
use crate::tree::Entry;
use crate::{Context, Db, Error, Kind};

/// A page ends with the item at which it reaches this many bytes.
const PAGE_BYTES: usize = 512 << 10;
/// An upload is dropped after this many milliseconds without a part.
const UPLOAD_TTL_MS: u64 = 600_000;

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

fn item(kind: Kind, entry: Entry) -> Vec<Bytes> {
    match kind {
        Kind::List => vec![entry.1],
        Kind::Stream => {
            let (id, fields) = stream::decode(entry);
            [id.to_string().into()].into_iter().chain(fields).collect()
        }
        Kind::Hash | Kind::Set | Kind::Zset => match members::decode(kind, entry).1 {
            (name, _) if kind == Kind::Set => vec![name],
            (name, value) if kind == Kind::Hash => vec![name, value],
            (name, score) => vec![name, format_double(zset::decode_score(&score)).into()],
        },
    }
}

impl Document {
    /// Returns a document without items, whose cursor is at the start.
    fn outline(open: &Open<'_, '_>) -> Self {
        let kind = open.kind();
        Self {
            kind,
            length: Some(open.len()),
            last_id: (kind == Kind::Stream).then(|| open.last_id().to_string()),
            items: Vec::new(),
            cursor: Some(Cursor::text(kind, b"")),
        }
    }

    /// Returns up to `limit` items from `cursor` on. Returns `None` unless the key is a collection of the cursor's type.
    pub fn read(
        db: &mut Db<'_>,
        key: &Bytes,
        cursor: Option<&Cursor>,
        limit: usize,
    ) -> Option<Self> {
        let kind = Kind::of(db.get(key)?)?;
        let from = cursor.map_or(Some(&[][..]), |it| it.0.strip_prefix(&[kind as u8]))?;
        let mut open = db.open(key, kind).ok()?;
        let (mut document, mut bytes, mut last) = (Self::outline(&open), 0, Bytes::new());
        document.cursor = None;
        let ranks = open.rank(from)..open.len();
        open.search(ranks, false, |_, entry| {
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
            document
                .items
                .push(item(kind, entry).into_iter().map(Text::from).collect());
            true
        });
        Some(document)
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

    fn add_items(&self, db: &mut Db<'_>, key: &Bytes) -> Result<(), Error> {
        let mut open = db.open(key, self.kind)?;
        let expected = open.len() + self.items.len() as u64;
        open.set_counters(open.counters());
        for item in &self.items {
            let item = item
                .iter()
                .map(Text::bytes)
                .collect::<Result<Vec<_>, _>>()?;
            open.db
                .check_element(item.iter().map(Bytes::len).max().unwrap_or(0));
            match (self.kind, &item[..]) {
                (Kind::Hash, [name, value]) => drop(open.set_member(name, value)),
                (Kind::Set, [name]) => drop(open.set_member(name, b"")),
                (Kind::Zset, [name, score]) => open.set_score(name, double(score)?),
                (Kind::List, [element]) => open.push(End::Right, element.clone()),
                (Kind::Stream, [id, fields @ ..])
                    if fields.len() % 2 == 0 && !fields.is_empty() =>
                {
                    let unordered = |_| Error::invalid("the IDs of a stream must ascend from 0-1");
                    open.append(Id::parse(id, 0)?, fields).map_err(unordered)?;
                }
                _ => return Err(Error::invalid("an item has the wrong number of strings")),
            }
        }
        (open.len() == expected)
            .then_some(())
            .ok_or(Error::fixed("ERR a field or member occurs twice"))
    }

    /// Checks that all items have been added.
    fn finish(&self, db: &mut Db<'_>, key: &Bytes) -> Result<(), Error> {
        let mut open = db.open(key, self.kind)?;
        if self.cursor.is_some() || self.length.is_some_and(|length| length != open.len()) {
            return Err(Error::invalid(
                "the document is only a part of its collection",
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

/// One request of an upload, which builds a collection under a hidden key and then moves it to its own.
#[derive(Debug)]
pub struct Part {
    /// The key of the collection.
    pub key: Bytes,
    /// Chosen by the client, and the same in all parts.
    pub upload: String,
    /// The number of items in the earlier parts.
    pub offset: u64,
    /// The items.
    pub document: Document,
    /// Set in the last part.
    pub commit: Option<Commit>,
}

/// The end of an upload.
#[derive(Clone, Copy, Debug)]
pub struct Commit {
    /// That of the collection.
    pub expiry: Expiry,
    /// Whether an existing key stays as it is.
    pub if_absent: bool,
}

/// The result of a valid [`Part`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Uploaded {
    /// It has taken effect.
    Stored,
    /// The upload lacks earlier parts, for example because it has expired or ended.
    Lost,
    /// The key exists, and the upload is dropped.
    KeyExists,
}

impl Part {
    /// Returns the hidden key. Only a client that may write [`Self::key`] can reach it.
    pub fn staging_key(&self) -> Bytes {
        let hashes = [&self.key, self.upload.as_bytes()].map(|it| xxh3_128(it).to_be_bytes());
        [PREFIX, b"u", hashes.as_flattened()].concat().into()
    }

    /// Adds the items, unless they were added already.
    ///
    /// # Errors
    /// If the document is invalid. The caller must undo the changes.
    pub fn apply(&self, db: &mut Db<'_>) -> Result<Uploaded, Error> {
        let (staging, document) = (self.staging_key(), &self.document);
        match db.open(&staging, document.kind).map(|open| open.len())? {
            len if len == self.offset => document.add_items(db, &staging)?,
            len if len.checked_sub(self.offset) == Some(document.items.len() as u64) => {}
            _ => return Ok(Uploaded::Lost),
        }
        let Some(Commit { expiry, if_absent }) = self.commit else {
            db.set_expiry(&staging, Expiry::After(UPLOAD_TTL_MS));
            return Ok(Uploaded::Stored);
        };
        document.finish(db, &staging)?;
        if if_absent && db.get(&self.key).is_some() {
            db.delete(&staging);
            return Ok(Uploaded::KeyExists);
        }
        db.rename(&staging, &self.key);
        db.set_expiry(&self.key, expiry);
        Ok(Uploaded::Stored)
    }
}
