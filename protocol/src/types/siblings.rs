//! Sets of concurrent values (`siblings` buckets): dotted version vector sets, their encoding and merge.
//!
//! A [`Dot`] identifies each write. A set holds the dots whose values have not been replaced, and a
//! context of all dots that it has seen, stored as the highest dot per (node, dot epoch). A dot
//! that the context covers but the set lacks was replaced; this is how a merge distinguishes unseen
//! writes from replaced ones. The context is exact because a key's dots of one (node, epoch) are
//! minted sequentially, each on a state that includes the earlier ones.
//!
//! Layout after the 26 bytes that all records share (see [`crate::types::record`]; big endian):
//!
//! ```text
//! context entries u16   siblings u16
//! context entry:  node u64, epoch u64, hlc u64                  rising by (node, epoch), at least one
//! sibling:        node u64, epoch u64, hlc u64, write id u128,  rising by dot, each covered by the context
//!                 expiry u64, flags u8 (1: tombstone), content type length u16, value length u32,
//!                 content type, value
//! ```
//!
//! The version in the shared header is the greatest of the context's dots, so it never falls. There is one
//! encoding of each set, so equal sets have equal digests. The exception is a set whose expired values have just become
//! stubs, which are tombstones with an expiry: it keeps its earlier digest until a merge changes it.
//!
//! Coordinators give a write one dot. Should a write ever have two, **both stay in the set, and a reader is
//! shown one** (the greatest dot). To drop the lower dot in a merge would break associativity: with
//! a = {d}, b = {d' of the same write} and c = a set that replaced d', (a ∪ b) ∪ c would lack d and
//! a ∪ (b ∪ c) hold it. A client's context covers both dots, so its next write replaces both.
//!
//! Sources: Preguiça, Baquero et al., "Dotted Version Vectors" (2010); Almeida, Baquero et al., "Scalable
//! and Accurate Causality Tracking for Eventually Consistent Stores" (2014), for sets.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use torc_ring::NodeId;

use crate::codec::{Decode, Encode};
use crate::types::hlc::Hlc;
use crate::types::record::{CONTENT_TYPE_MAX, Kind, Record, RecordError, VALUE_LEN_MAX, stub};
use crate::types::version::Version;

/// Bytes of the header that all records share.
const SHARED_LEN: usize = 26;
const COUNTS_LEN: usize = 4;
const DOT_LEN: usize = 24;
/// Bytes of a sibling before its content type.
const SIBLING_LEN: usize = DOT_LEN + 16 + 8 + 1 + 2 + 4;
const FLAG_TOMBSTONE: u8 = 1;

/// Maximum number of context entries, and of siblings, in the encoding. Writes are limited far below it.
pub const ENTRIES_MAX: usize = u16::MAX as usize;
/// The number of siblings that triggers a warning.
pub const SIBLINGS_WARN: usize = 25;
/// No ordinary write may grow a set beyond this many siblings.
pub const SIBLINGS_REFUSE: usize = 100;
/// Likewise for the bytes of a set's values, so that the merged sets of all replicas fit in a message.
pub const SIBLINGS_BYTES_MAX: usize = 8 << 20;
/// No copy may grow a set beyond this many siblings. With [`VALUE_LEN_MAX`] bytes of values, they fit in a message.
pub const COPIED_SIBLINGS_MAX: usize = 10_000;

/// How far a write may grow a set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SiblingLimit {
    /// To [`SIBLINGS_REFUSE`] siblings and [`SIBLINGS_BYTES_MAX`].
    #[default]
    Write,
    /// To what fits in a message, because the value is from a set that merges have grown beyond the limit for writes.
    /// Needs [`torc_ring::Feature::SiblingCopies`].
    Copy,
}

impl SiblingLimit {
    /// Returns the maximum number of siblings, and the maximum bytes of their values.
    #[must_use]
    pub const fn count_and_bytes(self) -> (usize, usize) {
        match self {
            Self::Write => (SIBLINGS_REFUSE, SIBLINGS_BYTES_MAX),
            Self::Copy => (COPIED_SIBLINGS_MAX, VALUE_LEN_MAX),
        }
    }
}

/// Identifies one write of one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct Dot {
    /// The replica that minted it.
    #[bincode(with_serde)]
    pub node: NodeId,
    /// Changes when that replica may have lost the dots that it minted for the key.
    pub epoch: u64,
    /// The timestamp.
    pub hlc: Hlc,
}

impl Dot {
    /// Returns the dot without its epoch.
    #[must_use]
    pub fn version(self) -> Version {
        Version {
            hlc: self.hlc,
            node: self.node,
        }
    }
}

/// The version vector of a set or a reader: the highest dot seen per (node, epoch).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Causal(BTreeMap<(NodeId, u64), Hlc>);

impl Causal {
    /// Returns the empty context, as used by a blind write.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a dot, and with it all earlier ones of its node and epoch.
    pub fn insert(&mut self, dot: Dot) {
        let highest = self.0.entry((dot.node, dot.epoch)).or_insert(dot.hlc);
        *highest = dot.hlc.max(*highest);
    }

    /// Adds all dots of `other`.
    pub fn extend(&mut self, other: &Self) {
        other.dots().for_each(|dot| self.insert(dot));
    }

    /// Whether the dot has been seen.
    #[must_use]
    pub fn covers(&self, dot: Dot) -> bool {
        self.0
            .get(&(dot.node, dot.epoch))
            .is_some_and(|highest| *highest >= dot.hlc)
    }

    /// The highest dots, rising by (node, epoch).
    pub fn dots(&self) -> impl Iterator<Item = Dot> + '_ {
        self.0
            .iter()
            .map(|(&(node, epoch), &hlc)| Dot { node, epoch, hlc })
    }

    /// Number of entries.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether nothing was seen.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The greatest version among the dots.
    #[must_use]
    pub fn version(&self) -> Option<Version> {
        self.dots().map(Dot::version).max()
    }
}

impl FromIterator<Dot> for Causal {
    fn from_iter<I: IntoIterator<Item = Dot>>(dots: I) -> Self {
        let mut seen = Self::new();
        for dot in dots {
            seen.insert(dot);
        }
        seen
    }
}

/// One concurrent value. The ordering by content breaks the tie if a fault gives two values one dot.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Sibling {
    /// The id of the client's write, assigned by its coordinator and kept across retries.
    pub write: u128,
    /// Microseconds since 1970; `None` for never. Never `Some(0)`.
    pub expiry: Option<u64>,
    /// Content type and value; `None` for a deletion or a stub.
    pub content: Option<Content>,
}

/// The content of a sibling that is not a deletion.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Content {
    /// At most [`CONTENT_TYPE_MAX`] bytes; empty for none.
    pub content_type: Bytes,
    /// At most [`VALUE_LEN_MAX`] bytes.
    pub value: Bytes,
}

impl Sibling {
    fn is_visible(&self, micros: u64) -> bool {
        self.content.is_some() && self.expiry.is_none_or(|at| at > micros)
    }

    /// Whether it is what remains of an expired value.
    #[must_use]
    pub fn is_stub(&self) -> bool {
        self.content.is_none() && self.expiry.is_some()
    }

    /// Orders the siblings of one dot. A stub is above its value.
    fn rank(&self) -> impl Ord {
        (self.write, self.expiry, self.is_stub(), &self.content)
    }
}

/// A decoded sibling set. Its contents share the record's memory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Siblings {
    context: Causal,
    dots: BTreeMap<Dot, Sibling>,
}

impl Siblings {
    /// Decodes a record.
    ///
    /// # Errors
    /// When it is of another kind.
    pub fn read(record: &Record) -> Result<Self, RecordError> {
        match record.kind() {
            Kind::Siblings => decode(record.as_bytes()),
            Kind::Value | Kind::Tombstone | Kind::Register => Err(RecordError::Incompatible),
        }
    }

    /// Returns all dots that this set has seen. A reader sends them back with its next write.
    #[must_use]
    pub fn context(&self) -> &Causal {
        &self.context
    }

    /// Returns the sibling with the highest dot of each write, in dot order, including deleted and
    /// expired ones.
    pub fn siblings(&self) -> impl Iterator<Item = (Dot, &Sibling)> {
        let mut last: BTreeMap<u128, Dot> = BTreeMap::new();
        for (dot, sibling) in &self.dots {
            last.insert(sibling.write, *dot);
        }
        let shown = move |(dot, sibling): &(&Dot, &Sibling)| last.get(&sibling.write) == Some(*dot);
        self.dots
            .iter()
            .filter(shown)
            .map(|(dot, sibling)| (*dot, sibling))
    }

    /// The siblings that a reader at `micros` since 1970 sees.
    pub fn visible(&self, micros: u64) -> impl Iterator<Item = (Dot, &Sibling)> {
        self.siblings()
            .filter(move |(_, sibling)| sibling.is_visible(micros))
    }

    pub(crate) fn count(&self) -> usize {
        self.dots.len()
    }

    pub(crate) fn value_bytes(&self) -> usize {
        self.dots
            .values()
            .filter_map(|sibling| sibling.content.as_ref())
            .map(|content| content.value.len())
            .sum()
    }

    /// Returns the value of the only sibling, if the set has no other and that has one.
    pub(crate) fn only_value_mut(&mut self) -> Option<&mut Bytes> {
        let has_one = self.dots.len() == 1;
        let only = self.dots.values_mut().next().filter(|_| has_one)?;
        Some(&mut only.content.as_mut()?.value)
    }

    pub(crate) fn has_dot(&self, dot: Dot) -> bool {
        self.dots.contains_key(&dot)
    }

    /// Removes siblings. The context still covers them, so merges remove them everywhere.
    pub(crate) fn retain(&mut self, keep: impl Fn(Dot, &Sibling) -> bool) {
        self.dots.retain(|dot, sibling| keep(*dot, sibling));
    }

    /// Turns siblings that have an expiry into stubs.
    pub(crate) fn drop_content(&mut self, is_expired: impl Fn(&Sibling) -> bool) {
        for sibling in self.dots.values_mut().filter(|it| is_expired(it)) {
            sibling.content = None;
        }
    }

    /// Whether this write is in the set: a retry of it changes nothing.
    #[must_use]
    pub fn holds(&self, write: u128) -> bool {
        self.dots.values().any(|sibling| sibling.write == write)
    }

    /// Applies a client's write: replaces exactly the values in `seen`, and keeps concurrent ones.
    /// This replica must have freshly minted `dot`, above everything in `seen` and in the set.
    pub fn write(&mut self, seen: &Causal, dot: Dot, sibling: Sibling) {
        if self.holds(sibling.write) {
            return;
        }
        self.dots.retain(|known, _| !seen.covers(*known));
        self.context.extend(seen);
        self.add(dot, sibling);
    }

    /// Adds a value under a fresh dot, and replaces none.
    pub(crate) fn add(&mut self, dot: Dot, sibling: Sibling) {
        self.context.insert(dot);
        self.dots.insert(dot, sibling);
    }

    /// Least upper bound: a sibling stays if both sides hold it, or if the side that does not hold it has
    /// not seen it either.
    pub fn merge(&mut self, other: Self) {
        let (mine, theirs) = (&self.context, &other.context);
        self.dots
            .retain(|dot, _| other.dots.contains_key(dot) || !theirs.covers(*dot));
        for (dot, sibling) in other.dots {
            match self.dots.entry(dot) {
                Entry::Occupied(mut held) => {
                    if sibling.rank() > held.get().rank() {
                        held.insert(sibling);
                    }
                }
                Entry::Vacant(place) => {
                    if !mine.covers(dot) {
                        place.insert(sibling);
                    }
                }
            }
        }
        self.context.extend(&other.context);
    }

    /// Encodes the set as a record.
    ///
    /// # Errors
    /// If nothing was ever written, or a count or length exceeds the limits of the encoding.
    pub fn to_record(&self) -> Result<Record, RecordError> {
        let version = self.context.version().ok_or(RecordError::Malformed)?;
        if self.context.len() > ENTRIES_MAX || self.dots.len() > ENTRIES_MAX {
            return Err(RecordError::Malformed);
        }
        let contents: usize = self
            .dots
            .values()
            .map(|s| SIBLING_LEN + s.content_len())
            .sum();
        let fixed = SHARED_LEN + COUNTS_LEN + DOT_LEN * self.context.len();
        let mut out = BytesMut::with_capacity(fixed + contents);
        out.put_bytes(0, SHARED_LEN);
        out.put_u16(self.context.len() as u16);
        out.put_u16(self.dots.len() as u16);
        for dot in self.context.dots() {
            put_dot(&mut out, dot);
        }
        for (dot, sibling) in &self.dots {
            put_dot(&mut out, *dot);
            sibling.put(&mut out)?;
        }
        Ok(Record::from_siblings(out, version))
    }
}

impl Sibling {
    pub(crate) fn content_len(&self) -> usize {
        self.content.as_ref().map_or(0, |content| {
            content.content_type.len() + content.value.len()
        })
    }

    fn put(&self, out: &mut BytesMut) -> Result<(), RecordError> {
        let (content_type, value) = match &self.content {
            Some(content) => (&content.content_type[..], &content.value[..]),
            None => (&[][..], &[][..]),
        };
        if content_type.len() > CONTENT_TYPE_MAX || value.len() > VALUE_LEN_MAX {
            return Err(RecordError::Malformed);
        }
        out.put_u128(self.write);
        out.put_u64(self.expiry.unwrap_or(0));
        out.put_u8(if self.content.is_none() {
            FLAG_TOMBSTONE
        } else {
            0
        });
        out.put_u16(content_type.len() as u16);
        out.put_u32(value.len() as u32);
        out.put_slice(content_type);
        out.put_slice(value);
        Ok(())
    }
}

fn put_dot(out: &mut BytesMut, dot: Dot) {
    out.put_u64(dot.node.0);
    out.put_u64(dot.epoch);
    out.put_u64(dot.hlc.0);
}

/// A bounds-checked cursor over an encoded set.
struct Reader<'a> {
    rest: &'a [u8],
    at: usize,
}

/// A sibling's fixed part, and where its content lies.
struct Framed {
    dot: Dot,
    write: u128,
    expiry: u64,
    tombstone: bool,
    content_type: std::ops::Range<usize>,
    value: std::ops::Range<usize>,
}

impl<'a> Reader<'a> {
    fn new(bytes: &'a [u8]) -> Result<Self, RecordError> {
        let rest = bytes
            .get(SHARED_LEN..)
            .ok_or(RecordError::Truncated { len: bytes.len() })?;
        Ok(Self {
            rest,
            at: SHARED_LEN,
        })
    }

    fn take(&mut self, len: usize) -> Result<&'a [u8], RecordError> {
        let (taken, rest) = self
            .rest
            .split_at_checked(len)
            .ok_or(RecordError::Malformed)?;
        self.rest = rest;
        self.at += len;
        Ok(taken)
    }

    fn counts(&mut self) -> Result<(u16, u16), RecordError> {
        let mut bytes = self.take(COUNTS_LEN)?;
        Ok((bytes.get_u16(), bytes.get_u16()))
    }

    fn dot(&mut self) -> Result<Dot, RecordError> {
        let mut bytes = self.take(DOT_LEN)?;
        Ok(Dot {
            node: NodeId(bytes.get_u64()),
            epoch: bytes.get_u64(),
            hlc: Hlc(bytes.get_u64()),
        })
    }

    fn sibling(&mut self) -> Result<Framed, RecordError> {
        let dot = self.dot()?;
        let mut bytes = self.take(SIBLING_LEN - DOT_LEN)?;
        let (write, expiry, flags) = (bytes.get_u128(), bytes.get_u64(), bytes.get_u8());
        let (type_len, value_len) = (usize::from(bytes.get_u16()), bytes.get_u32() as usize);
        let tombstone = flags == FLAG_TOMBSTONE;
        let is_bare = type_len == 0 && value_len == 0;
        if flags > FLAG_TOMBSTONE || (tombstone && !is_bare) {
            return Err(RecordError::Malformed);
        }
        if type_len > CONTENT_TYPE_MAX || value_len > VALUE_LEN_MAX {
            return Err(RecordError::Malformed);
        }
        let start = self.at;
        self.take(type_len)?;
        let middle = self.at;
        self.take(value_len)?;
        let (content_type, value) = (start..middle, middle..self.at);
        Ok(Framed {
            dot,
            write,
            expiry,
            tombstone,
            content_type,
            value,
        })
    }
}

/// Parses an encoded set, checks that the encoding is canonical, and passes each part to a callback.
fn walk(
    bytes: &[u8],
    mut on_seen: impl FnMut(Dot),
    mut on_sibling: impl FnMut(Framed),
) -> Result<(), RecordError> {
    let mut reader = Reader::new(stub::body(bytes))?;
    let (seen, siblings) = reader.counts()?;
    let context_start = reader.at;
    let mut last: Option<Dot> = None;
    let mut version: Option<Version> = None;
    for _ in 0..seen {
        let dot = reader.dot()?;
        if last.is_some_and(|last| (last.node, last.epoch) >= (dot.node, dot.epoch)) {
            return Err(RecordError::Malformed);
        }
        last = Some(dot);
        version = version.max(Some(Version {
            hlc: dot.hlc,
            node: dot.node,
        }));
        on_seen(dot);
    }
    let stated = crate::types::record::digest_of(bytes).map(|digest| digest.version);
    if version.is_none() || version != stated {
        return Err(RecordError::Malformed);
    }
    let context = &bytes[context_start..reader.at];
    let mut last: Option<Dot> = None;
    for _ in 0..siblings {
        let sibling = reader.sibling()?;
        if last.is_some_and(|last| last >= sibling.dot) || !is_covered(context, sibling.dot) {
            return Err(RecordError::Malformed);
        }
        last = Some(sibling.dot);
        on_sibling(sibling);
    }
    if reader.rest.is_empty() {
        Ok(())
    } else {
        Err(RecordError::Malformed)
    }
}

/// Whether an encoded context, whose order was checked, covers the dot.
fn is_covered(context: &[u8], dot: Dot) -> bool {
    let entry = |at: usize| {
        let mut bytes = &context[at * DOT_LEN..(at + 1) * DOT_LEN];
        (
            (NodeId(bytes.get_u64()), bytes.get_u64()),
            Hlc(bytes.get_u64()),
        )
    };
    let (mut low, mut high) = (0, context.len() / DOT_LEN);
    while low < high {
        let middle = usize::midpoint(low, high);
        let (name, highest) = entry(middle);
        match name.cmp(&(dot.node, dot.epoch)) {
            std::cmp::Ordering::Less => low = middle + 1,
            std::cmp::Ordering::Greater => high = middle,
            std::cmp::Ordering::Equal => return highest >= dot.hlc,
        }
    }
    false
}

fn decode(bytes: &Bytes) -> Result<Siblings, RecordError> {
    let mut set = Siblings::default();
    let (context, dots) = (&mut set.context, &mut set.dots);
    walk(
        bytes,
        |dot| context.insert(dot),
        |framed| {
            let content = (!framed.tombstone).then(|| Content {
                content_type: bytes.slice(framed.content_type),
                value: bytes.slice(framed.value),
            });
            let expiry = (framed.expiry > 0).then_some(framed.expiry);
            dots.insert(
                framed.dot,
                Sibling {
                    write: framed.write,
                    expiry,
                    content,
                },
            );
        },
    )?;
    Ok(set)
}

pub(crate) fn check(bytes: &[u8]) -> Result<(), RecordError> {
    walk(bytes, |_| {}, |_| {})
}

/// Whether a reader at `micros` since 1970 sees any of the siblings: of several dots of one write only
/// the greatest counts, as in [`Siblings::visible`].
pub(crate) fn is_visible(bytes: &Bytes, micros: u64) -> bool {
    decode(bytes).is_ok_and(|set| set.visible(micros).next().is_some())
}

/// Returns when the last value or stub of an encoded set expires: 0 if it has none, `None` if one never does.
pub(crate) fn last_expiry(bytes: &[u8]) -> Option<u64> {
    let mut last = Some(0);
    let on_sibling = |sibling: SiblingOutline| {
        if sibling.content_len.is_some() || sibling.is_stub() {
            last = last.zip(sibling.expiry).map(|(last, at)| at.max(last));
        }
    };
    outlines(bytes, on_sibling).ok()?;
    last
}

/// Whether an encoded set stores any value, expired or not.
pub(crate) fn has_content(bytes: &[u8]) -> bool {
    let mut found = false;
    outlines(bytes, |sibling| found |= sibling.content_len.is_some()).is_err() || found
}

/// A sibling's expiry, and the length of its content if it has any.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SiblingOutline {
    pub(crate) expiry: Option<u64>,
    pub(crate) content_len: Option<usize>,
}

impl SiblingOutline {
    pub(crate) fn is_stub(self) -> bool {
        self.content_len.is_none() && self.expiry.is_some()
    }
}

/// Passes the outline of each sibling of an encoded set to `visit`, without allocating.
pub(crate) fn outlines(
    bytes: &[u8],
    mut visit: impl FnMut(SiblingOutline),
) -> Result<(), RecordError> {
    let on_sibling = |it: Framed| {
        visit(SiblingOutline {
            expiry: (it.expiry > 0).then_some(it.expiry),
            content_len: (!it.tombstone).then_some(it.value.end - it.content_type.start),
        });
    };
    walk(bytes, |_| {}, on_sibling)
}

/// Merges two sets. If the result is one of them that keeps an earlier digest, it keeps that digest too.
pub(crate) fn merge(a: Record, b: Record) -> Result<Record, RecordError> {
    let mut merged = decode(a.as_bytes())?;
    merged.merge(decode(b.as_bytes())?);
    let merged = merged.to_record()?;
    let is_result = |set: &Record| {
        set.is_stub() && stub::body(set.as_bytes())[SHARED_LEN..] == merged.as_bytes()[SHARED_LEN..]
    };
    let kept = [a, b].into_iter().filter(is_result);
    Ok(kept.max_by_key(Record::digest).unwrap_or(merged))
}

#[cfg(test)]
mod tests;
