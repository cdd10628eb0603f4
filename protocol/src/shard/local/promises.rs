//! What the acceptor knows about its promises without reading them.
//!
//! A *quick* promise is kept only in memory, until a vote for that ballot or a higher one is durable. Invariant: no lower
//! ballot is ever granted for its key. It lies below the clock's durable bound, which the next run treats as promised for
//! all keys, and new replicas inherit it as their close.

use std::collections::BTreeMap;

use torc_ring::{BucketId, NodeId, Token};
use xxhash_rust::xxh3::xxh3_64;

use crate::mutant::Mutant;
use crate::shard::topology::{Topology, TreeId};
use crate::types::hlc::Hlc;
use crate::types::version::Version;
use crate::wire::message::RecordKey;

/// Number of bounds on stored promises, and per row; both powers of two.
const SLOTS: usize = 1 << 14;
const ROW: usize = 1 << 7;
/// Maximum number of quick promises that are kept singly.
const QUICK_MAX: usize = 1 << 15;

/// A register's place and the hash of its key.
type RegisterId = (BucketId, Token, u64);

fn id_of(key: &RecordKey) -> RegisterId {
    (key.bucket, key.token, xxh3_64(&key.key))
}

/// Returns the highest ballot with this timestamp.
pub(crate) fn last_ballot(hlc: Hlc) -> Version {
    let node = NodeId(u64::MAX);
    Version { hlc, node }
}

#[derive(Debug)]
pub(crate) struct Promises {
    /// The highest promise that may be stored, per token hash. A row is allocated on first use.
    stored: Vec<Vec<Option<Version>>>,
    /// The same for the rows that this run has not written to.
    stored_earlier: Option<Version>,
    quick: BTreeMap<RegisterId, Version>,
    /// All ballots up to this timestamp count as promised for every key.
    forgotten: Hlc,
    highest_quick: Hlc,
    /// The highest ballot of an accept whose commit has failed. It may still be on disk after a restart.
    failed: BTreeMap<TreeId, Hlc>,
}

impl Promises {
    /// `stored_earlier` bounds the versions that previous runs have stored.
    pub(crate) fn new(topo: &Topology, stored_earlier: Hlc) -> Self {
        let forgotten = if topo.has(Mutant::RestartForgetsPromises) {
            Hlc(0)
        } else {
            topo.settings.durable_bound
        };
        Self {
            stored: vec![Vec::new(); SLOTS / ROW],
            stored_earlier: (stored_earlier > Hlc(0)).then(|| last_ballot(stored_earlier)),
            quick: BTreeMap::new(),
            forgotten,
            highest_quick: forgotten,
            failed: BTreeMap::new(),
        }
    }

    /// Returns an upper bound of the promise record at `place`; `None` if there is none.
    pub(crate) fn stored_bound(&self, place: &RecordKey) -> Option<Version> {
        let slot = place.token.0 as usize % SLOTS;
        let bound = self.stored[slot / ROW].get(slot % ROW);
        bound.copied().unwrap_or(self.stored_earlier)
    }

    /// Notes a promise record that is about to be written.
    pub(super) fn on_write(&mut self, place: &RecordKey, ballot: Version) {
        let slot = place.token.0 as usize % SLOTS;
        let row = &mut self.stored[slot / ROW];
        row.resize(ROW, self.stored_earlier);
        row[slot % ROW] = row[slot % ROW].max(Some(ballot));
    }

    /// Returns the quick promise for a key, unless it is part of [`Self::forgotten`].
    pub(crate) fn quick(&self, key: &RecordKey) -> Option<Version> {
        if self.quick.is_empty() {
            return None;
        }
        self.quick.get(&id_of(key)).copied()
    }

    pub(crate) fn forgotten(&self) -> Hlc {
        self.forgotten
    }

    /// Returns an upper bound of all quick promises of this run and of earlier ones.
    pub(crate) fn highest_quick(&self) -> Hlc {
        self.highest_quick
    }

    pub(crate) fn promise_quickly(&mut self, key: &RecordKey, ballot: Version) {
        if self.quick.len() >= QUICK_MAX {
            self.quick.clear();
            self.forgotten = self.highest_quick;
        }
        self.highest_quick = self.highest_quick.max(ballot.hlc);
        self.quick.insert(id_of(key), ballot);
    }

    /// Drops a quick promise that a durable vote for `ballot` has replaced.
    pub(crate) fn on_durable(&mut self, key: &RecordKey, ballot: Version) {
        if self.quick(key).is_some_and(|quick| quick <= ballot) {
            self.quick.remove(&id_of(key));
        }
    }

    pub(crate) fn on_failed_accept(&mut self, tree: TreeId, ballot: Hlc) {
        let highest = self.failed.entry(tree).or_default();
        *highest = ballot.max(*highest);
    }

    /// Returns whether the partition may hold a register above `floor` that reads do not show yet.
    pub(crate) fn may_hide_register(&mut self, tree: TreeId, floor: Hlc) -> bool {
        if self.failed.get(&tree).is_some_and(|it| *it <= floor) {
            self.failed.remove(&tree);
        }
        self.failed.contains_key(&tree)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::key_at;
    use crate::shard::settings::ShardSettings;

    fn promises(stored_earlier: u64) -> Promises {
        let topo = Topology::new(ShardSettings::new(NodeId(1), 0, 1));
        Promises::new(&topo, Hlc(stored_earlier))
    }

    #[test]
    fn stored_bound_covers_this_run_and_earlier_ones() {
        for (earlier, other) in [(0, None), (5, Some(last_ballot(Hlc(5))))] {
            let mut promises = promises(earlier);
            for hlc in [9, 7] {
                promises.on_write(&key_at(1), last_ballot(Hlc(hlc)));
            }
            let bounds = [1, 2, ROW as u64].map(|token| promises.stored_bound(&key_at(token)));
            assert_eq!(bounds, [Some(last_ballot(Hlc(9))), other, other]);
        }
    }

    #[test]
    fn quick_promises_beyond_the_limit_are_kept_for_all_keys() {
        let mut promises = promises(0);
        for token in 1..=QUICK_MAX as u64 + 1 {
            promises.promise_quickly(&key_at(token), last_ballot(Hlc(token)));
        }
        assert_eq!(promises.quick.len(), 1);
        assert_eq!(promises.forgotten(), Hlc(QUICK_MAX as u64));
    }
}
