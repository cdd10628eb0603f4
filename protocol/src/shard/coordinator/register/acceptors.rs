//! Finds the acceptors of a register, and the time by which its value expires.

use torc_ring::{Bucket, BucketId, ConflictMode, PartitionId, Quorum};

use crate::mutant::Mutant;
use crate::shard::coordinator::context::OpCx;
use crate::types::quorum::Need;
use crate::types::record::Record;
use crate::wire::message::RecordKey;

pub(crate) fn has_registers(bucket: &Bucket) -> bool {
    bucket.conflict == ConflictMode::Linearizable
}

impl OpCx<'_> {
    /// Returns the acceptors of a key, of which a majority in each ring decides. Recovering nodes are
    /// left out, because they may have lost promises.
    pub(crate) fn acceptors(&self, key: &RecordKey) -> Need {
        self.acceptors_of(key.bucket, self.topo.partition(key))
    }

    pub(crate) fn acceptors_of(&self, bucket: BucketId, partition: PartitionId) -> Need {
        let bucket = self.topo.view.as_ref().and_then(|view| view.bucket(bucket));
        let majority = if self.topo.has(Mutant::LocalAcceptors) {
            Quorum::LOCAL
        } else {
            Quorum::Quorum
        };
        bucket
            .map(|bucket| self.topo.need_to_read(bucket, partition, majority))
            .unwrap_or_default()
    }

    /// Returns the time by which to judge the expiry of a record that was read at `now_micros`. The value
    /// of a register stays visible until a Paxos round has deleted it.
    pub(crate) fn expiry_time(
        &self,
        key: &RecordKey,
        record: Option<&Record>,
        now_micros: u64,
    ) -> u64 {
        let bucket = self
            .topo
            .view
            .as_ref()
            .and_then(|view| view.bucket(key.bucket));
        match record.and_then(Record::expiry) {
            Some(expiry)
                if bucket.is_some_and(has_registers)
                    && !self.topo.has(Mutant::ExpiryWithoutConsensus) =>
            {
                now_micros.min(expiry - 1)
            }
            _ => now_micros,
        }
    }
}
