//! The state that every protocol component borrows for a call, and the queries that they share.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use torc_ring::{ClusterId, Config, Member, NodeId};

use super::configs::Configs;
use super::effects::Effects;
use super::peers::Peers;
use crate::io::cluster::{ClusterOutput, ClusterSettings};
use crate::mutant::Mutant;
use crate::types::hlc::Hlc;
use crate::types::time::{MS, Mono, Now, SECOND, Wall};
use crate::wire::cluster::{ClusterMessage, Standing};
use crate::wire::{self, Blob};

/// A node counts as alive this long after its last message, in microseconds.
pub(super) const ALIVE: u64 = 5 * SECOND;
/// A member is absent once it has reported for this long that it cannot serve, in microseconds. It takes the member the
/// rest of [`ALIVE`] to notice.
const SICK_FOR: u64 = 3 * SECOND;
/// Resend interval for unanswered messages, in microseconds.
pub(super) const RESEND: u64 = 250 * MS;
/// The fixed timeouts cover shorter round trips than this, in microseconds.
const LONG_ROUND_TRIP: u64 = 80 * MS;

/// The node's lifecycle state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// Neither config nor contacts.
    Blank,
    /// The first config is being persisted.
    Bootstrapping,
    /// Has no config yet, and is requesting to join.
    Joining,
    /// Has a config, and checks with the members that its disk was not rolled back.
    Checking,
    /// Votes, proposes, serves.
    Serving,
    /// No longer a member; waits until a majority of the members has stored that.
    Leaving,
    /// Removal is complete; still serves config fetches.
    Removed,
    /// The disk was rolled back; ignores all input.
    Halted,
}

#[derive(Debug)]
pub(super) struct Context {
    pub(super) node: NodeId,
    pub(super) member: Member,
    pub(super) settings: ClusterSettings,
    /// The time of the input that is being handled.
    pub(super) now: Now,
    pub(super) phase: Phase,
    /// Whether the wall clock may be used for ballots. Set by `trust`.
    pub(super) clock_trusted: bool,
    /// Whether the last list of round trips for the shards had any entry.
    pub(super) has_round_trips: bool,
    /// Since when each member has reported that it cannot serve. It may include this node.
    pub(super) sick: BTreeMap<NodeId, Mono>,
    /// The members that this node hears only through others.
    pub(super) relayed: Vec<NodeId>,
    pub(super) configs: Configs,
    pub(super) peers: Peers,
    pub(super) fx: Effects,
}

impl Context {
    pub(super) fn latest(&self) -> Option<&Arc<Config>> {
        self.configs.latest()
    }

    pub(super) fn is_serving(&self) -> bool {
        self.phase == Phase::Serving
    }

    /// The newest config, when this node may act as one of its members.
    pub(super) fn acting(&self) -> Option<Arc<Config>> {
        let latest = self.configs.latest()?;
        let may = self.is_serving() || self.fx.has(Mutant::VoteBeforeStartCheck);
        (may && latest.is_current(self.node)).then(|| Arc::clone(latest))
    }

    /// Whether the member was heard from recently.
    pub(super) fn is_alive(&self, node: NodeId) -> bool {
        node == self.node || self.peers.heard_within(node, ALIVE, self.now.mono)
    }

    pub(super) fn set_fitness(&mut self, sick: &[NodeId], relayed: Vec<NodeId>) {
        let since = |node| self.sick.get(node).copied().unwrap_or(self.now.mono);
        self.sick = sick.iter().map(|node| (*node, since(node))).collect();
        self.relayed = relayed;
    }

    /// Whether this node cannot serve, and so leaves ring changes to the others.
    pub(super) fn is_sick(&self) -> bool {
        self.sick.contains_key(&self.node) && !self.fx.has(Mutant::SickMemberAwaited)
    }

    fn sick_since(&self, node: NodeId) -> Option<Mono> {
        let since = self.sick.get(&node).copied();
        since.filter(|&it| {
            self.now.mono.since(it) >= SICK_FOR && !self.fx.has(Mutant::SickMemberAwaited)
        })
    }

    /// Whether a member may be removed by force or replaced: no member hears it, or it says itself that it cannot serve.
    pub(super) fn is_gone(&self, node: NodeId) -> bool {
        let is_heard = self.is_alive(node) || self.relayed.contains(&node);
        !is_heard || (node != self.node && self.sick_since(node).is_some())
    }

    /// Returns since when the member has been silent, sick or stalled; `None` if it takes part.
    pub(super) fn absent_since(&self, node: NodeId) -> Option<Mono> {
        if self.is_alive(node) {
            let stalled_since = || self.peers.stalled_since(node, self.now.mono);
            return self.sick_since(node).or_else(stalled_since);
        }
        let since = self.peers.alive_at(node).or(self.peers.behind_since(node));
        Some(since.unwrap_or(self.now.mono))
    }

    /// Returns the members that a plan must not rely on.
    pub(super) fn absent_members(&self, config: &Config) -> BTreeSet<NodeId> {
        let members = config.all_members().map(|member| member.id);
        members
            .filter(|&node| self.absent_since(node).is_some())
            .collect()
    }

    pub(super) fn reaches_majority(&self, config: &Config) -> bool {
        let alive = config.voters().filter(|m| self.is_alive(m.id));
        2 * alive.count() > config.voters().count()
    }

    /// Returns the round trips that timers must allow for, in microseconds: those to other regions, and those within this
    /// one if most of them are long. A few slow nodes get no extra time, because requests can avoid them.
    fn long_round_trips(&self) -> Vec<(NodeId, u64)> {
        let (mut remote, mut local) = (Vec::new(), Vec::new());
        let Some(config) = self.latest() else {
            return remote;
        };
        let own = config.region_of(self.node);
        for member in config.all_members() {
            let measured = self.peers.round_trip(member.id).map(|it| (member.id, it));
            if own.is_some_and(|own| member.region != own) {
                remote.extend(measured);
            } else if self.is_alive(member.id) {
                local.extend(measured);
            }
        }
        let alive = local.len();
        local.retain(|&(_, micros)| micros >= LONG_ROUND_TRIP);
        if 2 * local.len() > alive {
            remote.append(&mut local);
        }
        remote
    }

    /// Returns the longest round trip that timers must allow for, in microseconds; usually 0 with one region.
    pub(super) fn longest_round_trip(&self) -> u64 {
        self.long_round_trips()
            .into_iter()
            .map(|(_, micros)| micros)
            .max()
            .unwrap_or(0)
    }

    pub(super) fn report_round_trips(&mut self) {
        let round_trips = self.long_round_trips();
        let had_any = std::mem::replace(&mut self.has_round_trips, !round_trips.is_empty());
        if had_any || self.has_round_trips {
            self.fx.output(ClusterOutput::RoundTrips(round_trips));
        }
    }

    pub(super) fn clock_offset(&self) -> u64 {
        self.latest()
            .map_or(0, |config| config.extensions.clock.offset())
    }

    pub(super) fn ordering_time(&self, now: Now) -> Wall {
        now.shifted(self.clock_offset()).wall
    }

    /// The highest known clock bound of any member.
    pub(super) fn highest_bound(&self) -> Hlc {
        self.fx.hlc.bound().max(self.peers.highest_bound())
    }

    /// Returns a random time between `low` and `high` microseconds from now.
    pub(super) fn jitter(&mut self, low: u64, high: u64) -> Mono {
        self.now.mono.plus(self.fx.rng.between(low, high))
    }

    /// Sends a decided config to one node.
    pub(super) fn publish_to(&mut self, to: NodeId, config: &Config) {
        if let Ok(config) = wire::encode_config(config).map(Blob) {
            self.fx.send(to, ClusterMessage::Learn { config });
        }
    }

    pub(super) fn standing(&self) -> Standing {
        Standing {
            cluster: self.configs.latest().map(|config| config.cluster),
            decided: self.configs.latest_version(),
            applied: self.configs.applied(),
            bound: self.fx.hlc.bound(),
        }
    }

    pub(super) fn ping(&mut self, to: NodeId) {
        let (seq, standing) = (self.peers.start_ping(to, self.now.mono), self.standing());
        self.fx.send(to, ClusterMessage::Ping { seq, standing });
    }

    /// Records what a ping or pong says of its sender. Returns `false` if it belongs to another cluster.
    pub(super) fn record_standing(&mut self, from: NodeId, standing: Standing) -> bool {
        if self.rejects_foreign(from, standing.cluster) {
            return false;
        }
        self.peers.on_standing(from, standing);
        self.configs.on_newer_version(from, standing.decided);
        true
    }

    /// Whether the sender belongs to another cluster. If so, reports it and notifies the sender.
    pub(super) fn rejects_foreign(&mut self, from: NodeId, theirs: Option<ClusterId>) -> bool {
        let ours = self.latest().map(|config| config.cluster);
        let Some((cluster, theirs)) = ours.zip(theirs).filter(|(ours, theirs)| ours != theirs)
        else {
            return false;
        };
        self.peers.report_foreign(&mut self.fx, from, theirs);
        self.fx.send(from, ClusterMessage::Foreign { cluster });
        true
    }
}
