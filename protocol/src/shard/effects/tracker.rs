//! Remembers which slots a shard writes between two snapshots, so that a continuous backup reads only those.
//!
//! A key's value in a snapshot depends only on the snapshot's nodes, on their records of the key and, under an
//! intent, on its primary. Invariant: a [`Difference`] has every slot that was written between the two snapshots, or
//! had an intent in the first.

use std::collections::BTreeSet;
use std::sync::Arc;

use torc_ring::{BucketId, Token};

use super::gate::changed_keys;
use crate::io::store::Batch;
use crate::types::snapshot_id::SnapshotId;
use crate::types::time::Mono;
use crate::wire::snapshot::{Descriptor, Slot, Tracking, slot_of};

/// The maximum number of chains. A new one displaces the least recently used.
const CHAINS_MAX: usize = 8;

type Slots = BTreeSet<(BucketId, Slot)>;

/// The slots that were written from one snapshot until a later one.
#[derive(Clone, Debug)]
pub(crate) struct Difference {
    pub(crate) base: Arc<Descriptor>,
    pub(crate) slots: Arc<Slots>,
}

/// A series of snapshots, each taken to be compared with an earlier one.
#[derive(Debug)]
struct Chain {
    buckets: BTreeSet<BucketId>,
    latest: SnapshotId,
    /// The descriptor of `latest`, once it is published.
    descriptor: Option<Arc<Descriptor>>,
    /// The slots written since `latest`.
    written: Slots,
    /// The difference that ends at `latest`. It is kept in case the backup of `latest` fails.
    earlier: Option<Difference>,
    expires: Mono,
}

#[derive(Debug)]
pub(crate) struct Tracker {
    /// Least recently used first.
    chains: Vec<Chain>,
    /// A chain ends once the shard has written more slots between two snapshots.
    slots_max: usize,
}

impl Chain {
    fn starts_at(&self, id: SnapshotId) -> bool {
        let earlier = self.earlier.as_ref().map(|earlier| &earlier.base);
        self.descriptor.iter().chain(earlier).any(|it| it.id == id)
    }

    /// Returns the difference from `since` until now.
    fn into_difference(mut self, since: SnapshotId) -> Option<Difference> {
        if since == self.latest {
            let (base, slots) = (self.descriptor?, Arc::new(self.written));
            return Some(Difference { base, slots });
        }
        let mut earlier = self.earlier?;
        Arc::make_mut(&mut earlier.slots).append(&mut self.written);
        Some(earlier)
    }
}

impl Tracker {
    pub(super) fn new(slots_max: usize) -> Self {
        Self {
            chains: Vec::new(),
            slots_max,
        }
    }

    /// Notes a batch that goes to the store.
    pub(super) fn note(&mut self, batch: &Batch) {
        let slots_max = self.slots_max;
        self.chains.retain_mut(|chain| {
            for key in changed_keys(batch).filter(|key| chain.buckets.contains(&key.bucket)) {
                chain.written.insert((key.bucket, slot_of(key.token)));
            }
            chain.written.len() <= slots_max
        });
    }

    /// Begins tracking at a new snapshot. Returns its difference from `tracking.since`, if that is known.
    pub(crate) fn advance(
        &mut self,
        (id, buckets): (SnapshotId, &[BucketId]),
        tracking: Tracking,
        unsettled: impl Iterator<Item = (BucketId, Token)>,
        now: Mono,
    ) -> Option<Difference> {
        let earlier = tracking.since.and_then(|since| {
            let at = self.chains.iter().position(|it| it.starts_at(since))?;
            let difference = self.chains.remove(at).into_difference(since)?;
            (difference.slots.len() <= self.slots_max).then_some(difference)
        });
        let mut buckets: BTreeSet<BucketId> = buckets.iter().copied().collect();
        let inherited = earlier.iter().flat_map(|it| &it.base.buckets);
        buckets.extend(inherited.map(|&(bucket, _)| bucket));
        let unsettled = unsettled.filter(|(bucket, _)| buckets.contains(bucket));
        let written = unsettled.map(|(bucket, token)| (bucket, slot_of(token)));
        let written = written.collect();
        if self.chains.len() >= CHAINS_MAX {
            self.chains.remove(0);
        }
        self.chains.push(Chain {
            buckets,
            latest: id,
            descriptor: None,
            written,
            earlier: earlier.clone(),
            expires: now.plus(tracking.keep_us),
        });
        earlier
    }

    pub(crate) fn on_published(&mut self, descriptor: &Arc<Descriptor>) {
        if let Some(chain) = self.chains.iter_mut().find(|it| it.latest == descriptor.id) {
            chain.descriptor = Some(Arc::clone(descriptor));
        }
    }

    /// Drops the chain that an unpublished snapshot has begun.
    pub(crate) fn on_ended(&mut self, id: SnapshotId) {
        self.chains
            .retain(|it| it.latest != id || it.descriptor.is_some() || it.earlier.is_some());
    }

    pub(crate) fn expire(&mut self, now: Mono) {
        self.chains.retain(|chain| chain.expires > now);
    }
}
