//! Erases the values that a register's receipts keep for replays, once those receipts have expired.
//!
//! Every Paxos round drops expired receipts, so only a register that nobody writes again needs help. A replica rereads
//! each queued register when its receipt has expired, and starts a round if the values are still there. The register
//! stays queued until a read finds none.
//!
//! Bound: [`CHECKS_MAX`] registers in flight.

use std::collections::{BTreeMap, BTreeSet};

use super::expire::is_first_live_replica;
use crate::conflict::register::IDEMPOTENCY_WINDOW;
use crate::conflict::stubs::ExpiryTimes;
use crate::io::store::{Found, Query, ReadId, StoreError};
use crate::shard::effects::{Notice, Owner};
use crate::shard::local::LocalCx;
use crate::shard::topology::TreeId;
use crate::types::time::SECOND;
use crate::wire::message::{OpId, RecordKey};
use crate::wire::sync::DIGESTS_MAX;

const CHECKS_MAX: usize = 16;
/// The time between two checks of a register, in microseconds. The other replicas leave it to the first for as long.
const RETRY: u64 = IDEMPOTENCY_WINDOW;
/// A round waits this many microseconds longer than it must, because the proposer's clock may be a little behind.
const SLACK: u64 = SECOND;

/// The checks in flight.
#[derive(Debug, Default)]
pub(super) struct KeptValues {
    reads: BTreeMap<ReadId, RecordKey>,
    rounds: BTreeSet<OpId>,
}

/// Returns the ordering time before which a receipt's window must have ended to be erased now.
fn cutoff(cx: &LocalCx<'_>) -> Option<u64> {
    let cutoff = cx.topo.receipt_cutoff(cx.now.wall)?;
    Some(cutoff.saturating_sub(SLACK))
}

impl KeptValues {
    /// Returns whether a register of the tree is queued, or is being checked.
    pub(super) fn has_registers_of(&self, cx: &LocalCx<'_>, tree: TreeId) -> bool {
        let bits = cx.topo.partition_bits();
        cx.floors.kept.has_registers_of(tree, bits)
            || self.reads.values().any(|key| cx.topo.tree_of(key) == tree)
    }

    /// Reads the registers that are due.
    pub(super) fn begin_checks(&mut self, cx: &mut LocalCx<'_>) {
        let Some(cutoff) = cutoff(cx).filter(|_| cx.topo.may_tend()) else {
            return;
        };
        while self.reads.len() + self.rounds.len() < CHECKS_MAX
            && let Some(key) = cx.floors.kept.pop_before(cutoff)
        {
            let query = Query::Digests {
                bucket: key.bucket,
                first: key.token,
                last: key.token,
                after: None,
                limit: DIGESTS_MAX,
            };
            self.reads.insert(cx.fx.read(Owner::Gc, query), key);
        }
    }

    /// Handles the result of a read, if it belongs here.
    pub(super) fn on_read(
        &mut self,
        cx: &mut LocalCx<'_>,
        id: ReadId,
        result: Result<Found, StoreError>,
    ) {
        let Some(key) = self.reads.remove(&id) else {
            return;
        };
        let tree = cx.topo.tree_of(&key);
        if cx.topo.owns_both(tree, cx.topo.node()) {
            if let Ok(Found::Digests { entries, .. }) = result {
                let entry = entries.iter().find(|entry| entry.key == key.key);
                let alive = entry.filter(|entry| !cx.floors.is_dead(tree, entry.dead_at));
                if let Some(until) = alive.and_then(|entry| entry.expiry_times.first_kept) {
                    self.erase_if_due(cx, &key, until);
                    check_again(cx, &key, until);
                }
            } else {
                check_again(cx, &key, 0);
            }
        }
        self.begin_checks(cx);
    }

    fn erase_if_due(&mut self, cx: &mut LocalCx<'_>, key: &RecordKey, until: u64) {
        let is_first = is_first_live_replica(cx.topo, cx.topo.tree_of(key));
        let due = until.saturating_add(if is_first { 0 } else { RETRY });
        if cx.topo.may_tend() && cutoff(cx).is_some_and(|cutoff| due < cutoff) {
            let op = cx.fx.new_op();
            self.rounds.insert(op);
            cx.fx.notify(Notice::ExpiredRegister(op, key.clone()));
        }
    }

    /// Handles the end of a round, if it belongs here. The next check shows whether it has succeeded.
    pub(super) fn on_round_ended(&mut self, cx: &mut LocalCx<'_>, op: OpId) {
        if self.rounds.remove(&op) {
            self.begin_checks(cx);
        }
    }
}

/// Queues a register again, for when the window that ends at `until` has expired, and at least [`RETRY`] from now.
fn check_again(cx: &mut LocalCx<'_>, key: &RecordKey, until: u64) {
    let earliest = cutoff(cx).map_or(0, |cutoff| cutoff + RETRY);
    let times = ExpiryTimes {
        first_kept: Some(until.max(earliest)),
        ..ExpiryTimes::default()
    };
    cx.floors.track_expiry(cx.topo.tree_of(key), key, times);
}
