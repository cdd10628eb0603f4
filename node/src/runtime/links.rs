//! Finds members that are alive but cannot reach this node.
//!
//! Gossip relays heartbeats through third nodes, so it cannot detect a single broken link. Members also ping each other
//! directly, and missing pings reveal one. QUIC needs both directions, so a one-way cut silences both ends.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use torc_ring::NodeId;

/// Silence after which a link is down.
const SILENCE_MAX: Duration = Duration::from_secs(5);
/// Added for every 64 peers while the connection is open: larger clusters ping less often.
const SILENCE_STEP: Duration = Duration::from_secs(3);
/// A member that gossip marks down for longer is dead, which is no fault of its link.
const DEAD_AFTER: Duration = Duration::from_secs(2);
/// A longer gap between checks means that this node was paused, and could hear nothing.
const PAUSE_MIN: Duration = Duration::from_secs(2);

/// Another member's present state.
#[derive(Clone, Copy, Debug)]
pub(super) struct PeerState {
    pub(super) id: NodeId,
    /// Gossip considers it alive.
    pub(super) alive: bool,
    /// The transport has a connection with it.
    pub(super) connected: bool,
}

#[derive(Clone, Copy, Debug)]
struct Link {
    heard_at: Instant,
    alive_at: Instant,
}

/// The last direct contact with each member.
#[derive(Debug, Default)]
pub(super) struct LinkMonitor {
    links: BTreeMap<NodeId, Link>,
    checked_at: Option<Instant>,
}

impl LinkMonitor {
    /// Records when `peer` was last reached directly.
    pub(super) fn heard(&mut self, peer: NodeId, at: Instant) {
        if let Some(link) = self.links.get_mut(&peer) {
            link.heard_at = link.heard_at.max(at);
        }
    }

    /// Returns the unreachable ones of `peers`, which are all other members. Call it at least once a second.
    pub(super) fn check(&mut self, peers: &[PeerState], now: Instant) -> Vec<NodeId> {
        let gap = self.checked_at.replace(now).map(|at| now - at);
        let pause = gap.filter(|gap| *gap >= PAUSE_MIN).unwrap_or_default();
        let before = std::mem::take(&mut self.links);
        let mut unreachable = Vec::new();
        for peer in peers {
            let mut link = before.get(&peer.id).copied().unwrap_or(Link {
                heard_at: now,
                alive_at: now,
            });
            link.heard_at = (link.heard_at + pause).min(now);
            if peer.alive {
                link.alive_at = now;
            }
            let steps = if peer.connected { peers.len() / 64 } else { 0 };
            if now - link.heard_at > SILENCE_MAX + SILENCE_STEP * steps as u32
                && now - link.alive_at < DEAD_AFTER
            {
                unreachable.push(peer.id);
            }
            self.links.insert(peer.id, link);
        }
        unreachable
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId(1);

    /// Checks once a second, and returns the seconds at which the peer is unreachable.
    fn unreachable_at(
        seconds: impl IntoIterator<Item = u64>,
        heard: impl Fn(u64) -> bool,
        alive: impl Fn(u64) -> bool,
    ) -> Vec<u64> {
        let (mut monitor, start) = (LinkMonitor::default(), Instant::now());
        let is_unreachable = |&second: &u64| {
            let now = start + Duration::from_secs(second);
            if heard(second) {
                monitor.heard(PEER, now);
            }
            let peer = PeerState {
                id: PEER,
                alive: alive(second),
                connected: false,
            };
            monitor.check(&[peer], now) == [PEER]
        };
        seconds.into_iter().filter(is_unreachable).collect()
    }

    #[test]
    fn a_silent_live_member_is_unreachable_until_it_is_heard() {
        assert_eq!(unreachable_at(0..12, |s| s >= 9, |_| true), [6, 7, 8]);
        // Gossip may miss a heartbeat.
        assert_eq!(unreachable_at(0..9, |_| false, |s| s != 7), [6, 7, 8]);
    }

    #[test]
    fn dead_member_is_not_reported_unreachable() {
        let alive = |second| !(1..10).contains(&second);
        assert_eq!(unreachable_at(0..12, |_| false, alive), [10, 11]);
    }

    #[test]
    fn a_pause_of_this_node_is_not_silence() {
        let seconds = [0, 1].into_iter().chain(60..66);
        assert_eq!(unreachable_at(seconds, |_| false, |_| true), [65]);
    }
}
