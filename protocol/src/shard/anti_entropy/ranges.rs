//! The token ranges of the tree nodes that differ.

use std::collections::VecDeque;

use super::diff::KeySpan;
use crate::types::merkle::Span;

/// Returns the token ranges of sorted tree nodes, with adjacent ones merged.
pub(super) fn ranges(span: Span, level: u8, nodes: &[u16]) -> VecDeque<KeySpan> {
    let mut rows: Vec<(u16, u16)> = Vec::new();
    for &node in nodes {
        match rows.last_mut() {
            Some(row) if row.1 + 1 == node => row.1 = node,
            _ => rows.push((node, node)),
        }
    }
    rows.into_iter()
        .map(|(first, last)| span.tokens(level, usize::from(first), usize::from(last)))
        .map(KeySpan::of_tokens)
        .collect()
}

#[cfg(test)]
mod tests {
    use torc_ring::{PartitionId, Token};

    use super::*;

    #[test]
    fn adjacent_nodes_merge_into_one_range() {
        let span = Span {
            partition: PartitionId(0),
            bits: 0,
        };
        let eighth = |first: u64, last: u64| {
            let end = Token(((last + 1) << 61).wrapping_sub(1));
            KeySpan::of_tokens((Token(first << 61), end))
        };
        let found = ranges(span, 3, &[0, 2, 3, 4, 7]);
        assert_eq!(found, [eighth(0, 0), eighth(2, 4), eighth(7, 7)]);
    }
}
