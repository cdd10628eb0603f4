//! A disk is rolled back by so little that the start check cannot notice, and its node serves again.
//!
//! Each write acknowledged meanwhile may have one copy fewer. The other replicas must keep theirs.

use torc_protocol::store::StateKey;
use torc_protocol::time::{MS, SECOND};

use super::{Ev, FaultEnd, World};
use crate::disk::Disk;

/// A copy of a running node's disk.
pub(super) struct Snapshot {
    disk: Disk,
    life: u32,
    taken: u64,
}

impl World {
    pub(crate) fn take_snapshot(&mut self, node: usize) {
        let this = &mut self.nodes[node];
        if !this.serving || this.snapshot.is_some() {
            return;
        }
        this.snapshot = Some(Snapshot {
            disk: this.disk.image(),
            life: this.life,
            taken: self.now,
        });
        let most = self.rng.pick(&[20 * MS, 300 * MS, 3 * SECOND]);
        let age = self.rng.below(most);
        self.schedule(age, Ev::EndFault(FaultEnd::Snapshot(node)));
    }

    pub(crate) fn restore_snapshot(&mut self, node: usize) {
        let Some(snapshot) = self.nodes[node].snapshot.take() else {
            return;
        };
        if self.faults.images == 0
            || !self.alive(node, snapshot.life)
            || !self.may_lose(node)
            || !self.loses_only_writes(node, &snapshot.disk)
        {
            return;
        }
        self.count("fault: disk rolled back unnoticed");
        self.note(format_args!(
            "the disk of n{node} is rolled back to {}",
            snapshot.taken
        ));
        self.crash(node);
        self.nodes[node].disk = snapshot.disk;
        self.forget_fallback_writes();
        self.on_rollback(snapshot.taken);
        let down = self.rng.tailed(200 * MS);
        self.schedule(down, Ev::Restart { node });
    }

    /// Returns whether the rollback goes unnoticed and undoes no vote, transfer or step of tombstone collection, which
    /// `docs/reference/promises.md` excludes.
    fn loses_only_writes(&self, node: usize, image: &Disk) -> bool {
        let (old, new) = (&image.visible, &self.nodes[node].disk.visible);
        let is_kept = |(key, value): (&StateKey, _)| {
            let is_promise = matches!(
                key,
                StateKey::Acceptor(_)
                    | StateKey::Decided(_)
                    | StateKey::Applied
                    | StateKey::Floor(..)
            );
            !is_promise || old.states.get(key) == Some(value)
        };
        let latest = self.agreed.latest();
        old.cluster_bound() == new.cluster_bound()
            && new.states.iter().all(is_kept)
            && latest.is_some_and(|it| it.target.is_none() && it.recovering.is_empty())
    }
}
