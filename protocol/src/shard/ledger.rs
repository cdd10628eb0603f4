//! The debts of the budgets that the shards of a node share.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use torc_ring::NodeId;

use crate::types::time::Mono;

/// A budget that the shards of a node share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Account {
    Repair,
    Received,
    Sent,
    ReadWhileMoving,
    Hints(NodeId),
}

/// The debts of a node's shared budgets. Clones refer to the same debts.
///
/// Shards that are run in the same order give the same results, so a simulation stays deterministic.
#[derive(Clone, Debug, Default)]
pub struct Ledger(Arc<Mutex<BTreeMap<Account, Mono>>>);

impl Ledger {
    /// Returns the time at which each account is paid for.
    fn accounts(&self) -> MutexGuard<'_, BTreeMap<Account, Mono>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a cost in microseconds, to begin no earlier than `earliest`. Returns when it is paid for.
    pub(crate) fn charge(&self, account: Account, earliest: Mono, cost: u64) -> Mono {
        let mut accounts = self.accounts();
        if !accounts.contains_key(&account) {
            // Bounds the accounts of former members.
            accounts.retain(|_, paid| *paid >= earliest);
        }
        let paid = accounts.entry(account).or_default();
        *paid = earliest.max(*paid).plus(cost);
        *paid
    }

    pub(crate) fn refund(&self, account: Account, cost: u64) {
        if let Some(paid) = self.accounts().get_mut(&account) {
            paid.0 = paid.0.saturating_sub(cost);
        }
    }

    pub(crate) fn forgive(&self, account: Account) {
        self.accounts().remove(&account);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::time::{MS, SECOND};

    #[test]
    fn paid_accounts_are_dropped() {
        let ledger = Ledger::default();
        for node in 0..100 {
            ledger.charge(Account::Hints(NodeId(node)), Mono(node * SECOND), MS);
        }
        assert_eq!(ledger.accounts().len(), 1);
    }
}
