//! The collections that this node's replicas have reported as deleted, replaced or expiring, until their pages are checked.

use std::collections::{BTreeMap, BTreeSet};

use torc_protocol::shard_io::Garbage;
use torc_ring::BucketId;

/// The memory for all reports, in bytes. Those of expiries get half, because the deletion of an expired head is reported too.
const BYTES_MAX: usize = 8 << 20;
/// The memory of a report besides its key, in bytes.
const REPORT_BYTES: usize = 256;

type Id = (BucketId, u128);

#[derive(Debug)]
pub(crate) struct Report {
    pub(crate) garbage: Garbage,
    /// Whether the key's earlier replicas have had time to collect it.
    pub(crate) has_waited: bool,
}

#[derive(Debug, Default)]
pub(crate) struct GarbageQueue {
    reports: BTreeMap<Id, Report>,
    by_time: BTreeSet<(u64, Id)>,
    bytes: usize,
    /// The buckets that have lost a report.
    overflowed: BTreeSet<BucketId>,
}

impl GarbageQueue {
    /// Adds a report. Of two about the same pages, the earlier time counts.
    pub(crate) fn add(&mut self, garbage: Garbage, has_waited: bool) {
        let id = (garbage.key.bucket, garbage.generation);
        if self
            .reports
            .get(&id)
            .is_some_and(|known| known.garbage.due <= garbage.due)
        {
            return;
        }
        self.remove(id);
        let is_expiry = garbage.due > 0 && !has_waited;
        if self.bytes >= BYTES_MAX >> u8::from(is_expiry) {
            return self.overflowed.extend((!is_expiry).then_some(id.0));
        }
        self.bytes += REPORT_BYTES + garbage.key.key.len();
        self.by_time.insert((garbage.due, id));
        self.reports.insert(
            id,
            Report {
                garbage,
                has_waited,
            },
        );
    }

    fn remove(&mut self, id: Id) -> Option<Report> {
        let report = self.reports.remove(&id)?;
        self.by_time.remove(&(report.garbage.due, id));
        self.bytes -= REPORT_BYTES + report.garbage.key.key.len();
        Some(report)
    }

    /// Removes a report that is due at this time, in microseconds since 1970.
    pub(crate) fn pop(&mut self, now: u64) -> Option<Report> {
        let &(_, id) = self.by_time.first().filter(|(due, _)| *due <= now)?;
        self.remove(id)
    }

    /// Returns, once, whether a report of this bucket was dropped.
    pub(crate) fn take_overflow(&mut self, bucket: BucketId) -> bool {
        self.overflowed.remove(&bucket)
    }
}

#[cfg(test)]
mod tests {
    use torc_protocol::message::RecordKey;
    use torc_ring::Token;

    use super::*;

    #[test]
    fn expiries_leave_room_for_deletions_and_an_overflow_is_reported() {
        let (mut queue, bucket) = (GarbageQueue::default(), BucketId(1));
        let key = RecordKey {
            bucket,
            token: Token(0),
            key: "".into(),
        };
        let capacity = BYTES_MAX / REPORT_BYTES;
        for (due, overflows) in [(9, false), (0, true)] {
            for generation in 0..=capacity as u128 {
                queue.add(
                    Garbage {
                        key: key.clone(),
                        generation,
                        due,
                    },
                    false,
                );
            }
            assert_eq!(queue.take_overflow(bucket), overflows);
            let popped = std::iter::from_fn(|| queue.pop(8)).count();
            assert_eq!(popped, capacity * usize::from(overflows));
        }
        assert_eq!(queue.bytes, 0);
    }
}
