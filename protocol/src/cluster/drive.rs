//! Drives the joint phase: tracks progress, switches when all members are complete, and aborts when
//! the target ring is unreachable.
//!
//! Invariants:
//! - a switch is proposed only when **every** target member and every leaving member has directly
//!   reported completion for this ring version;
//! - an abort needs only the current members;
//! - the node that committed the change drives it. If no driver is heard from, any other current member
//!   takes over after a jittered delay. Two drivers are harmless: they propose the same config.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use torc_ring::{ChangeEnd, Config, NodeId, PartitionId, Quorum, Ring, RingVersion};

use super::{Cluster, RESEND};
use crate::io::admin::Progress;
use crate::io::cluster::ClusterEvent;
use crate::mutant::Mutant;
use crate::types::time::{Mono, Now, SECOND};
use crate::wire::cluster::ClusterMessage;

/// Delay before a member takes over a joint phase without a driver, in microseconds.
const DRIVE_AFTER: (u64, u64) = (2 * SECOND, 4 * SECOND);
/// The polling interval grows by one step for each multiple of this many members.
const ASK_MEMBERS: u64 = 64;
/// Timeout for aborting a joint phase with unreachable target replicas, in microseconds.
const PATIENCE: u64 = 10 * SECOND;
/// Time for which a status request keeps this node polling progress, in microseconds.
const WATCH: u64 = 10 * SECOND;

#[derive(Debug)]
pub(super) struct Drive {
    /// The joint ring version; 0 outside a joint phase.
    ring: RingVersion,
    since: Mono,
    driving: bool,
    /// When this node takes over, unless it hears from a driver first.
    take_over_at: Mono,
    ask_at: Mono,
    /// Progress is polled until this time because of a status request.
    watched_until: Mono,
    told: BTreeMap<NodeId, Progress>,
    /// The joint config, kept to compute `owners` lazily: few changes stall long enough to need them.
    joint: Option<Arc<Config>>,
    /// The distinct pairs of current and target replica sets of the moving partitions.
    owners: Vec<(Owners, Owners)>,
    judge_at: Mono,
    own: (RingVersion, Progress),
    changed: bool,
}

/// A partition's replicas, and how many are needed to serve it: the read or write quorum, capped at a majority.
type Owners = (Vec<NodeId>, usize);

impl Drive {
    pub(super) fn new(now: Mono) -> Self {
        Self {
            ring: RingVersion(0),
            since: now,
            driving: false,
            take_over_at: now,
            ask_at: now,
            watched_until: Mono(0),
            told: BTreeMap::new(),
            joint: None,
            owners: Vec::new(),
            judge_at: now,
            own: (RingVersion(0), Progress::default()),
            changed: false,
        }
    }

    pub(super) fn told(&self, node: NodeId) -> Option<Progress> {
        self.told.get(&node).copied()
    }

    pub(super) fn deadline(&self) -> Option<Mono> {
        if self.ring == RingVersion(0) {
            return None;
        }
        let asks = self.driving || self.watched_until > self.ask_at;
        let drive = (!self.driving).then_some(self.take_over_at);
        let timers = [asks.then_some(self.ask_at), drive, Some(self.judge_at)];
        timers.into_iter().flatten().min()
    }
}

/// The members that must report completion before a switch: target members and those leaving gracefully.
fn needed(config: &Config) -> impl Iterator<Item = NodeId> + '_ {
    let target = config.target.iter().flatten().map(|member| member.id);
    let stays = |id: NodeId| config.target.iter().flatten().any(|m| m.id == id);
    let leavers = config
        .current
        .iter()
        .map(|member| member.id)
        .filter(move |id| !stays(*id) && !config.abandoned.contains(id));
    target.chain(leavers)
}

impl Cluster {
    /// Handles a config that was decided, or loaded at startup. `led` is true if this node committed it.
    pub(super) fn drive_decided(&mut self, config: &Arc<Config>, led: bool, now: Now) {
        let ring = match config.target {
            Some(_) => config.ring_version,
            None => RingVersion(0),
        };
        if ring == self.drive.ring {
            return;
        }
        let take_over_at = if led {
            now.mono
        } else {
            self.jitter(now, DRIVE_AFTER.0, DRIVE_AFTER.1)
        };
        let own = self.drive.own;
        self.drive = Drive {
            ring,
            take_over_at,
            own,
            judge_at: now.mono.plus(SECOND),
            joint: Some(Arc::clone(config)),
            ..Drive::new(now.mono)
        };
    }

    /// Records that this node's shards have all the data that it gains under `ring`.
    pub(super) fn on_covered(&mut self, ring: RingVersion) {
        // The node may have lost data. Its shards restart the transfer under a new ring version.
        if !self.recovery.may_serve() {
            return;
        }
        self.recovery_covered(ring);
        if self.drive.own.0 < ring {
            self.drive.own = (ring, Progress::default());
        }
        if self.drive.own.0 == ring {
            self.drive.own.1.covered = true;
            self.drive.changed = true;
        }
    }

    pub(super) fn on_own_progress(&mut self, ring: RingVersion, progress: Progress) {
        if self.drive.own.0 <= ring {
            let covered = self.drive.own.0 == ring && self.drive.own.1.covered;
            self.drive.own = (
                ring,
                Progress {
                    covered,
                    ..progress
                },
            );
        }
    }

    /// Responds to a progress request.
    pub(super) fn on_ask(&mut self, from: NodeId, ring: RingVersion, drives: bool, now: Now) {
        if drives && from != self.node && ring == self.drive.ring && !self.drive.driving {
            self.drive.take_over_at = self.jitter(now, DRIVE_AFTER.0, DRIVE_AFTER.1);
        }
        let applied = self
            .configs
            .applied_config()
            .map(|config| config.ring_version);
        if applied != Some(ring) {
            return;
        }
        let progress = match self.drive.own {
            (own, progress) if own == ring || self.has(Mutant::StaleCompletion) => progress,
            _ => Progress::default(),
        };
        self.send(from, ClusterMessage::Progress { ring, progress });
    }

    pub(super) fn on_progress(&mut self, from: NodeId, ring: RingVersion, progress: Progress) {
        let this_one = ring == self.drive.ring || self.has(Mutant::StaleCompletion);
        if this_one && self.drive.ring > RingVersion(0) {
            let told = self.drive.told.entry(from).or_default();
            // Completion is permanent, even if the node restarts and its counters reset.
            let covered = told.covered || progress.covered;
            *told = Progress {
                covered,
                ..progress
            };
            self.drive.changed |= covered;
        }
    }

    /// Keeps polling for a while after a status request. Returns whether the known progress is stale.
    pub(super) fn watch_progress(&mut self, now: Now) -> bool {
        let stale = self.drive.ring > RingVersion(0)
            && !self.drive.driving
            && self.drive.watched_until <= now.mono;
        self.drive.watched_until = now.mono.plus(WATCH);
        if stale {
            self.drive.ask_at = now.mono;
        }
        stale
    }

    pub(super) fn is_complete(&self, config: &Config) -> bool {
        let covered = |id: &NodeId| self.drive.told(*id).is_some_and(|p| p.covered);
        if self.has(Mutant::SwitchEarly) {
            return needed(config).any(|id| covered(&id));
        }
        needed(config).all(|id| covered(&id))
    }

    pub(super) fn tick_drive(&mut self, now: Now) {
        if self.drive.ring == RingVersion(0) {
            return;
        }
        let Some(latest) = self.configs.latest().cloned() else {
            return;
        };
        // A joiner, or a node that is not serving yet, only observes.
        let acts = self.acting().is_some();
        self.drive.driving &= acts;
        if !self.drive.driving && self.drive.take_over_at <= now.mono {
            self.drive.driving = acts;
            self.drive.ask_at = now.mono;
            self.drive.take_over_at = now.mono.plus(DRIVE_AFTER.1);
        }
        let asks = self.drive.driving || self.drive.watched_until > now.mono;
        if asks && self.drive.ask_at <= now.mono {
            self.ask_progress(&latest, now);
        } else if !asks {
            self.drive.ask_at = self.drive.ask_at.max(self.drive.watched_until);
        }
        if self.drive.driving && std::mem::take(&mut self.drive.changed) {
            self.propose_switch(&latest, now);
        }
        if self.drive.judge_at <= now.mono {
            self.drive.judge_at = now.mono.plus(SECOND);
            if acts {
                self.judge_target(&latest, now);
            }
            if self.drive.driving {
                self.propose_switch(&latest, now);
            }
        }
    }

    fn ask_progress(&mut self, latest: &Arc<Config>, now: Now) {
        let members: BTreeSet<NodeId> = needed(latest).collect();
        let every = RESEND * (1 + members.len() as u64 / ASK_MEMBERS);
        self.drive.ask_at = now.mono.plus(every);
        let (ring, drives) = (self.drive.ring, self.drive.driving);
        for member in members {
            if !self.drive.told(member).is_some_and(|p| p.covered) {
                self.send(member, ClusterMessage::Ask { ring, drives });
            }
        }
        // Also poll the completed current members, so that they know there is a driver.
        let others: Vec<NodeId> = latest.current.iter().map(|member| member.id).collect();
        for member in others {
            if drives && self.drive.told(member).is_some_and(|p| p.covered) {
                self.send(member, ClusterMessage::Ask { ring, drives });
            }
        }
    }

    fn propose_switch(&mut self, latest: &Arc<Config>, now: Now) {
        if self.votes.is_proposing() || !self.is_complete(latest) {
            return;
        }
        let Some(next) = latest.switched() else {
            return;
        };
        if self.propose(Arc::new(next), now) {
            self.event(ClusterEvent::Switching {
                ring: latest.ring_version,
            });
        } else if !self.clock_trusted() {
            // Leave the switch to a member with a trusted clock.
            self.drive.driving = false;
            self.drive.take_over_at = self.jitter(now, 2 * DRIVE_AFTER.0, 2 * DRIVE_AFTER.1);
        }
    }

    /// Aborts the change if a partition's target replicas stay unreachable, which makes it
    /// unavailable. Does not abort if its current replicas could not serve it either. Relies only
    /// on this node's own view of liveness, and only while it reaches a majority that could decide.
    fn judge_target(&mut self, latest: &Arc<Config>, now: Now) {
        // Wait long enough to have heard from every live member.
        let patience = PATIENCE.max(3 * self.peers.ping_every());
        // Skip the computation while all members are reachable.
        let silent = latest.all_members().any(|m| !self.hears(m.id, now));
        let waited = silent && now.mono.since(self.drive.since) > patience;
        if waited && let Some(joint) = self.drive.joint.take() {
            self.drive.owners = moving_owners(&joint);
        }
        let lost = waited && self.hears_majority(latest.current.iter().map(|m| m.id), now) && {
            let reached = |(owners, need): &Owners| {
                owners.iter().filter(|&&node| self.hears(node, now)).count() >= *need
            };
            let mut owners = self.drive.owners.iter();
            owners.any(|(current, target)| reached(current) && !reached(target))
        };
        let Some(back) = latest.aborted(ChangeEnd::NoTargetQuorum) else {
            return;
        };
        if !lost {
            // The target is reachable again.
            self.withdraw(&back);
        } else if !self.votes.is_proposing() && self.may_abort(latest, now) {
            self.event(ClusterEvent::TargetLost {
                ring: latest.ring_version,
            });
            self.propose(Arc::new(back), now);
        }
    }

    fn hears_majority(&self, nodes: impl Iterator<Item = NodeId>, now: Now) -> bool {
        let (mut heard, mut all) = (0, 0);
        for node in nodes {
            all += 1;
            heard += usize::from(self.hears(node, now));
        }
        heard > all / 2
    }

    pub(super) fn hears(&self, node: NodeId, now: Now) -> bool {
        node == self.node || self.peers.heard_within(node, PATIENCE, now.mono)
    }
}

/// Returns the distinct pairs of current and target replica sets of the moving partitions.
fn moving_owners(config: &Config) -> Vec<(Owners, Owners)> {
    let sorted = |owners: &[NodeId], quorum: Quorum| {
        let mut owners = owners.to_vec();
        owners.sort_unstable();
        let need = quorum.required(owners.len()).min(owners.len() / 2 + 1);
        (owners, need)
    };
    let ring = Ring::compute(config);
    let mut sets = BTreeSet::new();
    let mut seen = Vec::new();
    for bucket in &config.buckets {
        let kind = (bucket.n, config.target_replicas(bucket), bucket.r, bucket.w);
        if seen.contains(&kind) {
            continue;
        }
        seen.push(kind);
        for index in 0..ring.partitions() {
            let owners = ring.owners_of(bucket, PartitionId(index as u16));
            for quorum in [bucket.r, bucket.w] {
                if let Some(target) = owners.target {
                    sets.insert((sorted(owners.current, quorum), sorted(target, quorum)));
                }
            }
        }
    }
    sets.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::fixture::{START, config, member};
    use crate::types::time::MS;

    fn progress(covered: bool, done: u64) -> Progress {
        Progress {
            covered,
            done,
            ..Progress::default()
        }
    }

    /// Returns member 1 of `members`, in a joint phase whose target has the same members.
    fn joint(members: u64) -> (Cluster, Arc<Config>) {
        let mut config = config(members);
        config.target = Some(config.current.clone());
        let mut cluster = Cluster::serving(&config);
        cluster.drive.ring = config.ring_version;
        (cluster, Arc::new(config))
    }

    #[test]
    fn a_majority_is_more_than_half() {
        let hears = |members: u64, heard: u64| {
            let mut cluster = Cluster::serving(&config(members));
            (2..=heard).for_each(|id| cluster.peers.heard(NodeId(id), START.mono));
            cluster.hears_majority((1..=members).map(NodeId), START)
        };
        assert!(!hears(3, 1) && hears(3, 2) && !hears(4, 2) && hears(4, 3));
    }

    #[test]
    fn driver_or_watched_node_wakes_to_poll() {
        let at = |ms: u64| START.mono.plus(ms * MS);
        let mut drive = Drive::new(START.mono);
        assert_eq!(drive.deadline(), None, "the ring does not change");
        drive.ring = RingVersion(1);
        (drive.ask_at, drive.take_over_at, drive.judge_at) = (at(1), at(5), at(9));
        assert_eq!(drive.deadline(), Some(at(5)));
        drive.watched_until = at(1);
        assert_eq!(drive.deadline(), Some(at(5)));
        drive.watched_until = at(2);
        assert_eq!(drive.deadline(), Some(at(1)));
        (drive.driving, drive.watched_until) = (true, Mono(0));
        assert_eq!(drive.deadline(), Some(at(1)));
        drive.ask_at = at(20);
        assert_eq!(drive.deadline(), Some(at(9)));
    }

    #[test]
    fn completion_persists_while_counters_change() {
        let (mut cluster, config) = joint(3);
        let ring = config.ring_version;
        cluster.on_progress(NodeId(2), ring, progress(true, 5));
        cluster.on_progress(NodeId(2), ring, progress(false, 1));
        assert_eq!(cluster.drive.told(NodeId(2)), Some(progress(true, 1)));
        cluster.on_progress(NodeId(3), RingVersion(ring.0 + 1), progress(true, 5));
        assert_eq!(
            cluster.drive.told(NodeId(3)),
            None,
            "of another ring version"
        );
        // The same holds for this node's own progress.
        cluster.on_own_progress(ring, progress(false, 3));
        cluster.on_covered(ring);
        assert_eq!(cluster.drive.own, (ring, progress(true, 3)));
        cluster.on_own_progress(ring, progress(false, 4));
        assert_eq!(cluster.drive.own, (ring, progress(true, 4)));
        cluster.on_own_progress(RingVersion(ring.0 - 1), progress(false, 9));
        assert_eq!(cluster.drive.own, (ring, progress(true, 4)));
        let next = RingVersion(ring.0 + 1);
        cluster.on_own_progress(next, progress(false, 0));
        assert_eq!(cluster.drive.own, (next, progress(false, 0)));
    }

    #[test]
    fn active_driver_postpones_takeover() {
        let (_, config) = joint(3);
        let ring = config.ring_version;
        let postpones = |from: u64, ring: RingVersion, drives: bool, driving: bool| {
            let (mut cluster, _) = joint(3);
            cluster.drive.take_over_at = START.mono;
            cluster.drive.driving = driving;
            cluster.on_ask(NodeId(from), ring, drives, START);
            cluster.drive.take_over_at > START.mono
        };
        assert!(postpones(2, ring, true, false));
        assert!(!postpones(1, ring, true, false), "that is the node itself");
        assert!(!postpones(2, RingVersion(ring.0 + 1), true, false));
        assert!(!postpones(2, ring, false, false), "not a driver");
        assert!(!postpones(2, ring, true, true));
    }

    #[test]
    fn progress_is_stale_without_polling() {
        let stale = |ring: u64, driving: bool, watched: u64| {
            let (mut cluster, _) = joint(3);
            cluster.drive.ring = RingVersion(ring);
            cluster.drive.driving = driving;
            cluster.drive.watched_until = Mono(watched);
            cluster.watch_progress(START)
        };
        let now = START.mono.0;
        assert!(stale(1, false, 0) && stale(1, false, now));
        assert!(!stale(0, false, 0) && !stale(1, true, 0) && !stale(1, false, now + 1));
    }

    #[test]
    fn only_the_driver_polls_complete_members() {
        let (mut cluster, config) = joint(4);
        cluster.on_progress(NodeId(2), config.ring_version, progress(true, 0));
        cluster.on_progress(NodeId(1), config.ring_version, progress(true, 0));
        let mut asked = |driving: bool| {
            cluster.drive.driving = driving;
            cluster.ask_progress(&config, START);
            let mut asked: Vec<u64> = cluster.said().iter().map(|(to, _)| to.0).collect();
            asked.sort_unstable();
            asked
        };
        assert_eq!(asked(false), [3, 4]);
        assert_eq!(asked(true), [2, 3, 4]);
    }

    #[test]
    fn large_clusters_poll_progress_less_often() {
        for (members, times) in [(3, 1), (63, 1), (64, 2), (130, 3)] {
            let (mut cluster, config) = joint(members);
            cluster.ask_progress(&config, START);
            assert_eq!(cluster.drive.ask_at, START.mono.plus(times * RESEND));
        }
    }

    #[test]
    fn switch_needs_target_and_graceful_leavers() {
        let mut config = config(4);
        config.target = Some(vec![member(1), member(5)]);
        config.abandoned = vec![NodeId(4)];
        assert_eq!(
            needed(&config).map(|id| id.0).collect::<Vec<_>>(),
            [1, 5, 2, 3]
        );
    }
}
