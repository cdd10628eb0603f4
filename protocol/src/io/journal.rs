//! What a store keeps for repair: journals, and each replica's progress through the journals of its peers.

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use torc_ring::{BucketId, NodeId, PartitionId, Token};

use crate::types::hlc::Hlc;
use crate::wire::journal::{Entry, Position};
use crate::wire::sync::SYNC_BYTES_MAX;

/// Length of an encoded [`Progress`] without its cursors, and of each cursor.
const HEADER_LEN: usize = 33;
const CURSOR_LEN: usize = 49;

/// The first and the last entry of a stored journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Extent {
    /// The bucket.
    pub bucket: BucketId,
    /// The partition.
    pub partition: PartitionId,
    /// The number of the first entry.
    pub first: u64,
    /// The number of the last entry.
    pub last: u64,
    /// The epoch of the last entry; `None` if that is corrupt.
    pub epoch: Option<u64>,
    /// Whether the first entry is [`Entry::Marker`].
    pub begins_with_marker: bool,
}

/// Takes one page from a journal's entries. It has at least two, so that a page after a cursor makes progress.
///
/// # Errors
/// The first error among the entries of the page.
pub fn page<E>(
    entries: impl Iterator<Item = Result<(Position, Entry), E>>,
    limit: usize,
) -> Result<Vec<(Position, Entry)>, E> {
    let (mut found, mut bytes) = (Vec::new(), 0);
    for entry in entries.take(limit.max(2)) {
        let entry = entry?;
        bytes += entry.1.weight();
        found.push(entry);
        if bytes >= SYNC_BYTES_MAX {
            break;
        }
    }
    Ok(found)
}

/// How far a replica has merged from one peer.
///
/// Invariant: without `walk`, and at a floor of at least `floor`, the replica has, or has superseded, every record
/// that the peer stored up to `position`. With `walk`, this holds for the tokens that the walk has passed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerCursor {
    /// A position in the peer's journal.
    pub position: Position,
    /// The highest floor that has kept a record from being merged, on either side.
    pub floor: Hlc,
    /// The unfinished walk that began when the peer's journal ended at `position`.
    pub walk: Option<Walk>,
    /// The peer's later entries are likely to match the replica's own after this number.
    pub matches_after: u64,
}

/// The place of a pass through all records of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Walk {
    /// The first token that is not complete.
    pub token: Token,
    /// Whether it copies all records without comparing them.
    pub is_bulk: bool,
}

/// The repair state of one bucket's partition, stored under [`crate::io::store::StateKey::Progress`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Progress {
    /// The cluster's clock offset while the cursors advanced. A higher one reveals expired records again.
    pub clock_offset: u64,
    /// When the last audit ended, or else when this state was created, in microseconds since 1970.
    pub audited_at: u64,
    /// The first token that the current audit has not completed.
    pub audit_token: Token,
    /// The floor of an unfinished raise in which the replica has merged from all others; 0 if there is none.
    pub prepared_floor: Hlc,
    /// Whether the replica has merged from fewer than two peers since it was created or rebuilt.
    pub is_copy: bool,
    /// The cursor into each peer's journal.
    pub cursors: BTreeMap<NodeId, PeerCursor>,
}

impl Progress {
    /// Encodes it for storage.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(HEADER_LEN + CURSOR_LEN * self.cursors.len());
        for number in [self.clock_offset, self.audited_at, self.audit_token.0] {
            out.put_u64(number);
        }
        out.put_u64(self.prepared_floor.0);
        out.put_u8(u8::from(self.is_copy));
        for (peer, cursor) in &self.cursors {
            let Position { number, epoch } = cursor.position;
            for number in [peer.0, number, epoch, cursor.floor.0, cursor.matches_after] {
                out.put_u64(number);
            }
            out.put_u64(cursor.walk.map_or(0, |walk| walk.token.0));
            out.put_u8(cursor.walk.map_or(0, |walk| 1 + u8::from(walk.is_bulk)));
        }
        out.freeze()
    }

    /// Decodes the output of [`Self::encode`]; `None` for anything else.
    #[must_use]
    pub fn decode(mut bytes: &[u8]) -> Option<Self> {
        if bytes.len().checked_sub(HEADER_LEN)? % CURSOR_LEN != 0 {
            return None;
        }
        let mut progress = Self {
            clock_offset: bytes.get_u64(),
            audited_at: bytes.get_u64(),
            audit_token: Token(bytes.get_u64()),
            prepared_floor: Hlc(bytes.get_u64()),
            is_copy: Some(bytes.get_u8()).filter(|&it| it < 2)? == 1,
            cursors: BTreeMap::new(),
        };
        while bytes.has_remaining() {
            let [peer, number, epoch, floor, matches_after, token] =
                std::array::from_fn(|_| bytes.get_u64());
            let walk = match bytes.get_u8() {
                0 => None,
                kind @ (1 | 2) => Some(Walk {
                    token: Token(token),
                    is_bulk: kind == 2,
                }),
                _ => return None,
            };
            let cursor = PeerCursor {
                position: Position { number, epoch },
                floor: Hlc(floor),
                walk,
                matches_after,
            };
            progress.cursors.insert(NodeId(peer), cursor);
        }
        Some(progress)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn any_bytes_are_refused_or_survive_a_round_trip(
            cursors in 0_usize..4,
            extra in 0_usize..2,
            bytes in prop::collection::vec(0_u8..4, 256),
        ) {
            let bytes = &bytes[..HEADER_LEN + cursors * CURSOR_LEN + extra];
            let kinds = bytes.iter().skip(HEADER_LEN + CURSOR_LEN - 1).step_by(CURSOR_LEN);
            let is_valid = extra == 0 && bytes[HEADER_LEN - 1] < 2 && kinds.into_iter().all(|&kind| kind < 3);
            let decoded = Progress::decode(bytes);
            prop_assert_eq!(decoded.is_some(), is_valid);
            if let Some(progress) = decoded {
                prop_assert_eq!(Progress::decode(&progress.encode()), Some(progress));
            }
        }
    }
}
