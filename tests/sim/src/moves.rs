//! Ring changes that operators make while clients run. Nodes join, leave, replace each other, are removed by force and
//! change weight. Some changes are aborted, and some replace all members at once.
//!
//! A request may be refused, or dropped because its node is busy. It then has no effect.

mod switch;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use torc_protocol::cluster_admin::{AdminId, AdminRequest};
use torc_protocol::cluster_io::ClusterInput;
use torc_protocol::hlc::Hlc;
use torc_protocol::message::RecordKey;
use torc_protocol::time::{MS, SECOND};
use torc_protocol::version::Version;
use torc_ring::change::{stage, stage_around};
use torc_ring::{
    ChangeEnd, Config, ConfigVersion, Member, NodeId, PartitionId, RingChange, RingVersion,
};

use crate::check::covered;
use crate::check::order::Floor;
use crate::plan::Region;
use crate::world::{Ev, Fate, World};

/// The downtime before a node is removed by force, in microseconds. It exceeds the time for which members consider the
/// node alive.
pub(crate) const DEAD_AFTER: u64 = 6 * SECOND;
/// The chance that a node crashes at a step of a change, in thousandths.
const CRASH_AT_STEP: u64 = 40;
/// The chance that a node crashes as it begins to take over partitions, in thousandths.
const CRASH_AS_IT_GAINS: u64 = 200;
/// The chance that a node crashes after storing a close, a promise or a floor, in thousandths.
const CRASH_AT_FLOOR: u64 = 8;

/// A scheduled operator action.
#[derive(Clone, Debug)]
pub(crate) enum Act {
    /// Remove this dead member.
    Remove(NodeId),
    /// Remove the members of this destroyed region.
    RemoveRegion(Region),
    /// Abort the running change through this node.
    Abort(usize),
    /// Request another change through this node.
    AnotherChange(usize),
    /// Replace members through this node.
    ReplaceMembers(usize),
    /// Take this node down for a long time.
    TakeDown(usize),
    /// Make this node absent for a while.
    Vanish(usize),
    /// End this node's absence.
    Return(usize),
}

/// By key: the versions that completed operations have shown to be stored.
type Acknowledged = BTreeMap<u64, Arc<Floor>>;

/// The state at the start of the running ring change.
#[derive(Clone, Debug)]
pub(crate) struct Moving {
    pub(crate) ring: RingVersion,
    pub(crate) version: ConfigVersion,
    required: Acknowledged,
    /// The ring version under which the change began.
    begun: RingVersion,
    /// By key: the newest version that a replica that loses it had on disk, and the time of that.
    handed_over: (BTreeMap<u64, Version>, u64),
    /// By node: the number of commits refused for lack of disk space until then.
    refused: Vec<u64>,
    /// By partition: the time up to which its replicas had closed it.
    pub(crate) closes: BTreeMap<u16, Hlc>,
}

/// The writes that were acknowledged before a member began to recover its lost data.
#[derive(Clone, Debug)]
pub(crate) struct Recovery {
    began: Config,
    required: Acknowledged,
}

impl World {
    /// Makes a random ring change, through this node if possible.
    pub(crate) fn change_ring(&mut self, node: usize) {
        if self.plan.regions.is_some() && self.rng.chance(750) {
            return self.change_regions(node);
        }
        // A large cluster stays large.
        let most = match (self.plan.is_large(), self.plan.orderly) {
            (true, _) => 9,
            (_, true) => 8,
            _ => 16,
        };
        match self.rng.below(most) {
            0 | 1 => self.wake_spares(),
            2 | 3 => self.decommission_some(node),
            4 if self.faults.force > 0 => self.remove_by_force(node),
            5 if self.faults.force > 0 => self.lose_data(node),
            6 => self.change_weight_or_zone(node),
            7 => self.change_replica_count(node),
            8 => self.abort(node),
            9 => self.take_down_for_long(node),
            _ if self.plan.orderly => self.decommission_some(node),
            _ => self.replace_members(node),
        }
    }

    /// Sends an operator's request to a node's cluster machine.
    pub(crate) fn admin_request(&mut self, node: usize, request: AdminRequest) {
        self.last_admin_id += 1;
        let id = AdminId(self.last_admin_id);
        self.cluster_input(node, ClusterInput::Admin(id, request));
    }

    pub(crate) fn commit_changes(&mut self, node: usize, changes: Vec<RingChange>) {
        let version = None;
        self.admin_request(node, AdminRequest::Commit { changes, version });
    }

    /// Starts several spare nodes at once.
    pub(crate) fn wake_spares(&mut self) {
        let spares: Vec<usize> = self.spares().collect();
        for spare in spares {
            if self.rng.chance(600) {
                self.count("fault: node joins");
                self.wake(spare);
            }
        }
    }

    pub(crate) fn spares(&self) -> impl Iterator<Item = usize> + '_ {
        (0..self.nodes.len()).filter(|at| self.nodes[*at].dormant)
    }

    pub(crate) fn wake(&mut self, node: usize) {
        self.nodes[node].dormant = false;
        let after = self.rng.below(100 * MS);
        self.schedule(after, Ev::Restart { node });
    }

    fn decommission_some(&mut self, node: usize) {
        let Some(latest) = self.nodes[node].latest().cloned() else {
            return;
        };
        let most = 1 + self.rng.below(2) as usize;
        let mut changes = Vec::new();
        for member in &latest.current {
            if changes.len() < most.min(latest.current.len() - 1) && self.rng.chance(500) {
                changes.push(RingChange::Leave { node: member.id });
            }
        }
        if !changes.is_empty() {
            self.count("fault: node leaves");
            self.commit_changes(node, changes);
        }
    }

    /// Kills a member and removes it before it restarts, if it ever does.
    fn remove_by_force(&mut self, node: usize) {
        if !self.may_lose(node) {
            return;
        }
        self.count("fault: node removed by force");
        let id = self.nodes[node].member.id;
        self.nodes[node].doomed = true;
        self.crash(node);
        for tries in 0..3 {
            let after = DEAD_AFTER + tries * SECOND;
            self.schedule(after, Ev::Operate(Act::Remove(id)));
        }
        let down = DEAD_AFTER + self.rng.tailed(4 * SECOND);
        self.schedule(down, Ev::Restart { node });
    }

    pub(crate) fn operate(&mut self, act: &Act) {
        if self.faults.changes == 0 {
            return;
        }
        match act {
            Act::Remove(dead) => {
                let serving: Vec<usize> = (0..self.nodes.len())
                    .filter(|at| self.nodes[*at].serving)
                    .collect();
                let still = self.agreed.latest().is_some_and(|c| c.is_current(*dead));
                if still && !serving.is_empty() {
                    let node = self.rng.pick(&serving);
                    self.commit_changes(node, vec![RingChange::Remove { node: *dead }]);
                }
            }
            Act::RemoveRegion(region) => self.remove_region(*region),
            Act::Abort(node) => self.abort(*node),
            Act::ReplaceMembers(node) => self.replace_members(*node),
            Act::Vanish(node) => self.vanish(*node),
            Act::Return(node) => self.return_one(*node),
            Act::TakeDown(node) => self.take_down_for_long(*node),
            Act::AnotherChange(node) => match self.rng.below(3) {
                0 => self.decommission_some(*node),
                1 => self.change_weight_or_zone(*node),
                _ => self.replace_members(*node),
            },
        }
    }

    fn change_weight_or_zone(&mut self, node: usize) {
        let Some(latest) = self.nodes[node].latest().cloned() else {
            return;
        };
        self.count("fault: other share");
        let member = self
            .rng
            .pick(&latest.current.iter().map(|m| m.id).collect::<Vec<_>>());
        let change = if self.faults.absences > 0 && self.rng.chance(300) {
            RingChange::Rebalance
        } else if self.rng.chance(700) {
            let weight = self.rng.pick(&[10, 50, 100, 300]);
            RingChange::Reweigh {
                node: member,
                weight,
            }
        } else {
            let zone = format!("z{}", self.rng.below(3));
            RingChange::Rezone { node: member, zone }
        };
        self.commit_changes(node, vec![change]);
    }

    fn change_replica_count(&mut self, node: usize) {
        if self.plan.regions.is_some() {
            return self.change_regions(node);
        }
        self.count("fault: other n");
        // With fewer replicas, one absent member is half of some partitions, and no change could finish.
        let least = if self.plan.is_large() { 3 } else { 1 };
        let n = self.rng.between(least, 5) as u8;
        let bucket = torc_ring::config::DEFAULT_BUCKET.to_owned();
        self.commit_changes(node, vec![RingChange::Replicas { bucket, n }]);
    }

    fn abort(&mut self, node: usize) {
        let running = self.agreed.latest().is_some_and(|c| c.target.is_some());
        if running {
            self.count("fault: change taken back");
            self.admin_request(node, AdminRequest::Abort);
        }
    }

    /// Takes a node down for so long that several versions are decided without it.
    fn take_down_for_long(&mut self, node: usize) {
        if self.nodes[node].is_up() && self.faults.crashes > 0 {
            self.count("fault: crash");
            self.crash(node);
            let down = self.rng.tailed(6 * SECOND);
            self.schedule(down, Ev::Restart { node });
        }
    }

    /// Replaces several members at once: two leave and two join, all leave, or only one remains.
    fn replace_members(&mut self, node: usize) {
        let Some(latest) = self.nodes[node]
            .latest()
            .cloned()
            .filter(|c| c.target.is_none())
        else {
            return;
        };
        if self.plan.is_large() {
            return self.wake_spares();
        }
        let members: Vec<NodeId> = latest.current.iter().map(|m| m.id).collect();
        let candidates: Vec<usize> = (0..self.nodes.len())
            .filter(|at| {
                let other = &self.nodes[*at];
                let id = other.member.id;
                // A node that is leaving does not ask to join.
                latest.member(id).is_none()
                    && !self.agreed.was_member(id)
                    && other.fate == Fate::Stays
            })
            .collect();
        let one = self.faults.halfway > 0 && self.rng.chance(500);
        let (leaving, joining) = match self.rng.below(6) {
            _ if one => (1, 1.min(candidates.len())),
            0 | 1 => (2.min(members.len()), 2.min(candidates.len())),
            2 => (members.len(), candidates.len()),
            3 | 4 => (members.len() - 1, 0),
            _ => (members.len() - 1, 1.min(candidates.len())),
        };
        let joining = self.some_of(&candidates, joining);
        let leaving = if joining.is_empty() {
            leaving.min(members.len() - 1)
        } else {
            leaving
        };
        let leaving = self.some_of(&members, leaving);
        let leave = leaving.iter().map(|&node| RingChange::Leave { node });
        let joiners: BTreeMap<NodeId, Member> = joining
            .iter()
            .map(|at| (self.nodes[*at].member.id, self.nodes[*at].member.clone()))
            .collect();
        let join = joiners.keys().map(|&node| RingChange::Join { node });
        let changes: Vec<RingChange> = leave.chain(join).collect();
        let Ok(joint) = stage(&latest, &changes, &joiners) else {
            return;
        };
        self.count("fault: other members");
        for at in joining {
            if self.nodes[at].dormant {
                self.wake(at);
            }
        }
        self.cluster_input(node, ClusterInput::Propose(Arc::new(joint)));
    }

    pub(crate) fn some_of<T: Clone>(&mut self, all: &[T], count: usize) -> Vec<T> {
        let mut left: Vec<T> = all.to_vec();
        let mut some = Vec::new();
        while some.len() < count && !left.is_empty() {
            let at = self.rng.below(left.len() as u64) as usize;
            some.push(left.swap_remove(at));
        }
        some
    }

    /// Wipes a node that has left, was removed or was refused. It may join later as a new node. Sometimes it is first
    /// restarted with its old data.
    pub(crate) fn retire(&mut self, node: usize) {
        self.crash(node);
        let again = !self.plan.orderly && self.rng.chance(300);
        if again && self.nodes[node].replaces.is_none() {
            self.count("fault: started with old data");
            let down = self.rng.tailed(SECOND);
            self.schedule(down, Ev::Restart { node });
            return;
        }
        self.wipe(node);
        self.nodes[node].replaces = None;
        self.nodes[node].dormant = true;
    }

    /// Sometimes crashes a node that has reached a step of a change.
    pub(crate) fn crash_at_step(&mut self, node: usize) {
        self.cut_region_at_step(node, 10);
        self.crash_with_chance(node, CRASH_AT_STEP);
    }

    /// Sometimes crashes a node at a step of a floor raise. The chance is lower, because these steps are more frequent.
    pub(crate) fn crash_at_floor(&mut self, node: usize) {
        self.cut_region_at_step(node, 2);
        self.crash_with_chance(node, CRASH_AT_FLOOR);
    }

    fn crash_with_chance(&mut self, node: usize, permille: u64) {
        if self.faults.crashes > 0 && self.rng.chance(permille) {
            let life = self.nodes[node].life;
            let after = self.rng.below(3 * MS);
            self.schedule(after, Ev::Crash { node, life });
        }
    }

    /// Sometimes crashes a node that begins to serve gained partitions, before it has stored the config as applied.
    /// Returns the time until the crash.
    pub(crate) fn crash_as_it_gains(&mut self, node: usize) -> u64 {
        if self.faults.crashes == 0 || !self.rng.chance(CRASH_AS_IT_GAINS) {
            return 0;
        }
        let life = self.nodes[node].life;
        let after = self.rng.tailed(100 * MS);
        self.schedule(after, Ev::Crash { node, life });
        after
    }

    /// Just before a ring switch, sometimes keeps one remaining member from hearing of it for a while. Only the leaving
    /// members could tell it.
    pub(crate) fn hide_switch_from_one(&mut self, node: usize) {
        if self.faults.changes == 0 || self.plan.orderly || !self.rng.chance(300) {
            return;
        }
        let Some(target) = self.nodes[node].latest().and_then(|c| c.target.clone()) else {
            return;
        };
        let stays: Vec<NodeId> = target.iter().map(|member| member.id).collect();
        let id = self.rng.pick(&stays);
        if let Some(isolated) = self.index_of(id) {
            self.count("fault: switch not heard of");
            self.cut_incoming(isolated);
        }
    }

    /// Crashes the node if it is still in this life.
    pub(crate) fn crash_now(&mut self, node: usize, life: u32) {
        if self.nodes[node].life == life && self.nodes[node].is_up() {
            self.count("fault: crash at a step of a change");
            self.crash(node);
            let down = self.rng.tailed(300 * MS);
            self.schedule(down, Ev::Restart { node });
        }
    }

    /// Handles a config that is first known to be decided.
    pub(crate) fn newly_decided(&mut self, config: &Config) {
        self.check_recoveries(config);
        self.check_hint_holders(config);
        if config.target.is_some() {
            if config.ring_version.0 < config.version.0 {
                // A bucket was created or deleted during the change.
                return;
            }
            self.count("ring change begun");
            let closes = self.closes_of(config);
            let required = self.acknowledged();
            let refused = self.nodes.iter().map(|node| node.disk.refused).collect();
            let begun = config.change_begun().unwrap_or(config.ring_version);
            if begun < config.ring_version
                && self.agreed.at(config.version.0 - 1).is_some_and(|it| {
                    it.target != config.target || it.target_tables != config.target_tables
                })
            {
                self.count("rare: change amended");
            }
            self.moving = Some(Moving {
                begun,
                handed_over: (self.held_by_losers(config), self.now),
                ring: config.ring_version,
                version: config.version,
                required,
                refused,
                closes,
            });
            self.maybe_abort_and_retry();
            self.disturb_change(config);
            return;
        }
        let Some(last) = config.last_change else {
            return;
        };
        if let Some(moving) = self.moving.take_if(|moving| moving.begun == last.ring) {
            self.count(match last.end {
                ChangeEnd::Switched => "ring change switched",
                ChangeEnd::Aborted => "rare: ring change aborted",
                ChangeEnd::NoTargetQuorum => "rare: target lost",
            });
            if last.end == ChangeEnd::Switched {
                self.take_down_after_switch();
            }
            if last.end == ChangeEnd::Switched && !self.plan.forgets() {
                self.check_complete(&moving);
            }
        }
    }

    fn acknowledged(&self) -> Acknowledged {
        let keys = 0..self.plan.keys;
        keys.map(|key| (key, self.clients.floor(key))).collect()
    }

    /// Excuses the loss of what only a destroyed region held.
    pub(crate) fn forget_region(&mut self, region: Region) {
        self.clients.forget(|floor| floor.lose_region(region));
        let moving = self.moving.iter_mut().map(|it| &mut it.required);
        let all = moving.chain(self.recoveries.values_mut().map(|it| &mut it.required));
        for floor in all.flat_map(|required| required.values_mut()) {
            Arc::make_mut(floor).lose_region(region);
        }
    }

    /// Checks that a recovered member has everything that was acknowledged before its recovery began. Writes that
    /// fallback replicas held then are exempt, because they arrive as hints.
    fn check_recoveries(&mut self, config: &Config) {
        for &node in &config.recovering {
            if !self.recoveries.contains_key(&node) {
                let (began, required) = (config.clone(), self.acknowledged());
                self.recoveries.insert(node, Recovery { began, required });
            }
        }
        let is_over = |node: &NodeId| !config.recovers(*node);
        let over: Vec<NodeId> = self.recoveries.keys().copied().filter(is_over).collect();
        for node in over {
            let recovery = self.recoveries.remove(&node);
            let at = self.index_of(node).filter(|at| self.has_its_data(*at));
            // Damage after its report begins another recovery, before which it does not serve.
            let at = at.filter(|&at| self.nodes[at].disk.unreported.is_none());
            let (Some(recovery), Some(at)) = (recovery, at) else {
                continue;
            };
            // The replicas of another ring are checked at its switch.
            let began = &recovery.began;
            let same = began.current == config.current && began.buckets == config.buckets;
            let moves = began.target.is_some() || config.target.is_some();
            if !same || moves || self.plan.sloppy || self.plan.forgets() {
                continue;
            }
            self.count("rare: recovery looked at");
            let placed = self.placed(config);
            for (key, floor) in recovery.required {
                let record_key = self.record_key(key);
                let partition = record_key.token.partition(self.plan.bits);
                if !began.lacks(node, record_key.bucket, partition) {
                    // It has no hole there, and has counted as a replica all along.
                    continue;
                }
                let groups = placed.groups(&record_key);
                let own = groups.iter().filter(|set| set.nodes.contains(&node));
                let Some(required) = own.filter_map(|set| floor.majority(set.id.scope)).max()
                else {
                    continue;
                };
                // A member that recovered again after a crash has not inherited the floor yet. Another replica's floor
                // equally shows what is collected, because floors rise only after all replicas confirm.
                let mut nodes = 0..self.nodes.len();
                let is_gone = nodes.any(|node| self.is_collected(node, &record_key, required));
                self.check_holds(at, key, required, false, is_gone);
            }
        }
    }

    /// Checks that a node holds the acknowledged version of a key, on durable storage if `durably`. It may hold nothing
    /// if a floor has collected that version. A node that has lost a file may hold a deleted value.
    fn check_holds(
        &mut self,
        at: usize,
        key: u64,
        required: Version,
        durably: bool,
        is_gone: bool,
    ) {
        let record_key = self.record_key(key);
        let disk = &self.nodes[at].disk;
        let store = if durably {
            disk.durable()
        } else {
            &disk.visible
        };
        let found = store.records.get(&record_key);
        let has = found.map(torc_protocol::record::Record::version);
        let partition = record_key.token.partition(self.plan.bits);
        if (has.is_some() || !is_gone) && !self.awaits_rebuild(at, partition) {
            let owner = self.nodes[at].member.id;
            let complete = covered::complete(owner, key, Some(required), has);
            self.check(complete);
        }
    }

    /// In runs that interrupt raises, sometimes takes a node down just after others have joined. The new nodes have
    /// promised nothing, and no floor rises until it returns.
    fn take_down_after_switch(&mut self) {
        if self.faults.halfway > 0 && self.rng.chance(400) {
            let node = self.rng.below(self.nodes.len() as u64) as usize;
            let after = self.rng.below(200 * MS);
            self.schedule(after, Ev::Operate(Act::TakeDown(node)));
        }
    }

    /// Sometimes aborts a change while it moves data, and immediately requests another.
    fn maybe_abort_and_retry(&mut self) {
        if self.faults.changes == 0 || self.plan.orderly || !self.rng.chance(250) {
            return;
        }
        let node = self.rng.below(self.nodes.len() as u64) as usize;
        let mut after = self.rng.below(600 * MS);
        self.schedule(after, Ev::Operate(Act::Abort(node)));
        for _ in 0..4 {
            after += self.rng.below(20 * MS);
            self.schedule(after, Ev::Operate(Act::AnotherChange(node)));
        }
    }

    /// Checks that a node that has applied this config keeps only the data that the config assigns to it.
    pub(crate) fn check_cleaned(&mut self, node: usize, version: u64) {
        let Some(config) = self.agreed.at(version).cloned() else {
            return;
        };
        let view = Arc::clone(&self.placed(&config).view);
        let id = self.nodes[node].member.id;
        let bits = config.partition_bits;
        let cleaned = self.nodes[node]
            .disk
            .visible
            .records
            .keys()
            .try_for_each(|key| {
                let partition: PartitionId = key.token.partition(bits);
                // A write to a bucket that is deleted during a ring change may be in flight until the change ends.
                let is_deleted =
                    config.target.is_some() && config.bucket_by_id(key.bucket).is_none();
                covered::kept(id, key, is_deleted || view.keeps(id, key.bucket, partition))
            });
        self.check(cleaned);
    }

    /// Returns whether a node knows a config after this version in which it does not own the key.
    pub(crate) fn may_have_dropped(
        &self,
        node: usize,
        key: &RecordKey,
        version: ConfigVersion,
    ) -> bool {
        let partition = key.token.partition(self.plan.bits);
        self.has_dropped(node, key.bucket, partition, version)
    }

    /// Acts as operators do once faults have ended: removes permanently lost members. If a change waits for one, that
    /// amends it; before the upgrade is finalized they abort it first.
    pub(crate) fn tidy_ring(&mut self) {
        self.replace_stranded();
        let Some(latest) = self.agreed.latest().cloned() else {
            return;
        };
        let gone = |id: NodeId| self.index_of(id).is_none();
        let serving: Vec<usize> = (0..self.nodes.len())
            .filter(|at| self.nodes[*at].serving && latest.is_current(self.nodes[*at].member.id))
            .filter(|at| !self.absences.contains_key(at))
            .collect();
        if serving.is_empty() {
            return;
        }
        let target = latest.target.iter().flatten();
        let is_stuck = target.into_iter().any(|member| gone(member.id))
            || latest.target.as_ref().is_some_and(|_| {
                latest
                    .current
                    .iter()
                    .any(|m| gone(m.id) && !latest.abandoned.contains(&m.id))
            });
        let dead = latest.current.iter().filter(|member| gone(member.id));
        let dead: Vec<RingChange> = dead
            .map(|member| RingChange::Remove { node: member.id })
            .collect();
        let lost = latest
            .all_members()
            .filter(|m| gone(m.id) && !latest.abandoned.contains(&m.id));
        let lost: Vec<RingChange> = lost.map(|m| RingChange::Remove { node: m.id }).collect();
        let node = self.rng.pick(&serving);
        if is_stuck && stage_around(&latest, &lost, &BTreeMap::new(), &BTreeSet::new()).is_ok() {
            self.commit_changes(node, lost);
        } else if is_stuck {
            self.admin_request(node, AdminRequest::Abort);
        } else if latest.target.is_none() && !dead.is_empty() {
            self.commit_changes(node, dead);
        }
    }

    /// Starts one more ring change, which must finish.
    pub(crate) fn last_change(&mut self, node: usize) {
        match self.rng.below(3) {
            0 => self.wake_spares(),
            1 => self.decommission_some(node),
            _ => self.change_weight_or_zone(node),
        }
    }
}
