//! Caches the ballots that this proposer last got chosen, so that their next update can skip the prepare phase.
//!
//! Half of the memory holds them with their registers. Older ones are kept alone, because this replica stores the
//! register too.

use std::collections::BTreeMap;

use crate::types::quorum::Need;
use crate::types::record::Record;
use crate::types::version::Version;
use crate::wire::message::RecordKey;

/// Memory of an entry with a register besides its key and record, in bytes.
const CHOSEN_BYTES: usize = 256;
/// Memory of an entry with only a ballot besides its key, in bytes.
const BALLOT_BYTES: usize = 128;

/// A register that a majority of these acceptors has accepted.
#[derive(Debug)]
pub(super) struct Chosen {
    pub(super) record: Record,
    pub(super) acceptors: Need,
}

#[derive(Debug)]
pub(super) enum Cached {
    Chosen(Chosen),
    Ballot(Version),
}

impl Cached {
    pub(super) fn ballot(&self) -> Version {
        match self {
            Self::Chosen(chosen) => chosen.record.version(),
            Self::Ballot(ballot) => *ballot,
        }
    }
}

trait Entry {
    fn weight(&self) -> usize;
}

impl Entry for Chosen {
    fn weight(&self) -> usize {
        CHOSEN_BYTES + self.record.len()
    }
}

impl Entry for Version {
    fn weight(&self) -> usize {
        BALLOT_BYTES
    }
}

#[derive(Debug)]
struct Tier<T> {
    entries: BTreeMap<RecordKey, T>,
    bytes: usize,
}

impl<T> Default for Tier<T> {
    fn default() -> Self {
        Self {
            entries: BTreeMap::new(),
            bytes: 0,
        }
    }
}

impl<T: Entry> Tier<T> {
    fn take(&mut self, key: &RecordKey) -> Option<(RecordKey, T)> {
        let (key, entry) = self.entries.remove_entry(key)?;
        self.bytes -= key.key.len() + entry.weight();
        Some((key, entry))
    }

    /// Makes room by evicting the entries that follow `key`, which in token order are random ones.
    fn insert(
        &mut self,
        (key, entry): (RecordKey, T),
        bytes_max: usize,
        mut on_evicted: impl FnMut(RecordKey, T),
    ) {
        let added = key.key.len() + entry.weight();
        if added > bytes_max / 2 {
            return on_evicted(key, entry);
        }
        while self.bytes + added > bytes_max
            && let Some((victim, _)) =
                (self.entries.range(&key..).next()).or_else(|| self.entries.first_key_value())
            && let Some((victim, evicted)) = self.take(&victim.clone())
        {
            on_evicted(victim, evicted);
        }
        self.bytes += added;
        self.entries.insert(key, entry);
    }
}

#[derive(Debug)]
pub(super) struct BallotCache {
    chosen: Tier<Chosen>,
    ballots: Tier<Version>,
    tier_bytes: usize,
}

impl BallotCache {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self {
            chosen: Tier::default(),
            ballots: Tier::default(),
            tier_bytes: bytes_max / 2,
        }
    }

    /// Removes and returns an entry with its key, so that its next ballot is used only once.
    pub(super) fn take(&mut self, key: &RecordKey) -> Option<(RecordKey, Cached)> {
        if let Some((key, chosen)) = self.chosen.take(key) {
            return Some((key, Cached::Chosen(chosen)));
        }
        let (key, ballot) = self.ballots.take(key)?;
        Some((key, Cached::Ballot(ballot)))
    }

    /// Adds the entry of a key that has none.
    pub(super) fn insert(&mut self, key: RecordKey, cached: Cached) {
        let (ballots, bytes_max) = (&mut self.ballots, self.tier_bytes);
        let mut keep = |key, ballot| ballots.insert((key, ballot), bytes_max, |_, _| {});
        match cached {
            Cached::Ballot(ballot) => keep(key, ballot),
            Cached::Chosen(chosen) => self.chosen.insert((key, chosen), bytes_max, |key, it| {
                keep(key, it.record.version());
            }),
        }
    }

    pub(super) fn clear(&mut self) {
        (self.chosen, self.ballots) = Default::default();
    }
}
