//! The Merkle tree of one bucket partition, which replicas compare instead of their keys.
//!
//! A leaf covers an equal share of the partition's tokens and holds the wrapping sum of a keyed 128-bit
//! hash of each (key, version, value hash) in it. A node's sum is the sum of its children's, so that two
//! trees of different depth can be compared at every depth that both have.
//!
//! Invariants: sums do not depend on key order, and a clean leaf's sum matches the stored data. The
//! hash is keyed with the cluster's secret, so that clients cannot craft keys whose hashes cancel
//! out (Wagner, "A Generalized Birthday Problem", 2002, breaks unkeyed sums). Source: Merkle
//! (1987); Dynamo (2007), section 4.7; sums after Bellare and Micciancio, "AdHash" (1997).

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use torc_ring::{PartitionId, Secret, Token};

use crate::types::version::Digest;

const KEY_PURPOSE: &str = "torc hash tree 2026 v1";

/// Maximum depth: 4,096 leaves.
pub const DEPTH_MAX: u8 = 12;
/// Target number of keys per leaf.
const LEAF_KEYS: u64 = 64;
/// A tree is rebuilt with more leaves once they exceed the target by this factor.
const LEAF_KEYS_GROWTH: u64 = 4;

/// Format of a stored tree.
const FORMAT: u8 = 1;
/// Bytes of a stored tree before its leaves, and of a leaf.
const HEAD_LEN: usize = 2;
const LEAF_LEN: usize = 21;

/// The key for leaf hashes. Derived once per config from its secret.
#[derive(Clone)]
pub struct TreeKey([u8; 32]);

impl std::fmt::Debug for TreeKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TreeKey(..)")
    }
}

impl TreeKey {
    /// Derives the key from the cluster's secret.
    #[must_use]
    pub fn new(secret: &Secret) -> Self {
        Self(blake3::derive_key(KEY_PURPOSE, &secret.0))
    }

    /// Returns one key's contribution to its leaf's sum.
    #[must_use]
    pub fn hash(&self, key: &[u8], digest: &Digest) -> u128 {
        let mut fixed = [0; 24];
        fixed[..8].copy_from_slice(&digest.version.hlc.0.to_be_bytes());
        fixed[8..16].copy_from_slice(&digest.version.node.0.to_be_bytes());
        fixed[16..].copy_from_slice(&digest.hash.to_be_bytes());
        let mut hasher = blake3::Hasher::new_keyed(&self.0);
        hasher.update(&fixed);
        hasher.update(key);
        let mut word = [0; 16];
        word.copy_from_slice(&hasher.finalize().as_bytes()[..16]);
        u128::from_be_bytes(word)
    }
}

/// The token range that a tree covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    /// The partition.
    pub partition: PartitionId,
    /// Number of partitions as a power of two.
    pub bits: u8,
}

impl Span {
    /// The leaf of a tree of that depth in which the token lies.
    #[must_use]
    pub fn leaf(self, token: Token, depth: u8) -> usize {
        if depth == 0 {
            return 0;
        }
        let within = token.0.checked_shl(u32::from(self.bits)).unwrap_or(0);
        (within >> (64 - u32::from(depth))) as usize
    }

    /// First and last token (inclusive) of the leaves `first..=last` of a tree of that depth.
    #[must_use]
    pub fn tokens(self, depth: u8, first: usize, last: usize) -> (Token, Token) {
        let start = self.partition.first_token(self.bits).0;
        let shift = 64 - u32::from(self.bits) - u32::from(depth);
        let low = start + ((first as u64).checked_shl(shift).unwrap_or(0));
        let high = start + ((last as u64).checked_shl(shift).unwrap_or(0));
        let width = 1_u64.checked_shl(shift).unwrap_or(0).wrapping_sub(1);
        (Token(low), Token(high | width))
    }
}

/// Sums, key counts and dirty flags per leaf. A tree starts with many leaves while its size is
/// unknown. Most turn out to be empty, and those cost no memory or time.
#[derive(Clone, Debug)]
pub struct Tree {
    depth: u8,
    rows: Vec<Row>,
    flags: Vec<Flags>,
}

/// Up to 64 leaves. Both lists stay unallocated until one of the leaves holds a key.
#[derive(Clone, Debug, Default)]
struct Row {
    sums: Vec<u128>,
    keys: Vec<u32>,
}

/// Flags for 64 leaves, one bit per leaf.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Flags {
    /// The sum may be out of date.
    dirty: u64,
    /// Written since its current scan began.
    touched: u64,
    /// Scanned at least once; otherwise the sum is meaningless.
    read: u64,
    /// It started empty, and only [`Tree::count`] has changed it since.
    counted: u64,
}

/// Returns the index and bit mask of each word that covers the leaves `first..end`.
fn words(first: usize, end: usize) -> impl Iterator<Item = (usize, u64)> {
    (first / 64..end.div_ceil(64)).map(move |word| {
        let low = first.saturating_sub(word * 64);
        let high = (end - word * 64).min(64);
        (word, (u64::MAX << low) & (u64::MAX >> (64 - high)))
    })
}

/// The part of that word's leaves that lies in `first..end`.
fn part(word: usize, first: usize, end: usize) -> Range<usize> {
    first.saturating_sub(word * 64)..(end - word * 64).min(64)
}

impl Tree {
    fn new(depth: u8, all: Flags) -> Self {
        let leaves = 1_usize << depth;
        let mut flags = vec![Flags::default(); leaves.div_ceil(64)];
        for (word, bits) in words(0, leaves) {
            flags[word] = Flags {
                dirty: all.dirty & bits,
                touched: all.touched & bits,
                read: all.read & bits,
                counted: all.counted & bits,
            };
        }
        Self {
            depth,
            rows: vec![Row::default(); flags.len()],
            flags,
        }
    }

    /// Returns a tree in which no leaf has been scanned.
    #[must_use]
    pub fn unknown(depth: u8) -> Self {
        let dirty = Flags {
            dirty: u64::MAX,
            ..Flags::default()
        };
        Self::new(depth.min(DEPTH_MAX), dirty)
    }

    /// The tree of a partition that is known to be empty.
    #[must_use]
    pub fn empty() -> Self {
        let read = Flags {
            read: u64::MAX,
            ..Flags::default()
        };
        Self::new(0, read)
    }

    /// The tree of a partition that is known to be empty and is about to be filled: see [`Tree::count`].
    #[must_use]
    pub fn blank(depth: u8) -> Self {
        let blank = Flags {
            read: u64::MAX,
            counted: u64::MAX,
            ..Flags::default()
        };
        Self::new(depth.min(DEPTH_MAX), blank)
    }

    /// Adds the hash of a new key's record to a leaf. This avoids a scan as long as the leaf gets
    /// no other writes; otherwise it becomes dirty.
    pub fn count(&mut self, at: usize, hash: u128) {
        if at < self.leaves() && self.flags[at / 64].counted & (1 << (at % 64)) != 0 {
            let (sum, keys) = self.leaf_mut(at);
            *sum = sum.wrapping_add(hash);
            *keys = keys.saturating_add(1);
        } else {
            self.mark(at);
        }
    }

    /// Makes every later write mark its leaf dirty.
    pub fn stop_counting(&mut self) {
        for flags in &mut self.flags {
            flags.counted = 0;
        }
    }

    /// Number of levels below the root, 0..=[`DEPTH_MAX`].
    pub fn depth(&self) -> u8 {
        self.depth
    }

    /// Number of leaves.
    pub fn leaves(&self) -> usize {
        1 << self.depth
    }

    /// Returns the approximate memory use in bytes when all leaves hold keys.
    pub fn weight(&self) -> usize {
        Self::weight_at(self.depth)
    }

    /// Returns [`Self::weight`] for a tree of this depth.
    #[must_use]
    pub fn weight_at(depth: u8) -> usize {
        let leaves = 1_usize << depth;
        leaves * (size_of::<u128>() + size_of::<u32>()) + leaves.div_ceil(64) * size_of::<Flags>()
    }

    /// Number of leaves that are out of date.
    pub fn dirty(&self) -> usize {
        let dirty = self.flags.iter().map(|flags| flags.dirty.count_ones());
        dirty.sum::<u32>() as usize
    }

    /// Returns the number of keys as of each leaf's last scan.
    #[must_use]
    pub fn keys(&self) -> u64 {
        let keys = self.rows.iter().flat_map(|row| &row.keys);
        keys.map(|&keys| u64::from(keys)).sum()
    }

    /// Returns a leaf's sum and key count, allocating its row if needed.
    fn leaf_mut(&mut self, at: usize) -> (&mut u128, &mut u32) {
        let width = self.leaves().min(64);
        let row = &mut self.rows[at / 64];
        if row.sums.is_empty() {
            (row.sums, row.keys) = (vec![0; width], vec![0; width]);
        }
        (&mut row.sums[at % 64], &mut row.keys[at % 64])
    }

    /// Sum and keys of the leaves `first..end`.
    fn total(&self, first: usize, end: usize) -> (u128, u32) {
        let (mut all, mut count) = (0_u128, 0_u32);
        for word in first / 64..end.div_ceil(64) {
            let row = &self.rows[word];
            if row.sums.is_empty() {
                continue;
            }
            let part = part(word, first, end);
            let sums = row.sums[part.clone()].iter();
            all = sums.fold(all, |all, &sum| all.wrapping_add(sum));
            let keys = row.keys[part].iter();
            count = keys.fold(count, |count, &keys| count.saturating_add(keys));
        }
        (all, count)
    }

    /// Marks a leaf dirty after a write.
    pub fn mark(&mut self, leaf: usize) {
        if leaf < self.leaves() {
            let flags = &mut self.flags[leaf / 64];
            flags.touched |= 1 << (leaf % 64);
            flags.dirty |= 1 << (leaf % 64);
            flags.counted &= !(1 << (leaf % 64));
        }
    }

    /// Returns the first and last leaf of the first run of dirty leaves at or after `from`.
    #[must_use]
    pub fn dirty_run(&self, from: usize) -> Option<(usize, usize)> {
        let first = self.find(from, |flags| flags.dirty)?;
        let end = self.find(first, |flags| !flags.dirty);
        Some((first, end.unwrap_or(self.leaves()) - 1))
    }

    /// The first leaf from `from` on that has that bit.
    fn find(&self, from: usize, bits_of: impl Fn(&Flags) -> u64) -> Option<usize> {
        let from = from.min(self.leaves());
        words(from, self.leaves()).find_map(|(word, bits)| {
            let found = bits_of(&self.flags[word]) & bits;
            (found != 0).then(|| word * 64 + found.trailing_zeros() as usize)
        })
    }

    /// Starts a scan of these leaves. A write from now on keeps them dirty.
    pub fn begin(&mut self, first: usize, last: usize) {
        let end = (last + 1).min(self.leaves());
        for (word, bits) in words(first.min(end), end) {
            self.flags[word].touched &= !bits;
        }
    }

    /// Stores the result of a complete scan of a leaf.
    pub fn set(&mut self, at: usize, sum: u128, keys: u32) {
        if at < self.leaves() {
            self.set_empty(at, at + 1);
            if (sum, keys) != (0, 0) {
                let leaf = self.leaf_mut(at);
                (*leaf.0, *leaf.1) = (sum, keys);
            }
        }
    }

    /// Records that a scan found the leaves `first..end` empty.
    pub fn set_empty(&mut self, first: usize, end: usize) {
        let end = end.min(self.leaves());
        let first = first.min(end);
        for (word, bits) in words(first, end) {
            let row = &mut self.rows[word];
            if !row.sums.is_empty() {
                let part = part(word, first, end);
                row.sums[part.clone()].fill(0);
                row.keys[part].fill(0);
            }
            let flags = &mut self.flags[word];
            flags.read |= bits;
            flags.dirty &= !bits | flags.touched;
        }
    }

    /// Returns a node's sum, or `None` if the node does not exist or is not fully scanned.
    #[must_use]
    pub fn sum(&self, depth: u8, at: usize) -> Option<u128> {
        let width = 1_usize << self.depth.checked_sub(depth)?;
        let (first, end) = (at * width, (at + 1) * width);
        if end > self.leaves() {
            return None;
        }
        let mut read = words(first, end).map(|(word, bits)| self.flags[word].read & bits == bits);
        read.all(|all| all).then(|| self.total(first, end).0)
    }

    /// Returns the depth that suits this many keys, at most `depth_max`.
    #[must_use]
    pub fn fitting(keys: u64, depth_max: u8) -> u8 {
        let leaves = keys.div_ceil(LEAF_KEYS).max(1).next_power_of_two();
        (leaves.trailing_zeros() as u8).min(depth_max)
    }

    /// Whether its leaves have become so full that a deeper tree should take its place.
    #[must_use]
    pub fn is_outgrown(&self, depth_max: u8) -> bool {
        self.depth < depth_max.min(DEPTH_MAX)
            && self.keys() > (self.leaves() as u64) * LEAF_KEYS * LEAF_KEYS_GROWTH
    }

    /// Returns a shallower copy of the tree, with leaves merged.
    #[must_use]
    pub fn folded(&self, depth: u8) -> Self {
        if depth >= self.depth {
            return self.clone();
        }
        let width = 1_usize << (self.depth - depth);
        let mut folded = Self::new(depth, Flags::default());
        for at in 0..folded.leaves() {
            let (first, end) = (at * width, (at + 1) * width);
            let total = self.total(first, end);
            if total != (0, 0) {
                let leaf = folded.leaf_mut(at);
                (*leaf.0, *leaf.1) = total;
            }
            let (mut dirty, mut touched) = (false, false);
            let (mut read, mut counted) = (true, true);
            for (word, bits) in words(first, end) {
                let flags = &self.flags[word];
                dirty |= flags.dirty & bits != 0;
                touched |= flags.touched & bits != 0;
                read &= flags.read & bits == bits;
                counted &= flags.counted & bits == bits;
            }
            let flags = &mut folded.flags[at / 64];
            flags.dirty |= u64::from(dirty) << (at % 64);
            flags.touched |= u64::from(touched) << (at % 64);
            flags.read |= u64::from(read) << (at % 64);
            flags.counted |= u64::from(counted) << (at % 64);
        }
        folded
    }

    /// Encodes the tree for storage; `None` if it was never fully scanned.
    #[must_use]
    pub fn encode(&self) -> Option<Bytes> {
        self.sum(0, 0)?;
        let mut out = BytesMut::with_capacity(HEAD_LEN + self.leaves() * LEAF_LEN);
        out.put_u8(FORMAT);
        out.put_u8(self.depth);
        for at in 0..self.leaves() {
            let (sum, keys) = self.total(at, at + 1);
            out.put_u128(sum);
            out.put_u32(keys);
            out.put_u8(((self.flags[at / 64].dirty >> (at % 64)) & 1) as u8);
        }
        Some(out.freeze())
    }

    /// Decodes the output of [`Tree::encode`]; `None` for anything else.
    #[must_use]
    pub fn decode(mut bytes: Bytes) -> Option<Self> {
        if bytes.len() < HEAD_LEN || bytes.get_u8() != FORMAT {
            return None;
        }
        let depth = bytes.get_u8();
        if depth > DEPTH_MAX || bytes.len() != LEAF_LEN << depth {
            return None;
        }
        let read = Flags {
            read: u64::MAX,
            ..Flags::default()
        };
        let mut tree = Self::new(depth, read);
        for at in 0..tree.leaves() {
            let leaf = (bytes.get_u128(), bytes.get_u32());
            if leaf != (0, 0) {
                let (sum, keys) = tree.leaf_mut(at);
                (*sum, *keys) = leaf;
            }
            tree.flags[at / 64].dirty |= u64::from(bytes.get_u8() != 0) << (at % 64);
        }
        Some(tree)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use torc_ring::NodeId;

    use super::*;

    impl PartialEq for Tree {
        fn eq(&self, other: &Self) -> bool {
            let mut leaves = 0..self.leaves();
            (self.depth, &self.flags) == (other.depth, &other.flags)
                && leaves.all(|at| self.total(at, at + 1) == other.total(at, at + 1))
        }
    }
    use crate::types::hlc::Hlc;
    use crate::types::version::Version;

    const SPAN: Span = Span {
        partition: PartitionId(5),
        bits: 4,
    };

    fn digest(hlc: u64, hash: u64) -> Digest {
        Digest {
            version: Version {
                hlc: Hlc(hlc),
                node: NodeId(1),
            },
            hash,
        }
    }

    type Stored = (u64, u8, u64, u64);

    /// States of keys by token within the partition, each key once.
    fn states() -> impl Strategy<Value = Vec<Stored>> {
        let one = (any::<u64>(), 0..4_u8, 0..3_u64, 0..2_u64);
        prop::collection::btree_map(any::<u64>(), one, 0..40).prop_map(|map| {
            map.into_iter()
                .map(|(token, (_, key, hlc, hash))| (token, key, hlc, hash))
                .collect()
        })
    }

    fn token(within: u64) -> Token {
        Token(SPAN.partition.first_token(SPAN.bits).0 | (within >> SPAN.bits))
    }

    fn tree(states: &[Stored], depth: u8) -> Tree {
        let key = TreeKey::new(&Secret([7; 32]));
        let mut tree = Tree::unknown(depth);
        tree.begin(0, tree.leaves() - 1);
        let mut sums = vec![(0_u128, 0_u32); tree.leaves()];
        for (at, name, hlc, hash) in states {
            let leaf = &mut sums[SPAN.leaf(token(*at), depth)];
            let name = [&at.to_be_bytes()[..], &[*name]].concat();
            leaf.0 = leaf.0.wrapping_add(key.hash(&name, &digest(*hlc, *hash)));
            leaf.1 += 1;
        }
        for (at, (sum, keys)) in sums.into_iter().enumerate() {
            tree.set(at, sum, keys);
        }
        tree
    }

    proptest! {
        #[test]
        fn trees_are_equal_if_and_only_if_states_are(a in states(), b in states(), depth in 0..6_u8) {
            prop_assert_eq!(tree(&a, depth) == tree(&b, depth), a == b);
            prop_assert_eq!(tree(&a, depth).sum(0, 0) == tree(&b, depth).sum(0, 0), a == b);
        }

        #[test]
        fn sums_do_not_depend_on_the_order(a in states(), depth in 0..6_u8) {
            let mut backwards = a.clone();
            backwards.reverse();
            prop_assert_eq!(tree(&a, depth), tree(&backwards, depth));
        }

        #[test]
        fn trees_of_different_depth_agree_wherever_both_have_nodes(a in states(), deep in 0..8_u8, less in 0..8_u8) {
            let shallow = deep.saturating_sub(less);
            let (full, small) = (tree(&a, deep), tree(&a, shallow));
            for depth in 0..=shallow {
                for at in 0..1_usize << depth {
                    prop_assert_eq!(full.sum(depth, at), small.sum(depth, at));
                }
            }
            prop_assert_eq!(small.sum(shallow + 1, 0), None);
            prop_assert_eq!(full.folded(shallow), small);
        }

        #[test]
        fn leaves_tile_the_partition(within in any::<u64>(), depth in 0..=DEPTH_MAX) {
            let at = SPAN.leaf(token(within), depth);
            let (first, last) = SPAN.tokens(depth, at, at);
            prop_assert!(first <= token(within) && token(within) <= last);
            let (start, _) = SPAN.tokens(depth, 0, 0);
            let (_, end) = SPAN.tokens(depth, 0, (1 << depth) - 1);
            prop_assert_eq!(start, SPAN.partition.first_token(SPAN.bits));
            prop_assert_eq!(end, SPAN.partition.last_token(SPAN.bits));
        }

        #[test]
        fn stored_tree_round_trips(a in states(), depth in 0..6_u8, dirty in prop::collection::vec(0..64_usize, 0..5)) {
            let mut tree = tree(&a, depth);
            for leaf in dirty {
                tree.mark(leaf);
            }
            let back = Tree::decode(tree.encode().expect("read")).expect("decodes");
            prop_assert_eq!(back.dirty(), tree.dirty());
            prop_assert_eq!(back.encode(), tree.encode());
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..100)) {
            let _ = Tree::decode(bytes.into());
        }
    }

    #[test]
    fn single_partition_spans_all_tokens() {
        let span = Span {
            partition: PartitionId(0),
            bits: 0,
        };
        assert_eq!(span.tokens(0, 0, 0), (Token(0), Token(u64::MAX)));
        assert_eq!(span.leaf(Token(u64::MAX), 3), 7);
        assert_eq!(span.tokens(1, 1, 1), (Token(1 << 63), Token(u64::MAX)));
    }

    #[test]
    fn write_during_scan_keeps_leaf_dirty() {
        let mut tree = Tree::unknown(2);
        assert_eq!(tree.dirty_run(0), Some((0, 3)));
        assert_eq!(
            (tree.sum(0, 0), tree.encode()),
            (None, None),
            "nothing is known yet"
        );
        tree.begin(0, 3);
        tree.mark(2);
        for at in 0..4 {
            tree.set(at, 1, 1);
        }
        assert_eq!((tree.dirty(), tree.dirty_run(0)), (1, Some((2, 2))));
        tree.begin(2, 2);
        tree.set(2, 2, 1);
        assert_eq!((tree.dirty(), tree.dirty_run(0)), (0, None));
        assert_eq!(tree.sum(0, 0), Some(5));
    }

    #[test]
    fn counted_leaf_needs_no_scan_until_marked() {
        let mut tree = Tree::blank(1);
        assert_eq!((tree.dirty(), tree.keys(), tree.sum(0, 0)), (0, 0, Some(0)));
        tree.count(0, 3);
        tree.count(1, 4);
        tree.mark(1);
        // Only a scan can tell whether this key is new to the leaf.
        tree.count(1, 5);
        assert_eq!((tree.sum(1, 0), tree.dirty_run(0)), (Some(3), Some((1, 1))));
        tree.begin(1, 1);
        tree.set(1, 9, 1);
        assert_eq!((tree.dirty(), tree.sum(0, 0)), (0, Some(12)));
        tree.count(1, 5);
        assert_eq!(tree.dirty(), 1, "it was read, and may hold that key");
        tree.stop_counting();
        tree.count(0, 3);
        assert_eq!(tree.dirty(), 2);
    }

    #[test]
    fn a_tree_has_about_as_many_leaves_as_its_keys_need() {
        assert_eq!(Tree::fitting(0, DEPTH_MAX), 0);
        assert_eq!(Tree::fitting(64, DEPTH_MAX), 0);
        assert_eq!(Tree::fitting(200, DEPTH_MAX), 2);
        assert_eq!(Tree::fitting(100_000, DEPTH_MAX), 11);
        assert_eq!(Tree::fitting(u64::MAX >> 1, DEPTH_MAX), DEPTH_MAX);
        assert_eq!(Tree::fitting(100_000, 3), 3);
    }

    #[test]
    fn scan_cleans_only_its_own_leaves() {
        let mut tree = Tree::unknown(7);
        tree.begin(70, 70);
        tree.set(70, 5, 1);
        assert_eq!((tree.dirty(), tree.sum(7, 70)), (127, Some(5)));
        assert_eq!(tree.dirty_run(0), Some((0, 69)));
        assert_eq!(tree.dirty_run(70), Some((71, 127)));
    }

    #[test]
    fn out_of_range_leaf_is_ignored() {
        let mut tree = Tree::blank(6);
        tree.count(64, 7);
        tree.mark(64);
        tree.set(64, 7, 1);
        assert_eq!((tree.dirty(), tree.sum(0, 0)), (0, Some(0)));
    }

    #[test]
    fn an_empty_partition_is_known_to_hold_nothing() {
        assert_eq!(
            (Tree::empty().sum(0, 0), Tree::empty().dirty()),
            (Some(0), 0)
        );
    }

    #[test]
    fn weight_estimates_memory_use() {
        // Each leaf has a 16-byte sum and a 4-byte count; each 64 leaves have four flag words.
        assert_eq!(Tree::unknown(0).weight(), 20 + 32);
        assert_eq!(Tree::unknown(DEPTH_MAX).weight(), 4_096 * 20 + 64 * 32);
    }

    #[test]
    fn tree_is_outgrown_at_four_times_target() {
        let mut tree = Tree::unknown(1);
        tree.set(0, 1, 500);
        tree.set(1, 1, 12);
        assert!(!tree.is_outgrown(DEPTH_MAX));
        tree.set(1, 1, 13);
        assert!(tree.is_outgrown(DEPTH_MAX));
        assert!(tree.is_outgrown(2));
        assert!(!tree.is_outgrown(1), "it may not be deeper");
        assert!(!tree.is_outgrown(0));
    }

    #[test]
    fn folded_leaf_is_dirty_if_any_part_is() {
        let mut tree = Tree::blank(8);
        tree.count(6, 5);
        tree.mark(131);
        let mut folded = tree.folded(7);
        assert_eq!((folded.dirty(), folded.dirty_run(0)), (1, Some((65, 65))));
        // The leaf was written after its scan began, so that scan leaves it dirty.
        folded.set(65, 1, 1);
        assert_eq!(folded.dirty_run(0), Some((65, 65)));
        folded.begin(65, 65);
        folded.set(65, 1, 1);
        assert_eq!(folded.dirty(), 0);
        // The other leaves still count new keys without a scan.
        folded.count(3, 4);
        folded.count(100, 4);
        assert_eq!((folded.dirty(), folded.sum(7, 3)), (0, Some(9)));
        folded.count(65, 4);
        assert_eq!(folded.dirty_run(0), Some((65, 65)));
    }

    #[test]
    fn folded_leaf_has_sum_only_if_fully_scanned() {
        let mut tree = Tree::unknown(8);
        tree.begin(0, 255);
        for at in [0, 1, 2, 201] {
            tree.set(at, 1, 1);
        }
        let folded = tree.folded(7);
        let sums = [0, 1, 100, 101].map(|at| folded.sum(7, at));
        assert_eq!(sums, [Some(2), None, None, None]);
    }

    #[test]
    fn decode_checks_length_and_depth() {
        let mut deepest = Tree::unknown(DEPTH_MAX);
        deepest.set_empty(0, deepest.leaves());
        let stored = deepest.encode().expect("read");
        assert!(Tree::decode(stored.clone()).is_some());
        assert!(Tree::decode(stored.slice(..stored.len() - 1)).is_none());
        let too_deep = [
            &[FORMAT, DEPTH_MAX + 1][..],
            &vec![0; LEAF_LEN << (DEPTH_MAX + 1)],
        ];
        assert!(Tree::decode(too_deep.concat().into()).is_none());
    }

    #[test]
    fn debug_output_hides_the_key() {
        assert_eq!(
            format!("{:?}", TreeKey::new(&Secret([1; 32]))),
            "TreeKey(..)"
        );
    }
}
