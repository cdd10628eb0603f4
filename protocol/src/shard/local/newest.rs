//! What a replica knows of stored versions without reading: a bound from above for each hash of a key.
//!
//! Invariant: no record is stored whose version is above the bound that is on disk with it, so that the next life
//! knows one. The store relies on these bounds: a record above its own takes the place of whatever is there, instead
//! of being merged.

use crate::conflict;
use crate::io::store::CommitId;
use crate::shard::settings::ShardSettings;
use crate::shard::topology::FUTURE_MARGIN;
use crate::types::hlc::{Hlc, SLOW_AHEAD_MAX};
use crate::types::record::Record;
use crate::types::time::Now;
use crate::wire::message::RecordKey;

/// Number of bounds in a [`Newest`], in rows of so many; powers of two.
const SLOTS: usize = 1 << 14;
const ROW: usize = 1 << 7;
/// How far above the greatest version the bound on disk is put, in microseconds. It is put there again when half of
/// that is used up, so that it is always above the clock's own bound ([`SLOW_AHEAD_MAX`]).
const AHEAD: u64 = FUTURE_MARGIN;
const _: () = assert!(AHEAD / 2 > SLOW_AHEAD_MAX);

/// For each hash of a key the greatest version that may be stored. A row begins when something is written there: until
/// then all of it has the bound of the earlier life.
#[derive(Debug)]
pub(crate) struct Newest {
    earlier: Hlc,
    rows: Vec<Vec<Hlc>>,
    /// A bound that is on disk.
    durable: Hlc,
    /// The greatest one that was put there. It goes along with each commit that needs it until the first of these has
    /// ended: that one may fail, and others not.
    asked: Hlc,
    first: Option<(CommitId, Hlc)>,
    /// At most [`AHEAD`] above the greatest stored version. Unlike the bounds above, it is never a guess.
    stored: Hlc,
}

impl Newest {
    /// Starts from the bounds that the previous run left on disk.
    pub(crate) fn restore(settings: &ShardSettings, now: Now) -> Self {
        if settings.store_empty {
            return Self::new(Hlc(0));
        }
        // Without a bound, or with one from before a life that knew of none: what was taken came from clocks within
        // the drift of others that were within the drift of this one.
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

    /// Returns a close upper bound of the stored versions.
    pub(crate) fn stored(&self) -> Hlc {
        self.stored
    }

    /// Whether the record is certainly newer than whatever is stored of the key. Siblings have to be merged.
    pub(crate) fn is_above(&mut self, key: &RecordKey, record: &Record) -> bool {
        record.version().hlc > *self.of(key) && conflict::greatest_wins(record)
    }

    /// The bound for that key, which may be raised.
    pub(crate) fn of(&mut self, key: &RecordKey) -> &mut Hlc {
        let slot = (key.token.0 as usize) & (SLOTS - 1);
        let row = &mut self.rows[slot / ROW];
        if row.is_empty() {
            row.resize(ROW, self.earlier);
        }
        &mut row[slot % ROW]
    }

    /// The bound that has to be stored together with records up to that version, if any.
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
    fn a_bound_goes_with_every_record_above_the_one_on_disk() {
        let at = |seconds: u64| Hlc::from_micros(seconds * SECOND);
        let mut newest = Newest::new(at(5));
        let commit = CommitId;
        assert_eq!(newest.bound(commit(1), at(2)), None);
        assert_eq!(newest.bound(commit(2), at(18)), Some(at(24)));
        assert_eq!(newest.bound(commit(3), at(15)), Some(at(24)));
        newest.on_committed(commit(2), false);
        // The third one is on disk with its record: the bound there must not fall.
        assert_eq!(newest.bound(commit(4), at(9)), Some(at(24)));
        newest.on_committed(commit(4), true);
        assert_eq!(newest.bound(commit(5), at(21)), None);
        assert_eq!(newest.bound(commit(6), at(22)), Some(at(28)));
    }

    #[test]
    fn only_a_version_above_all_of_its_hash_is_certainly_the_newest() {
        let mut newest = Newest::new(Hlc(10));
        let is_above =
            |newest: &mut Newest, token, hlc| newest.is_above(&key_at(token), &tombstone(hlc));
        assert!(!is_above(&mut newest, 1, 9));
        assert!(!is_above(&mut newest, 1, 10), "that may be what is stored");
        assert!(is_above(&mut newest, 1, 11));
        *newest.of(&key_at(1)) = Hlc(20);
        assert!(!is_above(&mut newest, 1, 11));
        // Other hashes, in the same row and in another, do not suffer.
        for token in [0, 2, ROW as u64, ROW as u64 + 1, 5 * ROW as u64 + 1] {
            assert!(is_above(&mut newest, token, 11), "{token}");
        }
    }

    #[test]
    fn a_bound_that_is_asked_for_is_as_high_as_the_next_one_needs() {
        let at = |seconds: u64| Hlc::from_micros(seconds * SECOND);
        let mut newest = Newest::new(at(5));
        assert_eq!(newest.bound(CommitId(1), at(18)), Some(at(24)));
        assert_eq!(newest.bound(CommitId(2), at(21)), Some(at(24)));
        newest.on_committed(CommitId(2), true);
        assert_eq!(
            newest.bound(CommitId(3), at(21)),
            Some(at(24)),
            "the first of them has not ended"
        );
        newest.on_committed(CommitId(1), true);
        assert_eq!(newest.bound(CommitId(4), at(21)), None);
    }
}
