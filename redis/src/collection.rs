//! A collection's head, and the hidden keys of its pages. `docs/internals/format.md` has the layouts.
//!
//! A collection gets a random *generation* with its first page. The hidden key of that generation, its *anchor*, names
//! the collection's key. Invariant: pages and anchors are written only together with their head. So once the key that an
//! anchor names has lost that generation, its pages are garbage for good. A forced recovery can break this; see
//! [`crate::upkeep`].

use bytes::{Buf as _, BufMut as _, Bytes};
use serde::{Deserialize, Serialize};
use torc_protocol::io::program::Entry;
use torc_protocol::types::hidden::PREFIX;

use crate::commands::stream::records::RecordCounts;
use crate::tree::{Node, Tree, put_number, take_number};

/// The first byte of a head. No number begins with it, so an increment refuses a head.
const FORMAT: u8 = 1;
/// The first two bytes of the head of a stream that has consumer groups.
const WITH_GROUPS: [u8; 2] = [2, Kind::Stream as u8];

/// The type of a collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// Fields with values.
    Hash = 1,
    /// Distinct members.
    Set = 2,
    /// Distinct members with scores.
    Zset = 3,
    /// Elements in order.
    List = 4,
    /// Entries with ascending IDs.
    Stream = 5,
}

impl Kind {
    /// Returns the type of a value that was read; `None` for a string.
    pub fn of(entry: &Entry) -> Option<Self> {
        Self::of_head(&entry.value).filter(|_| entry.is_head())
    }

    fn of_head(head: &[u8]) -> Option<Self> {
        if head.starts_with(&WITH_GROUPS) {
            return Some(Self::Stream);
        }
        let all = [Self::Hash, Self::Set, Self::Zset, Self::List, Self::Stream];
        all.into_iter()
            .find(|kind| head.starts_with(&[FORMAT, *kind as u8]))
    }

    /// Returns the reply of `TYPE` for a value that was read.
    pub fn name_of(entry: &Entry) -> &'static str {
        match Self::of(entry) {
            None => "string",
            Some(Self::Hash) => "hash",
            Some(Self::Set) => "set",
            Some(Self::Zset) => "zset",
            Some(Self::List) => "list",
            Some(Self::Stream) => "stream",
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counters {
    /// The number of fields, members or stream entries that were ever added.
    pub(crate) added: u64,
    /// In a list, the number of pushes at each end. In a stream, the highest ID so far.
    pub(crate) ends: (u64, u64),
    /// In a stream, the highest ID that `XDEL` has removed.
    pub(crate) deleted: (u64, u64),
}

/// The names of a collection's pages.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Paging {
    /// Meaningless until there is a page.
    pub(crate) generation: u128,
    /// The highest page number so far.
    pub(crate) last_page: u64,
}

#[derive(Debug)]
pub(crate) struct Collection {
    pub(crate) kind: Kind,
    pub(crate) counters: Counters,
    pub(crate) records: RecordCounts,
    pub(crate) paging: Paging,
    pub(crate) tree: Tree,
    /// Whether it differs from the head in the draft.
    pub(crate) is_dirty: bool,
}

impl Collection {
    pub(crate) fn new(kind: Kind) -> Self {
        Self {
            kind,
            counters: Counters::default(),
            records: RecordCounts::default(),
            paging: Paging::default(),
            tree: Tree::default(),
            is_dirty: false,
        }
    }

    pub(crate) fn decode(head: &Bytes) -> Option<Self> {
        let kind = Kind::of_head(head)?;
        let mut input = head.slice(2..);
        let mut paging = Paging {
            generation: 0,
            last_page: take_number(&mut input)?,
        };
        if paging.last_page > 0 {
            paging.generation = input.try_get_u128().ok()?;
        }
        let mut next = || take_number(&mut input);
        let counters = Counters {
            added: next()?,
            ends: (next()?, next()?),
            deleted: (next()?, next()?),
        };
        let mut records = RecordCounts::default();
        if head.starts_with(&WITH_GROUPS) {
            (records.items, records.index) = (next()?, next()?);
        }
        Some(Self {
            kind,
            counters,
            records,
            paging,
            tree: Tree::new(Node::decode(&input)?),
            is_dirty: false,
        })
    }
}

pub(crate) fn encode_head(collection: &Collection, root: &Node) -> Bytes {
    let &Collection {
        kind,
        counters,
        records,
        paging,
        ..
    } = collection;
    let has_groups = records.items > 0;
    let mut out = Vec::from(if has_groups {
        WITH_GROUPS
    } else {
        [FORMAT, kind as u8]
    });
    put_number(&mut out, paging.last_page);
    if paging.last_page > 0 {
        out.put_u128(paging.generation);
    }
    let (ends, deleted) = (counters.ends, counters.deleted);
    for number in [counters.added, ends.0, ends.1, deleted.0, deleted.1] {
        put_number(&mut out, number);
    }
    if has_groups {
        put_number(&mut out, records.items);
        put_number(&mut out, records.index);
    }
    root.encode(&mut out);
    out.into()
}

/// Returns the start of the keys of all anchors and pages.
pub fn page_prefix() -> Bytes {
    [PREFIX, b"p"].concat().into()
}

/// Returns the start of the keys under which uploads build their collections.
pub(crate) fn upload_prefix() -> Bytes {
    [PREFIX, b"u"].concat().into()
}

/// Returns the key of an anchor, which is also the start of the keys of its pages.
pub(crate) fn anchor_key(generation: u128) -> Bytes {
    [PREFIX, b"p", &generation.to_be_bytes()].concat().into()
}

pub(crate) fn page_key(generation: u128, number: u64) -> Bytes {
    let parts = [
        PREFIX,
        b"p",
        &generation.to_be_bytes(),
        &number.to_be_bytes(),
    ];
    parts.concat().into()
}
