//! What comparing copies and moving them may use, in bytes per second.

use super::Purpose;
use crate::shard::budget::{Budget, LEAST};
use crate::shard::foreground::Foreground;
use crate::shard::local::LocalCx;

/// While partitions move, so many bytes may be read to compare them for each one that may be moved: what is read is
/// neither sent nor written.
const READ_OF_MOVED: u64 = 8;

#[derive(Debug)]
pub(super) struct Budgets {
    /// Read and sent in comparisons.
    repair: Budget,
    /// Received in transfers.
    taken: Budget,
    /// Handed out in transfers.
    given: Budget,
    /// Read to compare copies while partitions move.
    read: Budget,
    /// Client latency, which throttles transfers.
    pub(super) foreground: Foreground,
}

impl Budgets {
    /// With these rates, in bytes per second; 0 for no limit.
    pub(super) fn new(repair_rate: u64, transfer_rate: u64) -> Self {
        // Whoever asks for a tree waits for it only so long: a change reads no slower than comparisons do.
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

    /// Sees how clients are served, and what that leaves for a transfer.
    pub(super) fn keep_pace(&mut self, cx: &mut LocalCx<'_>) {
        let now = cx.now.mono;
        self.foreground.set_moving(now, cx.topo.is_moving());
        let share = self.foreground.share(now);
        for budget in [&mut self.taken, &mut self.given, &mut self.read] {
            budget.set_share(share);
        }
    }

    /// For what this side of a session asks and sends.
    pub(super) fn of(&mut self, purpose: Purpose) -> &mut Budget {
        match purpose {
            Purpose::Compare | Purpose::Floor(_) => &mut self.repair,
            Purpose::Cover => &mut self.taken,
        }
    }

    /// For what this node reads to compare copies.
    pub(super) fn reading(&mut self, cx: &LocalCx<'_>) -> &mut Budget {
        if cx.topo.is_moving() {
            &mut self.read
        } else {
            &mut self.repair
        }
    }

    /// For what this node answers others.
    pub(super) fn handing_out(&mut self, cx: &LocalCx<'_>) -> &mut Budget {
        if cx.topo.is_moving() {
            &mut self.given
        } else {
            &mut self.repair
        }
    }
}
