//! Finds the empty partitions of a bucket with one read. Otherwise a small bucket takes one read for each partition
//! after a crash, and many small buckets delay all comparisons.
//!
//! Invariant: a partition counts as empty only if the read passed it without finding a record, and no commit to it has
//! finished since the read began. A later commit marks its tree as usual.
//! Bounds: one survey in flight, and one for each bucket and config.

use std::collections::BTreeSet;

use torc_ring::{BucketId, PartitionId, Token};

use super::{Job, Refresher, Slot, Trees};
use crate::io::store::{Found, Query, ReadId, StoreError};
use crate::shard::effects::Owner;
use crate::shard::local::LocalCx;
use crate::shard::topology::{TreeId, shard_partitions};
use crate::wire::sync::DIGESTS_MAX;

/// With fewer unread partitions, a survey saves too little.
const UNREAD_MIN: usize = 8;

/// A survey in flight.
#[derive(Debug)]
pub(super) struct Survey {
    read: ReadId,
    bucket: BucketId,
    /// The partitions that may be empty.
    candidates: BTreeSet<PartitionId>,
}

impl Trees {
    /// Keeps the survey from calling this partition empty.
    pub(super) fn exclude_from_survey(&mut self, (bucket, partition): TreeId) {
        if let Some(survey) = self.survey.as_mut().filter(|it| it.bucket == bucket) {
            survey.candidates.remove(&partition);
        }
    }

    /// Discards the survey's result, because the partitions that this node keeps may have changed.
    pub(super) fn cancel_survey(&mut self) {
        if let Some(survey) = &mut self.survey {
            survey.candidates.clear();
        }
    }
}

impl Job {
    fn is_unread(&self) -> bool {
        self.is_first && !self.started
    }
}

impl Refresher {
    /// Returns whether no read of this tree has begun.
    fn is_unread(&self, trees: &Trees, id: TreeId) -> bool {
        !trees.contains(id) || self.jobs.get(&id).is_some_and(Job::is_unread)
    }

    /// Starts a survey of this tree's bucket, if one is due.
    pub(super) fn begin_survey(&mut self, cx: &mut LocalCx<'_>, id: TreeId) -> Option<ReadId> {
        let (view, bucket) = (cx.topo.view.as_ref()?, id.0);
        if cx.trees.survey.is_some()
            || !self.jobs.get(&id).is_some_and(Job::is_unread)
            || !self.surveyed.insert(bucket)
        {
            return None;
        }
        let candidates: BTreeSet<PartitionId> = shard_partitions(&cx.topo.settings, view)
            .filter(|&partition| view.keeps(cx.topo.node(), bucket, partition))
            .filter(|&partition| self.is_unread(cx.trees, (bucket, partition)))
            .collect();
        if candidates.len() < UNREAD_MIN {
            return None;
        }
        let query = Query::Digests {
            bucket,
            first: Token(0),
            last: Token(u64::MAX),
            after: None,
            limit: candidates.len().min(DIGESTS_MAX),
        };
        let read = cx.fx.read(Owner::Repair, query);
        cx.trees.survey = Some(Survey {
            read,
            bucket,
            candidates,
        });
        Some(read)
    }

    /// Handles a read's result. Returns this shard's share of the bytes read, or `None` if the read is no survey.
    pub(super) fn end_survey(
        &self,
        cx: &mut LocalCx<'_>,
        read: ReadId,
        result: &Result<Found, StoreError>,
    ) -> Option<u64> {
        let mut survey = cx.trees.survey.take_if(|it| it.read == read)?;
        let Ok(Found::Digests {
            entries,
            reached,
            bytes,
        }) = result
        else {
            return Some(0);
        };
        let bits = cx.topo.partition_bits();
        for entry in entries {
            survey.candidates.remove(&entry.token.partition(bits));
        }
        if let Some((token, _)) = reached {
            survey.candidates.retain(|&it| it < token.partition(bits));
        }
        for partition in survey.candidates {
            if self.is_unread(cx.trees, (survey.bucket, partition)) {
                cx.trees.put((survey.bucket, partition), Slot::Empty);
            }
        }
        // All shards read the same records.
        Some(bytes / u64::from(cx.topo.settings.count))
    }
}

#[cfg(test)]
mod tests {
    use torc_ring::Secret;

    use super::*;
    use crate::fixture::{config, edit, key_at, local_cx, outputs, tombstone};
    use crate::io::shard::{Output, View};
    use crate::shard::budget::Budget;
    use crate::shard::local::trees::wrote;
    use crate::types::merkle::TreeKey;

    /// Surveys 16 partitions, and finds a record in 2 and in 9. Returns the partitions that are then known to be empty.
    fn empty(
        is_complete: bool,
        meanwhile: impl FnOnce(&mut LocalCx<'_>, &mut Refresher),
    ) -> Vec<u16> {
        let (mut cx, mut refresher) = (local_cx(3), Refresher::default());
        let mut config = config(3);
        config.partition_bits = 4;
        edit(&mut cx.topo, |topo| topo.view = Some(View::new(config)));
        cx.trees.key = Some(TreeKey::new(&Secret([7; 32])));
        let id = |partition| (BucketId(1), PartitionId(partition));
        let limited = Budget::new(1 << 30);
        refresher.refresh(&mut cx, id(0));
        refresher.pump(&mut cx, &limited);
        let [Output::Read(read, _)] = outputs(cx.fx)[..] else {
            panic!("expected one read");
        };
        meanwhile(&mut cx, &mut refresher);
        let records = [2, 9].map(|partition| (key_at(partition << 60), tombstone(1)));
        let reached = (!is_complete).then(|| (records[1].0.token, records[1].0.key.clone()));
        refresher.on_read(&mut cx, read, &Ok(Found::digests(records.into(), reached)));
        refresher.pump(&mut cx, &limited);
        let is_answered = refresher.take_ended().iter().any(|it| it.ok);
        assert_eq!(is_answered, cx.trees.is_fresh(id(0)));
        assert_eq!(outputs(cx.fx).is_empty(), is_answered);
        (0..16).filter(|&it| cx.trees.is_fresh(id(it))).collect()
    }

    #[test]
    fn one_read_finds_the_empty_partitions_that_it_passes() {
        let all = [0, 1, 3, 4, 5, 6, 7, 8, 10, 11, 12, 13, 14, 15];
        assert_eq!(empty(true, |_, _| {}), all);
        assert_eq!(empty(false, |_, _| {}), all[..8]);
    }

    #[test]
    fn a_partition_that_is_written_meanwhile_is_not_empty() {
        let write = |cx: &mut LocalCx<'_>, _: &mut Refresher| {
            wrote(cx, &key_at(0));
            wrote(cx, &key_at(5 << 60));
        };
        assert_eq!(empty(false, write), [1, 3, 4, 6, 7, 8]);
    }

    #[test]
    fn a_new_config_discards_the_result() {
        assert!(empty(true, |cx, refresher| refresher.drop_others(cx.trees)).is_empty());
    }
}
