//! The change feed: the outbox entry for a change, and which replica publishes it when.
//!
//! Every current replica of a key adds an entry in the same batch as the write, so no crash can
//! separate the two. The key's first replica publishes it immediately. The others keep their
//! entries for a while, then publish them if an earlier replica is believed dead, and discard them
//! otherwise. So each change is published at least once: usually exactly once, and more often
//! around failures. The exception is an unpublished entry on a first replica that was alive at the
//! end of that wait and then lost its disk permanently.
//!
//! This module does not define the transport. Changes are unordered, so each carries its version.

use bytes::{BufMut, Bytes};
use torc_ring::{BucketId, NodeId, Token};

use crate::io::shard::View;
use crate::types::hlc::Hlc;
use crate::types::record::{KEY_LEN_MAX, Record};
use crate::types::version::{Digest, Version};
use crate::wire::message::RecordKey;

/// Time for which replicas other than the first keep an entry, in microseconds.
pub const PATIENCE: u64 = 10 * crate::types::time::SECOND;

/// The number of an entry as a shard emits it. A node's shards share one outbox, so the shell replaces it
/// with the next number in commit order, or drops the entry if the outbox is full.
pub const UNNUMBERED: u64 = 0;

const FORMAT: u8 = 1;
/// Bytes before the key.
const HEAD_LEN: usize = 62;

/// The outbox queue of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Lane {
    /// Entries of the first replica, published immediately.
    First,
    /// Entries of the other replicas, which wait first.
    Later,
}

/// An outbox entry that describes a change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// When this replica received the write, in microseconds since 1970.
    pub noted_micros: u64,
    /// The key.
    pub key: RecordKey,
    /// The digest of the written record. The stored record may differ, or even be newer.
    pub digest: Digest,
    /// Whether it is a deletion.
    pub deleted: bool,
    /// Length of the value in bytes.
    pub value_len: u64,
    /// When the value expires, in microseconds since 1970; 0 for never.
    pub expiry: u64,
}

/// The action to take on an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Duty {
    /// Publish it, then discard it.
    Tell,
    /// Keep it for now.
    Keep,
    /// Discard it, because an earlier replica publishes it.
    Forget,
}

/// Returns this node's lane for changes to `key`, or `None` if it is not a current replica and so
/// records none.
#[must_use]
pub fn lane(view: &View, node: NodeId, key: &RecordKey) -> Option<Lane> {
    match place(view, node, key)? {
        0 => Some(Lane::First),
        _ => Some(Lane::Later),
    }
}

/// Returns the action to take on an entry now. `dead` lists the nodes believed dead.
#[must_use]
pub fn duty(
    view: &View,
    node: NodeId,
    (lane, change): (Lane, &Change),
    (now_micros, dead): (u64, &[NodeId]),
) -> Duty {
    if lane == Lane::First {
        return Duty::Tell;
    }
    // An entry from a clock that was ahead must not block its lane until that time.
    if now_micros.abs_diff(change.noted_micros) < PATIENCE {
        return Duty::Keep;
    }
    let Some(bucket) = view.bucket(change.key.bucket) else {
        return Duty::Forget;
    };
    let partition = change.key.token.partition(view.config.partition_bits);
    let mut before = view
        .ring
        .owners_of(bucket, partition)
        .current
        .iter()
        .take_while(|&&owner| owner != node);
    if before.any(|owner| dead.contains(owner)) {
        Duty::Tell
    } else {
        Duty::Forget
    }
}

fn place(view: &View, node: NodeId, key: &RecordKey) -> Option<usize> {
    let bucket = view.bucket(key.bucket)?;
    let partition = key.token.partition(view.config.partition_bits);
    let owners = view.ring.owners_of(bucket, partition).current;
    owners.iter().position(|&owner| owner == node)
}

impl Change {
    /// Returns the entry for a record that is about to be merged into its key.
    #[must_use]
    pub fn of(key: &RecordKey, record: &Record, now_micros: u64) -> Self {
        Self {
            noted_micros: now_micros,
            key: key.clone(),
            digest: record.digest(),
            deleted: record.is_deletion(),
            value_len: record.value_bytes().len() as u64,
            expiry: record.expiry().unwrap_or(0),
        }
    }

    /// Encodes the entry, big endian: format u8 = 1, deleted u8, noted u64, bucket u32, token u64,
    /// hlc u64, node u64, hash u64, value length u64, expiry u64, key.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(HEAD_LEN + self.key.key.len());
        out.put_u8(FORMAT);
        out.put_u8(u8::from(self.deleted));
        out.put_u64(self.noted_micros);
        out.put_u32(self.key.bucket.0);
        out.put_u64(self.key.token.0);
        out.put_u64(self.digest.version.hlc.0);
        out.put_u64(self.digest.version.node.0);
        out.put_u64(self.digest.hash);
        out.put_u64(self.value_len);
        out.put_u64(self.expiry);
        out.put_slice(&self.key.key);
        out.into()
    }

    /// Decodes an entry; `None` if it is malformed.
    #[must_use]
    pub fn parse(bytes: &Bytes) -> Option<Self> {
        let head = bytes.first_chunk::<HEAD_LEN>()?;
        let key = bytes.slice(HEAD_LEN..);
        if head[0] != FORMAT || head[1] > 1 || !(1..=KEY_LEN_MAX).contains(&key.len()) {
            return None;
        }
        let word = |at: usize| {
            let mut word = [0; 8];
            word.copy_from_slice(&head[at..at + 8]);
            u64::from_be_bytes(word)
        };
        Some(Self {
            noted_micros: word(2),
            key: RecordKey {
                bucket: BucketId(u32::from_be_bytes([head[10], head[11], head[12], head[13]])),
                token: Token(word(14)),
                key,
            },
            digest: Digest {
                version: Version {
                    hlc: Hlc(word(22)),
                    node: NodeId(word(30)),
                },
                hash: word(38),
            },
            deleted: head[1] == 1,
            value_len: word(46),
            expiry: word(54),
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::types::record::Parts;
    use crate::types::time::SECOND;

    fn view() -> std::sync::Arc<View> {
        let mut config = crate::fixture::config(4);
        config.partition_bits = 4;
        View::new(config)
    }

    fn change(view: &View, key: &'static [u8]) -> Change {
        let bucket = BucketId(1);
        let key = RecordKey {
            bucket,
            token: Token::of(view.config.seed, bucket, key),
            key: Bytes::from_static(key),
        };
        let record = Record::value(Parts {
            version: Version {
                hlc: Hlc(5),
                node: NodeId(1),
            },
            expiry: Some(9),
            content_type: b"",
            value: b"value",
        });
        Change::of(&key, &record, 100 * SECOND)
    }

    #[test]
    fn all_replicas_record_and_first_publishes() {
        let view = view();
        let change = change(&view, b"k");
        let partition = change.key.token.partition(4);
        let owners = view.ring.owners(3, partition);
        let lanes: Vec<_> = owners
            .iter()
            .map(|&node| lane(&view, node, &change.key))
            .collect();
        assert_eq!(
            lanes,
            [Some(Lane::First), Some(Lane::Later), Some(Lane::Later)]
        );
        let stranger = (1..=4)
            .map(NodeId)
            .find(|node| !owners.contains(node))
            .expect("four nodes");
        assert_eq!(lane(&view, stranger, &change.key), None);
        let now = 100 * SECOND;
        let first = (Lane::First, &change);
        assert_eq!(duty(&view, owners[0], first, (now, &[])), Duty::Tell);
    }

    #[test]
    fn later_replica_publishes_if_earlier_is_dead() {
        let view = view();
        let change = change(&view, b"k");
        let owners = view.ring.owners(3, change.key.token.partition(4));
        let of = |owner: usize, now: u64, dead: &[NodeId]| {
            duty(&view, owners[owner], (Lane::Later, &change), (now, dead))
        };
        let (soon, late) = (110 * SECOND - 1, 110 * SECOND);
        assert_eq!(of(1, soon, &[owners[0]]), Duty::Keep);
        assert_eq!(of(1, late, &[owners[0]]), Duty::Tell);
        assert_eq!(of(1, late, &[]), Duty::Forget);
        assert_eq!(of(1, late, &[owners[2]]), Duty::Forget);
        assert_eq!(of(2, late, &[owners[1]]), Duty::Tell);
    }

    proptest! {
        #[test]
        fn entries_round_trip(numbers in any::<[u64; 7]>(), bucket in any::<u32>(), deleted in any::<bool>(), key in prop::collection::vec(any::<u8>(), 1..=KEY_LEN_MAX)) {
            let [noted_micros, token, hlc, node, hash, value_len, expiry] = numbers;
            let change = Change {
                noted_micros,
                key: RecordKey { bucket: BucketId(bucket), token: Token(token), key: key.into() },
                digest: Digest { version: Version { hlc: Hlc(hlc), node: NodeId(node) }, hash },
                deleted,
                value_len,
                expiry,
            };
            prop_assert_eq!(Change::parse(&change.encode()), Some(change));
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..90)) {
            let _ = Change::parse(&bytes.into());
        }
    }

    #[test]
    fn tombstone_entry_is_marked_deleted() {
        let view = view();
        let value = change(&view, b"k");
        let tombstone = Record::tombstone(value.digest.version);
        assert!(!value.deleted);
        assert!(Change::of(&value.key, &tombstone, 0).deleted);
    }

    #[test]
    fn malformed_entries_are_rejected() {
        let view = view();
        let good = change(&view, b"k").encode();
        let with = |at: usize, byte: u8| {
            let mut bytes = good.to_vec();
            bytes[at] = byte;
            Change::parse(&bytes.into())
        };
        assert!(with(0, FORMAT).is_some());
        assert_eq!(with(0, FORMAT + 1), None, "another format");
        assert_eq!(with(1, 2), None, "invalid deleted flag");
        assert_eq!(Change::parse(&good.slice(..HEAD_LEN)), None, "no key");
        let long = [&good[..], &[0; KEY_LEN_MAX]].concat();
        assert_eq!(Change::parse(&long.into()), None, "too long a key");
    }
}
