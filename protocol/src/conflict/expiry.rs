//! Expiry as a change of state. In `lww` and `siblings` buckets a value expires without a write, so the
//! stored digest alone cannot tell a client that has seen the expiry from one that has not.

use super::sibling_set::set_of;
use crate::types::record::{Kind, Record};
use crate::types::siblings::Sibling;
use crate::types::version::Digest;

impl Record {
    /// Returns the digest of what a reader sees at `micros` since 1970. It is [`Record::digest`] until a
    /// value expires, and changes with each expiry.
    #[must_use]
    pub fn digest_at(&self, micros: u64) -> Digest {
        let expired = self.expiries().filter(|&at| at <= micros).count();
        let mut digest = self.written_digest();
        digest.hash ^= expired as u64;
        digest
    }

    /// Returns the first time after `micros` at which a value expires, in microseconds since 1970.
    #[must_use]
    pub fn next_expiry(&self, micros: u64) -> Option<u64> {
        self.expiries().filter(|&at| at > micros).min()
    }

    /// Returns the expiry of each value. A stub has expired at any time.
    fn expiries(&self) -> impl Iterator<Item = u64> {
        let mut of_siblings = Vec::new();
        if self.kind() == Kind::Siblings {
            let set = set_of(Some(self));
            let expiry = |(_, it): (_, &Sibling)| if it.is_stub() { Some(0) } else { it.expiry };
            of_siblings.extend(set.siblings().filter_map(expiry));
        }
        let own = self.expiry().map(|at| if self.is_stub() { 0 } else { at });
        own.into_iter().chain(of_siblings)
    }
}
