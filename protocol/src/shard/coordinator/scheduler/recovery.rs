//! Settles what the sweeper has found, with one request to the primary for all keys of an attempt.
//!
//! Invariant: a shard runs at most one recovery of an attempt at a time.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use bytes::Bytes;
use torc_ring::BucketId;

use super::Scheduler;
use crate::io::shard::Event;
use crate::io::transaction::TxnEvent;
use crate::shard::coordinator::context::OpCx;
use crate::shard::coordinator::op::Ops;
use crate::shard::coordinator::register::intent::{Abort, Settle};
use crate::shard::effects::Leftover;
use crate::types::version::Version;
use crate::wire::message::{OpId, RecordKey};

/// Maximum number of recoveries that wait or run. The sweeper finds the others again.
const RECOVERIES_MAX: usize = 512;

/// By the id of the attempt.
#[derive(Debug, Default)]
pub(super) struct Recoveries {
    waiting: BTreeMap<(BucketId, Version), Settle>,
    running: BTreeMap<(BucketId, Version), OpId>,
}

impl Scheduler {
    /// Queues an intent or a commit record that this replica has held for too long.
    pub(in crate::shard::coordinator) fn recover(&mut self, key: &RecordKey, leftover: &Leftover) {
        let (id, settle) = match leftover {
            Leftover::Intent(holder) => {
                let abort = Abort::IfIdle(holder.priority);
                (holder.id, Settle::intent(holder, &key.key, abort))
            }
            Leftover::CommitRecord(id) => (*id, Settle::unknown(*id, key.key.clone(), Vec::new())),
        };
        let attempt = (key.bucket, id.version);
        if self.recovery(attempt).is_some_and(|it| it.covers(&settle)) {
            return;
        }
        let Recoveries { waiting, running } = &mut self.recoveries;
        let has_room = waiting.len() + running.len() < RECOVERIES_MAX;
        match waiting.entry(attempt) {
            Entry::Occupied(entry) => entry.into_mut().merge(settle),
            Entry::Vacant(entry) if has_room => _ = entry.insert(settle),
            Entry::Vacant(_) => {}
        }
    }

    /// Starts the queued recoveries. Returns the number of keys in all that wait or run.
    pub(in crate::shard::coordinator) fn start_recoveries(
        &mut self,
        cx: &mut OpCx<'_>,
        ops: &mut Ops,
    ) -> usize {
        let Recoveries { waiting, running } = &mut self.recoveries;
        running.retain(|_, op| self.tasks.contains_key(op));
        for (attempt, settle) in std::mem::take(waiting) {
            if self.recovery(attempt).is_some() {
                self.recoveries.waiting.insert(attempt, settle);
            } else if self.load() < cx.topo.settings.ops_max {
                cx.fx.event(Event::Transaction(TxnEvent::Recovered));
                let op = self.settle(cx, ops, attempt.0, Bytes::new(), settle);
                self.recoveries.running.insert(attempt, op);
            }
        }
        let Recoveries { waiting, running } = &self.recoveries;
        let running = running.keys().filter_map(|&it| self.recovery(it));
        running.chain(waiting.values()).map(Settle::key_count).sum()
    }

    /// Returns the running recovery of an attempt.
    fn recovery(&self, attempt: (BucketId, Version)) -> Option<&Settle> {
        let op = self.recoveries.running.get(&attempt)?;
        self.tasks.get(op)?.settling.as_ref()
    }
}
