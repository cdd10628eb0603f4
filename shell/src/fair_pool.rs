//! A counted resource that accounts share fairly.
//!
//! Any account may use the whole capacity. Once that is taken, a reserve serves only the accounts that hold less than
//! an equal share, so the borrowers are refused until they have given back their excess. An account cannot exhaust the
//! reserve, even if the borrowers never give anything back. Source: Choudhury and Hahne, "Dynamic Queue Length
//! Thresholds for Shared-Memory Packet Switches" (1998).

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

#[derive(Debug)]
struct Pool {
    capacity: AtomicUsize,
    reserve: usize,
    used: AtomicUsize,
    /// The number of accounts that hold anything.
    active: AtomicUsize,
}

/// One user's part of a pool.
#[derive(Debug)]
pub struct Account {
    pool: Arc<Pool>,
    used: AtomicUsize,
}

/// A part of an account, which is given back when this is dropped.
#[derive(Debug)]
pub struct Lease(Arc<Account>, usize);

impl Drop for Lease {
    fn drop(&mut self) {
        self.0.give_back(self.1);
    }
}

impl Account {
    /// Creates a pool, and returns its first account.
    pub fn in_new_pool(capacity: usize, reserve: usize) -> Self {
        let pool = Pool {
            capacity: AtomicUsize::new(capacity),
            reserve,
            used: AtomicUsize::new(0),
            active: AtomicUsize::new(0),
        };
        Self {
            pool: Arc::new(pool),
            used: AtomicUsize::new(0),
        }
    }

    /// Opens another account in the same pool.
    pub fn sibling(&self) -> Self {
        Self {
            pool: Arc::clone(&self.pool),
            used: AtomicUsize::new(0),
        }
    }

    pub fn capacity(&self) -> usize {
        self.pool.capacity.load(Relaxed)
    }

    /// Changes the pool's capacity. Its accounts keep what they hold.
    pub(crate) fn set_capacity(&self, capacity: usize) {
        self.pool.capacity.store(capacity, Relaxed);
    }

    pub(crate) fn used_by_all(&self) -> usize {
        self.pool.used.load(Relaxed)
    }

    pub(crate) fn used(&self) -> usize {
        self.used.load(Relaxed)
    }

    /// Returns the number of the pool's accounts that hold anything, at least 1.
    pub(crate) fn active_accounts(&self) -> usize {
        self.pool.active.load(Relaxed).max(1)
    }

    /// Takes `amount`, unless this account must not have it now.
    pub(crate) fn take(&self, amount: usize) -> bool {
        let pool = &self.pool;
        let add = |used: usize| {
            let total = used.checked_add(amount)?;
            (total <= self.capacity() || self.may_use_reserve(used, amount)).then_some(total)
        };
        let is_taken = pool.used.fetch_update(Relaxed, Relaxed, add).is_ok();
        if is_taken && amount > 0 && self.used.fetch_add(amount, Relaxed) == 0 {
            pool.active.fetch_add(1, Relaxed);
        }
        is_taken
    }

    /// Like `take`, until the result is dropped.
    pub fn lease(self: &Arc<Self>, amount: usize) -> Option<Lease> {
        self.take(amount).then(|| Lease(Arc::clone(self), amount))
    }

    fn may_use_reserve(&self, pool_used: usize, amount: usize) -> bool {
        let (pool, own) = (&self.pool, self.used());
        let accounts = pool.active.load(Relaxed) + usize::from(own == 0);
        let free = (self.capacity() + pool.reserve).saturating_sub(pool_used);
        let share = self.capacity().div_ceil(accounts.max(1));
        amount <= free && own + amount <= share.min(2 * free)
    }

    pub(crate) fn give_back(&self, amount: usize) {
        if amount > 0 && self.used.fetch_sub(amount, Relaxed) == amount {
            self.pool.active.fetch_sub(1, Relaxed);
        }
        self.pool.used.fetch_sub(amount, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(account: &Account) -> usize {
        while account.take(1) {}
        account.used()
    }

    #[test]
    fn borrower_yields_to_an_equal_share() {
        let first = Account::in_new_pool(100, 25);
        let second = first.sibling();
        assert_eq!(fill(&first), 100);
        for _ in 0..100 {
            first.give_back(1);
            fill(&first);
            fill(&second);
        }
        assert_eq!((first.used(), second.used()), (50, 50));
        second.give_back(50);
        assert_eq!(fill(&first), 100);
    }

    #[test]
    fn reserve_outlasts_accounts_that_give_nothing_back() {
        let first = Account::in_new_pool(1_024, 1_024);
        let accounts = [(); 6].map(|()| first.sibling());
        let held = accounts.each_ref().map(fill);
        assert_eq!(held[0], 1_024);
        assert!(held.iter().sum::<usize>() < 2_048, "{held:?}");
        assert!(first.take(1), "{held:?}");
    }
}
