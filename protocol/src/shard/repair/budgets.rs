//! Rate limits for anti-entropy and transfers, in bytes per second.

use super::Purpose;
use crate::shard::budget::{Budget, LEAST};
use crate::shard::foreground::Foreground;
use crate::shard::local::LocalCx;

/// While partitions move, the read rate for comparisons is this multiple of the transfer rate, because
/// those bytes are neither sent nor written.
const READ_OF_MOVED: u64 = 8;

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
    /// Client latency, which throttles transfers.
    pub(super) foreground: Foreground,
}

impl Budgets {
    /// Creates budgets with these rates, in bytes per second; 0 for no limit.
    pub(super) fn new(repair_rate: u64, transfer_rate: u64) -> Self {
        // Requests for a tree time out, so reads during a ring change must be no slower than for anti-entropy.
        let read_least = match repair_rate {
            0 => u64::MAX,
            rate => rate.max(LEAST * READ_OF_MOVED),
        };
        Self {
            foreground: Foreground::default(),
            repair: Budget::new(repair_rate),
            taken: Budget::new(transfer_rate),
            given: Budget::new(transfer_rate),
            read: Budget::with_least(transfer_rate.saturating_mul(READ_OF_MOVED), read_least),
        }
    }

    /// Updates the transfer budgets' share from client latency.
    pub(super) fn keep_pace(&mut self, cx: &mut LocalCx<'_>) {
        let now = cx.now.mono;
        self.foreground.set_moving(now, cx.topo.is_moving());
        let share = self.foreground.share(now);
        for budget in [&mut self.taken, &mut self.given, &mut self.read] {
            budget.set_share(share);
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
