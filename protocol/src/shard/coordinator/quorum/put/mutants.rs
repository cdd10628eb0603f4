//! Deliberate bugs of the write coordinator.

use torc_ring::NodeId;

use crate::shard::coordinator::context::OpCx;
use crate::shard::coordinator::quorum::put::Put;
use crate::types::record::{Parts, Record};
use crate::types::version::Version;

impl Put {
    /// Mints a new version for the record, which a retry must never do.
    pub(super) fn remint(&mut self, cx: &mut OpCx<'_>) {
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
    pub(super) fn ack_region(&mut self, cx: &OpCx<'_>, relay: NodeId) {
        for node in self.tally.nodes().to_vec() {
            if cx.topo.same_region(relay, node) {
                self.tally.ack(node);
            }
        }
    }

    /// Credits a duplicate ack to a replica that has not responded.
    pub(super) fn ack_another(&mut self) {
        let another = self.tally.missing().next();
        if let Some(node) = another {
            self.tally.ack(node);
        }
    }
}
