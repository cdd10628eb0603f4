//! Persists the Merkle trees at shutdown.

use std::collections::BTreeSet;

use super::{AntiEntropy, Saving};
use crate::io::store::{StateKey, Sync, Write};
use crate::shard::effects::Owner;
use crate::shard::local::LocalCx;
use crate::shard::topology::TreeSet;

/// Bytes of trees per commit at shutdown.
const SAVE_BYTES: usize = 1 << 20;

impl AntiEntropy {
    /// Requests that the trees be saved as soon as no write is in flight. No new writes may follow.
    pub(crate) fn save(&mut self) {
        if matches!(self.saving, Saving::No) {
            self.saving = Saving::Requested;
        }
    }

    /// Whether a requested save has not finished yet.
    pub(crate) fn is_saving(&self) -> bool {
        matches!(self.saving, Saving::Requested | Saving::Writing(_))
    }

    pub(super) fn write_trees(&mut self, cx: &mut LocalCx<'_>) {
        let mut commits = BTreeSet::new();
        let mut writes = Vec::new();
        let mut bytes = 0;
        // The next survey finds these empty with fewer writes.
        cx.trees.blank = TreeSet::default();
        let trees: Vec<_> = cx.trees.encode().collect();
        for ((bucket, partition), value) in trees {
            // A full batch waits for the next tree, so that the last batch is always the one with the fsync.
            if bytes >= SAVE_BYTES {
                let batch = std::mem::take(&mut writes);
                commits.insert(cx.commit(Owner::Repair, batch, Sync::Policy));
                bytes = 0;
            }
            bytes += value.len() + 64;
            let key = StateKey::Tree(bucket, partition);
            writes.push(Write::StatePut { key, value });
        }
        if !writes.is_empty() {
            commits.insert(cx.commit(Owner::Repair, writes, Sync::Fsync));
        }
        self.saving = if commits.is_empty() {
            Saving::Done
        } else {
            Saving::Writing(commits)
        };
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use torc_ring::{BucketId, PartitionId};

    use super::*;
    use crate::fixture::{local_cx, outputs};
    use crate::io::shard::Output;

    #[test]
    fn the_last_batch_is_synced_even_if_it_is_full() {
        let full = (SAVE_BYTES / 64) as u16;
        for (trees, expected) in [
            (full, &[Sync::Fsync][..]),
            (full + 1, &[Sync::Policy, Sync::Fsync]),
        ] {
            let mut cx = local_cx(3);
            for partition in (0..trees).map(PartitionId) {
                cx.trees.restore((BucketId(1), partition), Bytes::new());
            }
            AntiEntropy::new(&cx.topo.settings, cx.now).write_trees(&mut cx);
            let syncs = outputs(cx.fx).into_iter().filter_map(|it| match it {
                Output::Commit(_, batch) => Some(batch.sync),
                _ => None,
            });
            assert_eq!(syncs.collect::<Vec<_>>(), expected);
        }
    }
}
