//! Queries of a store's pinned state. RocksDB and the in-memory store share this code.
//!
//! A pin is the store's content at one instant. It lives in memory, and ends with the process.

use bytes::Bytes;
use torc_ring::{ConfigVersion, PartitionId};

use crate::io::index_state::IndexState;
use crate::io::memory_store::{QUERY_BYTES_MAX, QUERY_KEYS_MAX};
use crate::io::store::{Found, Query, StateKey, StoreError};
use crate::types::record::Record;
use crate::wire::Blob;
use crate::wire::message::{Cursor, RecordKey};
use crate::wire::scan::{ScanEntry, ScanPage, ScanRequest};
use crate::wire::snapshot::TokenRequest;

/// The assumed size of a record when a listing chooses how much to read, in bytes.
const RECORD_BYTES: usize = 256;

/// An operation on the pin of one snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PinQuery {
    /// Pin the current state, replacing an earlier pin. Never blocks on the disk.
    Pin,
    /// Drop the pin. Never blocks on the disk.
    Unpin,
    /// Read the pinned state.
    Read(PinRead),
}

/// A read of a pinned state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PinRead {
    /// A record, and the floor of its partition.
    Record(RecordKey, PartitionId),
    /// A page of the index. With the config that added the index, its build must be complete.
    Scan(ScanRequest, Option<ConfigVersion>),
    /// The keys of token ranges that are live at this time, or have an intent that writes.
    List(TokenRequest, u64),
}

/// The result of a [`PinQuery`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Pinned {
    /// The state is pinned or unpinned.
    Done,
    /// There is no such pin.
    Missing,
    /// The record, and its partition's encoded [`crate::shard::gc::Mark`].
    Record(Option<Record>, Option<Bytes>),
    /// The page; `None` if the index is incomplete.
    Scanned(Option<ScanPage>),
    /// The entries, internal records included, and the last key examined unless the ranges have ended.
    Listed(Vec<(RecordKey, ScanEntry)>, Option<Cursor>),
}

impl PinRead {
    /// Runs the read. `query` serves `Record`, `State`, `Scan` and `Page` from the pinned state.
    ///
    /// # Errors
    /// When `query` fails.
    pub fn run(
        &self,
        query: impl Fn(&Query) -> Result<Found, StoreError>,
    ) -> Result<Pinned, StoreError> {
        let state = |key| match query(&Query::State(key))? {
            Found::State(bytes) => Ok(bytes),
            _ => Err(StoreError::Failed),
        };
        match self {
            Self::Record(key, partition) => {
                let Found::Record(record) = query(&Query::Record(key.clone()))? else {
                    return Err(StoreError::Failed);
                };
                let mark = state(StateKey::Floor(key.bucket, *partition))?;
                Ok(Pinned::Record(record, mark))
            }
            Self::Scan(request, added) => {
                if let Some(version) = *added {
                    let builds = IndexState::decode(state(StateKey::Index)?);
                    if builds.next_token(request.bucket, version).is_some() {
                        return Ok(Pinned::Scanned(None));
                    }
                }
                match query(&Query::Scan(Box::new(request.clone())))? {
                    Found::Scan { page, .. } => Ok(Pinned::Scanned(Some(page))),
                    _ => Err(StoreError::Failed),
                }
            }
            Self::List(request, micros) => list(request, *micros, &query),
        }
    }
}

fn list(
    request: &TokenRequest,
    micros: u64,
    query: &impl Fn(&Query) -> Result<Found, StoreError>,
) -> Result<Pinned, StoreError> {
    let limit = (request.limit as usize).clamp(1, QUERY_KEYS_MAX);
    let (mut listed, mut examined, mut bytes) = (Vec::new(), 0, 0);
    let mut after = request.after.clone().map(|at| (at.token, at.key.0));
    for &(first, last) in &request.ranges {
        while after.as_ref().is_none_or(|(token, _)| *token <= last) {
            let page = Query::Page {
                bucket: request.bucket,
                first,
                last,
                after: after.clone(),
                bytes: (limit - listed.len()).max(examined) * RECORD_BYTES,
            };
            let Found::Records { entries, reached } = query(&page)? else {
                return Err(StoreError::Failed);
            };
            for (key, record) in entries {
                examined += 1;
                bytes += record.len();
                let record = record.comparable_at(micros);
                let at = Cursor {
                    token: key.token,
                    key: Blob(Bytes::copy_from_slice(&key.key)),
                };
                let (live, has_staged) = (record.summary(micros), record.has_staged());
                if key.key.starts_with(&request.prefix.0) && (live.is_some() || has_staged) {
                    let entry = ScanEntry {
                        key: at.key.clone(),
                        digest: record.digest(),
                        is_vote: !has_staged,
                        live,
                        record: None,
                    };
                    let key = RecordKey {
                        key: at.key.0.clone(),
                        ..key
                    };
                    listed.push((key, entry));
                }
                if listed.len() >= limit
                    || examined >= 2 * QUERY_KEYS_MAX
                    || bytes >= 2 * QUERY_BYTES_MAX
                {
                    return Ok(Pinned::Listed(listed, Some(at)));
                }
            }
            if reached.is_none() {
                break;
            }
            after = reached;
        }
    }
    Ok(Pinned::Listed(listed, None))
}
