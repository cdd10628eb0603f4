//! A collection while a command uses it.

use std::ops::Range;

use bytes::Bytes;
use torc_protocol::io::program::{Draft, KeyUse, Need, PageRead};
use xxhash_rust::xxh3::xxh3_64;

use super::{Db, Stop};
use crate::collection::{Collection, Counters, Kind, Paging, anchor_key, encode_head, page_key};
use crate::commands::stream::records::RecordCounts;
use crate::tree::{Entry, Leaves, Node, PageRef, Pages, Tree};
use crate::{Error, PageSizes};

/// The memory of an entry that was read, and of its part in a reply, besides its key and value.
const ENTRY_BYTES: usize = 64;
/// A value may always grow to this length without counting as growth, so that counters work in a full bucket.
pub(super) const NUMBER_BYTES: usize = 32;
/// The number of entries in the first step of a search. It doubles with each step.
const SEARCH_STEP: u64 = 32;
/// A run that has read this many ranges of a collection is likely to read more.
const READ_AHEAD_AFTER: u64 = 16;
/// It then asks for up to this many times as many entries, if it is far from its limit on data.
const READ_AHEAD_FACTOR: usize = 32;
/// A command that leaves a collection without pages deletes up to this many itself. The collector deletes more.
const OWN_DELETES_MAX: usize = 64;

/// An absent key is an empty collection. When this is dropped, the key is created or deleted as needed.
pub(crate) struct Open<'o, 'a> {
    pub(crate) db: &'o mut Db<'a>,
    key: Bytes,
    collection: Collection,
}

struct Pager<'o, 'a> {
    db: &'o mut Db<'a>,
    paging: &'o mut Paging,
    owner: &'o Bytes,
}

/// Returns where the cache keeps a page of a run that may be repeated, which would need the earlier version again.
fn tentative_key(key: &[u8]) -> Bytes {
    [key, b"?"].concat().into()
}

impl Pages for Pager<'_, '_> {
    fn sizes(&self) -> PageSizes {
        self.db.context.sizes
    }

    fn read(&mut self, page: PageRef) -> Option<Bytes> {
        let (host, key) = (
            self.db.context.host,
            page_key(self.paging.generation, page.number),
        );
        if !self.db.charge(page.bytes) {
            return None;
        }
        let tentative = || host.cached_page(&tentative_key(&key), page.hash);
        let bytes = match host.cached_page(&key, page.hash).or_else(tentative) {
            Some(bytes) => Some(bytes),
            None => match self.db.draft.page(&key) {
                PageRead::Pending => return None,
                PageRead::Done(bytes) => bytes
                    .filter(|bytes| xxh3_64(bytes) == page.hash)
                    .inspect(|bytes| host.cache_page(key, page.hash, bytes)),
            },
        };
        if bytes.is_none() {
            self.on_malformed();
        }
        bytes
    }

    fn on_malformed(&mut self) {
        self.db.stop(Stop::Stale(self.owner.clone()));
    }

    fn write(&mut self, mut number: u64, bytes: Bytes) -> PageRef {
        let (db, paging) = (&mut *self.db, &mut *self.paging);
        if paging.last_page == 0 {
            db.generations += 1;
            paging.generation = db.context.random.wrapping_add(db.generations);
            let anchor = anchor_key(paging.generation);
            db.draft.put_page(&anchor, Some(self.owner.clone()));
        }
        if number == 0 {
            paging.last_page += 1;
            number = paging.last_page;
        }
        let (key, hash) = (page_key(paging.generation, number), xxh3_64(&bytes));
        db.charge(bytes.len());
        db.draft.put_page(&key, Some(bytes.clone()));
        if !db.draft.is_incomplete() {
            db.context.host.cache_page(key, hash, &bytes);
        } else if db.draft.is_valid_if_absent() {
            db.context
                .host
                .cache_page(tentative_key(&key), hash, &bytes);
        }
        PageRef {
            number,
            hash,
            bytes: bytes.len(),
        }
    }

    fn delete(&mut self, number: u64) {
        let key = page_key(self.paging.generation, number);
        self.db.draft.put_page(&key, None);
    }
}

fn write_head(draft: &mut Draft, key: &Bytes, collection: &Collection, root: &Node) {
    draft.put_head(key, encode_head(collection, root));
}

impl<'a> Db<'a> {
    /// Opens a collection whose key the program has declared.
    pub(crate) fn open(&mut self, key: &Bytes, kind: Kind) -> Result<Open<'_, 'a>, Error> {
        let (need, writes) = (Need::Value, false);
        if !key.is_empty() && !self.has_stopped() {
            self.draft.require(key, KeyUse { need, writes });
        }
        let collection = match self.draft.get(key) {
            None => Collection::new(kind),
            Some(entry) if Kind::of(entry) != Some(kind) => return Err(Error::WRONG_TYPE),
            Some(entry) => {
                let collection = self.open.remove(key);
                let collection = collection.or_else(|| Collection::decode(&entry.value));
                collection.ok_or(Error::fixed("ERR the collection is damaged"))?
            }
        };
        Ok(Open {
            db: self,
            key: key.clone(),
            collection,
        })
    }

    /// Deletes a key of any type, and opens it as an empty collection.
    pub(crate) fn replace(&mut self, key: &Bytes, kind: Kind) -> Result<Open<'_, 'a>, Error> {
        self.delete(key);
        self.open(key, kind)
    }

    /// Ends the generation of a collection that no longer has pages.
    fn end_unused_generation(&mut self, collection: &mut Collection) {
        if collection.paging.last_page == 0 || collection.tree.has_pages() {
            return;
        }
        let generation = std::mem::take(&mut collection.paging).generation;
        let freed = collection.tree.take_freed();
        if freed.len() <= OWN_DELETES_MAX {
            let pages = freed.into_iter().map(|number| page_key(generation, number));
            for key in pages.chain([anchor_key(generation)]) {
                self.draft.put_page(&key, None);
            }
        }
    }

    pub(super) fn write_back(&mut self, key: &Bytes, mut collection: Collection) {
        if collection.is_dirty {
            self.end_unused_generation(&mut collection);
            let mut tree = std::mem::take(&mut collection.tree);
            let root = tree.write(&mut Pager {
                db: self,
                paging: &mut collection.paging,
                owner: key,
            });
            write_head(self.draft, key, &collection, root);
        }
    }
}

impl Drop for Open<'_, '_> {
    fn drop(&mut self) {
        let (db, kind) = (&mut *self.db, self.collection.kind);
        let mut collection = std::mem::replace(&mut self.collection, Collection::new(kind));
        if collection.is_dirty && !db.has_stopped() {
            if kind != Kind::Stream && collection.tree.len() == 0 {
                db.end_unused_generation(&mut collection);
                db.draft.delete(&self.key);
            } else if db.get(&self.key).is_none() {
                // This gives the key its type. The real head follows at the end of the run.
                write_head(db.draft, &self.key, &collection, &Node::default());
            }
        }
        if db.get(&self.key).is_some() {
            db.open.insert(self.key.clone(), collection);
        }
    }
}

impl Open<'_, '_> {
    fn with_tree<T>(&mut self, function: impl FnOnce(&mut Tree, &mut dyn Pages) -> T) -> T {
        let mut pager = Pager {
            db: self.db,
            paging: &mut self.collection.paging,
            owner: &self.key,
        };
        function(&mut self.collection.tree, &mut pager)
    }

    pub(crate) fn kind(&self) -> Kind {
        self.collection.kind
    }

    pub(crate) fn exists(&self) -> bool {
        self.db.get(&self.key).is_some()
    }

    pub(crate) fn has_pages(&self) -> bool {
        self.collection.tree.has_pages()
    }

    /// Returns the number of entries in its tree.
    pub(crate) fn tree_len(&self) -> u64 {
        self.collection.tree.len()
    }

    /// Returns the number of items in its document. In the tree, they are followed by the index of a sorted set or of a
    /// stream's pending entries.
    pub(crate) fn item_count(&self) -> u64 {
        match self.kind() {
            Kind::Zset => self.tree_len() / 2,
            _ => self.tree_len().saturating_sub(self.record_counts().index),
        }
    }

    /// Returns the number of its fields, members, elements or stream entries.
    pub(crate) fn len(&self) -> u64 {
        self.item_count().saturating_sub(self.record_counts().items)
    }

    pub(crate) fn record_counts(&self) -> RecordCounts {
        self.collection.records
    }

    pub(crate) fn counters(&self) -> Counters {
        self.collection.counters
    }

    pub(crate) fn set_counters(&mut self, counters: Counters) {
        (self.collection.counters, self.collection.is_dirty) = (counters, true);
    }

    pub(crate) fn get(&mut self, key: &[u8]) -> Option<Bytes> {
        self.db.charge(ENTRY_BYTES);
        self.with_tree(|tree, pages| tree.get(pages, key))
    }

    /// Returns the number of entries with lower keys.
    pub(crate) fn rank(&mut self, key: &[u8]) -> u64 {
        self.with_tree(|tree, pages| tree.rank(pages, key))
    }

    /// Returns the entries with these ranks. In a run whose result is discarded, some may be missing.
    pub(crate) fn range(&mut self, ranks: Range<u64>) -> Vec<Entry> {
        let end = ranks.end.min(self.collection.tree.len());
        let count = usize::try_from(end.saturating_sub(ranks.start)).unwrap_or(usize::MAX);
        if count == 0 || !self.db.charge(count.saturating_mul(ENTRY_BYTES)) {
            return Vec::new();
        }
        let entries = self.with_tree(|tree, pages| tree.range(pages, ranks.clone()));
        if entries.len() < count {
            self.read_ahead(ranks.start..end);
        } else if self.has_pages() {
            *self.db.ranges_read.entry(self.key.clone()).or_default() += 1;
        }
        entries
    }

    /// Asks for the pages around a range that has lacked one. A loop that pops until it finds nothing ends at a missing
    /// page, and would otherwise need a run for each.
    fn read_ahead(&mut self, ranks: Range<u64>) {
        if let Some(count @ READ_AHEAD_AFTER..) = self.db.ranges_read.remove(&self.key) {
            let spare = self.db.context.limits.data_bytes / self.db.effects.data_bytes.max(1);
            let count = count * (spare / 8).clamp(1, READ_AHEAD_FACTOR) as u64;
            let around = ranks.start.saturating_sub(count)..ranks.end + count;
            self.with_tree(|tree, pages| tree.range(pages, around));
        }
    }

    pub(crate) fn at(&mut self, rank: u64) -> Option<Entry> {
        self.range(rank..rank.saturating_add(1)).pop()
    }

    /// Passes the entries with these ranks to `visit`, with their ranks, until it returns false.
    pub(crate) fn search(
        &mut self,
        ranks: Range<u64>,
        is_reverse: bool,
        visit: impl FnMut(u64, Entry) -> bool,
    ) {
        self.search_in_steps(SEARCH_STEP, ranks, is_reverse, visit);
    }

    /// Like [`Self::search`], with this many entries in the first step.
    pub(crate) fn search_in_steps(
        &mut self,
        mut step: u64,
        mut ranks: Range<u64>,
        is_reverse: bool,
        mut visit: impl FnMut(u64, Entry) -> bool,
    ) {
        while !ranks.is_empty() && !self.db.has_stopped() {
            let count = step.min(ranks.end - ranks.start);
            let start = if is_reverse {
                ranks.end -= count;
                ranks.end
            } else {
                ranks.start += count;
                ranks.start - count
            };
            let mut entries: Vec<_> = (start..).zip(self.range(start..start + count)).collect();
            // Without a page, there is no telling how far the search would go.
            let is_complete = entries.len() as u64 == count;
            if is_reverse {
                entries.reverse();
            }
            if !entries.into_iter().all(|(rank, it)| visit(rank, it)) || !is_complete {
                return;
            }
            step *= 2;
        }
    }

    /// Sets or removes an entry whose value is `old`.
    pub(crate) fn change(&mut self, key: Bytes, old: Option<&Bytes>, new: Option<Bytes>) {
        if self.db.has_stopped() {
            return;
        }
        let (old_len, new_len) = (old.map(Bytes::len), new.as_ref().map(Bytes::len));
        let size = |len: Option<usize>| {
            let bytes = len.map_or(0, |len| key.len() + len.max(NUMBER_BYTES));
            i64::try_from(bytes).unwrap_or(0)
        };
        self.db.has_removed |= new.is_none();
        self.db.effects.growth += size(new_len) - size(old_len);
        self.db.charge(ENTRY_BYTES);
        self.collection.is_dirty = true;
        if self.kind() == Kind::Stream {
            let delta = i64::from(new.is_some()) - i64::from(old.is_some());
            self.collection.records.add(&key, delta);
        }
        self.with_tree(|tree, pages| tree.change(pages, key, old_len, new));
    }

    /// Like [`Self::change`], but a full bucket and a full disk accept it as they do a removal.
    pub(crate) fn change_without_growth(
        &mut self,
        key: Bytes,
        old: Option<&Bytes>,
        new: Option<Bytes>,
    ) {
        let growth = self.db.effects.growth;
        self.change(key, old, new);
        (self.db.effects.growth, self.db.has_removed) = (growth, true);
    }

    /// Adds an entry that does not exist.
    pub(crate) fn insert(&mut self, key: Bytes, value: Bytes) {
        self.change(key, None, Some(value));
    }

    /// Removes an entry that was just read.
    pub(crate) fn remove(&mut self, (key, value): &Entry) {
        self.change(key.clone(), Some(value), None);
    }

    /// Removes all entries at once. The key keeps its expiry if others are added.
    pub(crate) fn clear(&mut self) {
        let collection = &mut self.collection;
        (collection.tree, collection.paging) = (Tree::default(), Paging::default());
        collection.records = RecordCounts::default();
        (collection.is_dirty, self.db.has_removed) = (true, true);
    }

    /// Describes up to `count` leaves, from the one to which this key belongs.
    pub(crate) fn leaves(&mut self, from: &[u8], count: usize) -> Leaves {
        self.with_tree(|tree, pages| tree.leaves(pages, from, count))
    }

    /// See [`Tree::flush`].
    pub(crate) fn flush(&mut self, key: &[u8], bound: Option<(&Bytes, &Bytes)>) {
        (self.collection.is_dirty, self.db.has_removed) = (true, true);
        self.with_tree(|tree, pages| tree.flush(pages, key, bound));
    }

    /// Removes the entries outside these ranks from a list or a stream. Its cost follows the smaller part.
    pub(crate) fn keep(&mut self, ranks: Range<u64>) {
        let (len, kept) = (self.tree_len(), ranks.end.saturating_sub(ranks.start));
        if kept < len / 2 {
            let (entries, growth) = (self.range(ranks), self.db.effects.growth);
            self.clear();
            for (key, value) in entries {
                self.insert(key, value);
            }
            self.db.effects.growth = growth;
        } else {
            for entry in [self.range(0..ranks.start), self.range(ranks.end..len)].concat() {
                self.remove(&entry);
            }
        }
    }
}
