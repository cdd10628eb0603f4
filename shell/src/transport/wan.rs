//! Connections to members in other regions: their tuning, round trips and traffic.

use std::collections::BTreeMap;
use std::time::Duration;

use quinn::VarInt;
use torc_ring::NodeId;

use super::peer::{Link, Peer};
use super::{Inner, Transport, congestion, tls};

/// UDP payload bytes sent and received, which includes encryption, acknowledgements and retransmissions.
pub(crate) type Traffic = [u64; 2];

impl Transport {
    /// Returns the traffic with each other region since this process started (`torc_wan_bytes_total`).
    pub(crate) fn wan_traffic(&self) -> BTreeMap<String, Traffic> {
        for peer in self.0.members() {
            for link in peer.links() {
                self.0.count_traffic(&peer, &link);
            }
        }
        self.0.wan_traffic.lock().clone()
    }

    /// Returns the members in other regions, each with the shortest round trip of its connection, or zero without one.
    pub(crate) fn remote_members(&self) -> BTreeMap<NodeId, Duration> {
        let mut members = self.0.members();
        members.retain(|peer| peer.is_remote());
        let rtt = |peer: &Peer| Some(peer.chosen.borrow().as_ref()?.connection.min_rtt());
        members
            .iter()
            .map(|peer| (peer.node, rtt(peer).unwrap_or_default()))
            .collect()
    }
}

impl Inner {
    /// Adds a connection's traffic since the last call to that of its peer's region.
    pub(super) fn count_traffic(&self, peer: &Peer, link: &Link) {
        let Some(region) = peer.remote_region.get() else {
            return;
        };
        let mut counted = link.counted.lock();
        let stats = link.connection.stats();
        let now = [stats.udp_tx.bytes, stats.udp_rx.bytes];
        let mut regions = self.wan_traffic.lock();
        let total = regions.entry(region.clone()).or_default();
        for ((total, counted), now) in total.iter_mut().zip(&mut *counted).zip(now) {
            *total += now - std::mem::replace(counted, now);
        }
    }
}

impl Peer {
    /// Returns whether it is known to be in another region.
    pub(super) fn is_remote(&self) -> bool {
        self.remote_region.get().is_some()
    }

    /// Records that it is in another region. A node's region never changes.
    pub(super) fn set_remote(&self, region: &str) {
        if self.remote_region.set(region.to_owned()).is_ok() {
            self.links().iter().for_each(|link| link.tune_for_wan());
        }
    }
}

impl Link {
    pub(super) fn tune_for_wan(&self) {
        congestion::tolerate_loss(&self.connection);
        let streams = VarInt::from_u32(tls::WAN_UNI_STREAMS_MAX);
        self.connection.set_max_concurrent_uni_streams(streams);
    }
}
