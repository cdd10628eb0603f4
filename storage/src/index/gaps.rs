//! Remembers the ranges of the ordered index in which a scan found nothing, so that later scans jump over them.
//!
//! RocksDB steps over every deleted entry until a compaction drops it, and an expired key keeps its entry until
//! it is collected. Without gaps, finding the head of a queue would cost as much as all its finished jobs.
//!
//! Invariant: no gap holds a key whose entry was written after the gap's scan began. The writer splits gaps
//! before a write can be read, and a new gap is split by the writes that its scan may have missed.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{Excluded, Included};

use bytes::Bytes;
use parking_lot::Mutex;
use torc_protocol::key_range::KeyRange;
use torc_ring::BucketId;

/// The maximum number of gaps. The least recently used one is dropped beyond it.
const GAPS_MAX: usize = 2_048;
/// The memory for recent writes, in bytes. A scan that outlasts them adds no gap.
const LOG_BYTES_MAX: usize = 1 << 20;
/// The memory of a logged write besides its key, in bytes.
const LOG_ENTRY_BYTES: usize = 64;
/// A gap is dropped once it is estimated to save fewer steps than this.
const WEIGHT_MIN: u64 = 8;

/// The gaps of all buckets. They never overlap.
#[derive(Default)]
pub(crate) struct Gaps(Mutex<State>);

/// The number of index writes that were complete when a scan began.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ticket(u64);

/// What lies in a range without live keys.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Contents {
    /// The estimated number of dead and deleted entries.
    pub(super) weight: u64,
    /// The time at which the last of its keys expired, in microseconds since 1970.
    pub(super) dead_since: u64,
    /// The number of gaps that it spans.
    pub(super) gaps: u32,
}

#[derive(Clone, Debug)]
struct Gap {
    /// Exclusive.
    end: Bytes,
    weight: u64,
    dead_since: u64,
    last_used: u64,
}

#[derive(Default)]
struct State {
    /// By bucket and first key.
    gaps: BTreeMap<(BucketId, Bytes), Gap>,
    uses: u64,
    /// The keys of the latest index writes.
    log: VecDeque<(BucketId, Bytes)>,
    log_bytes: usize,
    /// The number of index writes that have begun, and that every reader sees.
    begun: u64,
    complete: u64,
}

impl Gaps {
    /// Must be called before an index entry is written.
    pub(crate) fn begin_write(&self, bucket: BucketId, key: &[u8]) {
        let key = Bytes::copy_from_slice(key);
        let mut state = self.0.lock();
        state.split(bucket, &key);
        state.begun += 1;
        state.log_bytes += LOG_ENTRY_BYTES + key.len();
        state.log.push_back((bucket, key));
        while state.log_bytes > LOG_BYTES_MAX
            && let Some((_, oldest)) = state.log.pop_front()
        {
            state.log_bytes -= LOG_ENTRY_BYTES + oldest.len();
        }
    }

    /// Must be called once readers see the entries and records of all writes that have begun.
    pub(crate) fn end_writes(&self) {
        let mut state = self.0.lock();
        state.complete = state.begun;
    }

    /// Must be called before a scan reads anything.
    pub(super) fn ticket(&self) -> Ticket {
        Ticket(self.0.lock().complete)
    }

    /// Moves `range` past the gaps at its position that hold at `now_micros`, and adds them to `passed`.
    /// Returns the position of the next such gap within the range.
    pub(super) fn skip(
        &self,
        bucket: BucketId,
        range: &mut KeyRange,
        now_micros: u64,
        passed: &mut Contents,
    ) -> Option<Bytes> {
        let mut state = self.0.lock();
        loop {
            let position = range.position()?;
            let holds = |(_, gap): &(&(BucketId, Bytes), &Gap)| gap.dead_since <= now_micros;
            let (id, gap) = {
                let mut gaps = state.overlapping(bucket, &range.start, &range.end);
                if range.reverse {
                    gaps.rfind(holds)?
                } else {
                    gaps.find(holds)?
                }
            };
            let (near, far) = if range.reverse {
                (&gap.end, &id.1)
            } else {
                (&id.1, &gap.end)
            };
            if range.order(near, &position).is_gt() {
                return Some(near.clone());
            }
            range.advance(far);
            passed.weight += gap.weight;
            passed.dead_since = passed.dead_since.max(gap.dead_since);
            passed.gaps += 1;
            let id = id.clone();
            state.uses += 1;
            let uses = state.uses;
            state.gaps.entry(id).and_modify(|gap| gap.last_used = uses);
        }
    }

    /// Adds a range in which the scan with this ticket found no live key at `now_micros`.
    pub(super) fn insert(
        &self,
        bucket: BucketId,
        range: &KeyRange,
        contents: Contents,
        now_micros: u64,
        ticket: Ticket,
    ) {
        let mut state = self.0.lock();
        let missed = usize::try_from(state.begun - ticket.0).unwrap_or(usize::MAX);
        if missed > state.log.len() || range.position().is_none() {
            return;
        }
        state.uses += 1;
        let mut start = Bytes::copy_from_slice(&range.start);
        let mut gap = Gap {
            end: Bytes::copy_from_slice(&range.end),
            weight: contents.weight,
            dead_since: contents.dead_since,
            last_used: state.uses,
        };
        let replaced = state.overlapping(bucket, &range.start, &range.end);
        for id in replaced.map(|(id, _)| id.clone()).collect::<Vec<_>>() {
            if let Some(old) = state.gaps.remove(&id)
                && old.dead_since <= now_micros
            {
                start = start.min(id.1);
                gap.end = gap.end.max(old.end);
                gap.dead_since = gap.dead_since.max(old.dead_since);
            }
        }
        let writes = state.log.iter().rev().take(missed);
        let inside = writes.filter(|(of, key)| *of == bucket && start <= *key && *key < gap.end);
        let inside: Vec<Bytes> = inside.map(|(_, key)| key.clone()).collect();
        state.add(bucket, start, gap);
        // Oldest first, as the writer would have.
        for key in inside.iter().rev() {
            state.split(bucket, key);
        }
    }
}

impl State {
    /// Returns the gaps that hold keys from `start` to `end`, which must be above it.
    fn overlapping(
        &self,
        bucket: BucketId,
        start: &Bytes,
        end: &Bytes,
    ) -> impl DoubleEndedIterator<Item = (&(BucketId, Bytes), &Gap)> + use<'_> {
        let first = self.start_of(bucket, start);
        let first = first.unwrap_or_else(|| (bucket, start.clone()));
        self.gaps
            .range((Included(first), Excluded((bucket, end.clone()))))
    }

    /// Returns the start of the gap that holds a key.
    fn start_of(&self, bucket: BucketId, key: &Bytes) -> Option<(BucketId, Bytes)> {
        if self.gaps.is_empty() {
            return None;
        }
        let (id, gap) = self.gaps.range(..=(bucket, key.clone())).next_back()?;
        (id.0 == bucket && *key < gap.end).then(|| id.clone())
    }

    /// Takes a key out of its gap. It is unknown where the entries lie, so each part gets half of the weight;
    /// a part that is split again and again is dropped.
    fn split(&mut self, bucket: BucketId, key: &Bytes) {
        let found = self.start_of(bucket, key);
        let Some(((_, start), mut gap)) = found.and_then(|id| self.gaps.remove_entry(&id)) else {
            return;
        };
        gap.weight /= 2;
        let end = key.clone();
        self.add(bucket, start, Gap { end, ..gap });
        self.add(bucket, [key, &[0][..]].concat().into(), gap);
    }

    fn add(&mut self, bucket: BucketId, start: Bytes, gap: Gap) {
        if start >= gap.end || gap.weight < WEIGHT_MIN {
            return;
        }
        self.gaps.insert((bucket, start), gap);
        if self.gaps.len() > GAPS_MAX
            && let Some((id, _)) = self.gaps.iter().min_by_key(|(_, gap)| gap.last_used)
        {
            self.gaps.remove(&id.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUCKET: BucketId = BucketId(1);

    fn insert(gaps: &Gaps, prefix: &str, ticket: Ticket) {
        let contents = Contents {
            weight: 1_000,
            ..Contents::default()
        };
        let range = KeyRange::prefixed(prefix.to_owned().into());
        gaps.insert(BUCKET, &range, contents, 0, ticket);
    }

    /// Returns the first position in the prefix that a scan must examine.
    fn first(gaps: &Gaps, prefix: &str) -> Option<Bytes> {
        let mut range = KeyRange::prefixed(prefix.to_owned().into());
        gaps.skip(BUCKET, &mut range, 0, &mut Contents::default());
        range.position()
    }

    #[test]
    fn a_gap_excludes_writes_that_overlap_its_scan() {
        let gaps = Gaps::default();
        gaps.begin_write(BUCKET, b"a/before");
        gaps.end_writes();
        gaps.begin_write(BUCKET, b"b/in flight");
        let ticket = gaps.ticket();
        gaps.begin_write(BUCKET, b"c/during");
        gaps.begin_write(BucketId(2), b"a/elsewhere");
        gaps.end_writes();
        for prefix in ["a/", "b/", "c/", "d/"] {
            insert(&gaps, prefix, ticket);
        }
        gaps.begin_write(BUCKET, b"d/after");
        assert_eq!(first(&gaps, "a/"), None);
        for key in ["b/in flight", "c/during", "d/after"] {
            assert_eq!(first(&gaps, &key[..2]), Some(key.into()));
        }
    }

    #[test]
    fn a_scan_that_outlasts_the_log_adds_no_gap() {
        let gaps = Gaps::default();
        let ticket = gaps.ticket();
        for _ in 0..=LOG_BYTES_MAX / LOG_ENTRY_BYTES {
            gaps.begin_write(BUCKET, b"z");
        }
        insert(&gaps, "a/", ticket);
        assert_eq!(first(&gaps, "a/"), Some("a/".into()));
    }

    #[test]
    fn the_least_recently_used_gap_is_dropped() {
        let gaps = Gaps::default();
        for number in 0..=GAPS_MAX {
            insert(&gaps, &format!("{number}/"), gaps.ticket());
            assert_eq!(first(&gaps, "0/"), None);
        }
        assert_eq!(first(&gaps, "1/"), Some("1/".into()));
        assert_eq!(gaps.0.lock().gaps.len(), GAPS_MAX);
    }
}
