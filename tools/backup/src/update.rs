//! Brings a bucket's segments up to date by listing only the slots that have changed.
//!
//! A record of such a slot stays if the listing has its key and ETag, and is excluded otherwise. Small and mostly
//! obsolete segments are stored again, so the number of segments does not grow with the number of rounds.
//!
//! Invariant: the result equals that of a comparison of all keys.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use torc_client::bulk::SLOTS_MAX;

use crate::base::Fingerprint;
use crate::manifest::{Bitmap, Segment};
use crate::pace::Task;
use crate::source::{Listed, Source};
use crate::{Error, Repository};

/// The number of slots that one step lists, and of its requests in flight.
const STEP_SLOTS: usize = 32 * SLOTS_MAX;
const REQUESTS_MAX: usize = 4;
/// With this many runs, the smallest are merged. A run is the segments that one backup wrote.
const RUNS_MAX: usize = 8;
/// Listing everything is cheaper than listing slots once one key in this many has changed.
const CHANGED_ONE_IN: u64 = 4;
/// The memory for indexes, in bytes. It holds those of about six million keys.
const CACHE_BYTES_MAX: usize = 128 << 20;

pub(crate) fn slot_of(entry: &Fingerprint) -> u32 {
    u32::from_be_bytes([entry[0], entry[1], entry[2], entry[3]])
}

/// The indexes that earlier rounds have read, by path.
#[derive(Default)]
pub(crate) struct Indexes {
    /// The first and the last slot of each, and its entries if there is room.
    known: HashMap<String, ((u32, u32), Option<Bytes>)>,
    /// The indexes that the current round has needed.
    used: BTreeSet<String>,
    bytes: usize,
}

impl Indexes {
    /// Forgets the indexes that the last round did not need.
    pub(crate) fn sweep(&mut self) {
        let used = std::mem::take(&mut self.used);
        self.known.retain(|path, _| used.contains(path));
        let cached = self.known.values().filter_map(|(_, index)| index.as_ref());
        self.bytes = cached.map(Bytes::len).sum();
    }

    /// Returns the first and the last slot of a segment.
    async fn extent(
        &mut self,
        repository: &Repository,
        segment: &Segment,
    ) -> Result<(u32, u32), Error> {
        let path = &segment.index.path;
        self.used.insert(path.clone());
        if !self.known.contains_key(path) {
            self.read(repository, segment).await?;
        }
        Ok(self.known[path].0)
    }

    pub(crate) async fn read(
        &mut self,
        repository: &Repository,
        segment: &Segment,
    ) -> Result<Bytes, Error> {
        let path = &segment.index.path;
        self.used.insert(path.clone());
        if let Some((_, Some(index))) = self.known.get(path) {
            return Ok(index.clone());
        }
        let index = repository.read(&segment.index).await?;
        let entries: &[Fingerprint] = index.as_chunks().0;
        if entries.len() as u64 != segment.records || !entries.is_sorted_by_key(slot_of) {
            return Err(Error::damaged(path, "does not match its manifest"));
        }
        let ends = [entries.first(), entries.last()].map(|entry| entry.map_or(0, slot_of));
        let cached = (self.bytes + index.len() <= CACHE_BYTES_MAX).then(|| index.clone());
        self.bytes += cached.as_ref().map_or(0, Bytes::len);
        self.known.insert(path.clone(), (ends.into(), cached));
        Ok(index)
    }
}

/// A segment that stays.
struct Kept {
    segment: Segment,
    extent: (u32, u32),
    /// Its included records, once a changed slot lies within it.
    included: Option<Bitmap>,
}

pub(crate) struct Update {
    kept: Vec<Kept>,
    /// The slots to list, in order.
    slots: Vec<u32>,
    /// The part of them that the last step has listed.
    step: std::ops::Range<usize>,
}

pub(crate) fn included(segment: &Segment) -> Result<Bitmap, Error> {
    let malformed = || Error::damaged(&segment.data.path, "has a malformed bitmap in its manifest");
    segment.included().ok_or_else(malformed)
}

/// Removes and returns the segments whose keys are to be stored again.
pub(crate) fn take_merged(segments: &mut Vec<Segment>) -> Vec<Segment> {
    let mut keys: BTreeMap<String, u64> = BTreeMap::new();
    for segment in segments.iter() {
        *keys.entry(segment.origin().to_owned()).or_default() += segment.keys;
    }
    let mut runs: Vec<(u64, String)> = keys.into_iter().map(|(run, keys)| (keys, run)).collect();
    runs.sort();
    let (mut merged, mut sum) = (BTreeSet::new(), 0);
    if runs.len() >= RUNS_MAX {
        // A run joins only one of about its own size, which bounds how often a key is stored again.
        for (keys, run) in runs {
            if merged.len() >= 2 && keys > sum {
                break;
            }
            merged.insert(run);
            sum += keys;
        }
    }
    let is_merged = |it: &mut Segment| it.keys * 2 < it.records || merged.contains(it.origin());
    segments.extract_if(.., is_merged).collect()
}

impl Update {
    /// Plans the update of segments that were exact before `slots` changed. Returns `None` if all keys must be compared,
    /// with the segments that remain.
    pub(crate) async fn plan(
        repository: &Repository,
        indexes: &mut Indexes,
        segments: &mut Vec<Segment>,
        slots: Vec<u32>,
    ) -> Result<Option<Self>, Error> {
        let all: u64 = segments.iter().map(|segment| segment.keys).sum();
        let merged = take_merged(segments);
        let listed = slots.len() as u64 + merged.iter().map(|it| it.keys).sum::<u64>();
        if listed > (all / CHANGED_ONE_IN).max(STEP_SLOTS as u64) {
            return Ok(None);
        }
        match Self::load(repository, indexes, segments, &merged, slots).await {
            Err(Error::Damaged { .. }) => Ok(None),
            other => other.map(Some),
        }
    }

    async fn load(
        repository: &Repository,
        indexes: &mut Indexes,
        segments: &[Segment],
        merged: &[Segment],
        mut slots: Vec<u32>,
    ) -> Result<Self, Error> {
        for segment in merged {
            let (index, included) = (indexes.read(repository, segment).await?, included(segment)?);
            let entries = index.as_chunks().0.iter().enumerate();
            slots.extend(
                entries
                    .filter(|(at, _)| included.get(*at))
                    .map(|(_, it)| slot_of(it)),
            );
        }
        slots.sort_unstable();
        slots.dedup();
        let mut kept = Vec::with_capacity(segments.len());
        for segment in segments {
            kept.push(Kept {
                segment: segment.clone(),
                extent: indexes.extent(repository, segment).await?,
                included: None,
            });
        }
        Ok(Self {
            kept,
            slots,
            step: 0..0,
        })
    }

    pub(crate) fn lists(&self, slot: u32) -> bool {
        self.slots.binary_search(&slot).is_ok()
    }

    /// Moves on to the next slots, and returns them.
    pub(crate) fn next_slots(&mut self) -> &[u32] {
        self.step = self.step.end..self.slots.len().min(self.step.end + STEP_SLOTS);
        &self.slots[self.step.clone()]
    }

    /// Lists the keys of the next slots, in token order.
    pub(crate) async fn next(
        &mut self,
        source: &Arc<Source>,
    ) -> Result<Option<Vec<Listed>>, Error> {
        let requests: Vec<Vec<u32>> = self.next_slots().chunks(SLOTS_MAX).map(Vec::from).collect();
        if requests.is_empty() {
            return Ok(None);
        }
        let pages = stream::iter(requests).map(|it| Task::spawn(Arc::clone(source).list_slots(it)));
        pages.buffered(REQUESTS_MAX).try_concat().await.map(Some)
    }

    /// Removes the keys of the last step that are stored already, and excludes the other records of its slots.
    pub(crate) async fn remove_stored<T>(
        &mut self,
        repository: &Repository,
        indexes: &mut Indexes,
        items: &mut Vec<T>,
        fingerprint: impl Fn(&T) -> Fingerprint,
    ) -> Result<(), Error> {
        let mut wanted: BTreeSet<Fingerprint> = items.iter().map(&fingerprint).collect();
        let slots = &self.slots[self.step.clone()];
        for kept in &mut self.kept {
            let within = slots.partition_point(|&slot| slot < kept.extent.0)
                ..slots.partition_point(|&slot| slot <= kept.extent.1);
            if within.is_empty() {
                continue;
            }
            let index = indexes.read(repository, &kept.segment).await?;
            let entries: &[Fingerprint] = index.as_chunks().0;
            let mut bitmap = match kept.included.take() {
                Some(bitmap) => bitmap,
                None => included(&kept.segment)?,
            };
            for &slot in &slots[within] {
                let first = entries.partition_point(|entry| slot_of(entry) < slot);
                let same = entries[first..].iter().take_while(|it| slot_of(it) == slot);
                for (at, entry) in (first..).zip(same) {
                    if bitmap.get(at) && !wanted.remove(entry) {
                        bitmap.clear(at);
                    }
                }
            }
            kept.included = Some(bitmap);
        }
        items.retain(|item| wanted.contains(&fingerprint(item)));
        Ok(())
    }

    /// Returns the segments that still have records.
    pub(crate) fn into_segments(self) -> Result<Vec<Segment>, Error> {
        let mut segments = Vec::with_capacity(self.kept.len());
        for mut kept in self.kept {
            if let Some(bitmap) = &kept.included {
                kept.segment.include(bitmap)?;
            }
            segments.extend((kept.segment.keys > 0).then_some(kept.segment));
        }
        Ok(segments)
    }
}
