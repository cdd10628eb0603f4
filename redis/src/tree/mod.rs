//! An ordered map with counts, whose root is in a collection's head and whose other nodes are pages.
//!
//! Each inner node buffers changes, and passes a batch to one child when it is full. So most writes change only the root.
//! Source: Bender et al., "An Introduction to Bε-trees and Write-Optimization" (2015).
//!
//! A page that is not at hand counts as empty. The results are then wrong, and the caller discards them. Going on finds
//! the other pages that the next run needs.

mod balance;
mod leaves;
mod node;
#[cfg(test)]
mod tests;

use std::ops::Range;

use bytes::Bytes;

pub(crate) use self::leaves::{Leaf, Leaves};
use self::node::{Change, Child, Item, Search, below, delta, merge};
pub(crate) use self::node::{Node, PageRef, put_bytes, put_number, take_bytes, take_number};

/// After this many lookups in encoded pages, a run is likely to make enough further ones to pay for decoding them.
const SEARCHES_MAX: u8 = 2;
/// A leaf stays encoded for this many further lookups. A command with many members reads most leaves, and small entries
/// take several times their size once they are decoded.
const LEAF_SEARCHES_MAX: u8 = 16;

/// The sizes at which nodes split. Trees that were built with other sizes stay valid.
#[derive(Clone, Copy, Debug)]
pub struct PageSizes {
    /// In bytes.
    page: usize,
    root: usize,
    children: usize,
}

impl PageSizes {
    /// Keeps every entry in the root.
    pub(crate) const UNLIMITED: Self = Self::new(usize::MAX / 4);

    /// Returns the sizes for pages of about this many bytes.
    pub const fn new(page: usize) -> Self {
        Self {
            page,
            root: page / 4,
            children: if page < 1 << 10 { 4 } else { 16 },
        }
    }
}

/// The storage of one tree's pages.
pub(crate) trait Pages {
    fn sizes(&self) -> PageSizes;
    /// Returns `None` if this version of the page is not at hand.
    fn read(&mut self, page: PageRef) -> Option<Bytes>;
    /// Reports that a page which was read cannot be decoded.
    fn on_malformed(&mut self);
    /// Stores a page, under a new number if `number` is 0.
    fn write(&mut self, number: u64, bytes: Bytes) -> PageRef;
    fn delete(&mut self, number: u64);
}

/// A key and its value.
pub(crate) type Entry = (Bytes, Bytes);

#[derive(Debug, Default)]
pub(crate) struct Tree {
    root: Node,
    /// The pages to delete.
    freed: Vec<u64>,
    /// The number of lookups that have searched encoded pages.
    searches: u8,
}

/// Finds a key's value in the subtree of a page, without decoding any. It stops at a page with a large element, which would
/// count twice against the run's limit on data if it were decoded later.
fn search(pages: &mut dyn Pages, mut page: PageRef, key: &[u8]) -> Search {
    while page.bytes <= 2 * pages.sizes().page {
        match pages.read(page).map(|bytes| Node::search(&bytes, key)) {
            None => return Search::Done(None),
            Some(Some(Search::Below(next))) => page = next,
            Some(Some(done)) => return done,
            Some(None) => break,
        }
    }
    Search::Below(page)
}

impl Child {
    fn read(&mut self, pages: &mut dyn Pages) -> Option<&mut (Bytes, u8)> {
        if self.encoded.is_none() {
            self.encoded = Some((pages.read(self.page)?, 0));
        }
        self.encoded.as_mut()
    }

    fn load(&mut self, pages: &mut dyn Pages) -> Option<&mut Node> {
        if self.node.is_none() {
            self.node = Node::decode(&self.read(pages)?.0).map(Box::new);
            if self.node.is_none() {
                pages.on_malformed();
            }
        }
        self.node.as_deref_mut()
    }
}

impl Node {
    /// Returns the number of a child's entries, with the changes in this node and those `above` it.
    fn child_count(&self, above: &[Item], child: usize) -> u64 {
        let waiting = |items: &[Item]| delta(&items[self.part(items, child)]);
        (self.children[child].count).saturating_add_signed(waiting(&self.items) + waiting(above))
    }

    /// Returns the changes that wait for a child.
    fn waiting(&self, above: &[Item], child: usize) -> Vec<Item> {
        let own = self.items[self.part(&self.items, child)].to_vec();
        merge(own, above[self.part(above, child)].iter().cloned())
    }

    fn collect(
        &mut self,
        pages: &mut dyn Pages,
        above: Vec<Item>,
        mut ranks: Range<u64>,
        out: &mut Vec<Entry>,
    ) {
        if self.is_leaf() {
            let merged = (!above.is_empty()).then(|| merge(self.items.clone(), above));
            let items = merged.as_ref().unwrap_or(&self.items).iter();
            let wanted = items.take(ranks.end as usize).skip(ranks.start as usize);
            return out.extend(
                wanted.filter_map(|it| Some((it.key.clone(), it.change.value()?.clone()))),
            );
        }
        for child in 0..self.children.len() {
            let count = self.child_count(&above, child);
            let inside = ranks.start..ranks.end.min(count);
            if !inside.is_empty() {
                let waiting = self.waiting(&above, child);
                if let Some(node) = self.children[child].load(pages) {
                    node.collect(pages, waiting, inside, out);
                }
            }
            if ranks.end <= count {
                return;
            }
            ranks = ranks.start.saturating_sub(count)..ranks.end - count;
        }
    }

    fn write_children(&mut self, pages: &mut dyn Pages) {
        assert!(self.is_sorted(), "a written node can be decoded");
        // It is ignored, and may be part of a removed key.
        if let Some(first) = self.children.first_mut() {
            first.low.clear();
        }
        for child in self.children.iter_mut().filter(|child| child.is_dirty) {
            let node = child.node.as_mut().expect("a changed child is loaded");
            assert_eq!(
                child.count,
                node.count(),
                "a parent counts its child's entries"
            );
            assert!(child.count > 0, "no stored child is empty");
            node.write_children(pages);
            let mut bytes = Vec::new();
            node.encode(&mut bytes);
            child.page = pages.write(child.page.number, bytes.into_boxed_slice().into());
            child.is_dirty = false;
        }
    }
}

impl Tree {
    pub(crate) fn new(root: Node) -> Self {
        Self {
            root,
            ..Self::default()
        }
    }

    pub(crate) fn len(&self) -> u64 {
        self.root.count()
    }

    pub(crate) fn has_pages(&self) -> bool {
        !self.root.is_leaf()
    }

    pub(crate) fn get(&mut self, pages: &mut dyn Pages, key: &[u8]) -> Option<Bytes> {
        let mut node = &mut self.root;
        loop {
            if let Ok(at) = node.items.binary_search_by(|item| (*item.key).cmp(key)) {
                return node.items[at].change.value().cloned();
            }
            if node.is_leaf() {
                return None;
            }
            let child = node.child_of(key);
            let child = &mut node.children[child];
            if child.node.is_none() && self.searches < SEARCHES_MAX {
                self.searches += 1;
                if let Search::Done(value) = search(pages, child.page, key) {
                    return value;
                }
            }
            if child.node.is_none()
                && let (bytes, searches @ ..LEAF_SEARCHES_MAX) = child.read(pages)?
                && Node::is_encoded_leaf(bytes)
                && let Some(Search::Done(value)) = Node::search(bytes, key)
            {
                *searches += 1;
                return value;
            }
            node = child.load(pages)?;
        }
    }

    /// Returns the number of entries with lower keys.
    pub(crate) fn rank(&mut self, pages: &mut dyn Pages, key: &[u8]) -> u64 {
        let (mut next, mut rank) = (Some(&mut self.root), 0_i128);
        while let Some(node) = next.take() {
            rank += i128::from(delta(&node.items[..below(&node.items, key)]));
            if !node.is_leaf() {
                let child = node.child_of(key);
                let lower = node.children[..child].iter();
                rank += lower.map(|it| i128::from(it.count)).sum::<i128>();
                next = node.children[child].load(pages);
            }
        }
        rank.clamp(0, self.len().into()) as u64
    }

    /// Returns the entries with these ranks.
    pub(crate) fn range(&mut self, pages: &mut dyn Pages, ranks: Range<u64>) -> Vec<Entry> {
        let mut entries = Vec::new();
        self.root.collect(pages, Vec::new(), ranks, &mut entries);
        entries
    }

    /// Sets or removes an entry. `old_len` is the length of its value, or `None` if it has none.
    pub(crate) fn change(
        &mut self,
        pages: &mut dyn Pages,
        key: Bytes,
        old_len: Option<usize>,
        value: Option<Bytes>,
    ) {
        let change = match (old_len, value) {
            (None, None) => return,
            (None, Some(value)) => Change::Insert(value),
            (Some(_), Some(value)) => Change::Replace(value),
            (Some(len), None) => Change::Remove((len / 16) as u32),
        };
        let items = &mut self.root.items;
        match items.binary_search_by(|item| item.key.cmp(&key)) {
            Err(at) => items.insert(at, Item { key, change }),
            Ok(at) => match items[at].change.then(change) {
                Some(change) => items[at].change = change,
                None => drop(items.remove(at)),
            },
        }
        balance::restore_root(&mut self.root, pages, &mut self.freed);
    }

    /// Passes the changes of a key down to its leaf, so that no node keeps an older value of it.
    ///
    /// `bound` is the leaf's lower bound and a higher one to replace it. No entry or change may lie between the two.
    pub(crate) fn flush(
        &mut self,
        pages: &mut dyn Pages,
        key: &[u8],
        bound: Option<(&Bytes, &Bytes)>,
    ) {
        balance::flush(&mut self.root, pages, &mut self.freed, key, bound);
    }

    /// Removes and returns the numbers of the pages to delete.
    pub(crate) fn take_freed(&mut self) -> Vec<u64> {
        self.freed.drain(..).filter(|number| *number > 0).collect()
    }

    /// Writes the changed pages, and returns the root to store with them.
    pub(crate) fn write(&mut self, pages: &mut dyn Pages) -> &Node {
        self.root.write_children(pages);
        for number in self.take_freed() {
            pages.delete(number);
        }
        &self.root
    }
}
