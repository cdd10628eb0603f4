//! Coordinates the operations on snapshots (protocol, section 13). [`Holder`] is the part that each node plays.
//!
//! A snapshot belongs to the ring under which it was taken, so these operations do not restart when the ring changes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use torc_ring::Feature;

pub(crate) use self::holder::{Holder, Sender};
use self::quorums::Snapshot;
use self::take::Take;
use crate::io::client::ClientError;
use crate::io::snapshot::{SnapshotOp, SnapshotRead};
use crate::shard::coordinator::procedure::Procedure;
use crate::shard::coordinator::request::{Answer, Class, Request, RequestCx};
use crate::shard::coordinator::{OpCx, OpHeader};
use crate::types::rng::Rng;
use crate::types::snapshot_id::SnapshotId;
use crate::types::time::{Mono, SECOND};
use crate::wire::snapshot::{SnapshotError, SnapshotRequest};

mod holder;
mod key;
mod page;
mod poll;
mod quorums;
mod readers;
mod survey;
mod take;

/// How long a node remembers a snapshot that it does not hold, in microseconds.
const LEARNED_FOR: u64 = 10 * SECOND;
/// The maximum number of such snapshots.
const LEARNED_MAX: usize = 64;

/// Snapshots that other nodes have described, and when to forget them. The procedures of a shard share it.
#[derive(Clone, Debug, Default)]
struct Learned(Arc<Mutex<BTreeMap<SnapshotId, (Snapshot, Mono)>>>);

impl Learned {
    fn entries(&self) -> MutexGuard<'_, BTreeMap<SnapshotId, (Snapshot, Mono)>> {
        self.0.try_lock().expect("only its shard uses it")
    }

    async fn find(&self, request: &RequestCx, id: SnapshotId) -> Result<Snapshot, ClientError> {
        if let Some((known, _)) = self.entries().get(&id) {
            return Ok(known.clone());
        }
        let snapshot = survey::look_up(request, id).await?;
        request.renew_id();
        let mut entries = self.entries();
        if entries.len() >= LEARNED_MAX {
            entries.pop_first();
        }
        entries.insert(id, (snapshot.clone(), request.now().plus(LEARNED_FOR)));
        Ok(snapshot)
    }
}

/// Creates the procedures for a shard's operations on snapshots.
#[derive(Debug)]
pub(crate) struct Snapshots {
    learned: Learned,
    rng: Rng,
}

impl Snapshots {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            learned: Learned::default(),
            rng: Rng::new(seed),
        }
    }

    pub(crate) fn housekeeping(&self, now: Mono) {
        self.learned.entries().retain(|_, (_, until)| *until > now);
    }

    /// Returns the procedure of an operation. `open` is the number of those that run already.
    pub(crate) fn plan(
        &mut self,
        cx: &OpCx<'_>,
        holder: &Holder,
        open: usize,
        header: OpHeader,
        op: SnapshotOp,
    ) -> Result<Box<Procedure<Request>>, ClientError> {
        let view = cx.topo.view.as_ref().filter(|_| cx.topo.serving);
        let view = view.ok_or(ClientError::NotReady)?;
        view.config.require(Feature::Snapshots)?;
        if open >= cx.topo.settings.ops_max {
            return Err(ClientError::Overloaded);
        }
        let state = Request::new(header, Class::Snapshot);
        Ok(match op {
            SnapshotOp::Create { .. } if !cx.topo.clock_fit => return Err(ClientError::ClockDrift),
            SnapshotOp::Create {
                buckets,
                ttl_us,
                is_partial,
                is_temporary,
                tracking,
            } => {
                let rng = Rng::new(self.rng.next_u64());
                let take = Take {
                    buckets,
                    is_partial,
                    is_temporary,
                    ttl_us,
                    tracking,
                    rng,
                };
                Procedure::new(cx, state, |request| take.run(request))
            }
            SnapshotOp::List => Procedure::new(cx, state, survey::list),
            SnapshotOp::Renew(id, ttl_us) => {
                Procedure::new(cx, state, |request| survey::renew(request, id, ttl_us))
            }
            SnapshotOp::Delete(id) => Procedure::new(cx, state, |request| {
                survey::update(request, SnapshotRequest::Delete(id))
            }),
            SnapshotOp::Read(id, query) => {
                let (own, learned) = (holder.snapshot(id), self.learned.clone());
                Procedure::new(cx, state, |request| async move {
                    let snapshot = match own {
                        Some(snapshot) => snapshot,
                        None => learned.find(&request, id).await?,
                    };
                    read(request, snapshot, query).await
                })
            }
        })
    }
}

async fn read(request: RequestCx, snapshot: Snapshot, query: SnapshotRead) -> Answer {
    let descriptor = Arc::clone(&snapshot.descriptor);
    let bucket = snapshot.into_bucket(request.with(|_, own| own.header.bucket));
    let bucket = bucket.ok_or(ClientError::Snapshot(SnapshotError::NotIncluded))?;
    match query {
        SnapshotRead::Key(key) => key::read(request, bucket, key).await,
        SnapshotRead::Scan(op) => page::scan(&request, &bucket, op).await,
        SnapshotRead::List {
            part,
            after,
            prefix,
            limit,
        } => page::list(&request, &bucket, &part, after, prefix, limit).await,
        SnapshotRead::Changes(first) => {
            survey::changed_slots(&request, &descriptor, bucket.id, first).await
        }
    }
}
