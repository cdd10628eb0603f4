//! The cursor of the change stream: a position in every member's log, and the losses that its consumer has seen.
//!
//! Format before URL-safe base64 without padding (big endian):
//!
//! ```text
//! format u8 = 1   cluster u64   bucket u32   recoveries u32   ring u64   since u64
//! departures u64   failures u64   tolerance u8   skipped u8
//! (node u64, position u64)*, rising by node; the position is 2^64 - 1 if unknown
//! checksum u64: xxh3-64 of all bytes before it
//! ```
//!
//! It has no MAC: a forged cursor harms only its author.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::{Buf, BufMut};
use torc_ring::change_log::LogLosses;
use torc_ring::config::MEMBERS_MAX;
use torc_ring::{BucketId, ClusterId, NodeId, RingVersion};
use xxhash_rust::xxh3::xxh3_64;

const FORMAT: u8 = 1;
const HEAD_LEN: usize = 51;
const POSITION_LEN: usize = 16;
const CHECKSUM_LEN: usize = 8;
const UNKNOWN: u64 = u64::MAX;

/// Maximum length of an encoded cursor, in bytes. During a ring change it covers the members of both rings.
pub const CURSOR_TEXT_MAX: usize =
    (HEAD_LEN + 2 * MEMBERS_MAX * POSITION_LEN + CHECKSUM_LEN).div_ceil(3) * 4;

/// How far a consumer has followed a bucket. Any node accepts it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangeCursor {
    pub(crate) cluster: ClusterId,
    pub(crate) bucket: BucketId,
    /// The number of the cluster's forced recoveries.
    pub(crate) recoveries: u32,
    /// The ring version of the last poll.
    pub(crate) ring: RingVersion,
    /// The ring version under which the log was switched on.
    pub(crate) since: RingVersion,
    /// The config's counts when the consumer last reached the end of every log.
    pub(crate) losses: LogLosses,
    /// A majority of the replicas at that time. So many further losses are a gap.
    pub(crate) tolerance: u8,
    /// Logs that were first read later than the others. They count as lost for good.
    pub(crate) skipped: u8,
    /// The last consumed entry of each member; `None` until the member has responded once.
    pub(crate) positions: BTreeMap<NodeId, Option<u64>>,
}

/// The reason why a text is not a cursor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum CursorError {
    /// Truncated, altered, or not a cursor at all.
    #[error(
        "the cursor is damaged: send the exact value from the last response, or omit it to start again"
    )]
    Damaged,
    /// Issued by a newer version of torc.
    #[error(
        "the cursor has format {format}, which this node does not support: omit it to start again"
    )]
    Unknown {
        /// Its first byte.
        format: u8,
    },
}

impl ChangeCursor {
    /// Returns the cursor as URL-safe text.
    #[must_use]
    pub fn encode(&self) -> String {
        let len = HEAD_LEN + self.positions.len() * POSITION_LEN + CHECKSUM_LEN;
        let mut bytes = Vec::with_capacity(len);
        bytes.put_u8(FORMAT);
        bytes.put_u64(self.cluster.0);
        bytes.put_u32(self.bucket.0);
        bytes.put_u32(self.recoveries);
        bytes.put_u64(self.ring.0);
        bytes.put_u64(self.since.0);
        bytes.put_u64(self.losses.departures);
        bytes.put_u64(self.losses.failures);
        bytes.put_u8(self.tolerance);
        bytes.put_u8(self.skipped);
        for (node, position) in &self.positions {
            bytes.put_u64(node.0);
            bytes.put_u64(position.unwrap_or(UNKNOWN));
        }
        bytes.put_u64(xxh3_64(&bytes));
        URL_SAFE_NO_PAD.encode(bytes)
    }

    /// Parses the output of [`Self::encode`]. The operation checks whether the cursor belongs to its bucket.
    ///
    /// # Errors
    /// For any other text.
    pub fn decode(text: &str) -> Result<Self, CursorError> {
        if text.len() > CURSOR_TEXT_MAX {
            return Err(CursorError::Damaged);
        }
        let bytes = URL_SAFE_NO_PAD
            .decode(text)
            .map_err(|_| CursorError::Damaged)?;
        let mut rest = match bytes.split_last_chunk::<CHECKSUM_LEN>() {
            Some((body, sum)) if xxh3_64(body) == u64::from_be_bytes(*sum) => body,
            _ => return Err(CursorError::Damaged),
        };
        if let Some(&format) = rest.first().filter(|&&format| format != FORMAT) {
            return Err(CursorError::Unknown { format });
        }
        if rest.len() < HEAD_LEN || !(rest.len() - HEAD_LEN).is_multiple_of(POSITION_LEN) {
            return Err(CursorError::Damaged);
        }
        rest.advance(1);
        let mut cursor = Self {
            cluster: ClusterId(rest.get_u64()),
            bucket: BucketId(rest.get_u32()),
            recoveries: rest.get_u32(),
            ring: RingVersion(rest.get_u64()),
            since: RingVersion(rest.get_u64()),
            losses: LogLosses {
                departures: rest.get_u64(),
                failures: rest.get_u64(),
            },
            tolerance: rest.get_u8(),
            skipped: rest.get_u8(),
            positions: BTreeMap::new(),
        };
        while rest.has_remaining() {
            let (node, position) = (NodeId(rest.get_u64()), rest.get_u64());
            if cursor.positions.keys().next_back() >= Some(&node) {
                return Err(CursorError::Damaged);
            }
            let position = (position != UNKNOWN).then_some(position);
            cursor.positions.insert(node, position);
        }
        Ok(cursor)
    }

    /// Returns the position in a member's log, if the cursor has one.
    #[must_use]
    pub fn position(&self, node: NodeId) -> Option<u64> {
        self.positions.get(&node).copied().flatten()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn cursors() -> impl Strategy<Value = ChangeCursor> {
        let positions = prop::collection::btree_map(
            any::<u64>().prop_map(NodeId),
            prop::option::of(0..UNKNOWN),
            0..6,
        );
        (any::<([u64; 5], [u32; 2], [u8; 2])>(), positions).prop_map(
            |((long, medium, short), positions)| ChangeCursor {
                cluster: ClusterId(long[0]),
                bucket: BucketId(medium[0]),
                recoveries: medium[1],
                ring: RingVersion(long[1]),
                since: RingVersion(long[2]),
                losses: LogLosses {
                    departures: long[3],
                    failures: long[4],
                },
                tolerance: short[0],
                skipped: short[1],
                positions,
            },
        )
    }

    proptest! {
        #[test]
        fn cursors_round_trip_and_damage_is_detected(cursor in cursors(), at in any::<prop::sample::Index>()) {
            let text = cursor.encode();
            prop_assert_eq!(ChangeCursor::decode(&text), Ok(cursor));
            let at = at.index(text.len());
            prop_assert_eq!(ChangeCursor::decode(&text[..at]), Err(CursorError::Damaged));
            let other = if text[at..].starts_with('A') { "B" } else { "A" };
            let altered = [&text[..at], other, &text[at + 1..]].concat();
            prop_assert_eq!(ChangeCursor::decode(&altered), Err(CursorError::Damaged));
        }
    }
}
