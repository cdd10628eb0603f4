//! Rate limits for anti-entropy and transfers, in bytes per second. The shards of a node share them.

use torc_ring::rates::Rate;

use super::Purpose;
use crate::shard::budget::{Budget, LEAST};
use crate::shard::ledger::Account;
use crate::shard::local::LocalCx;
use crate::shard::pace::Pace;
use crate::shard::settings::ShardSettings;
use crate::types::time::Mono;
use crate::wire::sync::SyncAsk;

/// While partitions move, the read rate for comparisons is this multiple of the transfer rate, because
/// those bytes are neither sent nor written.
const READ_OF_MOVED: u64 = 8;
/// A replica that lacks this many keys at once is behind. Writes in flight explain fewer.
const BEHIND_KEYS: usize = 16;

#[derive(Debug)]
pub(super) struct Budgets {
    /// Read and sent in comparisons.
    repair: Budget,
    /// Received in transfers.
    taken: Budget,
    /// Sent in transfers.
    given: Budget,
    /// Read for comparisons while partitions move.
    read: Budget,
    pub(super) pace: Pace,
}

impl Budgets {
    pub(super) fn new(settings: &ShardSettings) -> Self {
        let shared = |account, rate| Budget::shared(settings, account, rate);
        Self {
            pace: Pace::default(),
            repair: shared(Account::Repair, settings.repair_rate),
            taken: shared(Account::Received, settings.transfer_rate),
            given: shared(Account::Sent, settings.transfer_rate),
            read: shared(Account::ReadWhileMoving, read_rate(settings)),
        }
    }

    /// Updates the budgets from the settings and from client latency.
    pub(super) fn keep_pace(&mut self, cx: &mut LocalCx<'_>) {
        let settings = &cx.topo.settings;
        self.pace.update(cx.now.mono, cx.topo.is_moving());
        for (budget, rate, kind) in [
            (&mut self.repair, settings.repair_rate, Rate::AntiEntropy),
            (&mut self.taken, settings.transfer_rate, Rate::Transfer),
            (&mut self.given, settings.transfer_rate, Rate::Transfer),
            (&mut self.read, read_rate(settings), Rate::Transfer),
        ] {
            budget.set_rate(rate);
            budget.set_share(self.pace.share(settings, kind));
        }
        // Requests for a tree time out, so reads during a ring change must be no slower than for anti-entropy.
        self.read.set_least(match settings.repair_rate {
            0 => u64::MAX,
            rate => rate.max(LEAST * READ_OF_MOVED),
        });
    }

    /// Notes whether a peer's request shows that a replica is behind.
    pub(super) fn on_request(&mut self, now: Mono, request: &SyncAsk) {
        let is_behind = match request {
            SyncAsk::Pull { keys, .. } => keys.len() >= BEHIND_KEYS,
            SyncAsk::Push { entries, .. } => entries.len() >= BEHIND_KEYS,
            SyncAsk::Journal(request) => request.fingerprints.len() >= BEHIND_KEYS,
            SyncAsk::Ranges { is_audit, .. } => !is_audit,
            other => matches!(other, SyncAsk::Page { .. }),
        };
        if is_behind {
            self.pace.on_behind(now);
        }
    }

    /// Returns the budget for the data that a local session requests and sends.
    pub(super) fn of(&mut self, purpose: Purpose) -> &mut Budget {
        match purpose {
            Purpose::Compare | Purpose::CatchUp | Purpose::Audit | Purpose::Floor(_) => {
                &mut self.repair
            }
            Purpose::Cover => &mut self.taken,
        }
    }

    /// Returns the budget for local reads in comparisons.
    pub(super) fn reading(&mut self, cx: &LocalCx<'_>) -> &mut Budget {
        if cx.topo.is_moving() {
            &mut self.read
        } else {
            &mut self.repair
        }
    }

    /// Returns the budget for responses to peers.
    pub(super) fn handing_out(&mut self, cx: &LocalCx<'_>) -> &mut Budget {
        if cx.topo.is_moving() {
            &mut self.given
        } else {
            &mut self.repair
        }
    }
}

fn read_rate(settings: &ShardSettings) -> u64 {
    settings.transfer_rate.saturating_mul(READ_OF_MOVED)
}
