//! Persists the Merkle trees at shutdown.

use std::collections::BTreeSet;

use super::{Repair, Saving};
use crate::io::store::{StateKey, Sync, Write};
use crate::shard::effects::Owner;
use crate::shard::local::LocalCx;

/// Bytes of trees per commit at shutdown.
const SAVE_BYTES: usize = 1 << 20;

impl Repair {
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
        let trees: Vec<_> = cx.trees.encode().collect();
        for ((bucket, partition), value) in trees {
            bytes += value.len() + 64;
            let key = StateKey::Tree(bucket, partition);
            writes.push(Write::StatePut { key, value });
            if bytes >= SAVE_BYTES {
                let batch = std::mem::take(&mut writes);
                commits.insert(cx.commit(Owner::Repair, batch, Sync::Policy));
                bytes = 0;
            }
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
