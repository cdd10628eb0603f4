//! Finds members that are alive but cannot reach this node.
//!
//! Gossip relays heartbeats through third nodes, so it cannot detect a single broken link. Members also ping each other
//! directly, and missing pings reveal one. QUIC needs both directions, so a one-way cut silences both ends.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use torc_ring::NodeId;

use super::cluster_task::DEAD_AFTER_ROUNDS;
use crate::transport::gossip::spreading_rounds;

/// Minimum silence after which a link is down. Slow gossip raises it, so that a dead member is marked down first.
const SILENCE_MIN: Duration = Duration::from_secs(5);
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
    pub(super) fn check(
        &mut self,
        peers: &[PeerState],
        gossip_interval: Duration,
        now: Instant,
    ) -> Vec<NodeId> {
        // A dead member's last heartbeat can take one timeout to arrive through other nodes, and starts another.
        let gossip_timeout = gossip_interval * (DEAD_AFTER_ROUNDS + spreading_rounds(peers.len()));
        let limit = (2 * gossip_timeout).max(SILENCE_MIN);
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
            let silence_while_alive = link.alive_at.saturating_duration_since(link.heard_at);
            if silence_while_alive > limit + SILENCE_STEP * steps as u32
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
        gossip_millis: u64,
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
            monitor.check(&[peer], Duration::from_millis(gossip_millis), now) == [PEER]
        };
        seconds.into_iter().filter(is_unreachable).collect()
    }

    #[test]
    fn a_silent_live_member_is_unreachable_until_it_is_heard() {
        assert_eq!(unreachable_at(100, 0..12, |s| s >= 9, |_| true), [6, 7, 8]);
        // Gossip may miss a heartbeat.
        assert_eq!(unreachable_at(100, 0..9, |_| false, |s| s != 7), [6, 7, 8]);
    }

    #[test]
    fn dead_member_is_not_reported_unreachable() {
        let alive = |second| !(1..10).contains(&second);
        assert_eq!(unreachable_at(100, 0..12, |_| false, alive), [10, 11]);
    }

    #[test]
    fn member_that_gossip_marks_down_late_is_not_reported_unreachable() {
        assert!(unreachable_at(100, 0..12, |_| false, |s| s <= 5).is_empty());
        assert!(unreachable_at(400, 0..12, |_| false, |s| s <= 8).is_empty());
        assert!(unreachable_at(2_000, 0..60, |_| false, |s| s <= 40).is_empty());
    }

    #[test]
    fn slow_gossip_delays_a_report_by_twice_its_timeout() {
        assert_eq!(unreachable_at(400, 0..10, |_| false, |_| true), [9]);
        assert_eq!(unreachable_at(2_000, 0..42, |_| false, |_| true), [41]);
    }

    #[test]
    fn a_pause_of_this_node_is_not_silence() {
        let seconds = [0, 1].into_iter().chain(60..66);
        assert_eq!(unreachable_at(100, seconds, |_| false, |_| true), [65]);
    }
}
