//! Keeps nodes within their sizes: passes changes down, and splits, merges and removes nodes.
//!
//! Invariants: all leaves have the same depth, no stored child is empty, and the parent of a changed node is changed.

use bytes::Bytes;

use super::node::{Child, Node, PageRef, below, delta, merge, weight};
use super::{PageSizes, Pages};

struct Balancer<'a> {
    pages: &'a mut dyn Pages,
    sizes: PageSizes,
    freed: &'a mut Vec<u64>,
}

pub(super) fn restore_root(root: &mut Node, pages: &mut dyn Pages, freed: &mut Vec<u64>) {
    let sizes = pages.sizes();
    let mut balancer = Balancer {
        pages,
        sizes,
        freed,
    };
    balancer.drain(root, sizes.root * 3 / 4);
    if let [only] = &mut root.children[..]
        && only.bytes() + weight(&root.items) <= sizes.root / 2
        && let Some(node) = only.load(balancer.pages)
    {
        let Node { children, items } = std::mem::take(node);
        balancer.freed.push(only.page.number);
        let items = merge(items, std::mem::take(&mut root.items));
        *root = Node { children, items };
    }
    while balancer.has_too_many_children(root) || root.is_leaf() && weight(&root.items) > sizes.root
    {
        let node = std::mem::take(root);
        root.children = balancer.split(Bytes::new(), PageRef::default(), node);
    }
}

/// See [`Tree::flush`](super::Tree::flush).
pub(super) fn flush(
    root: &mut Node,
    pages: &mut dyn Pages,
    freed: &mut Vec<u64>,
    key: &[u8],
    bound: Option<(&Bytes, &Bytes)>,
) {
    let sizes = pages.sizes();
    Balancer {
        pages,
        sizes,
        freed,
    }
    .flush(root, key, bound);
    restore_root(root, pages, freed);
}

impl Child {
    fn bytes(&self) -> usize {
        let of_node = |node: &Node| node.children_bytes() + weight(&node.items);
        self.node.as_deref().map_or(self.page.bytes, of_node)
    }
}

impl Balancer<'_> {
    fn has_too_many_children(&self, node: &Node) -> bool {
        let count = node.children.len();
        count > self.sizes.children || (count >= 4 && node.children_bytes() > self.sizes.page)
    }

    /// Passes changes down until the others have at most `bytes_max`. A node without entries passes all, and so frees
    /// its pages.
    fn drain(&mut self, node: &mut Node, bytes_max: usize) {
        while !node.is_leaf()
            && !node.items.is_empty()
            && (weight(&node.items) > bytes_max || node.count() == 0)
        {
            let fullest = (0..node.children.len())
                .max_by_key(|&at| weight(&node.items[node.part(&node.items, at)]));
            self.pass_down(node, fullest.expect("it has children"), |_, _| {});
        }
    }

    fn flush(&mut self, node: &mut Node, key: &[u8], bound: Option<(&Bytes, &Bytes)>) {
        if node.is_leaf() {
            return;
        }
        let at = node.child_of(key);
        if let Some((_, new)) = bound.filter(|(old, _)| node.children[at].low == old) {
            node.children[at].low = new.clone();
        }
        self.pass_down(node, at, |this, below| this.flush(below, key, bound));
    }

    /// Passes a child its changes, and calls `then` on it before it is brought within its size.
    fn pass_down(&mut self, node: &mut Node, at: usize, then: impl FnOnce(&mut Self, &mut Node)) {
        let moved: Vec<_> = node.items.drain(node.part(&node.items, at)).collect();
        let child = &mut node.children[at];
        child.count = child.count.saturating_add_signed(delta(&moved));
        if let Some(below) = child.load(self.pages) {
            below.items = merge(std::mem::take(&mut below.items), moved);
            then(self, below);
            self.drain(below, self.sizes.page * 3 / 4);
            self.rebuild_child(node, at);
        }
    }

    /// Replaces a changed child by none, by one that includes a sibling, or by several.
    fn rebuild_child(&mut self, parent: &mut Node, mut at: usize) {
        let sibling = self.sibling_to_merge(parent, at);
        at = sibling.map_or(at, |sibling| sibling.min(at));
        let first = parent.children.remove(at);
        let mut node = *first.node.expect("it was loaded");
        if sibling.is_some() {
            let second = parent.children.remove(at);
            let mut rest = *second.node.expect("it was loaded");
            if let Some(child) = rest.children.first_mut() {
                child.low = second.low;
            }
            node.children.append(&mut rest.children);
            node.items.append(&mut rest.items);
            self.freed.push(second.page.number);
        }
        let pieces = self.split(first.low, first.page, node);
        parent.children.splice(at..at, pieces);
    }

    /// Returns the position of a loaded sibling, if the child has become small.
    fn sibling_to_merge(&mut self, parent: &mut Node, at: usize) -> Option<usize> {
        let other = if at == 0 { 1 } else { at - 1 };
        let (child, sibling) = (&parent.children[at], parent.children.get(other)?);
        let node = child.node.as_deref().filter(|node| node.count() > 0)?;
        let is_small = if node.is_leaf() {
            child.bytes() < self.sizes.page / 4
                && child.bytes() + sibling.bytes() <= self.sizes.page
        } else {
            node.children.len() <= self.sizes.children / 4
        };
        let is_leaf = node.is_leaf();
        let sibling = is_small.then(|| parent.children[other].load(self.pages))??;
        (sibling.is_leaf() == is_leaf).then_some(other)
    }

    /// Returns the children that hold a node's entries. The first one keeps its page.
    fn split(&mut self, low: Bytes, page: PageRef, mut node: Node) -> Vec<Child> {
        if let Some((middle, upper)) = self.split_off(&mut node) {
            let mut pieces = self.split(low, page, node);
            pieces.append(&mut self.split(middle, PageRef::default(), upper));
            return pieces;
        }
        self.drain(&mut node, self.sizes.page * 3 / 4);
        let count = node.count();
        if count == 0 {
            self.freed.push(page.number);
            return Vec::new();
        }
        vec![Child {
            low,
            count,
            page,
            node: Some(Box::new(node)),
            encoded: None,
            is_dirty: true,
        }]
    }

    /// Removes the upper half of a node that is too large, and returns it with its lowest key.
    fn split_off(&self, node: &mut Node) -> Option<(Bytes, Node)> {
        if self.has_too_many_children(node) {
            let children = node.children.split_off(node.children.len() / 2);
            let low = children[0].low.clone();
            let items = node.items.split_off(below(&node.items, &low));
            return Some((low, Node { children, items }));
        }
        let total = weight(&node.items);
        if !node.is_leaf() || total <= self.sizes.page || node.items.len() < 2 {
            return None;
        }
        let mut sum = 0;
        let lower = node.items.iter().take_while(|item| {
            sum += item.weight();
            sum <= total / 2
        });
        let at = lower.count().max(1);
        // The shortest key that separates the halves.
        let (last, first) = (&node.items[at - 1].key, &node.items[at].key);
        let common = last.iter().zip(first).take_while(|(a, b)| a == b).count();
        let low = first.slice(..=common);
        let (children, items) = (Vec::new(), node.items.split_off(at));
        Some((low, Node { children, items }))
    }
}
