//! Checks each cursor that reaches a disk against the records of both replicas.
//!
//! Convergence alone would hide a wrong cursor, because a later write, a read repair or a third replica often fills the gap.

use std::collections::BTreeSet;

use torc_protocol::io::journal::{PeerCursor, Progress};
use torc_protocol::message::RecordKey;
use torc_protocol::mutant::Mutant;
use torc_protocol::register::is_promise;
use torc_protocol::store::{StateKey, Write};
use torc_protocol::wire::journal::Entry;
use torc_ring::{BucketId, PartitionId};

use super::World;
use super::disks::includes;
use super::node::Node;
use crate::check::{Invariant, Violation};

impl World {
    pub(super) fn check_cursors(&mut self, node: usize, write: &Write) {
        let Write::StatePut { key, value } = write else {
            return;
        };
        let StateKey::Progress(bucket, partition) = *key else {
            return;
        };
        // Only the audit finds a second value under the same version. A deleted bucket's records may go first.
        let is_deleted = |it: &torc_ring::Config| it.bucket_by_id(bucket).is_none();
        // A disk that forgets promises must be exposed by the registers' checks.
        if self.plan.faults.twins > 0
            || self.plan.mutant == Some(Mutant::PromiseLost)
            || self.agreed.latest().is_some_and(|it| is_deleted(it))
            || self.nodes[node].disk.visible.states.get(key) != Some(value)
        {
            return;
        }
        let progress = Progress::decode(value).expect("what a node wrote can be read");
        for (peer, cursor) in progress.cursors {
            let Some(peer) = self.index_of(peer) else {
                continue;
            };
            self.count(match cursor.walk {
                Some(_) => "rare: place of a walk stored",
                None => "rare: cursor stored",
            });
            if let Some(key) = self.passed_key((node, peer), (bucket, partition), cursor) {
                let what = format!("n{node} lacks {key:?} of n{peer}, and stores {cursor:?}");
                self.fail(Violation::new(Invariant::Cursors, what));
            }
        }
    }

    /// Returns a key that the cursor has passed, and in which the peer holds more than the node.
    fn passed_key(
        &self,
        (node, peer): (usize, usize),
        (bucket, partition): (BucketId, PartitionId),
        cursor: PeerCursor,
    ) -> Option<RecordKey> {
        let (ours, theirs) = (&self.nodes[node].disk, &self.nodes[peer].disk);
        // A node that has lost a file deletes its journals only when it starts.
        if theirs.lost && self.nodes[peer].slots.iter().all(|it| it.drained.0 == 0) {
            return None;
        }
        let (ours, theirs) = (&ours.visible, &theirs.visible);
        let journal = theirs.journals.get(&(bucket, partition))?;
        let position = cursor.position;
        journal
            .get(&position.number)
            .filter(|it| it.0 == position.epoch)?;
        let mut written_since = BTreeSet::new();
        for (_, (_, entry)) in journal.range(position.number + 1..) {
            match entry {
                Entry::Record(at, _) => _ = written_since.insert((at.token, &at.key.0)),
                Entry::Gap => return None,
                Entry::Marker => {}
            }
        }
        // The checks of floors cover the versions up to them.
        let floor = cursor.floor.max(ours.floor(bucket, partition));
        let floor = floor.max(theirs.floor(bucket, partition));
        let bits = self.plan.bits;
        let (first, last) = (partition.first_token(bits), partition.last_token(bits));
        let mut records = theirs.between(bucket, first, last);
        let passed = records.find(|(key, record)| {
            let stored = ours.records.get(key);
            // A rebuild drops what another replica has collected, and takes that replica's floor only at its end.
            let is_collected = |node: &Node| {
                let store = &node.disk.visible;
                record.version().hlc <= store.floor(bucket, partition)
                    && (is_promise(key, record) || store.records.get(key) != Some(record))
            };
            cursor.walk.is_none_or(|walk| key.token < walk.token)
                && !written_since.contains(&(key.token, &key.key))
                && record.version().hlc > floor
                && !stored.is_some_and(|stored| includes(stored, record))
                && !self.nodes.iter().any(is_collected)
        });
        passed.map(|(key, _)| key.clone())
    }
}
