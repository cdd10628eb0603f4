//! Read repair: when a read's replicas differ, it merges their records and writes the result back to the stale ones.
//!
//! Invariant: a write-back carries the merged record with its version unchanged, so it overtakes no newer write.
//! Source: Dynamo (2007), section 5; Cassandra's blocking read repair.

use torc_ring::NodeId;

use crate::conflict;
use crate::io::shard::Event;
use crate::shard::coordinator::context::OpCx;
use crate::shard::effects::RequestHeader;
use crate::types::hlc::Hlc;
use crate::types::quorum::Tally;
use crate::types::record::Record;
use crate::types::version::{Digest, Version};
use crate::wire::message::{RecordKey, RequestKind, WritePurpose};

/// Two replicas have records of kinds that cannot be merged.
pub(super) struct Unmergeable;

/// Merges the records that replicas have returned. Returns `None` if there are none.
pub(super) fn merge(
    cx: &mut OpCx<'_>,
    key: &RecordKey,
    records: Vec<Record>,
) -> Result<Option<Record>, Unmergeable> {
    let mut records = records.into_iter();
    let Some(mut merged) = records.next() else {
        return Ok(None);
    };
    for record in records {
        if conflict::greatest_wins(&record)
            && merged.version() == record.version()
            && merged.written_digest() != record.written_digest()
        {
            let partition = cx.topo.partition(key);
            cx.fx.event(Event::VersionCollision { partition });
        }
        merged = merged.merge(record).map_err(|_| Unmergeable)?;
    }
    Ok(Some(merged))
}

/// A merged record on its way to the replicas that lack it.
#[derive(Debug)]
pub(super) struct WriteBack {
    key: RecordKey,
    pub(super) record: Record,
    /// The floor at which `record` was merged. Floors in late responses do not apply to it.
    floor: Hlc,
    /// The replicas that have the record.
    pub(super) tally: Tally,
    /// A replica has refused the record because its disk is full.
    pub(super) is_disk_full: bool,
}

impl WriteBack {
    /// Sends nothing yet. `tally` has the repair's quorum, and `digests` what each replica has returned.
    pub(super) fn new(
        key: RecordKey,
        record: Record,
        floor: Hlc,
        mut tally: Tally,
        digests: &[(NodeId, Option<Digest>)],
    ) -> Self {
        let merged = Some(record.digest());
        for &(node, digest) in digests {
            if digest == merged {
                tally.ack(node);
            }
        }
        Self {
            key,
            record,
            floor,
            tally,
            is_disk_full: false,
        }
    }

    /// Writes to the replicas that are known to be stale, and to as many others as the repair's quorum needs.
    pub(super) fn start(
        &self,
        cx: &mut OpCx<'_>,
        header: &RequestHeader,
        has_responded: impl Fn(NodeId) -> bool,
    ) {
        let (mut targets, unread): (Vec<NodeId>, Vec<NodeId>) =
            self.tally.missing().partition(|&node| has_responded(node));
        let mut expected = self.tally.clone();
        for &node in &targets {
            expected.ack(node);
        }
        for node in unread {
            if expected.helps(node) {
                expected.ack(node);
                targets.push(node);
            }
        }
        for node in targets {
            self.send(cx, header, node);
        }
    }

    /// Returns how long the record takes to reach the replicas in other regions that the quorum needs, in microseconds.
    pub(super) fn crossing(&self, cx: &OpCx<'_>) -> u64 {
        let awaited = self.tally.missing().filter(|&node| self.tally.helps(node));
        cx.latency.crossing(awaited, self.record.len())
    }

    /// Counts an acknowledgement, unless it is for an older write-back, sent before the read restarted.
    pub(super) fn on_written(&mut self, from: NodeId, stored: Version) {
        if stored >= self.record.version() {
            self.tally.ack(from);
        }
    }

    /// Sends the record to slow and uncontacted replicas alike, because any of them can complete the quorum. Returns how
    /// long it takes to reach those in other regions, in microseconds.
    pub(super) fn resend(&self, cx: &mut OpCx<'_>, header: &RequestHeader) -> u64 {
        let is_wanted = |&node: &NodeId| !cx.topo.is_remote(node) || self.tally.helps(node);
        let mut missing: Vec<NodeId> = self.tally.missing().filter(is_wanted).collect();
        let crossing = cx
            .latency
            .crossing(missing.iter().copied(), self.record.len());
        cx.limit_resend(&mut missing, self.record.len());
        for node in missing {
            self.send(cx, header, node);
        }
        crossing
    }

    fn send(&self, cx: &mut OpCx<'_>, header: &RequestHeader, node: NodeId) {
        let kind = RequestKind::Write {
            key: self.key.clone(),
            record: self.record.clone(),
            purpose: WritePurpose::Repair,
            fsync: false,
            floor: self.floor,
        };
        cx.fx.request(cx.now, node, header, kind);
    }
}
