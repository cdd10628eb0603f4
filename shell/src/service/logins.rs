//! Throttles the guessing of tokens.
//!
//! Invariant: an address that has used up its failures learns nothing about further secrets, right or wrong. A secret
//! that it has presented before is no guess, so clients that share a proxy with the guesser keep working.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// An address may present this many different wrong secrets at once, and then one in each interval.
const FAILURES_MAX: u32 = 60;
const FAILURE_INTERVAL: Duration = Duration::from_secs(1);
/// Further addresses share one allowance.
const ADDRESSES_MAX: usize = 4_096;
const SEEN_SLOTS: usize = 1 << 14;

/// The failed logins on one node.
pub(super) struct Logins {
    /// Fingerprints of the pairs of address and secret that were checked. A new one may replace another.
    seen: Box<[AtomicU64]>,
    hasher: RandomState,
    /// When each address has its whole allowance again. `None` stands for the addresses that did not fit.
    restored_at: Mutex<HashMap<Option<IpAddr>, Instant>>,
}

impl Default for Logins {
    fn default() -> Self {
        Self {
            seen: (0..SEEN_SLOTS).map(|_| AtomicU64::new(0)).collect(),
            hasher: RandomState::new(),
            restored_at: Mutex::default(),
        }
    }
}

impl std::fmt::Debug for Logins {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Logins").finish_non_exhaustive()
    }
}

impl Logins {
    /// Returns whether `peer` may learn if the secret with this hash is a token's, and counts a failure if it is not.
    pub(super) fn admit(
        &self,
        peer: IpAddr,
        secret: &blake3::Hash,
        is_token: bool,
        now: impl FnOnce() -> Instant,
    ) -> bool {
        let address = network(peer);
        let fingerprint = self.hasher.hash_one((address, secret.as_bytes()));
        let slot = &self.seen[fingerprint as usize % SEEN_SLOTS];
        if slot.load(Ordering::Relaxed) == fingerprint {
            return true;
        }
        let (now, mut addresses) = (now(), self.restored_at.lock());
        if addresses.len() >= ADDRESSES_MAX && addresses.get(&None).is_none_or(|at| *at <= now) {
            addresses.retain(|_, at| *at > now);
        }
        let has_room = addresses.len() < ADDRESSES_MAX;
        let key = Some(address).filter(|it| has_room || addresses.contains_key(&Some(*it)));
        let restored_at = addresses.get(&key).map_or(now, |at| now.max(*at)) + FAILURE_INTERVAL;
        if restored_at > now + FAILURE_INTERVAL * FAILURES_MAX {
            return false;
        }
        if !is_token {
            addresses.insert(key, restored_at);
        }
        slot.store(fingerprint, Ordering::Relaxed);
        true
    }
}

/// Returns the /64 of an IPv6 address, which one host can use entirely.
fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address @ IpAddr::V4(_) => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guesses_are_limited_for_each_network() {
        let (logins, start) = (Logins::default(), Instant::now());
        let admit = |peer: &str, secret: u32, is_token, seconds| {
            let (secret, now) = (
                blake3::hash(&secret.to_be_bytes()),
                start + Duration::from_secs(seconds),
            );
            logins.admit(peer.parse().unwrap(), &secret, is_token, || now)
        };
        assert!((0..1_000).all(|_| admit("2001:db8::1", 0, false, 0)));
        let admitted = (1..1_000).filter(|it| admit("2001:db8::1", *it, false, 0));
        assert_eq!(admitted.count(), FAILURES_MAX as usize - 1);
        assert!(!admit("2001:db8::2", 5_000, true, 0));
        assert!(admit("192.0.2.1", 5_000, true, 0));
        assert!(admit("2001:db8::2", 5_000, true, 1));
        assert!(admit("2001:db8::2", 5_000, true, 0));
    }

    #[test]
    fn many_addresses_share_one_allowance() {
        let (logins, now, secret) = (Logins::default(), Instant::now(), blake3::hash(b"wrong"));
        let admit = |it: &u32| logins.admit(it.to_be_bytes().into(), &secret, false, || now);
        let admitted = (0..10_000).filter(admit).count();
        assert_eq!(admitted, ADDRESSES_MAX + FAILURES_MAX as usize);
        assert_eq!(logins.restored_at.lock().len(), ADDRESSES_MAX + 1);
    }
}
