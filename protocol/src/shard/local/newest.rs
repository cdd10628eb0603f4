//! Upper bounds on the stored versions, per key hash, so that a replica can write without reading first.
//!
//! Invariant: no stored record has a version above the bound persisted with it, so a bound is known after a restart.
//! The store relies on these bounds: a record above its key's bound overwrites the stored one instead of being merged.

use crate::conflict;
use crate::io::store::CommitId;
use crate::shard::settings::ShardSettings;
use crate::shard::topology::FUTURE_MARGIN;
use crate::types::hlc::{Hlc, SLOW_AHEAD_MAX};
use crate::types::record::Record;
use crate::types::time::Now;
use crate::wire::message::RecordKey;

/// Number of bounds in a [`Newest`], and per row; both powers of two.
const SLOTS: usize = 1 << 14;
const ROW: usize = 1 << 7;
/// Lead of the persisted bound over the highest version, in microseconds. The bound is renewed when half of
/// the lead is used up, so that it is always above the clock's own bound ([`SLOW_AHEAD_MAX`]).
const AHEAD: u64 = FUTURE_MARGIN;
const _: () = assert!(AHEAD / 2 > SLOW_AHEAD_MAX);

/// The highest version that may be stored, per key hash. A row is allocated on first use; until then all
/// its slots have the bound from the previous run.
#[derive(Debug)]
pub(crate) struct Newest {
    earlier: Hlc,
    rows: Vec<Vec<Hlc>>,
    /// A bound that is known to be on disk.
    durable: Hlc,
    /// The highest bound submitted to disk. Every commit that needs it carries it until the first of them
    /// has succeeded, because that one may fail while later ones succeed.
    asked: Hlc,
    first: Option<(CommitId, Hlc)>,
    /// At most [`AHEAD`] above the highest stored version. Unlike the bounds above, it is never a guess.
    stored: Hlc,
}

impl Newest {
    /// Starts from the bounds that the previous run left on disk.
    pub(crate) fn restore(settings: &ShardSettings, now: Now) -> Self {
        if settings.store_empty {
            return Self::new(Hlc(0));
        }
        // If the bound is missing, or predates a run that did not maintain it, assume twice the maximum drift: accepted
        // versions came from clocks within the drift of others that were within the drift of this one.
        // The clock is not verified yet, so it counts only where no bound was ever stored.
        let latest = match settings.durable_bound {
            Hlc(0) => now.wall.0,
            bound => bound.micros(),
        };
        let usual = Hlc::from_micros(latest.saturating_add(2 * settings.drift_max));
        let known = settings.newest_bound;
        let earlier = known.filter(|bound| *bound >= settings.durable_bound);
        Self {
            stored: known.unwrap_or_default(),
            ..Self::new(earlier.unwrap_or(usual))
        }
    }

    pub(crate) fn new(earlier: Hlc) -> Self {
        Self {
            earlier,
            rows: vec![Vec::new(); SLOTS / ROW],
            durable: earlier,
            asked: earlier,
            first: None,
            stored: Hlc(0),
        }
    }

    /// Returns an upper bound of the versions that previous runs have stored.
    pub(crate) fn earlier(&self) -> Hlc {
        self.earlier
    }

    /// Returns a close upper bound of the stored versions.
    pub(crate) fn stored(&self) -> Hlc {
        self.stored
    }

    /// Whether the record is certainly newer than the key's stored one. False for siblings, which must be merged.
    pub(crate) fn is_above(&mut self, key: &RecordKey, record: &Record) -> bool {
        record.version().hlc > *self.of(key) && conflict::greatest_wins(record)
    }

    /// Returns the key's bound, for the caller to read or raise.
    pub(crate) fn of(&mut self, key: &RecordKey) -> &mut Hlc {
        let slot = (key.token.0 as usize) & (SLOTS - 1);
        let row = &mut self.rows[slot / ROW];
        if row.is_empty() {
            row.resize(ROW, self.earlier);
        }
        &mut row[slot % ROW]
    }

    /// Returns the bound, if any, that must be persisted together with records up to version `greatest`.
    pub(crate) fn bound(&mut self, id: CommitId, greatest: Hlc) -> Option<Hlc> {
        if greatest == Hlc(0) {
            return None;
        }
        let (least, next) = (greatest.after(AHEAD / 2), greatest.after(AHEAD));
        if least > self.stored {
            self.stored = next;
        }
        if least <= self.durable {
            return None;
        }
        if least > self.asked {
            self.asked = next;
            self.first = None;
        }
        assert!(
            greatest <= self.asked,
            "a record is stored with a bound that covers it"
        );
        self.first.get_or_insert((id, self.asked));
        Some(self.asked)
    }

    pub(crate) fn on_committed(&mut self, id: CommitId, ok: bool) {
        if let Some((_, bound)) = self.first.take_if(|(first, _)| *first == id)
            && ok
        {
            assert_eq!(
                bound, self.asked,
                "only the highest requested bound is awaited"
            );
            self.durable = self.durable.max(bound);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{key_at, tombstone};
    use crate::types::time::SECOND;

    #[test]
    fn bound_accompanies_commits_until_durable() {
        let at = |seconds: u64| Hlc::from_micros(seconds * SECOND);
        let mut newest = Newest::new(at(5));
        let commit = CommitId;
        assert_eq!(newest.bound(commit(1), at(2)), None);
        assert_eq!(newest.bound(commit(2), at(18)), Some(at(24)));
        assert_eq!(newest.bound(commit(3), at(15)), Some(at(24)));
        newest.on_committed(commit(2), false);
        // The third commit stored its record, so the bound on disk must not decrease.
        assert_eq!(newest.bound(commit(4), at(9)), Some(at(24)));
        newest.on_committed(commit(4), true);
        assert_eq!(newest.bound(commit(5), at(21)), None);
        assert_eq!(newest.bound(commit(6), at(22)), Some(at(28)));
    }

    #[test]
    fn only_versions_above_the_bound_are_newest() {
        let mut newest = Newest::new(Hlc(10));
        let is_above =
            |newest: &mut Newest, token, hlc| newest.is_above(&key_at(token), &tombstone(hlc));
        assert!(!is_above(&mut newest, 1, 9));
        assert!(!is_above(&mut newest, 1, 10), "equal to the bound");
        assert!(is_above(&mut newest, 1, 11));
        *newest.of(&key_at(1)) = Hlc(20);
        assert!(!is_above(&mut newest, 1, 11));
        // Other hashes, in the same row or another, are unaffected.
        for token in [0, 2, ROW as u64, ROW as u64 + 1, 5 * ROW as u64 + 1] {
            assert!(is_above(&mut newest, token, 11), "{token}");
        }
    }

    #[test]
    fn pending_bound_is_reused_by_later_commits() {
        let at = |seconds: u64| Hlc::from_micros(seconds * SECOND);
        let mut newest = Newest::new(at(5));
        assert_eq!(newest.bound(CommitId(1), at(18)), Some(at(24)));
        assert_eq!(newest.bound(CommitId(2), at(21)), Some(at(24)));
        newest.on_committed(CommitId(2), true);
        assert_eq!(
            newest.bound(CommitId(3), at(21)),
            Some(at(24)),
            "the first commit with this bound is still in flight"
        );
        newest.on_committed(CommitId(1), true);
        assert_eq!(newest.bound(CommitId(4), at(21)), None);
    }
}
