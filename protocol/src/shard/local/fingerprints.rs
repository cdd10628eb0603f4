//! The fingerprints of a journal's latest entries, kept in memory, so that replicas which miss nothing read nothing.
//!
//! Invariant: the numbers are consecutive, and each is a record whose commit is in flight or has succeeded.

use std::collections::VecDeque;

use torc_ring::Token;

use super::LocalCx;
use crate::mutant::Mutant;
use crate::types::hlc::Hlc;
use crate::types::version::Digest;
use crate::wire::journal::ENTRIES_MAX;

/// The memory of one fingerprint with its version, in bytes. A growing queue may reserve twice its length.
pub(super) const BYTES_EACH: usize = 2 * size_of::<(u64, Hlc)>();

#[derive(Debug, Default)]
pub(super) struct Fingerprints {
    /// The number of the first one.
    first: u64,
    entries: VecDeque<(u64, Hlc)>,
}

impl Fingerprints {
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Adds an entry. Forgets the earlier ones if it does not follow them directly.
    pub(super) fn push(&mut self, number: u64, fingerprint: u64, version: Hlc) {
        if number != self.first + self.entries.len() as u64 {
            (self.first, self.entries) = (number, VecDeque::new());
        }
        self.entries.push_back((fingerprint, version));
    }

    /// Forgets the entries up to this number.
    pub(super) fn forget(&mut self, upto: u64) {
        let count = upto.saturating_add(1).saturating_sub(self.first);
        let count = count.min(self.entries.len() as u64);
        self.entries.drain(..count as usize);
        self.entries.shrink_to(2 * self.entries.len());
        self.first += count;
    }

    /// Returns the highest version and the fingerprints of a page from `first` to at most `last`, if it has the first.
    pub(super) fn page(&self, first: u64, last: u64) -> Option<(Hlc, Vec<u64>)> {
        let start = usize::try_from(first.checked_sub(self.first)?).ok()?;
        let count = last.checked_sub(first)?.min(ENTRIES_MAX as u64 - 1) as usize + 1;
        let page = self.entries.range(start.min(self.len())..).take(count);
        let newest = page.clone().map(|it| it.1).max()?;
        Some((newest, page.map(|it| it.0).collect()))
    }
}

impl LocalCx<'_> {
    /// Returns the keyed hash of a record. Internal records share their names, so it includes the token.
    pub(crate) fn hash(&self, token: Token, key: &[u8], digest: &Digest) -> u128 {
        let secret = self.trees.key.as_ref().expect("the first config sets it");
        secret.hash(key, digest) ^ u128::from(token.0)
    }

    pub(crate) fn fingerprint(&self, token: Token, key: &[u8], digest: &Digest) -> u64 {
        if self.topo.has(Mutant::EntriesMatchByKey) {
            return token.0;
        }
        self.hash(token, key, digest) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_covers_only_consecutive_numbers() {
        let mut recent = Fingerprints::default();
        for number in [1, 2, 4, 5, 6, 7] {
            recent.push(number, 10 * number, Hlc(9 - number));
        }
        assert_eq!(recent.page(2, 7), None);
        assert_eq!(recent.page(5, 6), Some((Hlc(4), vec![50, 60])));
        assert_eq!((recent.page(7, 6), recent.page(8, 9)), (None, None));
        recent.forget(5);
        assert_eq!(recent.page(5, 9), None);
        assert_eq!(recent.page(6, 9), Some((Hlc(3), vec![60, 70])));
    }
}
