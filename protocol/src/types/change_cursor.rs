//! The cursor of the change stream: a position in every member's log, and the losses that its consumer has seen.
//!
//! Format before URL-safe base64 without padding (big endian):
//!
//! ```text
//! format u8   cluster u64   bucket u32   recoveries u32   ring u64   since u64
//! format 1:   departures u64   failures u64   tolerance u8   skipped u8
//! format 2:   before scan u8   count u8   (since u64, minority u8, skipped u8, length u8, region)*
//! (node u64, position u64)*, rising by node; the position is 2^64 - 1 if unknown, and 2^64 - 2 if it is unknown
//!                           and the node's zone has been counted as skipped
//! checksum u64: xxh3-64 of all bytes before it
//! ```
//!
//! It has no MAC: a forged cursor harms only its author.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::{Buf, BufMut};
use torc_ring::change_log::LogLosses;
use torc_ring::config::{MEMBERS_MAX, REPLICAS_MAX};
use torc_ring::region::is_region_name;
use torc_ring::{BucketId, ClusterId, NodeId, RingVersion};
use xxhash_rust::xxh3::xxh3_64;

const FORMAT_COUNTS: u8 = 1;
const FORMAT_SCOPES: u8 = 2;
/// The bytes before the positions, without the scopes.
const HEAD_LEN_MAX: usize = 51;
const SCOPE_LEN_MAX: usize = 11 + 32;
const POSITION_LEN: usize = 16;
const CHECKSUM_LEN: usize = 8;
const UNKNOWN: u64 = u64::MAX;
/// Stands for the unknown position of a member whose zone has been counted as skipped. Needs
/// [`torc_ring::Feature::AbsentMembers`].
pub(crate) const SKIPPED_WITH_ZONE: u64 = u64::MAX - 1;

/// The regions of both rings, and their union.
pub(crate) const SCOPES_MAX: usize = 2 * REPLICAS_MAX as usize + 1;

/// Maximum length of an encoded cursor, in bytes. During a ring change it covers the members of both rings.
pub const CURSOR_TEXT_MAX: usize =
    (HEAD_LEN_MAX + SCOPES_MAX * SCOPE_LEN_MAX + 2 * MEMBERS_MAX * POSITION_LEN + CHECKSUM_LEN)
        .div_ceil(3)
        * 4;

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
    pub(crate) coverage: Coverage,
    /// The last consumed entry of each member; `None` or [`SKIPPED_WITH_ZONE`] until the member has responded once.
    pub(crate) positions: BTreeMap<NodeId, Option<u64>>,
}

/// The state that decides whether lost logs are a gap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Coverage {
    /// From cluster versions without a log history.
    Counts(LossCounts),
    Scopes(Scopes),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LossCounts {
    /// The config's counts when the consumer last reached the end of every log.
    pub(crate) losses: LogLosses,
    /// A majority of the replicas at that time. So many further losses are a gap.
    pub(crate) tolerance: u8,
    /// Logs that were first read later than the others. They count as lost for good.
    pub(crate) skipped: u8,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Scopes {
    pub(crate) list: Vec<Scope>,
    /// This is a first cursor, which the consumer's scan follows.
    pub(crate) is_before_scan: bool,
}

/// A set of replicas whose majority the consumer has read from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Scope {
    /// `None` for the replicas of all regions.
    pub(crate) region: Option<String>,
    /// The ring version under which the consumer last reached the end of the scope's logs.
    pub(crate) since: RingVersion,
    /// The most replicas that a read before that time has left out.
    pub(crate) minority: u8,
    /// Logs that were first read later than the keys. They count as lost for good.
    pub(crate) skipped: u8,
}

impl Coverage {
    fn encode(&self, bytes: &mut Vec<u8>) {
        match self {
            Self::Counts(counts) => {
                bytes.put_u64(counts.losses.departures);
                bytes.put_u64(counts.losses.failures);
                bytes.put_slice(&[counts.tolerance, counts.skipped]);
            }
            Self::Scopes(scopes) => {
                bytes.put_slice(&[scopes.is_before_scan.into(), scopes.list.len() as u8]);
                for scope in &scopes.list {
                    let region = scope.region.as_deref().unwrap_or_default();
                    bytes.put_u64(scope.since.0);
                    bytes.put_slice(&[scope.minority, scope.skipped, region.len() as u8]);
                    bytes.put_slice(region.as_bytes());
                }
            }
        }
    }

    fn decode(format: u8, rest: &mut &[u8]) -> Option<Self> {
        if format == FORMAT_COUNTS {
            return Some(Self::Counts(LossCounts {
                losses: LogLosses {
                    departures: rest.try_get_u64().ok()?,
                    failures: rest.try_get_u64().ok()?,
                },
                tolerance: rest.try_get_u8().ok()?,
                skipped: rest.try_get_u8().ok()?,
            }));
        }
        let is_before_scan = rest.try_get_u8().ok().filter(|flag| *flag <= 1)? == 1;
        let count = usize::from(rest.try_get_u8().ok()?);
        if !(1..=SCOPES_MAX).contains(&count) {
            return None;
        }
        let list: Option<_> = (0..count).map(|_| Scope::decode(rest)).collect();
        Some(Self::Scopes(Scopes {
            list: list?,
            is_before_scan,
        }))
    }
}

impl Scope {
    fn decode(rest: &mut &[u8]) -> Option<Self> {
        let since = RingVersion(rest.try_get_u64().ok()?);
        let (&[minority, skipped, len], tail) = rest.split_first_chunk()?;
        let (name, tail) = tail.split_at_checked(len.into())?;
        *rest = tail;
        let region = match str::from_utf8(name).ok()? {
            "" => None,
            name if is_region_name(name) => Some(name.to_owned()),
            _ => return None,
        };
        Some(Self {
            region,
            since,
            minority,
            skipped,
        })
    }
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
        let len = HEAD_LEN_MAX + self.positions.len() * POSITION_LEN + CHECKSUM_LEN;
        let mut bytes = Vec::with_capacity(len);
        bytes.put_u8(match self.coverage {
            Coverage::Counts(_) => FORMAT_COUNTS,
            Coverage::Scopes(_) => FORMAT_SCOPES,
        });
        bytes.put_u64(self.cluster.0);
        bytes.put_u32(self.bucket.0);
        bytes.put_u32(self.recoveries);
        bytes.put_u64(self.ring.0);
        bytes.put_u64(self.since.0);
        self.coverage.encode(&mut bytes);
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
        let body = match bytes.split_last_chunk::<CHECKSUM_LEN>() {
            Some((body, sum)) if xxh3_64(body) == u64::from_be_bytes(*sum) => body,
            _ => return Err(CursorError::Damaged),
        };
        match body.split_first() {
            Some((&format @ (FORMAT_COUNTS | FORMAT_SCOPES), rest)) => {
                Self::decode_fields(format, rest).ok_or(CursorError::Damaged)
            }
            Some((&format, _)) => Err(CursorError::Unknown { format }),
            None => Err(CursorError::Damaged),
        }
    }

    fn decode_fields(format: u8, mut rest: &[u8]) -> Option<Self> {
        let mut cursor = Self {
            cluster: ClusterId(rest.try_get_u64().ok()?),
            bucket: BucketId(rest.try_get_u32().ok()?),
            recoveries: rest.try_get_u32().ok()?,
            ring: RingVersion(rest.try_get_u64().ok()?),
            since: RingVersion(rest.try_get_u64().ok()?),
            coverage: Coverage::decode(format, &mut rest)?,
            positions: BTreeMap::new(),
        };
        while rest.has_remaining() {
            let (node, position) = (NodeId(rest.try_get_u64().ok()?), rest.try_get_u64().ok()?);
            if cursor.positions.keys().next_back() >= Some(&node) {
                return None;
            }
            let position = (position != UNKNOWN).then_some(position);
            cursor.positions.insert(node, position);
        }
        Some(cursor)
    }

    /// Returns the position in a member's log, if the cursor has one.
    #[must_use]
    pub fn position(&self, node: NodeId) -> Option<u64> {
        let position = self.positions.get(&node).copied().flatten();
        position.filter(|it| *it != SKIPPED_WITH_ZONE)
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
        (any::<([u64; 3], [u32; 2])>(), coverages(), positions).prop_map(
            |((long, medium), coverage, positions)| ChangeCursor {
                cluster: ClusterId(long[0]),
                bucket: BucketId(medium[0]),
                recoveries: medium[1],
                ring: RingVersion(long[1]),
                since: RingVersion(long[2]),
                coverage,
                positions,
            },
        )
    }

    fn coverages() -> impl Strategy<Value = Coverage> {
        let counts = any::<([u64; 2], [u8; 2])>().prop_map(|(long, short)| LossCounts {
            losses: LogLosses {
                departures: long[0],
                failures: long[1],
            },
            tolerance: short[0],
            skipped: short[1],
        });
        let scope =
            (0..=32_usize, any::<(u64, [u8; 2])>()).prop_map(|(len, (since, short))| Scope {
                region: (len > 0).then(|| "r".repeat(len)),
                since: RingVersion(since),
                minority: short[0],
                skipped: short[1],
            });
        let scopes = (prop::collection::vec(scope, 1..=SCOPES_MAX), any::<bool>());
        let scopes = scopes.prop_map(|(list, is_before_scan)| Scopes {
            list,
            is_before_scan,
        });
        prop_oneof![
            counts.prop_map(Coverage::Counts),
            scopes.prop_map(Coverage::Scopes)
        ]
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
