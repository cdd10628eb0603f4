//! The bounded steps in which a procedure goes through one collection. Each returns where the next begins.

use bytes::Bytes;

use crate::Kind;
use crate::db::Open;
use crate::tree::{Leaf, Leaves};

/// The limits of a step: the leaves that it covers, and the size of those that it reads.
const LEAVES_MAX: usize = 256;
const BYTES_MAX: usize = 512 << 10;
/// In the index of a sorted set, the length of a key before the member's name.
const SCORE_BYTES: usize = 9;
/// In the records of a stream's groups, the length of a key before the first name.
const SECTION_BYTES: usize = 17;

/// Returns those of the next leaves that are wanted.
fn select(open: &mut Open<'_, '_>, from: &[u8], is_wanted: impl Fn(&Leaf) -> bool) -> Leaves {
    let (mut leaves, mut bytes) = (open.leaves(from, LEAVES_MAX), 0);
    leaves.found.retain(is_wanted);
    let fitting = leaves.found.iter().take_while(|leaf| {
        let fits = bytes < BYTES_MAX;
        bytes += leaf.bytes();
        fits
    });
    let count = fitting.count();
    leaves.next = leaves
        .found
        .drain(count..)
        .next()
        .map(|it| it.low)
        .or(leaves.next);
    leaves
}

/// Reads the next leaves.
pub(super) fn read(open: &mut Open<'_, '_>, from: &[u8]) -> Option<Bytes> {
    let leaves = select(open, from, |_| true);
    for leaf in &leaves.found {
        open.rank(&leaf.low);
    }
    leaves.next
}

/// Returns whether the next leaves or the nodes above them hold anything that was removed, and erases it if it `writes`.
pub(super) fn erase(open: &mut Open<'_, '_>, from: &[u8], writes: bool) -> (bool, Option<Bytes>) {
    let name_offset = match open.kind() {
        Kind::Zset => Some(SCORE_BYTES),
        Kind::Stream => Some(SECTION_BYTES),
        Kind::Hash | Kind::Set | Kind::List => None,
    };
    let has_name_in_bound = |leaf: &Leaf| name_offset.is_some_and(|at| leaf.low.len() > at);
    let Leaves { found, next } = select(open, from, |it| {
        !it.obsolete.is_empty() || has_name_in_bound(it)
    });
    let mut has_found = false;
    for key in found.iter().flat_map(|leaf| &leaf.obsolete) {
        if !writes {
            return (true, next);
        }
        has_found = true;
        open.flush(key, None);
    }
    // Flushing merges and splits leaves, so their bounds are read again.
    let is_in_step = |leaf: &Leaf| next.as_ref().is_none_or(|next| leaf.low < next);
    for leaf in open
        .leaves(from, 2 * LEAVES_MAX * usize::from(name_offset.is_some()))
        .found
    {
        if is_in_step(&leaf)
            && has_name_in_bound(&leaf)
            && leaf.obsolete.is_empty()
            && leaf.count > 0
        {
            has_found |= replace_bound(open, &leaf.low, writes);
        }
    }
    (has_found, next)
}

/// A leaf's bound is the start of a key that it once had. Returns whether that key is gone, and takes the bound from the
/// leaf's first key if it `writes`.
fn replace_bound(open: &mut Open<'_, '_>, low: &Bytes, writes: bool) -> bool {
    let rank = open.rank(low);
    let first = open.at(rank).map(|(key, _)| key);
    let Some(first) = first.filter(|key| key > low && !key.starts_with(low)) else {
        return false;
    };
    if writes {
        let common = low.iter().zip(&first).take_while(|(a, b)| a == b).count();
        open.flush(&first, Some((low, &first.slice(..=common))));
    }
    true
}
