//! The writes that a refill must bring back: those that a journal or another file shows, and that the copy lacks.
//!
//! If a write never reached some replica, and is damaged on the others, this is the only sign that it is lost. A journal keeps
//! an entry until all peers have read it. Where it could not, or is damaged itself, the holes are *unlisted*: any write in them
//! may be such a one.

use std::collections::BTreeSet;

use bytes::Buf as _;
use rocksdb::WriteBatch;
use torc_protocol::floor::Mark;
use torc_protocol::hlc::Hlc;
use torc_protocol::message::RecordKey;
use torc_protocol::shard_io::View;
use torc_protocol::store::StateKey;
use torc_protocol::version::Version;
use torc_protocol::wire::journal::Entry;
use torc_ring::spans::{Span, Spans};
use torc_ring::{BucketId, NodeId, PartitionId, Token};

use super::walk::{Item, Prefix, prefix, walk};
use crate::database::Database;
use crate::error::StorageError;
use crate::read::KEYS_CHUNK;
use crate::rocks::Store;
use crate::schema::{self, Arena, CHANGES, EXPECTED, STATE, journal};

/// The writes that a node has lost to damage, and that its refill has not brought back.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unrestored {
    /// Their partitions, and the ranges where the node cannot tell.
    pub spans: Spans,
    /// The number of keys that it knows by name, there and in the ranges that the config lists as lost.
    pub keys: u64,
}

/// tag u8 ‖ record key ‖ timestamp u64 ‖ node u64. The value is only a checksum.
pub(super) fn put(db: &Database, batch: &mut WriteBatch, key: &RecordKey, version: Version) {
    let version = [version.hlc.0, version.node.0].map(u64::to_be_bytes);
    let key = schema::record_key(key.bucket, key.token, &key.key);
    let at = [&[EXPECTED], &key[..], version.as_flattened()].concat();
    batch.put_cf(db.family(STATE), &at, schema::state_value(&at, &[]));
}

fn parse(at: &[u8], value: &[u8], arena: &mut Arena) -> Option<(RecordKey, Version)> {
    let rest = schema::parse_state_value(at, value).and(at.get(1..))?;
    let (key, version) = rest.split_last_chunk::<16>()?;
    let mut version = &version[..];
    let (hlc, node) = (Hlc(version.get_u64()), NodeId(version.get_u64()));
    Some((schema::parse_record_key(key, arena)?, Version { hlc, node }))
}

/// The key of the unlisted holes, in the state.
const UNLISTED: [u8; 1] = [EXPECTED];

fn unlisted(db: &Database) -> Result<Spans, StorageError> {
    let stored = db.get_cf(db.family(STATE), UNLISTED);
    let stored = stored.map_err(StorageError::rocks("read node state", &db.path))?;
    let parse = |value: Vec<u8>| Spans::decode(&schema::parse_state_value(&UNLISTED, &value)?);
    stored
        .map_or(Some(Spans::default()), parse)
        .ok_or(StorageError::CorruptState {
            key: StateKey::Holes,
        })
}

/// Whether the journals of partitions list all that a peer may lack.
#[derive(Debug, Default)]
pub(super) struct Journals {
    pub(super) complete: BTreeSet<Span>,
    pub(super) incomplete: BTreeSet<Span>,
    /// The number of writes that they list.
    pub(super) listed: u64,
}

pub(super) fn check_journals(db: &Database, bits: u8) -> Result<Journals, StorageError> {
    let (mut found, mut arena) = (Journals::default(), Arena::with_chunk_size(KEYS_CHUNK));
    let end = [journal::TAG + 1];
    let partition = |at: Prefix| {
        let at = at.min(prefix(&end) - 1);
        let number = ((at >> 72) as u16).min(Token(u64::MAX).partition(bits).0);
        Span::of_partition(BucketId((at >> 88) as u32), PartitionId(number), bits)
    };
    let mut current = None;
    walk(db, CHANGES, (&[journal::TAG], Some(&end)), |item| {
        let (first, last) = match item {
            Item::Gap(gap) => (partition(*gap.start()), partition(*gap.end())),
            Item::Entry { key, value } => {
                let span = partition(prefix(key));
                let is_first = current.replace(span) != Some(span);
                match journal::parse(key, value, &mut arena) {
                    Some((_, Entry::Marker)) if is_first => {
                        found.complete.insert(span);
                        return Ok(());
                    }
                    Some((_, Entry::Marker)) => return Ok(()),
                    Some((_, Entry::Record(..))) if !is_first => {
                        found.listed += 1;
                        return Ok(());
                    }
                    _ => (span, span),
                }
            }
        };
        current = Some(last);
        found.complete.remove(&first);
        found.incomplete.insert(Span {
            first: first.first,
            last: last.last,
        });
        Ok(())
    })?;
    Ok(found)
}

/// Stores these unlisted holes, together with those of an unfinished healing.
pub(super) fn put_unlisted(
    (old, new): (&Database, &Database),
    batch: &mut WriteBatch,
    holes: impl Iterator<Item = Span>,
) -> Result<(), StorageError> {
    let mut spans = unlisted(old)?;
    spans.extend(holes);
    let value = schema::state_value(&UNLISTED, &spans.encode());
    batch.put_cf(new.family(STATE), UNLISTED, value);
    Ok(())
}

impl Store {
    /// Checks this node's refill. `view` must list the holes under which it has ended. Blocks.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub fn unrestored(&self, node: NodeId, view: &View) -> Result<Unrestored, StorageError> {
        let (db, config) = (&self.inner().db, &view.config);
        let mut spans = config.shared_holes(&view.ring, node, &unlisted(db)?);
        let (mut keys, mut counted, mut arena) = (0, None, Arena::with_chunk_size(KEYS_CHUNK));
        let unreadable = || StorageError::NotHealed("the refilled database cannot be read");
        walk(db, STATE, (&[EXPECTED, 0], Some(&[EXPECTED + 1])), |item| {
            let Item::Entry { key: at, value } = item else {
                return Err(unreadable());
            };
            let (key, version) = parse(at, value, &mut arena).ok_or_else(unreadable)?;
            let partition = key.token.partition(config.partition_bits);
            let owners = view
                .bucket(key.bucket)
                .map(|it| view.ring.owners_of(it, partition));
            // An operator has accepted the loss of an only copy already.
            let is_shared =
                owners.is_some_and(|it| it.current.len() > 1 && it.current.contains(&node));
            let stored = db.stored(&key).map_err(|_| unreadable())?;
            if !is_shared || stored.is_some_and(|it| it.version() >= version) {
                return Ok(());
            }
            let mark = db.state(StateKey::Floor(key.bucket, partition))?;
            let place = (key.bucket, key.token);
            // All replicas have had what is at or below the floor, and may have collected it.
            let is_above_floor = mark
                .and_then(|it| Mark::decode(&it))
                .is_none_or(|it| it.floor < version.hlc);
            let is_lost = is_above_floor || config.extensions.holes.lost.contains(place);
            if is_lost && counted.replace(place) != Some(place) {
                tracing::error!(bucket = key.bucket.0, key = %key.key.escape_ascii(), "no replica has this key's last write any more");
                spans.insert(Span::of_partition(
                    key.bucket,
                    partition,
                    config.partition_bits,
                ));
                keys += 1;
            }
            Ok(())
        })?;
        Ok(Unrestored { spans, keys })
    }
}
