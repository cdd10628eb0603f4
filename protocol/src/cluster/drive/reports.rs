//! The members' reports under one joint ring version, and what follows from them: whether the ring may switch, and
//! what the change waits for.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use torc_ring::change::Participants;
use torc_ring::{Config, ConfigVersion, NodeId};

use crate::cluster::context::{ALIVE, Context};
use crate::io::admin::{ChangeWait, Progress};
use crate::mutant::Mutant;
use crate::types::time::Mono;
use crate::wire::cluster::Obstacles;

/// The members that report their progress: those of the target ring, and those that leave gracefully.
pub(super) fn reporters(config: &Config) -> impl Iterator<Item = NodeId> + '_ {
    let target = config.target.iter().flatten().map(|member| member.id);
    target.chain(config.departing())
}

#[derive(Debug, Default)]
pub(super) struct Reports {
    progress: BTreeMap<NodeId, Progress>,
    /// What keeps members from finishing.
    obstacles: BTreeMap<NodeId, Obstacles>,
    /// The time since which some member has needed each of these nodes in vain.
    missed_since: BTreeMap<NodeId, Mono>,
    /// Computed only when a member is absent, because that takes a computation of the ring.
    participants: RefCell<Option<(ConfigVersion, Arc<Participants>)>>,
}

impl Reports {
    pub(super) fn of(&self, node: NodeId) -> Option<Progress> {
        self.progress.get(&node).copied()
    }

    pub(super) fn is_covered(&self, node: NodeId) -> bool {
        self.of(node).is_some_and(|progress| progress.covered)
    }

    pub(super) fn record(
        &mut self,
        now: Mono,
        from: NodeId,
        progress: Progress,
        obstacles: Obstacles,
    ) {
        // Completion is permanent, even if the node restarts and its counters reset.
        let covered = self.is_covered(from) || progress.covered;
        self.progress.insert(
            from,
            Progress {
                covered,
                ..progress
            },
        );
        if !covered && obstacles != Obstacles::default() {
            for &node in &obstacles.nodes {
                self.missed_since.entry(node).or_insert(now);
            }
            self.obstacles.insert(from, obstacles);
        } else if self.obstacles.remove(&from).is_none() {
            return;
        }
        let all = self.obstacles.values();
        let missed: BTreeSet<&NodeId> = all.flat_map(|it| &it.nodes).collect();
        self.missed_since.retain(|node, _| missed.contains(node));
    }

    pub(super) fn participants(&self, config: &Config) -> Arc<Participants> {
        let mut cached = self.participants.borrow_mut();
        cached.take_if(|(version, _)| *version != config.version);
        let compute = || (config.version, Arc::new(Participants::of(config)));
        Arc::clone(&cached.get_or_insert_with(compute).1)
    }

    fn unfinished(&self, config: &Config) -> BTreeSet<NodeId> {
        reporters(config)
            .filter(|&node| !self.is_covered(node))
            .collect()
    }

    /// Returns whether the ring may switch: all members have finished, except absent ones that it can do without.
    pub(super) fn allow_switch(&self, cx: &Context, config: &Config) -> bool {
        if cx.fx.has(Mutant::SwitchEarly) {
            return reporters(config).any(|node| self.is_covered(node));
        }
        let unfinished = self.unfinished(config);
        let is_absent = |&node: &NodeId| cx.absent_since(node).is_some();
        unfinished.iter().all(is_absent) && self.required(cx, config, &unfinished).is_empty()
    }

    /// Returns the members of `unfinished` that the switch cannot skip.
    fn required(
        &self,
        cx: &Context,
        config: &Config,
        unfinished: &BTreeSet<NodeId>,
    ) -> BTreeSet<NodeId> {
        if unfinished.is_empty() || !config.is_amendable() || cx.fx.has(Mutant::SwitchAwaitsAbsent)
        {
            return unfinished.clone();
        }
        let mut participants = self.participants(config);
        if cx.fx.has(Mutant::SwitchSkipsGainer) {
            Arc::make_mut(&mut participants).gaining.clear();
        } else if cx.fx.has(Mutant::SwitchSkipsLoser) {
            Arc::make_mut(&mut participants).losing.clear();
        } else if cx.fx.has(Mutant::ShrinkUnchecked) {
            Arc::make_mut(&mut participants).shrunk.clear();
        } else if cx.fx.has(Mutant::TargetMajorityUnchecked) {
            Arc::make_mut(&mut participants).target.clear();
        }
        participants.required(unfinished)
    }

    /// Returns the members that keep the change from finishing, each with the time since which it has been missed.
    pub(super) fn blockers(&self, cx: &Context, config: &Config) -> BTreeMap<NodeId, Mono> {
        let mut absent = self.unfinished(config);
        absent.retain(|&node| cx.absent_since(node).is_some());
        let required = self.required(cx, config, &absent).into_iter();
        let mut blockers: BTreeMap<NodeId, Mono> = required
            .filter_map(|node| Some((node, cx.absent_since(node)?)))
            .collect();
        for (node, since) in self.missed(cx) {
            blockers.entry(node).or_insert(since);
        }
        blockers
    }

    /// Returns the obstacles of the members that take part. A sick one fails to copy from anyone, through no fault of theirs.
    fn present_obstacles<'a>(
        &'a self,
        cx: &'a Context,
    ) -> impl Iterator<Item = (NodeId, &'a Obstacles)> {
        let all = self.obstacles.iter().map(|(&by, it)| (by, it));
        all.filter(|&(by, _)| cx.absent_since(by).is_none())
    }

    /// Returns the nodes that live members need in vain, each with the time since which it has been missed.
    fn missed<'a>(&'a self, cx: &'a Context) -> impl Iterator<Item = (NodeId, Mono)> + 'a {
        self.present_obstacles(cx)
            .flat_map(|(_, it)| &it.nodes)
            .filter_map(|&node| {
                let since = cx.absent_since(node);
                Some((node, since.or(self.missed_since.get(&node).copied())?))
            })
    }

    /// Returns the members that cannot copy from a leaving member, although that is not absent.
    pub(super) fn hindered_by_leavers(&self, cx: &Context, config: &Config) -> BTreeSet<NodeId> {
        let leavers = config.departing();
        let leavers: BTreeSet<NodeId> = leavers
            .filter(|&it| cx.absent_since(it).is_none())
            .collect();
        let hindered = self
            .present_obstacles(cx)
            .filter(|(_, it)| !it.nodes.is_disjoint(&leavers));
        hindered.map(|(by, _)| by).collect()
    }

    /// Returns what the change waits for, other than transfers that are making progress.
    pub(super) fn waits(&self, cx: &Context, config: &Config) -> Vec<ChangeWait> {
        let describe = |node: NodeId| {
            if !cx.is_alive(node) {
                // A new member has had no time to respond yet.
                let silent_for = cx.now.mono.since(cx.absent_since(node)?);
                return (silent_for >= ALIVE).then_some(ChangeWait::Down(node));
            }
            if cx.absent_since(node).is_some() {
                return Some(ChangeWait::Stalled(node));
            }
            let mut obstacles = self.present_obstacles(cx);
            let (by, _) = obstacles.find(|(_, it)| it.nodes.contains(&node))?;
            Some(ChangeWait::Unreachable { node, by })
        };
        let paused = self.obstacles.iter();
        let paused = paused.filter(|(node, it)| it.disk_space && cx.is_alive(**node));
        let blockers = self.blockers(cx, config).into_keys();
        blockers
            .filter_map(describe)
            .chain(paused.map(|(&node, _)| ChangeWait::DiskSpace(node)))
            .collect()
    }
}
