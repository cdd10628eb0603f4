//! A memory budget for buffers whose lifetime remote peers control, regardless of the number of connections.
//!
//! Request and response bodies share one budget, and messages to a broker have another. An HTTP/1 connection has one
//! body at a time, so `limits.connections` bounds the small ones and only larger ones are counted. On HTTP/2, with
//! hundreds per connection, all are counted.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::fair_pool::Account;

/// Bodies up to this many bytes are small.
pub const SMALL: usize = 16 << 10;
/// The largest body of a batch.
pub const BATCH_BYTES_MAX: usize = 16 << 20;
/// Accounting granularity in bytes.
const UNIT: usize = 1 << 10;

/// An account in a shared memory budget. Clones use the same account.
#[derive(Clone, Debug)]
pub struct MemoryBudget {
    units: Arc<Account>,
    refused_at: Arc<Mutex<Option<Instant>>>,
}

/// A reservation from the budget, released on drop.
#[derive(Debug)]
pub struct Share {
    account: Arc<Account>,
    units: usize,
}

impl MemoryBudget {
    /// Creates a budget of `bytes`, with a reserve of a quarter for the accounts that use less than their share.
    pub fn new(bytes: usize) -> Self {
        let units = bytes / UNIT;
        Self {
            units: Arc::new(Account::in_new_pool(units, units / 4)),
            refused_at: Arc::default(),
        }
    }

    /// Opens another account in the same budget.
    pub fn sibling(&self) -> Self {
        Self {
            units: Arc::new(self.units.sibling()),
            refused_at: Arc::clone(&self.refused_at),
        }
    }

    /// Returns the size of the budget in bytes.
    pub fn capacity(&self) -> usize {
        self.units.capacity() * UNIT
    }

    pub(crate) fn set_capacity(&self, bytes: usize) {
        self.units.set_capacity(bytes / UNIT);
    }

    /// Returns the bytes that all accounts have reserved.
    pub fn used_by_all(&self) -> usize {
        self.units.used_by_all() * UNIT
    }

    /// Returns the bytes that this account has reserved.
    pub fn used(&self) -> usize {
        self.units.used() * UNIT
    }

    /// Returns whether this account has no reservation.
    pub(crate) fn is_unused(&self) -> bool {
        self.units.used() == 0
    }

    /// Reserves `bytes`, or returns `None` if that much is not available now.
    pub fn take(&self, bytes: usize) -> Option<Share> {
        let mut share = self.empty_share();
        self.grow(&mut share, bytes).then_some(share)
    }

    fn empty_share(&self) -> Share {
        Share {
            account: Arc::clone(&self.units),
            units: 0,
        }
    }

    fn grow(&self, share: &mut Share, bytes: usize) -> bool {
        let lacking = bytes.div_ceil(UNIT).saturating_sub(share.units);
        let fits = lacking == 0 || share.account.take(lacking);
        if fits {
            share.units += lacking;
        } else {
            *self.refused_at.lock() = Some(Instant::now());
        }
        fits
    }

    /// Returns whether a reservation failed within the last `period`.
    pub(crate) fn was_full_within(&self, period: Duration) -> bool {
        self.refused_at
            .lock()
            .is_some_and(|at| at.elapsed() < period)
    }

    /// Grows `share` to cover at least `bytes`. Returns false if the budget is exhausted.
    pub fn widen(&self, share: &mut Option<Share>, bytes: usize) -> bool {
        match share {
            Some(share) => self.grow(share, bytes),
            None if bytes == 0 => true,
            None => {
                *share = self.take(bytes);
                share.is_some()
            }
        }
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.account.give_back(self.units);
    }
}

impl Share {
    /// Releases what exceeds `bytes`.
    pub fn shrink_to(&mut self, bytes: usize) {
        let excess = self.units.saturating_sub(bytes.div_ceil(UNIT));
        self.account.give_back(excess);
        self.units -= excess;
    }

    /// Attaches this reservation to `bytes`, until their last clone or slice is dropped.
    pub fn hold(self, bytes: Bytes) -> Bytes {
        struct Held(
            Bytes,
            #[allow(dead_code, reason = "dropped with the bytes")] Share,
        );
        impl AsRef<[u8]> for Held {
            fn as_ref(&self) -> &[u8] {
                &self.0
            }
        }
        Bytes::from_owner(Held(bytes, self))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn share_is_held_until_last_slice_drops() {
        let room = MemoryBudget::new(10 * UNIT);
        let share = room.take(6 * UNIT).unwrap();
        assert!(room.take(5 * UNIT).is_none());
        let bytes = share.hold(Bytes::from(vec![7; 6 * UNIT]));
        let part = bytes.slice(1..2);
        drop(bytes);
        assert!(room.take(5 * UNIT).is_none());
        assert_eq!(part[0], 7);
        drop(part);
        assert!(room.take(10 * UNIT).is_some());
    }

    #[test]
    fn widen_grows_a_share_up_to_the_budget() {
        let room = MemoryBudget::new(10 * UNIT);
        let mut share = None;
        for bytes in [0, 1, UNIT, UNIT + 1, 9 * UNIT, 100] {
            assert!(room.widen(&mut share, bytes), "{bytes}");
        }
        assert!(!room.widen(&mut share, 10 * UNIT + 1));
        assert!(room.take(UNIT).is_some() && room.take(2 * UNIT).is_none());
        drop(share);
        assert!(room.take(10 * UNIT).is_some());
    }
}
