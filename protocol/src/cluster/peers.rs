//! Periodic pings, by which members exchange config versions, clock bounds and clock readings.

use std::collections::{BTreeMap, BTreeSet};

use torc_ring::{ClusterId, ConfigVersion, NodeId};

use super::{After, Cluster, Phase, put_number};
use crate::cluster::clocks::Clocks;
use crate::io::cluster::ClusterEvent;
use crate::io::store::{StateKey, Write};
use crate::types::hlc::Hlc;
use crate::types::time::{Mono, Now, SECOND, Wall};
use crate::wire::cluster::{ClusterMessage, Standing};

/// Ping interval per peer, in microseconds. It grows with cluster size above [`PING_PEERS`]
/// members.
const PING_EVERY: u64 = SECOND;
const PING_PEERS: u64 = 64;
/// A peer's bound is persisted once it has risen by this much, in microseconds. Memory always holds
/// the newest, so a smaller rollback goes unnoticed only if all reachable members have restarted.
const BOUND_STEP: u64 = 60 * SECOND;
/// Maximum number of foreign nodes that are remembered so that each is reported only once.
const FOREIGN_MAX: usize = 64;

#[derive(Debug)]
pub(super) struct Peers {
    /// All other members of the newest config.
    known: BTreeMap<NodeId, Peer>,
    /// Former members whose persisted bounds are yet to be deleted.
    forgotten: BTreeSet<NodeId>,
    clocks: Clocks,
    ping_at: Mono,
    next_seq: u64,
    foreign: BTreeSet<NodeId>,
}

#[derive(Debug, Default)]
struct Peer {
    decided: ConfigVersion,
    bound: Hlc,
    bound_durable: Hlc,
    ping: Option<(u64, Mono)>,
    heard: Option<Mono>,
}

impl Peers {
    pub(super) fn new(bounds: Vec<(NodeId, Hlc)>, now: Mono) -> Self {
        let known = bounds.into_iter().map(|(node, bound)| {
            (
                node,
                Peer {
                    bound,
                    bound_durable: bound,
                    ..Peer::default()
                },
            )
        });
        Self {
            known: known.collect(),
            forgotten: BTreeSet::new(),
            clocks: Clocks::default(),
            ping_at: now,
            next_seq: 1,
            foreign: BTreeSet::new(),
        }
    }

    pub(super) fn ping_at(&self) -> Mono {
        self.ping_at
    }

    pub(super) fn heard(&mut self, from: NodeId, now: Mono) {
        if let Some(peer) = self.known.get_mut(&from) {
            peer.heard = Some(now);
        }
    }

    /// When the member was last heard from.
    pub(super) fn heard_at(&self, node: NodeId) -> Option<Mono> {
        self.known.get(&node).and_then(|peer| peer.heard)
    }

    /// Whether the member was heard from within `micros`, or within three ping intervals if that is
    /// longer, as in large clusters.
    pub(super) fn heard_within(&self, node: NodeId, micros: u64, now: Mono) -> bool {
        let patience = micros.max(3 * self.ping_every());
        self.heard_at(node)
            .is_some_and(|at| now.since(at) <= patience)
    }

    /// The newest config version that the member is known to have decided.
    pub(super) fn decided(&self, node: NodeId) -> ConfigVersion {
        let peer = self.known.get(&node);
        peer.map_or(ConfigVersion(0), |peer| peer.decided)
    }

    /// The ping interval per peer, in microseconds.
    pub(super) fn ping_every(&self) -> u64 {
        PING_EVERY * (1 + self.known.len() as u64 / PING_PEERS)
    }

    pub(super) fn was_heard(&self, peer: NodeId) -> bool {
        self.known
            .get(&peer)
            .is_some_and(|peer| peer.heard.is_some())
    }

    pub(super) fn clocks(&self) -> &Clocks {
        &self.clocks
    }

    pub(super) fn knows_clock(&self, peer: NodeId, now: Now) -> bool {
        self.clocks.offset(peer, now).is_some()
    }

    /// Whether a ping to the peer was sent less than `micros` ago and is unanswered.
    pub(super) fn awaits_pong(&self, peer: NodeId, micros: u64, now: Mono) -> bool {
        let ping = self.known.get(&peer).and_then(|peer| peer.ping);
        ping.is_some_and(|(_, sent)| now.since(sent) < micros)
    }

    pub(super) fn highest_bound(&self) -> Hlc {
        self.known
            .values()
            .map(|peer| peer.bound)
            .max()
            .unwrap_or_default()
    }

    pub(super) fn remembered(&self, peer: NodeId) -> Hlc {
        self.known.get(&peer).map_or(Hlc(0), |peer| peer.bound)
    }

    pub(super) fn on_bounds_durable(&mut self, bounds: &[(NodeId, Hlc)]) {
        for (node, bound) in bounds {
            if let Some(peer) = self.known.get_mut(node) {
                peer.bound_durable = peer.bound_durable.max(*bound);
            }
        }
    }

    pub(super) fn on_learned(&mut self, from: NodeId, version: ConfigVersion) {
        if let Some(peer) = self.known.get_mut(&from) {
            peer.decided = peer.decided.max(version);
        }
    }

    pub(super) fn take_forgotten(&mut self) -> BTreeSet<NodeId> {
        std::mem::take(&mut self.forgotten)
    }

    /// Returns a peer that has decided a version above `have`. `pick` selects among them.
    pub(super) fn ahead_of(&self, have: ConfigVersion, pick: u64) -> Option<NodeId> {
        let ahead: Vec<NodeId> = self
            .known
            .iter()
            .filter(|(_, peer)| peer.decided > have)
            .map(|(node, _)| *node)
            .collect();
        let count = ahead.len().max(1) as u64;
        ahead.get((pick % count) as usize).copied()
    }
}

impl Cluster {
    /// Updates the peer table to match the newest config.
    pub(super) fn sync_peers(&mut self) {
        let Some(latest) = self.configs.latest() else {
            return;
        };
        let members: BTreeSet<NodeId> = latest
            .all_members()
            .map(|member| member.id)
            .filter(|id| *id != self.node && !latest.is_excluded(*id))
            .collect();
        let peers = &mut self.peers;
        let gone = peers
            .known
            .keys()
            .filter(|id| !members.contains(id))
            .copied();
        peers.forgotten.extend(gone);
        peers.known.retain(|id, _| members.contains(id));
        peers.clocks.retain(|id| members.contains(&id));
        for id in members {
            peers.known.entry(id).or_default();
        }
    }

    fn standing(&self) -> Standing {
        Standing {
            cluster: self.configs.latest().map(|config| config.cluster),
            decided: self.configs.latest_version(),
            applied: self.configs.applied(),
            bound: self.clock.bound(),
        }
    }

    pub(super) fn ping(&mut self, to: NodeId, now: Now) {
        let seq = self.peers.next_seq;
        self.peers.next_seq += 1;
        if let Some(peer) = self.peers.known.get_mut(&to) {
            peer.ping = Some((seq, now.mono));
        }
        let standing = self.standing();
        self.send(to, ClusterMessage::Ping { seq, standing });
    }

    pub(super) fn on_ping(&mut self, from: NodeId, seq: u64, standing: Standing, now: Now) {
        if self.is_foreign(from, standing.cluster) {
            return;
        }
        self.take_standing(from, standing);
        let standing = self.standing();
        self.send(
            from,
            ClusterMessage::Pong {
                seq,
                wall: now.wall.0,
                standing,
            },
        );
    }

    pub(super) fn on_pong(
        &mut self,
        from: NodeId,
        (seq, wall): (u64, u64),
        standing: Standing,
        now: Now,
    ) {
        if self.is_foreign(from, standing.cluster) {
            return;
        }
        self.take_standing(from, standing);
        let Some(peer) = self.peers.known.get_mut(&from) else {
            return;
        };
        let Some((_, sent)) = peer.ping.take_if(|(asked, _)| *asked == seq) else {
            return;
        };
        self.peers.clocks.record(from, Wall(wall), sent, now);
        if let Some(offset_us) = self.peers.clocks.offset(from, now) {
            let round_trip_us = now.mono.since(sent);
            self.event(ClusterEvent::PeerClock {
                peer: from,
                offset_us,
                round_trip_us,
            });
        }
        self.judge_clock(now);
        if matches!(self.phase, Phase::Checking(_)) {
            self.judge_start(now);
        }
    }

    fn take_standing(&mut self, from: NodeId, standing: Standing) {
        if let Some(peer) = self.peers.known.get_mut(&from) {
            peer.decided = peer.decided.max(standing.decided);
            peer.bound = peer.bound.max(standing.bound);
        }
        self.news(from, standing.decided);
    }

    /// Whether the sender belongs to another cluster. If so, reports it and notifies the sender.
    pub(super) fn is_foreign(&mut self, from: NodeId, theirs: Option<ClusterId>) -> bool {
        let ours = self.configs.latest().map(|config| config.cluster);
        let (Some(ours), Some(theirs)) = (ours, theirs) else {
            return false;
        };
        if ours == theirs {
            return false;
        }
        self.report_foreign(from, theirs);
        self.send(from, ClusterMessage::Foreign { cluster: ours });
        true
    }

    pub(super) fn on_foreign(&mut self, from: NodeId, cluster: ClusterId) {
        if self
            .configs
            .latest()
            .is_some_and(|config| config.cluster != cluster)
        {
            self.report_foreign(from, cluster);
        }
    }

    fn report_foreign(&mut self, peer: NodeId, cluster: ClusterId) {
        if self.peers.foreign.len() < FOREIGN_MAX && self.peers.foreign.insert(peer) {
            self.event(ClusterEvent::Foreign { peer, cluster });
        }
    }

    pub(super) fn tick_peers(&mut self, now: Now) {
        if self.peers.ping_at > now.mono {
            return;
        }
        let every = self.peers.ping_every();
        self.peers.ping_at = self.jitter(now, every * 9 / 10, every * 11 / 10);
        let peers: Vec<NodeId> = self.peers.known.keys().copied().collect();
        for peer in peers {
            self.ping(peer, now);
        }
        self.judge_clock(now);
        self.store_bounds();
        self.drop_old_probes(now);
        self.record_addresses(now);
    }

    fn store_bounds(&mut self) {
        let risen = |peer: &Peer| {
            peer.bound_durable.micros().saturating_add(BOUND_STEP) <= peer.bound.micros()
        };
        let bounds: Vec<(NodeId, Hlc)> = self
            .peers
            .known
            .iter()
            .filter(|(_, peer)| risen(peer))
            .map(|(node, peer)| (*node, peer.bound))
            .collect();
        let pending = self
            .commits
            .values()
            .any(|after| matches!(after, After::PeerBounds(_)));
        if bounds.is_empty() || pending {
            return;
        }
        let writes: Vec<Write> = bounds
            .iter()
            .map(|(node, bound)| put_number(StateKey::PeerBound(*node), bound.0))
            .collect();
        self.commit(writes, After::PeerBounds(bounds));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(count: u64) -> Peers {
        let bounds = (1..=count).map(|id| (NodeId(id), Hlc(0))).collect();
        Peers::new(bounds, Mono(0))
    }

    #[test]
    fn large_clusters_ping_less_often() {
        let every = [1, 63, 64, 200].map(|count| of(count).ping_every() / PING_EVERY);
        assert_eq!(every, [1, 1, 2, 4]);
    }

    #[test]
    fn peer_is_live_for_three_ping_intervals() {
        let mut peers = of(200);
        assert!(!peers.was_heard(NodeId(1)));
        peers.heard(NodeId(1), Mono(0));
        assert!(peers.was_heard(NodeId(1)) && !peers.was_heard(NodeId(2)));
        let is_heard = |micros, now| peers.heard_within(NodeId(1), micros, Mono(now));
        assert!(is_heard(0, 12 * PING_EVERY) && !is_heard(0, 12 * PING_EVERY + 1));
        assert!(is_heard(60 * SECOND, 60 * SECOND));
    }

    #[test]
    fn fetch_picks_only_peers_that_are_ahead() {
        let mut peers = of(4);
        for (id, version) in [(1, 4), (2, 5), (3, 6), (4, 7)] {
            peers.on_learned(NodeId(id), ConfigVersion(version));
        }
        let ask = |have, pick| peers.ahead_of(ConfigVersion(have), pick).map(|node| node.0);
        assert_eq!(
            [0, 1, 2, 3].map(|pick| ask(5, pick)),
            [Some(3), Some(4), Some(3), Some(4)]
        );
        assert_eq!(ask(7, 0), None);
    }
}
