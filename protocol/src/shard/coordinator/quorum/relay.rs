//! Sends a request with a value to a partition's replicas, so that the value crosses to each other region once.
//!
//! One replica of the region passes it on and keeps no state. Every replica replies to the coordinator directly, so
//! a relay that fails only delays the others until the request is resent to them, or they get hints.

use torc_ring::NodeId;

use crate::shard::coordinator::context::OpCx;
use crate::shard::effects::RequestHeader;
use crate::wire::message::{PeerBody, Relay, RequestKind, Route};

impl OpCx<'_> {
    /// Removes the nodes in other regions from the recipients of a resend, unless the budget covers their copies.
    pub(crate) fn limit_resend(&mut self, nodes: &mut Vec<NodeId>, value_len: usize) {
        let is_remote = |node: &NodeId| self.topo.is_remote(*node);
        let copies = nodes.iter().copied().filter(is_remote).count();
        if value_len > 0
            && copies > 0
            && !self.latency.resends.spend(self.now.mono, value_len, copies)
        {
            nodes.retain(|node| !is_remote(node));
        }
    }

    /// Sends the request to `nodes`, which are live replicas in other regions. Returns the relays.
    pub(crate) fn relay(
        &mut self,
        mut nodes: Vec<NodeId>,
        header: &RequestHeader,
        kind: &RequestKind,
        value_len: usize,
    ) -> Vec<NodeId> {
        let mut relays = Vec::new();
        nodes.sort_by_key(|&node| self.latency.is_silent(node));
        while !nodes.is_empty() {
            let first = nodes.remove(0);
            let onward: Vec<NodeId> = nodes
                .extract_if(.., |node| self.topo.same_region(first, *node))
                .collect();
            self.latency.resends.earn(value_len);
            let request = header.request(self.now, kind.clone());
            if onward.is_empty() {
                self.fx.send(first, PeerBody::Request(request));
            } else {
                let route = Route::Onward(onward);
                self.fx
                    .send(first, PeerBody::Relay(Box::new(Relay { route, request })));
                relays.push(first);
            }
        }
        relays
    }
}
