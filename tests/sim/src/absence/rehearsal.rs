//! I9 with a member down: once all other faults have ended, maintenance and collection go on without it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use torc_protocol::cluster_admin::ChangeWait;
use torc_protocol::hlc::Hlc;
use torc_protocol::time::{MS, SECOND};
use torc_ring::change::{Participants, stage_around};
use torc_ring::{Config, ConfigVersion, Feature, NodeId, PartitionId, Quorum, RingChange};

use crate::check::{Invariant, Violation};
use crate::moves::DEAD_AFTER;
use crate::world::{BUCKET, EPOCH, Ev, World};

/// The virtual time within which each step must finish, in microseconds.
const STEP_MAX: u64 = 120 * SECOND;
/// The interval at which operators repeat a request that has had no effect, in microseconds.
const REPEAT_EVERY: u64 = 2 * SECOND;

impl World {
    /// Ends all faults but one absence, and checks that the cluster can do without that member. Then it returns.
    pub(crate) fn rehearse_absence(&mut self) {
        let has_new_rules = self
            .agreed
            .latest()
            .is_some_and(|it| it.supports(Feature::AbsentMembers));
        if self.plan.is_large() && has_new_rules && self.should_continue() {
            self.heal();
            self.settle_around_absence();
            self.rehearse_steps();
        }
        for node in self.absences.keys().copied().collect::<Vec<_>>() {
            self.end_absence(node);
        }
    }

    pub(crate) fn config(&self) -> Arc<Config> {
        self.agreed.latest().cloned().expect("a formed cluster")
    }

    pub(crate) fn id_of(&self, node: usize) -> NodeId {
        self.nodes[node].member.id
    }

    fn absent_ids(&self) -> BTreeSet<NodeId> {
        self.absences.keys().map(|&at| self.id_of(at)).collect()
    }

    /// Runs until `is_done`, and lets operators `act` now and then.
    fn await_step(&mut self, what: &str, is_done: impl Fn(&Self) -> bool, act: impl Fn(&mut Self)) {
        let (end, mut act_at) = (self.now + STEP_MAX, self.now);
        while self.should_continue() && !is_done(self) {
            if self.now > end {
                let (absent, state) = (&self.absences, self.describe_state());
                let what = format!("{what} does not finish while {absent:?} is absent: {state}");
                return self.fail(Violation::new(Invariant::Progress, what));
            }
            if self.now >= act_at {
                act_at = self.now + REPEAT_EVERY;
                act(self);
            }
            self.pass(100 * MS);
        }
    }

    /// Returns whether no change runs, and every node that is neither absent nor a spare serves as a member.
    fn is_steady(&self) -> bool {
        let Some(latest) = self.agreed.latest() else {
            return false;
        };
        let mut nodes = self.nodes.iter().enumerate();
        latest.target.is_none()
            && latest.recovering.is_empty()
            && self.lost_members() == 0
            && nodes.all(|(at, node)| {
                let applied = node.machine.as_ref().map(|it| it.cluster.applied());
                node.dormant
                    || self.absences.contains_key(&at)
                    || (latest.is_current(node.member.id)
                        && node.serving
                        && applied == Some(latest.version))
            })
    }

    /// Lets the changes of the safety phase end. If one needs the absent member, its driver must say so; operators
    /// then start that member, once another one is down. A recovery needs the other replicas too.
    fn settle_around_absence(&mut self) {
        let act = |world: &mut Self| {
            let latest = world.config();
            let machines = world.nodes.iter().filter_map(|node| node.machine.as_ref());
            let waits: Vec<ChangeWait> =
                machines.flat_map(|it| it.cluster.change_waits()).collect();
            let is_needed = |&at: &usize| {
                let id = world.id_of(at);
                let has_no_choice = world.unavoidable(&latest, &[]).contains(&id);
                !latest.is_current(id)
                    || latest.current.len() < 3
                    || !world.has_its_data(at)
                    || latest
                        .recovering
                        .iter()
                        .any(|&it| it == id || world.share_a_partition(&latest, id, it))
                    || (has_no_choice && waits.contains(&ChangeWait::Down(id)))
            };
            let needed: Vec<usize> = world.absences.keys().copied().filter(is_needed).collect();
            for node in needed {
                world.count("rare: absent member needed");
                world.end_absence(node);
            }
            while world.absences.len() > 1 {
                let last = world.absences.keys().copied().next_back();
                world.end_absence(last.unwrap_or_default());
            }
            if world.absences.is_empty() {
                world.rotate_absence();
            }
            world.tidy_ring();
        };
        act(self);
        self.await_step(
            "the last change",
            |world| world.is_steady() && world.absences.len() == 1,
            act,
        );
        // Every member must have noticed the absence.
        self.pass(DEAD_AFTER);
        self.await_step("the last change", Self::is_steady, act);
    }

    /// Returns the absent members that no plan for these changes can do without.
    fn unavoidable(&self, config: &Config, changes: &[RingChange]) -> BTreeSet<NodeId> {
        let absent = self.absent_ids();
        let joint = stage_around(config, changes, &BTreeMap::new(), &absent);
        joint.map_or_else(
            |_| BTreeSet::new(),
            |joint| Participants::of(&joint).awaited(&absent),
        )
    }

    /// Runs the join, and one of the other steps: a run takes long.
    fn rehearse_steps(&mut self) {
        // Operators have decommissioned most members, so a zone may be left with only the absent one.
        if !self.should_continue() || self.present_members().len() < 10 {
            return;
        }
        let since = self.config().version;
        let other: [fn(&mut Self); 3] = [
            Self::rehearse_leave,
            Self::rehearse_replacements,
            Self::rehearse_reweigh,
        ];
        let steps: [fn(&mut Self); 2] = [Self::rehearse_join, self.rng.pick(&other)];
        for step in steps {
            if self.should_continue() {
                step(self);
                self.probe_while_absent();
            }
        }
        self.check_collected_around(since);
        if self.should_continue() {
            self.count("rare: maintenance with a member down");
        }
    }

    /// Starts the spare nodes one after the other. Sometimes a member that the plan relies on goes down meanwhile.
    fn rehearse_join(&mut self) {
        let mut has_second = self.rng.chance(500);
        let mut second = None;
        for spare in self.spares().collect::<Vec<_>>() {
            self.nodes[spare].replaces = None;
            self.wake(spare);
            let next_at = self.now + self.rng.below(500 * MS);
            while self.should_continue() && self.now < next_at {
                self.step();
                let joint = self
                    .agreed
                    .latest()
                    .filter(|it| has_second && it.target.is_some());
                if let Some(joint) = joint.cloned() {
                    has_second = false;
                    second = self
                        .participant_of(&joint)
                        .filter(|&at| joint.is_current(self.id_of(at)));
                    second.inspect(|&node| self.make_absent(node));
                }
            }
        }
        self.await_step("a join", Self::is_steady, |_| {});
        if let Some(node) = second {
            self.end_absence(node);
            self.await_step("a return", Self::is_steady, |_| {});
        }
    }

    fn request(&mut self, change: &RingChange) {
        let present = self.present_members();
        if self.config().target.is_none() && !present.is_empty() {
            let node = self.rng.pick(&present);
            self.commit_changes(node, vec![change.clone()]);
        }
    }

    /// Returns the present members of the zone that has most of them.
    fn largest_zone(&self) -> Vec<usize> {
        let config = self.config();
        let mut zones = BTreeMap::<&str, Vec<usize>>::new();
        for at in self.present_members() {
            let zone = config.member(self.id_of(at)).map_or("", |it| &it.zone);
            zones.entry(zone).or_default().push(at);
        }
        zones.into_values().max_by_key(Vec::len).unwrap_or_default()
    }

    fn rehearse_leave(&mut self) {
        let zone = self.largest_zone();
        let leaver = self.rng.pick(&zone);
        let node = self.id_of(leaver);
        let has_left = |world: &Self| {
            world
                .agreed
                .latest()
                .is_some_and(|it| it.member(node).is_none())
        };
        self.await_step(
            "a decommission",
            |world| has_left(world) && world.is_steady(),
            |world| {
                if !has_left(world) {
                    world.request(&RingChange::Leave { node });
                }
            },
        );
    }

    fn rehearse_reweigh(&mut self) {
        let config = self.config();
        let member = self.rng.pick(&config.current.iter().collect::<Vec<_>>());
        let (node, weight) = (member.id, member.weight + self.rng.pick(&[1, 100]));
        let is_reweighed = |world: &Self| {
            let member = world.agreed.latest().and_then(|it| it.member(node));
            member.is_some_and(|it| it.weight == weight) && world.is_steady()
        };
        self.await_step("a reweigh", is_reweighed, |world| {
            world.request(&RingChange::Reweigh { node, weight });
        });
    }

    /// Destroys up to two members that share no partition with each other or an absent one, and replaces them.
    fn rehearse_replacements(&mut self) {
        let config = self.config();
        let mut down: Vec<NodeId> = self.absent_ids().into_iter().collect();
        let mut lost = Vec::new();
        for at in self.present_members() {
            let id = self.id_of(at);
            if lost.len() < 2
                && down
                    .iter()
                    .all(|&other| !self.share_a_partition(&config, id, other))
            {
                down.push(id);
                lost.push(at);
            }
        }
        if self.plan.faults.force == 0 {
            return;
        }
        for &at in &lost {
            self.count("fault: data lost");
            let name = self.nodes[at].member.name.clone();
            self.crash(at);
            self.wipe(at);
            self.nodes[at].replaces = Some(name);
            let after = DEAD_AFTER + self.rng.below(SECOND);
            self.schedule(after, Ev::Restart { node: at });
        }
        self.await_step("a replacement", Self::is_steady, |_| {});
        if lost.len() == 2 && self.should_continue() {
            self.count("rare: two members replaced");
        }
    }

    fn probe_while_absent(&mut self) {
        let present = self.present_members();
        let is_writable = self.plan.drift_max.min(self.ahead_max) == 0;
        if !self.should_continue() || present.is_empty() {
            return;
        }
        let (node, key) = (self.rng.pick(&present), self.rng.below(self.plan.keys));
        if is_writable {
            self.succeed("written", node, |world, node| {
                world.write_at(node, key, Quorum::Quorum)
            });
        }
    }

    /// Checks that dead records go from every partition in which the absent member has had no part. It may have been
    /// a fallback replica under any ring that it has not reported on, so the config's list is taken as of `since`.
    fn check_collected_around(&mut self, since: ConfigVersion) {
        let oldest =
            Hlc::from_micros(EPOCH + self.now + self.clock_offset() - self.plan.floor_margin);
        let latest = self.config();
        let mut involved = BTreeSet::new();
        for version in since.0..=latest.version.0 {
            let Some(config) = self.agreed.at(version).cloned() else {
                continue;
            };
            let view = self.placed(&config).view.clone();
            let bucket = view.bucket(BUCKET).expect("the permanent bucket");
            for id in self.absent_ids() {
                let partitions = (0..view.ring.partitions()).map(|index| PartitionId(index as u16));
                involved.extend(partitions.filter(|&partition| {
                    let is_listed =
                        version == since.0 && config.extensions.hint_holders.holds(id, partition);
                    let is_fallback =
                        is_listed || view.ring.stand_ins_of(bucket, partition).contains(&id);
                    view.keeps(id, BUCKET, partition) || (is_fallback && !self.has_registers())
                }));
            }
        }
        let has_dead_record = |world: &Self| {
            let nodes = world.present_members().into_iter();
            let mut records = nodes.flat_map(|at| &world.nodes[at].disk.visible.records);
            records.any(|(key, record)| {
                key.bucket == BUCKET
                    && !involved.contains(&key.token.partition(world.plan.bits))
                    && record
                        .dead_at_with(world.clock_offset())
                        .is_some_and(|at| at <= oldest)
            })
        };
        self.await_step("collection", |world| !has_dead_record(world), |_| {});
    }
}
