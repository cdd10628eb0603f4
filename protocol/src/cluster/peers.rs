//! Periodic pings, by which members exchange config versions, clock bounds and clock readings.
//!
//! A round pings a few members in turn, and every member about which there is doubt. It presumes that the others are
//! alive and that their clocks have kept pace. So an idle node sends the same number of pings at any cluster size.
//!
//! Invariant: nothing is presumed of a member that has left a ping unanswered, or that gossip suspects.

use std::collections::{BTreeMap, BTreeSet};

use torc_ring::{ClusterId, Config, ConfigVersion, NodeId};

use super::effects::{After, Effects, put_number};
use crate::cluster::clocks::Clocks;
use crate::io::cluster::ClusterEvent;
use crate::io::store::{StateKey, Write};
use crate::mutant::Mutant;
use crate::types::hlc::Hlc;
use crate::types::time::{MS, Mono, Now, SECOND, Wall};
use crate::wire::cluster::Standing;

/// The interval between rounds, in microseconds. It grows by this much for every [`PING_PEERS`] members.
const PING_EVERY: u64 = SECOND;
const PING_PEERS: u64 = 64;
/// A clock sample must outlast two rounds.
const PING_EVERY_MAX: u64 = 4 * SECOND;
/// The members that are pinged in turn, per second.
pub const PINGS_PER_SECOND: usize = 5;
/// The further members that a round pings to update their config version or round trip. Without a limit, every config
/// and every overload would have all members ping each other.
const UPDATES_MAX: usize = 8;
/// How long all members are pinged after [`Peers::watch_all`], in microseconds.
const WATCH_TIME: u64 = 5 * SECOND;
/// A round trip that exceeds the smoothed one by this much is measured again in the next round, in microseconds.
const ROUND_TRIP_RISE: u64 = 40 * MS;
/// A peer's bound is persisted once it has risen by this much, in microseconds. Memory always holds
/// the newest, so a smaller rollback goes unnoticed only if all reachable members have restarted.
const BOUND_STEP: u64 = 60 * SECOND;
/// A peer that lags behind the newest config counts as stalled once it has applied none for this long, in microseconds.
const STALLED_AFTER: u64 = 30 * SECOND;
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
    /// The last member that was pinged in turn.
    turn: Option<NodeId>,
    watch_until: Mono,
    suspects: BTreeSet<NodeId>,
    next_seq: u64,
    foreign: BTreeSet<NodeId>,
}

#[derive(Debug, Default)]
struct Peer {
    decided: ConfigVersion,
    applied: ConfigVersion,
    /// The time since which it has had a config to apply, and has applied none.
    behind_since: Option<Mono>,
    bound: Hlc,
    bound_durable: Hlc,
    ping: Option<(u64, Mono)>,
    heard: Option<Mono>,
    /// The last round that left it out.
    presumed: Option<Mono>,
    /// In microseconds. It falls at once and rises slowly, because queues and lost packets only add to a sample.
    round_trip: Option<u64>,
    is_round_trip_rising: bool,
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
            turn: None,
            watch_until: now,
            suspects: BTreeSet::new(),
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

    /// When the member was last heard from, or presumed to be alive.
    pub(super) fn alive_at(&self, node: NodeId) -> Option<Mono> {
        let peer = self.known.get(&node)?;
        peer.heard.max(peer.presumed)
    }

    /// Whether [`Self::alive_at`] is within `micros`, or within three rounds if that is
    /// longer, as in large clusters.
    pub(super) fn heard_within(&self, node: NodeId, micros: u64, now: Mono) -> bool {
        let patience = micros.max(3 * self.ping_every());
        self.alive_at(node)
            .is_some_and(|at| now.since(at) <= patience)
    }

    /// Starts the clock for the peers that have not applied `latest`.
    pub(super) fn watch_applied(&mut self, latest: ConfigVersion, now: Mono) {
        for peer in self.known.values_mut().filter(|peer| peer.applied < latest) {
            peer.behind_since.get_or_insert(now);
        }
    }

    /// The time since which the member has had a config to apply, and has applied none.
    pub(super) fn behind_since(&self, node: NodeId) -> Option<Mono> {
        self.known.get(&node)?.behind_since
    }

    /// Like [`Self::behind_since`], if that is so long ago that its disk must be hung.
    pub(super) fn stalled_since(&self, node: NodeId, now: Mono) -> Option<Mono> {
        self.behind_since(node)
            .filter(|&since| now.since(since) > STALLED_AFTER)
    }

    /// The newest config version that the member is known to have decided.
    pub(super) fn decided(&self, node: NodeId) -> ConfigVersion {
        let peer = self.known.get(&node);
        peer.map_or(ConfigVersion(0), |peer| peer.decided)
    }

    /// The smoothed round trip to the member, in microseconds.
    pub(super) fn round_trip(&self, node: NodeId) -> Option<u64> {
        self.known.get(&node)?.round_trip
    }

    /// The interval between rounds, in microseconds.
    pub(super) fn ping_every(&self) -> u64 {
        PING_EVERY_MAX.min(PING_EVERY * (1 + self.known.len() as u64 / PING_PEERS))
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

    pub(super) fn on_bounds(&mut self, bounds: &[(NodeId, Hlc)]) {
        for (node, bound) in bounds {
            if let Some(peer) = self.known.get_mut(node) {
                peer.bound = peer.bound.max(*bound);
            }
        }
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

    /// Updates the table to match the newest config.
    pub(super) fn sync(&mut self, latest: &Config, own: NodeId) {
        let ids = latest.all_members().map(|member| member.id);
        let members: BTreeSet<NodeId> = ids
            .filter(|id| *id != own && !latest.is_excluded(*id))
            .collect();
        let gone = self.known.keys().filter(|id| !members.contains(id));
        self.forgotten.extend(gone);
        self.known.retain(|id, _| members.contains(id));
        self.clocks.retain(|id| members.contains(&id));
        for id in members {
            self.known.entry(id).or_default();
        }
    }

    pub(super) fn set_suspects(&mut self, suspects: Vec<NodeId>) {
        self.suspects = suspects.into_iter().collect();
    }

    pub(super) fn suspects(&self) -> impl Iterator<Item = NodeId> {
        self.suspects.iter().copied()
    }

    /// Lets the next few rounds ping every member.
    pub(super) fn watch_all(&mut self, now: Mono) {
        self.watch_until = now.plus(WATCH_TIME);
    }

    /// Schedules the next round, and returns the peers to ping in this one.
    pub(super) fn start_round(
        &mut self,
        fx: &mut Effects,
        latest: ConfigVersion,
        now: Now,
    ) -> Vec<NodeId> {
        let every = self.ping_every();
        self.ping_at = now
            .mono
            .plus(fx.rng.between(every * 9 / 10, every * 11 / 10));
        let mut in_turn: Vec<NodeId> = self.known.keys().copied().collect();
        if now.mono < self.watch_until {
            return in_turn;
        }
        let next = in_turn.partition_point(|&id| id <= self.turn.unwrap_or(fx.node));
        in_turn.rotate_left(next);
        let count = PINGS_PER_SECOND * (every / SECOND) as usize;
        let later = in_turn.split_off(count.min(in_turn.len()));
        self.turn = in_turn.last().copied();
        let is_outdated = |id: &NodeId| {
            let peer = &self.known[id];
            peer.applied < latest || peer.is_round_trip_rising
        };
        let updates: Vec<NodeId> = later
            .into_iter()
            .rev()
            .filter(is_outdated)
            .take(UPDATES_MAX)
            .collect();
        let may_be_stalled = |since| now.mono.since(since) > STALLED_AFTER / 2;
        let mut due = Vec::new();
        for (&id, peer) in &mut self.known {
            let is_in_doubt = peer.ping.is_some()
                || self.suspects.contains(&id)
                || updates.contains(&id)
                || peer.behind_since.is_some_and(may_be_stalled)
                || self.clocks.offset(id, now).is_none();
            if in_turn.contains(&id) || (is_in_doubt && !fx.has(Mutant::SilentMemberPresumed)) {
                due.push(id);
            } else {
                peer.presumed = Some(now.mono);
                self.clocks.renew(id, now.mono);
            }
        }
        due
    }

    /// Records that a ping is sent, and returns its sequence number.
    pub(super) fn start_ping(&mut self, to: NodeId, now: Mono) -> u64 {
        let seq = self.next_seq;
        self.next_seq += 1;
        if let Some(peer) = self.known.get_mut(&to) {
            peer.ping = Some((seq, now));
        }
        seq
    }

    /// Samples the peer's clock. Returns whether the pong answers the outstanding ping.
    pub(super) fn on_pong(
        &mut self,
        fx: &mut Effects,
        from: NodeId,
        seq: u64,
        wall: Wall,
        now: Now,
    ) -> bool {
        let peer = self.known.get_mut(&from);
        let Some((_, sent)) = peer.and_then(|it| it.ping.take_if(|(asked, _)| *asked == seq))
        else {
            return false;
        };
        self.clocks.record(from, wall, sent, now);
        if let Some(peer) = self.known.get_mut(&from) {
            let sample = now.mono.since(sent);
            peer.is_round_trip_rising = peer
                .round_trip
                .is_some_and(|known| sample > known + ROUND_TRIP_RISE);
            peer.round_trip = Some(
                peer.round_trip
                    .map_or(sample, |known| sample.min((3 * known + sample) / 4)),
            );
        }
        if let Some(offset_us) = self.clocks.offset(from, now) {
            fx.event(ClusterEvent::PeerClock {
                peer: from,
                offset_us,
                round_trip_us: now.mono.since(sent),
            });
        }
        true
    }

    pub(super) fn on_standing(&mut self, from: NodeId, standing: Standing) {
        if let Some(peer) = self.known.get_mut(&from) {
            peer.decided = peer.decided.max(standing.decided);
            if standing.applied > peer.applied {
                (peer.applied, peer.behind_since) = (standing.applied, None);
            }
            peer.bound = peer.bound.max(standing.bound);
        }
    }

    pub(super) fn report_foreign(&mut self, fx: &mut Effects, peer: NodeId, cluster: ClusterId) {
        if self.foreign.len() < FOREIGN_MAX && self.foreign.insert(peer) {
            fx.event(ClusterEvent::Foreign { peer, cluster });
        }
    }

    pub(super) fn store_bounds(&mut self, fx: &mut Effects) {
        let risen = |peer: &Peer| {
            peer.bound_durable.micros().saturating_add(BOUND_STEP) <= peer.bound.micros()
        };
        let bounds: Vec<(NodeId, Hlc)> = self
            .known
            .iter()
            .filter(|(_, peer)| risen(peer))
            .map(|(node, peer)| (*node, peer.bound))
            .collect();
        let pending = fx
            .commits_in_flight()
            .any(|after| matches!(after, After::PeerBounds(_)));
        if bounds.is_empty() || pending {
            return;
        }
        let writes: Vec<Write> = bounds
            .iter()
            .map(|(node, bound)| put_number(StateKey::PeerBound(*node), bound.0))
            .collect();
        fx.commit(writes, After::PeerBounds(bounds));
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
        let every = [1, 63, 64, 200, 999].map(|count| of(count).ping_every() / PING_EVERY);
        assert_eq!(every, [1, 1, 2, 4, 4]);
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
