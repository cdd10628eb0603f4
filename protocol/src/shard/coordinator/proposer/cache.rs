//! Caches the states that this proposer last got chosen, so that their next update can skip the prepare phase.

use std::collections::BTreeMap;

use crate::types::quorum::Need;
use crate::types::record::Record;
use crate::wire::message::RecordKey;

/// Memory of an entry besides its key and record, in bytes.
const ENTRY_BYTES: usize = 256;

/// A register that a majority of these acceptors has accepted.
#[derive(Debug)]
pub(super) struct Chosen {
    pub(super) record: Record,
    pub(super) acceptors: Need,
}

#[derive(Debug)]
pub(super) struct BallotCache {
    entries: BTreeMap<RecordKey, Chosen>,
    bytes: usize,
    bytes_max: usize,
}

fn weight(key: &RecordKey, chosen: &Chosen) -> usize {
    ENTRY_BYTES + key.key.len() + chosen.record.len()
}

impl BallotCache {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self {
            entries: BTreeMap::new(),
            bytes: 0,
            bytes_max,
        }
    }

    /// Removes and returns an entry, so that its next ballot is used only once.
    pub(super) fn take(&mut self, key: &RecordKey) -> Option<Chosen> {
        let chosen = self.entries.remove(key)?;
        self.bytes -= weight(key, &chosen);
        Some(chosen)
    }

    /// Makes room by evicting the entries that follow `key`, which in token order are random ones.
    pub(super) fn insert(&mut self, key: &RecordKey, chosen: Chosen) {
        let added = weight(key, &chosen);
        if added > self.bytes_max / 4 {
            return;
        }
        while self.bytes + added > self.bytes_max
            && let Some((victim, _)) = self
                .entries
                .range(key..)
                .next()
                .or(self.entries.first_key_value())
        {
            self.take(&victim.clone());
        }
        self.bytes += added;
        self.entries.insert(key.clone(), chosen);
    }

    pub(super) fn clear(&mut self) {
        self.entries.clear();
        self.bytes = 0;
    }
}
