//! Deliberate bugs of the write coordinator. Each `mutate_` method does nothing unless the simulator enables its mutant.

use torc_ring::NodeId;

use crate::mutant::Mutant;
use crate::shard::coordinator::context::OpCx;
use crate::shard::coordinator::quorum::put::Put;
use crate::types::quorum::Tally;
use crate::types::record::{Parts, Record};
use crate::types::version::Version;

impl Put {
    /// Keeps the `acks` of the previous ring, or gives the record another version.
    pub(super) fn mutate_restart(&mut self, cx: &mut OpCx<'_>, acks: Tally) {
        if cx.topo.has(Mutant::AcksKeptAcrossRings) {
            self.tally = acks;
        }
        if cx.topo.has(Mutant::RetryRemints) {
            self.remint(cx);
        }
    }

    fn remint(&mut self, cx: &mut OpCx<'_>) {
        if let Ok(hlc) = cx.fx.clock.mint(cx.now.wall) {
            let version = Version {
                hlc,
                node: cx.topo.node(),
            };
            let (content_type, value) = (self.record.content_type(), self.record.value_bytes());
            let parts = Parts {
                version,
                expiry: self.record.expiry(),
                content_type,
                value: &value,
            };
            self.record = Record::value(parts);
        }
    }

    /// Credits a relay's ack to all replicas of its region.
    pub(super) fn mutate_relay_ack(&mut self, cx: &OpCx<'_>, relay: NodeId) {
        if !cx.topo.has(Mutant::RelayAcksForOthers) || !self.relays.contains(&relay) {
            return;
        }
        for node in self.tally.nodes().to_vec() {
            if cx.topo.same_region(relay, node) {
                self.tally.ack(node);
            }
        }
    }

    /// Credits a duplicate ack to a replica that has not responded.
    pub(super) fn mutate_duplicate_ack(&mut self, cx: &OpCx<'_>) {
        if !cx.topo.has(Mutant::DuplicateAckCounts) {
            return;
        }
        let another = self.tally.missing().next();
        if let Some(node) = another {
            self.tally.ack(node);
        }
    }
}
