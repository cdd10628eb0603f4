//! Describes the leaves of a tree from its inner nodes, without reading them.

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_128;

use super::node::{Change, Item, weight};
use super::{Node, PageRef, Pages, Tree, put_bytes, put_number};

/// A leaf, with the changes that wait for it.
#[derive(Debug)]
pub(crate) struct Leaf {
    /// The lowest key that belongs to it.
    pub(crate) low: Bytes,
    pub(crate) count: u64,
    /// The keys of which some node still stores a removed or replaced value.
    pub(crate) obsolete: Vec<Bytes>,
    page: PageRef,
    waiting: Vec<Item>,
}

/// Consecutive leaves.
#[derive(Debug, Default)]
pub(crate) struct Leaves {
    pub(crate) found: Vec<Leaf>,
    /// The lower bound of the next leaf, if there is one.
    pub(crate) next: Option<Bytes>,
}

impl Leaf {
    /// Returns about the size of its page and its changes.
    pub(crate) fn bytes(&self) -> usize {
        self.page.bytes + weight(&self.waiting)
    }

    /// Returns a hash of its bound, its entries and `seed`. It stays the same while changes move between inner nodes.
    pub(crate) fn digest(&self, seed: &[u8]) -> u128 {
        let mut bytes = seed.to_vec();
        put_bytes(&mut bytes, &self.low);
        for number in [self.count, self.page.hash, self.page.bytes as u64] {
            put_number(&mut bytes, number);
        }
        let (children, items) = (Vec::new(), self.waiting.clone());
        Node { children, items }.encode(&mut bytes);
        xxh3_128(&bytes)
    }
}

/// What a node's ancestors say about it.
#[derive(Default)]
struct Inherited {
    low: Bytes,
    waiting: Vec<Item>,
    /// Their removals and replacements, in order. In `waiting`, some have cancelled out.
    obsolete: Vec<Item>,
}

struct Survey<'a> {
    pages: &'a mut dyn Pages,
    from: &'a [u8],
    /// The number of leaves that are still wanted.
    wanted: usize,
    leaves: Leaves,
}

impl Survey<'_> {
    /// Visits a node that is `height` levels above the leaves.
    fn visit(&mut self, node: &mut Node, height: u32, mut above: Inherited) {
        let own = node
            .items
            .iter()
            .filter(|it| !matches!(it.change, Change::Insert(_)));
        above.obsolete.extend(own.cloned());
        above.obsolete.sort_by(|a, b| a.key.cmp(&b.key));
        for at in node.child_of(self.from)..node.children.len() {
            let low = if at == 0 {
                &above.low
            } else {
                &node.children[at].low
            }
            .clone();
            if self.wanted == 0 {
                self.leaves.next.get_or_insert(low);
                return;
            }
            let waiting = node.waiting(&above.waiting, at);
            let obsolete = above.obsolete[node.part(&above.obsolete, at)].to_vec();
            if height == 1 {
                self.wanted -= 1;
                self.leaves.found.push(Leaf {
                    low,
                    count: node.child_count(&above.waiting, at),
                    obsolete: obsolete.into_iter().map(|item| item.key).collect(),
                    page: node.children[at].page,
                    waiting,
                });
            } else if let Some(child) = node.children[at]
                .load(self.pages)
                .filter(|it| !it.is_leaf())
            {
                self.visit(
                    child,
                    height - 1,
                    Inherited {
                        low,
                        waiting,
                        obsolete,
                    },
                );
            } else {
                // An estimate, so that a run asks for about as many pages as the next one needs.
                let leaves = (self.pages.sizes().children / 2).saturating_pow(height - 1);
                self.wanted = self.wanted.saturating_sub(leaves);
            }
        }
    }
}

impl Tree {
    /// Describes up to `wanted` leaves, from the one to which this key belongs. A tree without pages has none.
    pub(crate) fn leaves(&mut self, pages: &mut dyn Pages, from: &[u8], wanted: usize) -> Leaves {
        let Some(height @ 1..) = self.height(pages, from) else {
            return Leaves::default();
        };
        let mut survey = Survey {
            pages,
            from,
            wanted,
            leaves: Leaves::default(),
        };
        survey.visit(&mut self.root, height, Inherited::default());
        survey.leaves
    }

    fn height(&mut self, pages: &mut dyn Pages, key: &[u8]) -> Option<u32> {
        let (mut node, mut height) = (&mut self.root, 0);
        while !node.is_leaf() {
            let child = node.child_of(key);
            (node, height) = (node.children[child].load(pages)?, height + 1);
        }
        Some(height)
    }
}
