//! The encoding of journals. They share the column family of the change feed, before its lanes.

use bytes::{Buf, BufMut};
use smallvec::SmallVec;
use torc_protocol::hlc::Hlc;
use torc_protocol::message::Cursor;
use torc_protocol::version::{Digest, Version};
use torc_protocol::wire::Blob;
use torc_protocol::wire::journal::{Entry, Position};
use torc_ring::{BucketId, NodeId, PartitionId, Token};

use super::{Arena, CHECKSUM_LEN, state_checksum};

pub(crate) const TAG: u8 = 0;
const KEY_LEN: usize = 15;
const MARKER: u8 = 0;
const GAP: u8 = 1;
const RECORD: u8 = 2;

/// tag u8 ‖ bucket u32 ‖ partition u16 ‖ number u64.
pub(crate) fn key(bucket: BucketId, partition: PartitionId, number: u64) -> [u8; KEY_LEN] {
    let mut out = [TAG; KEY_LEN];
    out[1..5].copy_from_slice(&bucket.0.to_be_bytes());
    out[5..7].copy_from_slice(&partition.0.to_be_bytes());
    out[7..].copy_from_slice(&number.to_be_bytes());
    out
}

pub(crate) fn parse_key(key: &[u8]) -> Option<(BucketId, PartitionId, u64)> {
    let mut rest = key.strip_prefix(&[TAG]).filter(|_| key.len() == KEY_LEN)?;
    let (bucket, partition) = (BucketId(rest.get_u32()), PartitionId(rest.get_u16()));
    Some((bucket, partition, rest.get_u64()))
}

/// checksum u64 ‖ epoch u64 ‖ kind u8, and for a record: token u64 ‖ timestamp u64 ‖ node u64 ‖ hash u64 ‖ key.
pub(crate) fn value(key: &[u8], epoch: u64, entry: &Entry) -> SmallVec<[u8; 128]> {
    let mut head = [0; CHECKSUM_LEN + 41];
    let mut rest = &mut head[CHECKSUM_LEN..];
    rest.put_u64(epoch);
    let mut name: &[u8] = &[];
    match entry {
        Entry::Marker => rest.put_u8(MARKER),
        Entry::Gap => rest.put_u8(GAP),
        Entry::Record(at, Digest { version, hash }) => {
            rest.put_u8(RECORD);
            for number in [at.token.0, version.hlc.0, version.node.0, *hash] {
                rest.put_u64(number);
            }
            name = &at.key.0;
        }
    }
    let unused = rest.len();
    let mut out = SmallVec::from_slice(&head[..head.len() - unused]);
    out.extend_from_slice(name);
    let sum = state_checksum(key, &out[CHECKSUM_LEN..]);
    out[..CHECKSUM_LEN].copy_from_slice(&sum.to_be_bytes());
    out
}

/// Returns `None` if the entry is corrupt.
pub(crate) fn parse(key: &[u8], mut value: &[u8], arena: &mut Arena) -> Option<(Position, Entry)> {
    let (.., number) = parse_key(key)?;
    if value.try_get_u64().ok()? != state_checksum(key, value) {
        return None;
    }
    let epoch = value.try_get_u64().ok()?;
    let entry = match (value.try_get_u8().ok()?, value.len()) {
        (MARKER, 0) => Entry::Marker,
        (GAP, 0) => Entry::Gap,
        (RECORD, 32..) => {
            let [token, hlc, node, hash] = std::array::from_fn(|_| value.get_u64());
            let (token, key) = (Token(token), Blob(arena.copy(value)));
            let (hlc, node) = (Hlc(hlc), NodeId(node));
            let version = Version { hlc, node };
            Entry::Record(Cursor { token, key }, Digest { version, hash })
        }
        _ => return None,
    };
    Some((Position { number, epoch }, entry))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::schema::state_value;

    proptest! {
        #[test]
        fn any_value_is_refused_or_survives_a_round_trip(
            kind in 0_u8..4,
            body in prop::collection::vec(any::<u8>(), 0..48),
            flipped: prop::sample::Index,
        ) {
            let (at, arena) = (key(BucketId(1), PartitionId(2), 3), &mut Arena::with_chunk_size(64));
            let mut stored = state_value(&at, &[&[9; 8][..], &[kind], &body].concat());
            let parsed = parse(&at, &stored, arena);
            let is_valid = matches!((kind, body.len()), (MARKER | GAP, 0) | (RECORD, 32..));
            prop_assert_eq!(parsed.is_some(), is_valid);
            if let Some((position, entry)) = parsed {
                prop_assert_eq!(&value(&at, position.epoch, &entry)[..], &stored[..]);
            }
            *flipped.get_mut(&mut stored) ^= 1;
            prop_assert_eq!(parse(&at, &stored, arena), None);
            prop_assert_eq!(parse(&at, &body, arena), None);
        }
    }
}
