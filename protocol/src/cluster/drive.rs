//! Drives the joint phase: tracks progress, switches when the members are complete, amends the plan when it waits
//! for absent members, and aborts when the target ring is unreachable.
//!
//! Invariants:
//! - a switch is proposed only when every member that it needs has directly reported completion for this ring
//!   version (`reports.rs`). All others are absent, and keep exactly their partitions;
//! - an abort needs only the current members;
//! - the node that committed the change drives it. If no driver is heard from, any other current member
//!   takes over after a jittered delay. Two drivers are harmless: each of their proposals is safe.

mod amend;
mod reports;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use torc_ring::{ChangeEnd, Config, Feature, NodeId, PartitionId, Quorum, Ring, RingVersion};

use self::amend::Amender;
use self::reports::{Reports, reporters};
use super::context::{Context, RESEND};
use super::vote::Votes;
use crate::io::admin::{ChangeWait, Obstacles, Progress};
use crate::io::cluster::ClusterEvent;
use crate::mutant::Mutant;
use crate::types::time::{Mono, SECOND};
use crate::wire::cluster::ClusterMessage;

/// Delay before a member takes over a joint phase without a driver, in microseconds.
const DRIVE_AFTER: (u64, u64) = (2 * SECOND, 4 * SECOND);
/// The polling interval grows by one step for each multiple of this many members.
const ASK_MEMBERS: u64 = 64;
/// Timeout for aborting a joint phase with unreachable target replicas, in microseconds.
const TARGET_TIMEOUT: u64 = 10 * SECOND;
/// A check that is this many microseconds late shows that this node was paused.
const PAUSED_AFTER: u64 = 3 * SECOND;
/// Time for which a status request keeps this node polling progress, in microseconds.
const WATCH: u64 = 10 * SECOND;

#[derive(Debug)]
pub(super) struct Drive {
    /// The joint ring version; 0 outside a joint phase.
    ring: RingVersion,
    since: Mono,
    /// The ring version under which the change began, and when this node learned of it. Amendments keep both.
    begun: Option<(RingVersion, Mono)>,
    driving: bool,
    /// When this node takes over, unless it hears from a driver first.
    take_over_at: Mono,
    ask_at: Mono,
    /// Progress is polled until this time because of a status request.
    watched_until: Mono,
    reports: Reports,
    amender: Amender,
    /// The joint config, kept to compute `owners` lazily: few changes stall long enough to need them.
    joint: Option<Arc<Config>>,
    /// The distinct pairs of current and target replica sets of the moving partitions.
    owners: Vec<(Owners, Owners)>,
    check_at: Mono,
    /// When this node was last paused or cut off. Others' silence until then says nothing about them.
    deaf_at: Option<Mono>,
    own: Own,
    changed: bool,
}

/// A partition's replicas, and how many are needed to serve it: the read or write quorum, capped at a majority.
type Owners = (Vec<NodeId>, usize);

/// This node's part in the change with this ring version.
#[derive(Debug, Default)]
struct Own {
    ring: RingVersion,
    progress: Progress,
    /// By shard.
    obstacles: BTreeMap<u8, Obstacles>,
}

impl Own {
    /// Returns the state under `ring`, unless that is outdated.
    fn at(&mut self, ring: RingVersion) -> Option<&mut Self> {
        if self.ring < ring {
            *self = Self {
                ring,
                ..Self::default()
            };
        }
        (self.ring == ring).then_some(self)
    }

    fn obstacles(&self) -> Obstacles {
        let shards = self.obstacles.values();
        Obstacles {
            nodes: shards.clone().flat_map(|it| &it.nodes).copied().collect(),
            disk_space: shards.clone().any(|it| it.disk_space),
        }
    }
}

impl Drive {
    pub(super) fn new(now: Mono) -> Self {
        Self {
            ring: RingVersion(0),
            since: now,
            driving: false,
            take_over_at: now,
            ask_at: now,
            watched_until: Mono(0),
            begun: None,
            reports: Reports::default(),
            amender: Amender::default(),
            joint: None,
            owners: Vec::new(),
            check_at: now,
            deaf_at: None,
            own: Own::default(),
            changed: false,
        }
    }

    pub(super) fn reported(&self, node: NodeId) -> Option<Progress> {
        self.reports.of(node)
    }

    pub(super) fn is_driving(&self) -> bool {
        self.driving
    }

    pub(super) fn waits(&self, cx: &Context, config: &Config) -> Vec<ChangeWait> {
        self.reports.waits(cx, config)
    }

    pub(super) fn dispensable(&self, cx: &Context, config: &Config) -> BTreeSet<NodeId> {
        self.amender.dispensable(cx, &self.reports, config)
    }

    pub(super) fn deadline(&self) -> Option<Mono> {
        if self.ring == RingVersion(0) {
            return None;
        }
        let asks = self.driving || self.watched_until > self.ask_at;
        let drive = (!self.driving).then_some(self.take_over_at);
        let timers = [asks.then_some(self.ask_at), drive, Some(self.check_at)];
        timers.into_iter().flatten().min()
    }

    /// Handles a config that was decided, or loaded at startup. `led` is true if this node committed it.
    pub(super) fn on_decided(&mut self, cx: &mut Context, config: &Arc<Config>, led: bool) {
        let ring = match config.target {
            Some(_) => config.ring_version,
            None => RingVersion(0),
        };
        if ring == self.ring {
            return;
        }
        let begun = config.change_begun().map(|begun| {
            let known = self.begun.filter(|(earlier, _)| *earlier == begun);
            known.unwrap_or((begun, cx.now.mono))
        });
        let continues = begun.is_some() && begun == self.begun;
        let take_over_at = if led || (continues && self.driving) {
            cx.now.mono
        } else {
            cx.jitter(DRIVE_AFTER.0, DRIVE_AFTER.1)
        };
        let earlier = std::mem::replace(self, Self::new(cx.now.mono));
        (self.ring, self.begun, self.own) = (ring, begun, earlier.own);
        self.deaf_at = earlier.deaf_at;
        if earlier.ring > RingVersion(0) && cx.now.mono.since(earlier.check_at) > PAUSED_AFTER {
            self.deaf_at = Some(cx.now.mono);
        }
        (self.take_over_at, self.check_at) = (take_over_at, cx.now.mono.plus(SECOND));
        self.joint = Some(Arc::clone(config));
        if continues && cx.fx.has(Mutant::AmendmentKeepsReports) {
            self.reports = earlier.reports;
        }
    }

    /// Records that this node's shards have all the data that it gains under `ring`.
    pub(super) fn on_covered(&mut self, ring: RingVersion) {
        if let Some(own) = self.own.at(ring) {
            own.progress.covered = true;
            self.changed = true;
        }
    }

    pub(super) fn on_own_progress(&mut self, ring: RingVersion, progress: Progress) {
        if let Some(own) = self.own.at(ring) {
            let covered = own.progress.covered;
            own.progress = Progress {
                covered,
                ..progress
            };
        }
    }

    pub(super) fn on_own_obstacles(&mut self, ring: RingVersion, shard: u8, obstacles: Obstacles) {
        if let Some(own) = self.own.at(ring) {
            own.obstacles.insert(shard, obstacles);
        }
    }

    /// Responds to a progress request.
    pub(super) fn on_ask(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        ring: RingVersion,
        drives: bool,
    ) {
        if drives && from != cx.node && ring == self.ring && !self.driving {
            self.take_over_at = cx.jitter(DRIVE_AFTER.0, DRIVE_AFTER.1);
        }
        let applied = cx.configs.applied_config();
        let Some(applied) = applied.filter(|config| config.ring_version == ring) else {
            return;
        };
        let (progress, obstacles) = if self.own.ring == ring || cx.fx.has(Mutant::StaleCompletion) {
            (self.own.progress, self.own.obstacles())
        } else {
            Default::default()
        };
        let message =
            if obstacles != Obstacles::default() && applied.supports(Feature::AbsentMembers) {
                ClusterMessage::Waiting {
                    ring,
                    progress,
                    obstacles,
                }
            } else {
                ClusterMessage::Progress { ring, progress }
            };
        cx.fx.send(from, message);
    }

    pub(super) fn on_progress(
        &mut self,
        cx: &Context,
        from: NodeId,
        ring: RingVersion,
        progress: Progress,
        mut obstacles: Obstacles,
    ) {
        let this_one = ring == self.ring || cx.fx.has(Mutant::StaleCompletion);
        if this_one && self.ring > RingVersion(0) {
            let is_member = |node: NodeId| cx.latest().is_some_and(|it| it.member(node).is_some());
            obstacles.nodes.retain(|&node| is_member(node));
            self.reports.record(cx.now.mono, from, progress, obstacles);
            self.changed |= self.reports.is_covered(from);
        }
    }

    /// Keeps polling for a while after a status request. Returns whether the known progress is stale.
    pub(super) fn watch_progress(&mut self, cx: &Context) -> bool {
        let stale =
            self.ring > RingVersion(0) && !self.driving && self.watched_until <= cx.now.mono;
        self.watched_until = cx.now.mono.plus(WATCH);
        if stale {
            self.ask_at = cx.now.mono;
        }
        stale
    }

    pub(super) fn is_complete(&self, cx: &Context, config: &Config) -> bool {
        self.reports.allow_switch(cx, config)
    }

    pub(super) fn tick(&mut self, cx: &mut Context, votes: &mut Votes) {
        if self.ring == RingVersion(0) {
            return;
        }
        let Some(latest) = cx.configs.latest().cloned() else {
            return;
        };
        // A joiner, or a node that does not serve, only observes.
        let acts = cx.acting().is_some() && !cx.is_sick();
        self.driving &= acts;
        if !self.driving && self.take_over_at <= cx.now.mono {
            self.driving = acts;
            self.ask_at = cx.now.mono;
            self.take_over_at = cx.now.mono.plus(DRIVE_AFTER.1);
        }
        let asks = self.driving || self.watched_until > cx.now.mono;
        if asks && self.ask_at <= cx.now.mono {
            self.ask_progress(cx, &latest);
        } else if !asks {
            self.ask_at = self.ask_at.max(self.watched_until);
        }
        if self.driving && std::mem::take(&mut self.changed) {
            self.propose_switch(cx, votes, &latest);
        }
        if self.check_at <= cx.now.mono {
            let may_blame = self.has_listened(cx, &latest);
            self.check_at = cx.now.mono.plus(SECOND);
            if acts {
                self.check_target(cx, votes, &latest, may_blame);
            }
            if self.driving {
                self.propose_switch(cx, votes, &latest);
                if may_blame {
                    let began = self.begun.map(|(_, at)| at);
                    self.amend(cx, votes, &latest, began);
                }
            }
        }
    }

    /// Returns whether every live member has had time to reach this node since it was last paused or cut off.
    fn has_listened(&mut self, cx: &Context, latest: &Config) -> bool {
        let now = cx.now.mono;
        if now.since(self.check_at) > PAUSED_AFTER
            || !Self::hears_majority(cx, latest.current.iter().map(|m| m.id))
        {
            self.deaf_at = Some(now);
        }
        self.deaf_at.is_none_or(|at| now.since(at) > patience(cx))
    }

    /// Proposes a plan without the members for which the change has waited too long. Returns whether there is one.
    fn amend(
        &mut self,
        cx: &mut Context,
        votes: &mut Votes,
        latest: &Config,
        began: Option<Mono>,
    ) -> bool {
        if votes.is_proposing() {
            return false;
        }
        let Some(next) = self.amender.next(cx, &self.reports, latest, began) else {
            return false;
        };
        let ring = latest.ring_version;
        let event = if next.target.is_some() {
            let absent = self.reports.blockers(cx, latest).into_keys().collect();
            ClusterEvent::Amending { ring, absent }
        } else {
            ClusterEvent::TargetLost { ring }
        };
        if votes.propose(cx, Arc::new(next)) {
            cx.fx.event(event);
        }
        true
    }

    fn ask_progress(&mut self, cx: &mut Context, latest: &Arc<Config>) {
        let members: BTreeSet<NodeId> = reporters(latest).collect();
        let every = RESEND * (1 + members.len() as u64 / ASK_MEMBERS);
        self.ask_at = cx.now.mono.plus(every);
        let (ring, drives) = (self.ring, self.driving);
        for member in members {
            if !self.reports.is_covered(member) {
                cx.fx.send(member, ClusterMessage::Ask { ring, drives });
            }
        }
        // Also poll the completed current members, so that they know there is a driver.
        let others: Vec<NodeId> = latest.current.iter().map(|member| member.id).collect();
        for member in others {
            if drives && self.reports.is_covered(member) {
                cx.fx.send(member, ClusterMessage::Ask { ring, drives });
            }
        }
    }

    fn propose_switch(&mut self, cx: &mut Context, votes: &mut Votes, latest: &Arc<Config>) {
        if votes.is_proposing() || !self.is_complete(cx, latest) {
            return;
        }
        let next = if cx.fx.has(Mutant::HoldersNotRecorded) {
            latest.switched()
        } else {
            latest.completed()
        };
        let Some(next) = next else {
            return;
        };
        if votes.propose(cx, Arc::new(next)) {
            cx.fx.event(ClusterEvent::Switching {
                ring: latest.ring_version,
            });
        } else if !cx.clock_trusted {
            // Leave the switch to a member with a trusted clock.
            self.driving = false;
            self.take_over_at = cx.jitter(2 * DRIVE_AFTER.0, 2 * DRIVE_AFTER.1);
        }
    }

    /// Amends or else aborts the change if a partition's target replicas stay unreachable, which makes it
    /// unavailable. Does neither if its current replicas could not serve it either. Relies only
    /// on this node's own view of liveness, and only while it reaches a majority that could decide.
    fn check_target(
        &mut self,
        cx: &mut Context,
        votes: &mut Votes,
        latest: &Arc<Config>,
        may_blame: bool,
    ) {
        // Skip the computation while all members are reachable.
        let silent = latest.all_members().any(|m| !hears(cx, m.id));
        let waited = silent && cx.now.mono.since(self.since) > patience(cx);
        if waited && let Some(joint) = self.joint.take() {
            self.owners = moving_owners(&joint, cx.node);
        }
        let lost = waited && may_blame && is_target_lost(&self.owners, |node| hears(cx, node));
        let Some(back) = latest.aborted(ChangeEnd::NoTargetQuorum) else {
            return;
        };
        if !lost {
            // The target is reachable again.
            votes.withdraw(&back);
        } else if !votes.is_proposing()
            && may_abort(cx, latest)
            && !self.amend(cx, votes, latest, None)
        {
            cx.fx.event(ClusterEvent::TargetLost {
                ring: latest.ring_version,
            });
            votes.propose(cx, Arc::new(back));
        }
    }

    fn hears_majority(cx: &Context, nodes: impl Iterator<Item = NodeId>) -> bool {
        let (mut heard, mut all) = (0, 0);
        for node in nodes {
            all += 1;
            heard += usize::from(hears(cx, node));
        }
        heard > all / 2
    }
}

/// Returns how long it takes to have heard from every live member, in microseconds.
fn patience(cx: &Context) -> u64 {
    TARGET_TIMEOUT.max(3 * cx.peers.ping_every())
}

fn hears(cx: &Context, node: NodeId) -> bool {
    let is_sick = cx
        .sick
        .get(&node)
        .is_some_and(|&since| cx.now.mono.since(since) > TARGET_TIMEOUT);
    node == cx.node || (!is_sick && cx.peers.heard_within(node, TARGET_TIMEOUT, cx.now.mono))
}

/// Always true, except for a deliberate bug: an abort waits for the members of the target.
pub(super) fn may_abort(cx: &Context, latest: &Config) -> bool {
    let mut target = latest.target.iter().flatten();
    !cx.fx.has(Mutant::AbortNeedsTarget) || target.all(|member| hears(cx, member.id))
}

/// Returns whether some partition has a quorum among its current replicas, but none among its target replicas.
fn is_target_lost(owners: &[(Owners, Owners)], is_up: impl Fn(NodeId) -> bool) -> bool {
    let reached =
        |(owners, need): &Owners| owners.iter().filter(|&&node| is_up(node)).count() >= *need;
    owners
        .iter()
        .any(|(current, target)| reached(current) && !reached(target))
}

/// Returns whether a joint config would fail requests through `node` that succeed now, although `absent` are down.
pub(super) fn loses_quorum(joint: &Config, node: NodeId, absent: &BTreeSet<NodeId>) -> bool {
    !absent.is_empty() && is_target_lost(&moving_owners(joint, node), |it| !absent.contains(&it))
}

/// Returns the distinct pairs of current and target replica sets of the moving partitions, as `node` needs them.
fn moving_owners(config: &Config, node: NodeId) -> Vec<(Owners, Owners)> {
    let ring = Ring::compute(config);
    let sorted = |owners: &[NodeId], quorum: Quorum| {
        let owners = if quorum == Quorum::LOCAL {
            ring.local_owners(node, owners)
        } else {
            owners
        };
        let mut owners = owners.to_vec();
        owners.sort_unstable();
        let need = quorum.required(owners.len()).min(owners.len() / 2 + 1);
        (owners, need)
    };
    let mut sets = BTreeSet::new();
    let mut seen = Vec::new();
    for bucket in &config.buckets {
        let kind = (
            config.placement(bucket),
            config.target_placement(bucket),
            bucket.r,
            bucket.w,
        );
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
    use crate::cluster::Cluster;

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

    fn receive(cluster: &mut Cluster, from: NodeId, ring: RingVersion, progress: Progress) {
        let Cluster { drive, cx, .. } = cluster;
        drive.on_progress(cx, from, ring, progress, Obstacles::default());
    }

    fn own(cluster: &Cluster) -> (RingVersion, Progress) {
        (cluster.drive.own.ring, cluster.drive.own.progress)
    }

    #[test]
    fn a_majority_is_more_than_half() {
        let hears = |members: u64, heard: u64| {
            let mut cluster = Cluster::serving(&config(members));
            (2..=heard).for_each(|id| cluster.cx.peers.heard(NodeId(id), START.mono));
            Drive::hears_majority(&cluster.cx, (1..=members).map(NodeId))
        };
        assert!(!hears(3, 1) && hears(3, 2) && !hears(4, 2) && hears(4, 3));
    }

    #[test]
    fn driver_or_watched_node_wakes_to_poll() {
        let at = |ms: u64| START.mono.plus(ms * MS);
        let mut drive = Drive::new(START.mono);
        assert_eq!(drive.deadline(), None, "the ring does not change");
        drive.ring = RingVersion(1);
        (drive.ask_at, drive.take_over_at, drive.check_at) = (at(1), at(5), at(9));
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
        receive(&mut cluster, NodeId(2), ring, progress(true, 5));
        receive(&mut cluster, NodeId(2), ring, progress(false, 1));
        assert_eq!(cluster.drive.reported(NodeId(2)), Some(progress(true, 1)));
        receive(
            &mut cluster,
            NodeId(3),
            RingVersion(ring.0 + 1),
            progress(true, 5),
        );
        assert_eq!(
            cluster.drive.reported(NodeId(3)),
            None,
            "of another ring version"
        );
        // The same holds for this node's own progress.
        cluster.drive.on_own_progress(ring, progress(false, 3));
        cluster.drive.on_covered(ring);
        assert_eq!(own(&cluster), (ring, progress(true, 3)));
        cluster.drive.on_own_progress(ring, progress(false, 4));
        assert_eq!(own(&cluster), (ring, progress(true, 4)));
        cluster
            .drive
            .on_own_progress(RingVersion(ring.0 - 1), progress(false, 9));
        assert_eq!(own(&cluster), (ring, progress(true, 4)));
        let next = RingVersion(ring.0 + 1);
        cluster.drive.on_own_progress(next, progress(false, 0));
        assert_eq!(own(&cluster), (next, progress(false, 0)));
    }

    #[test]
    fn active_driver_postpones_takeover() {
        let (_, config) = joint(3);
        let ring = config.ring_version;
        let postpones = |from: u64, ring: RingVersion, drives: bool, driving: bool| {
            let (mut cluster, _) = joint(3);
            cluster.drive.take_over_at = START.mono;
            cluster.drive.driving = driving;
            cluster
                .drive
                .on_ask(&mut cluster.cx, NodeId(from), ring, drives);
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
            cluster.drive.watch_progress(&cluster.cx)
        };
        let now = START.mono.0;
        assert!(stale(1, false, 0) && stale(1, false, now));
        assert!(!stale(0, false, 0) && !stale(1, true, 0) && !stale(1, false, now + 1));
    }

    #[test]
    fn only_the_driver_polls_complete_members() {
        let (mut cluster, config) = joint(4);
        receive(
            &mut cluster,
            NodeId(2),
            config.ring_version,
            progress(true, 0),
        );
        receive(
            &mut cluster,
            NodeId(1),
            config.ring_version,
            progress(true, 0),
        );
        let mut asked = |driving: bool| {
            cluster.drive.driving = driving;
            cluster.drive.ask_progress(&mut cluster.cx, &config);
            let mut asked: Vec<u64> = cluster.sent().iter().map(|(to, _)| to.0).collect();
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
            cluster.drive.ask_progress(&mut cluster.cx, &config);
            assert_eq!(cluster.drive.ask_at, START.mono.plus(times * RESEND));
        }
    }

    #[test]
    fn switch_needs_target_and_graceful_leavers() {
        let mut config = config(4);
        config.target = Some(vec![member(1), member(5)]);
        config.abandoned = vec![NodeId(4)];
        assert_eq!(
            reporters(&config).map(|id| id.0).collect::<Vec<_>>(),
            [1, 5, 2, 3]
        );
    }
}
