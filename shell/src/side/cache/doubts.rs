//! Doubtful keys, for which Redis is bypassed because a write by this node may not have reached it.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Maximum doubtful keys. Beyond it, the whole cache is doubtful until all of its entries have expired.
const STALE_KEYS_MAX: usize = 1 << 16;

/// Keys whose entries in Redis may be older than what this node has written.
#[derive(Debug, Default)]
pub(super) struct StaleKeys {
    keys: Mutex<BTreeMap<Bytes, Instant>>,
    /// Lets reads skip the lock while there are no doubtful keys, which is nearly always.
    count: AtomicUsize,
    /// Until then every key is doubtful.
    all_until: Mutex<Option<Instant>>,
}

impl StaleKeys {
    /// Marks a key whose write may not have reached Redis. Its entry there expires within `ttl`.
    pub(super) fn add(&self, name: Bytes, ttl: Duration) {
        let until = Instant::now() + ttl;
        let mut keys = self.keys.lock();
        if keys.len() < STALE_KEYS_MAX || keys.contains_key(&name) {
            keys.insert(name, until);
        } else {
            keys.clear();
            *self.all_until.lock() = Some(until);
        }
        self.count.store(keys.len() + 1, Ordering::Relaxed);
    }

    /// Returns whether Redis must be bypassed for this key.
    pub(super) fn contains(&self, name: &Bytes) -> bool {
        if self.count.load(Ordering::Relaxed) == 0 {
            return false;
        }
        let now = Instant::now();
        self.all_until.lock().is_some_and(|until| now < until)
            || self.keys.lock().get(name).is_some_and(|until| now < *until)
    }

    /// Returns up to `count` doubtful keys with their expiry times, and drops those that have expired.
    pub(super) fn some(&self, count: usize) -> Vec<(Bytes, Instant)> {
        let now = Instant::now();
        let mut keys = self.keys.lock();
        keys.retain(|_, until| now < *until);
        let mut all_until = self.all_until.lock();
        if all_until.is_some_and(|until| now >= until) {
            *all_until = None;
        }
        let left = keys.len() + usize::from(all_until.is_some());
        self.count.store(left, Ordering::Relaxed);
        keys.iter()
            .take(count)
            .map(|(name, until)| (name.clone(), *until))
            .collect()
    }

    /// Clears keys whose entries were removed from Redis.
    pub(super) fn settle(&self, names: &[(Bytes, Instant)]) {
        let mut keys = self.keys.lock();
        for (name, until) in names {
            // A key that was marked again meanwhile stays doubtful.
            if keys.get(name) == Some(until) {
                keys.remove(name);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doubts_settle_and_overflow_to_all_keys() {
        let doubts = StaleKeys::default();
        let (a, b) = (Bytes::from_static(b"a"), Bytes::from_static(b"b"));
        let ttl = Duration::from_secs(600);
        doubts.add(a.clone(), ttl);
        assert!(doubts.contains(&a) && !doubts.contains(&b));
        let some = doubts.some(9);
        assert_eq!(some.iter().map(|(name, _)| name).collect::<Vec<_>>(), [&a]);
        doubts.add(a.clone(), ttl * 2);
        doubts.settle(&some);
        assert!(doubts.contains(&a), "it has become doubtful again");
        let some = doubts.some(9);
        doubts.settle(&some);
        assert!(!doubts.contains(&a));
        for number in 0..=STALE_KEYS_MAX {
            doubts.add(Bytes::from(number.to_string()), ttl);
        }
        assert!(
            doubts.contains(&b),
            "after an overflow, every key is doubtful"
        );
    }
}
