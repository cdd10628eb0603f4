//! Remembers the registers whose receipts keep values for replays, so that erasing those values needs no scan.
//!
//! Invariant: each such register that was written or scanned since the start is queued here, is being checked by
//! `gc/kept.rs`, or counts in the expiry times of its partition, which then gets a scan.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{Floors, Stored};
use crate::conflict::stubs::ExpiryTimes;
use crate::shard::settings::ShardSettings;
use crate::shard::topology::TreeId;
use crate::wire::message::RecordKey;

/// The memory of an entry without its key, in bytes.
const ENTRY_BYTES: usize = 256;

/// Registers, each once, by the end of their earliest idempotency window in ordering time.
#[derive(Debug, Default)]
pub(crate) struct KeptQueue {
    order: BTreeSet<(u64, RecordKey)>,
    members: BTreeSet<RecordKey>,
    bytes: usize,
    bytes_max: usize,
}

impl KeptQueue {
    /// Returns false if the queue is full. A register that is already queued keeps its place.
    fn push(&mut self, key: &RecordKey, until: u64) -> bool {
        if self.members.contains(key) {
            return true;
        }
        if self.bytes >= self.bytes_max {
            return false;
        }
        let key = key.detached();
        self.bytes += ENTRY_BYTES + key.key.len();
        self.members.insert(key.clone());
        self.order.insert((until, key))
    }

    /// Returns whether a register of the tree is queued.
    pub(crate) fn has_registers_of(&self, (bucket, partition): TreeId, bits: u8) -> bool {
        let (token, key) = (partition.first_token(bits), Bytes::new());
        let next = self
            .members
            .range(RecordKey { bucket, token, key }..)
            .next();
        next.is_some_and(|it| (it.bucket, it.token.partition(bits)) == (bucket, partition))
    }

    /// Removes the first register, if its window has ended before `time`.
    pub(crate) fn pop_before(&mut self, time: u64) -> Option<RecordKey> {
        self.order.first().filter(|(until, _)| *until < time)?;
        let (_, key) = self.order.pop_first()?;
        self.bytes -= ENTRY_BYTES + key.key.len();
        self.members.remove(&key);
        Some(key)
    }
}

impl Floors {
    pub(crate) fn new(settings: &ShardSettings) -> Self {
        let mut floors = Self::default();
        floors.kept.bytes_max = settings.kept_queue_bytes;
        floors
    }

    /// Tracks when a record needs attention because of expiry.
    pub(crate) fn track_expiry(&mut self, tree: TreeId, key: &RecordKey, mut times: ExpiryTimes) {
        let is_unsaved = |place: &super::Place| place.stored == Stored::WithoutKept;
        if times.first_kept.is_some() && self.place(tree).is_some_and(is_unsaved) {
            self.newly_kept.insert(tree);
        }
        times
            .first_kept
            .take_if(|until| self.kept.push(key, *until));
        if times != ExpiryTimes::default() {
            self.add_expiry_times(tree, times);
        }
    }
}
