//! Reads the values of listed keys from a node's own store, without a coordinator.
//!
//! Invariant: a value is returned only if it has the digest that the caller names. The caller got that digest from a
//! quorum, so nothing here decides which version is current, and leaving a value out is always correct.

use bytes::Bytes;
use torc_ring::{BucketId, NodeId};

use crate::io::shard::View;
use crate::io::store::{Found, Query};
use crate::types::record::{Kind, Record};
use crate::types::version::Digest;
use crate::wire::message::RecordKey;

/// The maximum size of the records of one [`Fetch`], in bytes: 1 MiB of values and their metadata.
pub const FETCH_BYTES_MAX: usize = 5 << 18;

/// The requested versions of which a node is a replica.
#[derive(Debug)]
pub struct Fetch {
    /// Each key with its position in the request, and the digest that it must have.
    wanted: Vec<(usize, RecordKey, Digest)>,
}

impl Fetch {
    /// Selects the keys that have a digest and that `node` replicates. Returns `None` if there are none.
    pub fn new(
        view: &View,
        node: NodeId,
        bucket: BucketId,
        versions: Vec<(Bytes, Option<Digest>)>,
    ) -> Option<Self> {
        let select = |(at, (key, digest)): (usize, (Bytes, Option<Digest>))| {
            let (digest, token) = (digest?, view.ring.token(bucket, &key));
            let is_replica = view.keeps(node, bucket, view.ring.partition(token));
            is_replica.then_some((at, RecordKey { bucket, token, key }, digest))
        };
        let versions = versions.into_iter().enumerate();
        let wanted: Vec<_> = versions.filter_map(select).collect();
        (!wanted.is_empty()).then_some(Self { wanted })
    }

    /// Returns the live values that have their digests, each with its position in the request. Stops at
    /// [`FETCH_BYTES_MAX`], and returns none if `read` fails: the caller's ordinary read can use another replica.
    pub fn run(
        self,
        now_micros: u64,
        mut read: impl FnMut(&Query) -> Option<Found>,
    ) -> Vec<(usize, Record)> {
        // This query bypasses the record cache, so that a backup does not displace what clients read.
        let query = Query::Keys {
            keys: self.wanted.iter().map(|(_, key, _)| key.clone()).collect(),
            bytes: FETCH_BYTES_MAX,
        };
        let Some(Found::Records { entries, .. }) = read(&query) else {
            return Vec::new();
        };
        let (mut records, mut bytes) = (Vec::with_capacity(entries.len()), 0);
        let mut entries = entries.into_iter().peekable();
        for (at, key, digest) in self.wanted {
            let Some((_, record)) = entries.next_if(|(found, _)| *found == key) else {
                continue;
            };
            bytes += record.len();
            if bytes > FETCH_BYTES_MAX {
                break;
            }
            if record.kind() == Kind::Value
                && record.digest() == digest
                && record.is_visible(now_micros)
            {
                records.push((at, record));
            }
        }
        records
    }
}
