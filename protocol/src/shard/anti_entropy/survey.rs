//! Finds the partitions in which earlier runs have left records, by seeking from each one to the next.
//!
//! Invariant: the survey passes a tree only if that is occupied, or a read has found no record in it. Concurrent
//! writes occupy their trees themselves. Bounds: one read for each bucket and for each tree with records.

use std::collections::BTreeMap;

use torc_ring::{PartitionId, Token};

use crate::io::store::{Found, Query, ReadId, StoreError};
use crate::shard::effects::Owner;
use crate::shard::local::LocalCx;
use crate::shard::topology::TreeId;

/// Maximum number of reads in flight, each in another bucket.
const READS_MAX: usize = 2;

#[derive(Debug, Default)]
pub(super) struct Survey {
    /// The tree at which each read begins.
    reads: BTreeMap<ReadId, TreeId>,
}

impl Survey {
    /// Starts further reads.
    pub(super) fn advance(&mut self, cx: &mut LocalCx<'_>) {
        while self.reads.len() < READS_MAX && cx.topo.may_tend() {
            let is_idle = |tree: &TreeId| self.reads.values().all(|it| it.0 != tree.0);
            let Some(tree) = cx.floors.occupancy.unsurveyed().find(is_idle) else {
                return;
            };
            if cx.floors.occupancy.is_occupied(tree) {
                advance_past(cx, tree);
                continue;
            }
            let query = Query::Digests {
                bucket: tree.0,
                first: tree.1.first_token(cx.topo.partition_bits()),
                last: Token(u64::MAX),
                after: None,
                limit: 1,
            };
            self.reads.insert(cx.fx.read(Owner::Repair, query), tree);
        }
    }

    /// Handles a read's result. Returns the bytes read, or `None` if the read is not the survey's.
    pub(super) fn on_read(
        &mut self,
        cx: &mut LocalCx<'_>,
        id: ReadId,
        result: &Result<Found, StoreError>,
    ) -> Option<u64> {
        let (bucket, start) = self.reads.remove(&id)?;
        let (found, bytes) = match result {
            Ok(Found::Digests {
                entries,
                reached,
                bytes,
            }) => {
                let token = entries.first().map(|entry| entry.token);
                let token = token.or(reached.as_ref().map(|at| at.0));
                (
                    token.map(|it| it.partition(cx.topo.partition_bits())),
                    *bytes,
                )
            }
            // An unreadable partition may hold anything.
            Ok(_) | Err(_) => (Some(start), 0),
        };
        if let Some(partition) = found {
            if cx.topo.is_in_shard(partition) {
                cx.floors.occupancy.insert((bucket, partition));
            }
            advance_past(cx, (bucket, partition));
        } else {
            cx.floors.occupancy.advance_survey(bucket, None);
        }
        Some(bytes)
    }
}

/// Moves a bucket's survey to this shard's next partition.
fn advance_past(cx: &mut LocalCx<'_>, (bucket, partition): TreeId) {
    let next = (u32::from(partition.0) + 1..1 << cx.topo.partition_bits())
        .map(|index| PartitionId(index as u16))
        .find(|&next| cx.topo.is_in_shard(next));
    cx.floors.occupancy.advance_survey(bucket, next);
}

#[cfg(test)]
mod tests {
    use torc_ring::BucketId;

    use super::*;
    use crate::fixture::{config, edit, key_at, local_cx, outputs, tombstone};
    use crate::io::shard::{Output, View};

    #[test]
    fn only_partitions_that_a_read_has_passed_are_vacant() {
        let (mut cx, mut survey, mut config) = (local_cx(3), Survey::default(), config(3));
        config.partition_bits = 4;
        let view = View::new(config);
        edit(&mut cx.topo, |topo| {
            topo.settings.count = 2;
            topo.set_view(view.clone());
            (topo.applied, topo.drained) = (topo.ring_version(), topo.ring_version());
        });
        cx.floors.on_config(cx.topo, &view);
        let tree = |index| (BucketId(1), PartitionId(index));
        let record_in = |partition: u64| Ok(vec![(key_at(partition << 60), tombstone(1))]);
        for (start, records, vacant) in [
            (0, record_in(2), &[0][..]),
            // The other shard's partition.
            (4, record_in(7), &[0, 4, 6]),
            (8, Err(StoreError::Corrupt), &[0, 4, 6]),
            (10, Ok(Vec::new()), &[0, 4, 6, 10, 14]),
        ] {
            survey.advance(&mut cx);
            let [Output::Read(id, Query::Digests { first, .. })] = outputs(cx.fx)[..] else {
                panic!("expected one read");
            };
            assert_eq!(first, Token(start << 60));
            if start == 10 {
                cx.floors.touch(tree(12), &key_at(12 << 60), &tombstone(1));
            }
            survey.on_read(&mut cx, id, &records.map(|it| Found::digests(it, None)));
            let own = (0..16).step_by(2);
            let found = own.filter(|&index| cx.floors.occupancy.is_vacant(tree(index)));
            assert_eq!(found.collect::<Vec<_>>(), vacant);
        }
        survey.advance(&mut cx);
        assert!(outputs(cx.fx).is_empty());
    }
}
