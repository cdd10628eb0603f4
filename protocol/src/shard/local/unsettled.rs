//! Tracks the stored registers that hold an intent or a commit record.
//!
//! Invariant: such a register is stored together with a marker for its token, so that the next start finds it
//! without a scan. A marker may outlive its reason; the sweeper removes it.

use std::collections::BTreeMap;

use bytes::Bytes;
use torc_ring::{BucketId, Token};

use crate::io::store::{CommitId, StateKey, Write};
use crate::types::record::Kind;
use crate::types::time::{Mono, SECOND};
use crate::types::version::Version;

/// The time from a register's first intent or commit record to its first check, in microseconds.
const FIRST_CHECK: u64 = SECOND;

pub(crate) type Place = (BucketId, Token);

#[derive(Debug)]
pub(crate) struct Marker {
    /// The highest ballot of an unsettled register that was written; `None` if a previous run may have written any.
    ballot: Option<Version>,
    /// The last commit that wrote or removed the marker.
    pub(crate) commit: Option<CommitId>,
    pub(crate) check_at: Mono,
    /// When an unsettled register was last written, or else the start.
    written_at: Mono,
    /// The size of the register when it was last written or read; 0 if it is not known.
    pub(crate) bytes: usize,
}

#[derive(Debug, Default)]
pub(crate) struct Unsettled {
    /// One entry of fixed size for each marker on disk. There is no cap, because a register without an entry would
    /// never be settled. Admission limits the inflow: a shard coordinates at most `ops_max` transactions of 256 keys,
    /// and refuses new ones while too many are being settled, or if one of their keys has no majority.
    pub(crate) markers: BTreeMap<Place, Marker>,
    /// The commits in flight that write or remove markers, and the markers that each removes.
    commits: BTreeMap<CommitId, Vec<Place>>,
}

impl Unsettled {
    pub(crate) fn restore(&mut self, place: Place, now: Mono) {
        let marker = Marker {
            ballot: None,
            commit: None,
            check_at: now,
            written_at: now,
            bytes: 0,
        };
        self.markers.insert(place, marker);
    }

    /// Appends a marker for each unsettled register in `writes`, and removes those of registers that they settle.
    pub(super) fn append_markers(&mut self, id: CommitId, now: Mono, writes: &mut Vec<Write>) {
        for at in 0..writes.len() {
            let Write::Merge { key, record, .. } = &writes[at] else {
                continue;
            };
            let (place, ballot) = ((key.bucket, key.token), record.version());
            if record.is_unsettled() {
                let marker = self.markers.entry(place).or_insert(Marker {
                    ballot: Some(ballot),
                    commit: None,
                    check_at: now.plus(FIRST_CHECK),
                    written_at: now,
                    bytes: 0,
                });
                (marker.bytes, marker.written_at) = (record.len(), now);
                marker.ballot = marker.ballot.map(|highest| highest.max(ballot));
                marker.commit = Some(id);
                self.commits.entry(id).or_default();
                let (key, value) = (StateKey::Unsettled(place.0, place.1), Bytes::new());
                writes.push(Write::StatePut { key, value });
            } else if record.kind() == Kind::Register
                && let Some(marker) = self.markers.get(&place)
                && marker.ballot.is_some_and(|highest| highest < ballot)
            {
                writes.push(self.remove(id, place));
            }
        }
    }

    /// Returns the write that removes a marker in the commit `id`.
    pub(crate) fn remove(&mut self, id: CommitId, place: Place) -> Write {
        if let Some(marker) = self.markers.get_mut(&place) {
            marker.commit = Some(id);
        }
        self.commits.entry(id).or_default().push(place);
        let key = StateKey::Unsettled(place.0, place.1);
        Write::StateDelete { key }
    }

    /// Returns whether a register of the bucket may hold an intent or a commit record.
    pub(crate) fn has_bucket(&self, bucket: BucketId) -> bool {
        self.has_bucket_from(bucket, Mono(u64::MAX))
    }

    /// Like [`Self::has_bucket`], for the registers that were last written up to this time.
    pub(crate) fn has_bucket_from(&self, bucket: BucketId, time: Mono) -> bool {
        let places = (bucket, Token(0))..=(bucket, Token(u64::MAX));
        let mut markers = self.markers.range(places);
        markers.any(|(_, marker)| marker.written_at <= time)
    }

    pub(crate) fn is_in_flight(&self, id: CommitId) -> bool {
        self.commits.contains_key(&id)
    }

    pub(crate) fn on_committed(&mut self, id: CommitId, ok: bool) {
        let removed = self.commits.remove(&id).filter(|_| ok);
        for place in removed.into_iter().flatten() {
            if self
                .markers
                .get(&place)
                .is_some_and(|it| it.commit == Some(id))
            {
                self.markers.remove(&place);
            }
        }
    }
}
