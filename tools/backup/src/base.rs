//! Finds the keys whose current state is already in an earlier segment.
//!
//! A bucket is listed in token order, so the segments that one backup wrote (a run) are sorted, and
//! their indexes can be merged with the listing one file at a time. A record is reused only if its
//! digest matches; a wrong order or a damaged index costs space, never correctness.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;

use crate::manifest::{Bitmap, Segment};
use crate::{Error, Repository};

/// Maximum number of runs that are merged. Keys in the smallest runs beyond this are stored again.
const RUNS_MAX: usize = 16;

/// An index entry: the top 4 bytes of the key's token, then a digest of the key and its ETag.
pub(crate) type Fingerprint = [u8; 20];

pub(crate) fn fingerprint(token: u64, key: &[u8], etag: &str) -> Fingerprint {
    let mut hasher = blake3::Hasher::new();
    hasher
        .update(&(key.len() as u32).to_be_bytes())
        .update(key)
        .update(etag.as_bytes());
    let mut entry = [0; 20];
    entry[..4].copy_from_slice(&token.to_be_bytes()[..4]);
    entry[4..].copy_from_slice(&hasher.finalize().as_bytes()[..16]);
    entry
}

pub(crate) struct Base {
    runs: Vec<Run>,
    pub(crate) warnings: Vec<String>,
}

struct Run {
    segments: Vec<Segment>,
    /// The reused records of each segment that has been opened. The last is the current one.
    reused: Vec<Bitmap>,
    index: Bytes,
    ordinal: usize,
}

impl Base {
    /// Ignores segments that are mostly obsolete, so that pruning can eventually free them.
    pub(crate) fn new(segments: &[Segment]) -> Self {
        let mut by_origin: BTreeMap<&str, Vec<Segment>> = BTreeMap::new();
        for segment in segments
            .iter()
            .filter(|segment| segment.keys * 2 >= segment.records)
        {
            by_origin
                .entry(segment.origin())
                .or_default()
                .push(segment.clone());
        }
        let mut runs: Vec<Vec<Segment>> = by_origin.into_values().collect();
        runs.sort_by_key(|run| Reverse(run.iter().map(|segment| segment.data.bytes).sum::<u64>()));
        let runs = runs.into_iter().take(RUNS_MAX).map(|mut segments| {
            segments.sort_by(|a, b| a.data.path.cmp(&b.data.path));
            Run {
                segments,
                reused: Vec::new(),
                index: Bytes::new(),
                ordinal: 0,
            }
        });
        Self {
            runs: runs.collect(),
            warnings: Vec::new(),
        }
    }

    /// Removes the items that are stored already and marks their records as reused. Successive
    /// calls must continue in token order.
    pub(crate) async fn remove_stored<T>(
        &mut self,
        repository: &Repository,
        items: &mut Vec<T>,
        fingerprint: impl Fn(&T) -> Fingerprint,
    ) -> Result<(), Error> {
        let Some(last) = items
            .last()
            .filter(|_| !self.runs.is_empty())
            .map(&fingerprint)
        else {
            return Ok(());
        };
        let mut wanted: HashMap<Fingerprint, usize> =
            items.iter().map(fingerprint).zip(0..).collect();
        let mut is_stored = vec![false; items.len()];
        for run in &mut self.runs {
            while let Some(entry) = run.peek(repository, &mut self.warnings).await? {
                if let Some(at) = wanted.remove(&entry) {
                    is_stored[at] = true;
                    let current = run.reused.len() - 1;
                    run.reused[current].set(run.ordinal);
                } else if entry[..4] >= last[..4] {
                    break;
                }
                run.ordinal += 1;
            }
        }
        let mut is_stored = is_stored.into_iter();
        items.retain(|_| is_stored.next() == Some(false));
        Ok(())
    }

    /// Returns the segments with reused records, restricted to those records.
    pub(crate) fn into_segments(self) -> Result<Vec<Segment>, Error> {
        let mut segments = Vec::new();
        for run in self.runs {
            for (mut segment, reused) in run.segments.into_iter().zip(run.reused) {
                segment.include(&reused)?;
                if segment.keys > 0 {
                    segments.push(segment);
                }
            }
        }
        Ok(segments)
    }
}

impl Run {
    async fn peek(
        &mut self,
        repository: &Repository,
        warnings: &mut Vec<String>,
    ) -> Result<Option<Fingerprint>, Error> {
        loop {
            if let Some(entry) = self.index.as_chunks().0.get(self.ordinal) {
                return Ok(Some(*entry));
            }
            let Some(segment) = self.segments.get(self.reused.len()) else {
                return Ok(None);
            };
            self.index = match repository.read(&segment.index).await {
                Err(error @ Error::Damaged { .. }) => {
                    warnings.push(format!("{error}; its keys were stored again"));
                    Bytes::new()
                }
                other => other?,
            };
            self.index
                .truncate(segment.records as usize * size_of::<Fingerprint>());
            self.reused.push(Bitmap::new(segment.records));
            self.ordinal = 0;
        }
    }
}
