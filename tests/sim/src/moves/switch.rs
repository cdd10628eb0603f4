//! Checks the disks when a ring switches, and where counted hints are.

use std::collections::BTreeMap;

use torc_protocol::hlc::Hlc;
use torc_protocol::record::Record;
use torc_protocol::version::Version;
use torc_ring::{Config, Feature, NodeId, PartitionId};

use super::Moving;
use crate::check::order::scopes;
use crate::check::{Invariant, Violation, covered};
use crate::place::Set;
use crate::world::{BUCKET, World};

impl World {
    /// Checks that every replica of the new ring has the writes acknowledged before the change began, except as
    /// [`Self::check_target`] allows.
    pub(super) fn check_complete(&mut self, moving: &Moving) {
        let Some(joint) = self.agreed.at(moving.version.0).cloned() else {
            return;
        };
        self.count_region_changes(&joint);
        let placed = self.placed(&joint);
        let has_holders = joint.supports(Feature::AbsentMembers);
        for node in &self.nodes {
            let id = node.member.id;
            let is_leaving = joint.departing().any(|it| it == id);
            if joint.member(id).is_none()
                || joint.abandoned.contains(&id)
                || (has_holders && !is_leaving)
            {
                continue;
            }
            let hints = node.disk.visible.hints.values().filter(|hint| hint.counted);
            let moved = hints.filter(|hint| is_leaving || placed.sets(&hint.key).len() > 1);
            if let Err(violation) = covered::delivered(id, moved.count()) {
                return self.fail(violation);
            }
        }
        for (&key, floor) in &moving.required {
            for (scope, required) in scopes().filter_map(|it| Some((it, floor.majority(it)?))) {
                let mut sets = placed.groups(&self.record_key(key));
                sets.retain(|set| set.id.scope == scope);
                self.check_target(moving, &joint, key, required, &sets);
            }
        }
        self.check_handed_over(moving, &joint);
        if joint.target.iter().flatten().any(|it| {
            self.index_of(it.id)
                .is_some_and(|at| self.absences.contains_key(&at))
        }) {
            self.count("rare: switch with a member absent");
        }
    }

    /// Checks the target replicas of one key in one scope. A minority of them may lack the write if they stay: after a
    /// full disk unless the replica count shrinks, and for any reason once a change can skip members.
    fn check_target(
        &mut self,
        moving: &Moving,
        joint: &Config,
        key: u64,
        required: Version,
        sets: &[Set<'_>],
    ) {
        let record_key = self.record_key(key);
        let nodes_of = |target: bool| -> Vec<NodeId> {
            let sets = sets.iter().filter(|set| set.id.target == target);
            sets.flat_map(|set| set.nodes.iter().copied()).collect()
        };
        let (current, target) = (nodes_of(false), nodes_of(true));
        // The scope of a region that leaves the bucket passes to the other regions' replicas, which are not new.
        let replicas = self.placed(joint).sets(&record_key)[0].nodes.to_vec();
        let mut lacking = 0;
        for &owner in &target {
            let Some(at) = self.index_of(owner).filter(|at| self.has_its_data(*at)) else {
                continue;
            };
            // A remaining replica need not have synced its ordinary writes. If it has lost them, it recovers after the
            // change.
            let stays = current.contains(&owner);
            let durably = self.plan.faults.power == 0 || !stays;
            if !durably && self.nodes[at].disk.lost {
                continue;
            }
            // A replica need not hold versions that are dead at its floor.
            let is_gone = self.is_collected(at, &record_key, required);
            let was_full =
                self.nodes[at].disk.refused > moving.refused.get(at).copied().unwrap_or(0);
            let may_lag = (joint.supports(Feature::AbsentMembers) && replicas.contains(&owner))
                || (stays && was_full && target.len() >= current.len());
            let found = self.nodes[at].disk.visible.records.get(&record_key);
            let lacks = found.is_none_or(|record| record.version() < required);
            if lacks && !is_gone && may_lag && lacking < (target.len() - 1) / 2 {
                self.count("rare: switch past a lagging replica");
                lacking += 1;
                continue;
            }
            self.check_holds(at, key, required, durably, is_gone);
        }
    }

    /// Returns, by key, the newest durable version on a replica that loses the key in this joint config.
    pub(super) fn held_by_losers(&mut self, joint: &Config) -> BTreeMap<u64, Version> {
        if !joint.supports(Feature::AbsentMembers) || self.has_registers() || self.has_siblings() {
            return BTreeMap::new();
        }
        let placed = self.placed(joint);
        let newest = |key: u64| {
            let record_key = self.record_key(key);
            let sets = placed.sets(&record_key);
            let (current, target) = (&sets.first()?.nodes, &sets.get(1)?.nodes);
            let losers = current
                .iter()
                .filter(|it| !target.contains(it) && !joint.abandoned.contains(it));
            let disks = losers
                .filter_map(|&id| self.index_of(id))
                .map(|at| &self.nodes[at].disk);
            let records = disks.filter_map(|disk| disk.durable().records.get(&record_key));
            Some((key, records.map(Record::version).max()?))
        };
        (0..self.plan.keys).filter_map(newest).collect()
    }

    /// Checks that some target replica has what a losing replica held, even if that was a write's only record.
    fn check_handed_over(&mut self, moving: &Moving, joint: &Config) {
        let (versions, since) = &moving.handed_over;
        let is_damaged = |at: usize| !self.has_its_data(at) || self.nodes[at].disk.lost;
        if self.lost_at >= *since
            || self.cut_at >= Some(*since)
            || (0..self.nodes.len()).any(is_damaged)
            || self.lost_members() > joint.abandoned.len()
        {
            return;
        }
        let placed = self.placed(joint);
        for (&key, &required) in versions {
            let record_key = self.record_key(key);
            let partition = record_key.token.partition(self.plan.bits);
            // At or below a floor, a missing record is a deleted one.
            if required.hlc <= self.deleted.floor(partition.0) {
                continue;
            }
            let sets = placed.sets(&record_key);
            let target = sets
                .iter()
                .filter(|set| set.id.target)
                .flat_map(|set| set.nodes.iter());
            let disks = target
                .filter_map(|&id| self.index_of(id))
                .map(|at| &self.nodes[at].disk);
            let records = disks.filter_map(|disk| disk.visible.records.get(&record_key));
            if records.map(Record::version).max() < Some(required) {
                let what = format!(
                    "no new replica has {required} of key {key}, which a replica that loses it had"
                );
                return self.fail(Violation::new(Invariant::Covered, what));
            }
        }
    }

    /// Returns the partitions and versions of the counted hints on each intact member's disk.
    fn counted_hints(&self, config: &Config) -> Vec<(NodeId, PartitionId, Hlc)> {
        let members = config.current.iter().filter_map(|it| self.index_of(it.id));
        let nodes = members
            .filter(|&at| self.has_its_data(at))
            .map(|at| &self.nodes[at]);
        let hints = nodes.flat_map(|node| {
            node.disk
                .visible
                .hints
                .values()
                .map(|hint| (node.member.id, hint))
        });
        hints
            .filter(|(_, hint)| hint.counted && hint.key.bucket == BUCKET)
            .map(|(id, hint)| {
                (
                    id,
                    hint.key.token.partition(self.plan.bits),
                    hint.record.version().hlc,
                )
            })
            .collect()
    }

    /// Checks that a new config names every member with a counted hint as a fallback replica or a hint holder.
    pub(super) fn check_hint_holders(&mut self, config: &Config) {
        // An earlier config may become known late, and a rolled-back disk brings delivered hints back.
        let is_newest = self
            .agreed
            .latest()
            .is_some_and(|it| it.version == config.version);
        if !config.supports(Feature::AbsentMembers)
            || !is_newest
            || self.plan.rolls_back_unnoticed()
        {
            return;
        }
        let view = self.placed(config).view.clone();
        let Some(bucket) = view.bucket(BUCKET) else {
            return;
        };
        for (id, partition, _) in self.counted_hints(config) {
            if view.ring.stand_ins_of(bucket, partition).contains(&id) {
                continue;
            }
            self.count("rare: hint on a former fallback replica");
            if !config.extensions.hint_holders.holds(id, partition) {
                let what = format!(
                    "{id} has a counted hint of {partition:?}, and config {} does not list it",
                    config.version.0
                );
                return self.fail(Violation::new(Invariant::Floors, what));
            }
        }
    }

    /// Checks that no member has a counted hint that a new floor passes.
    pub(crate) fn check_no_hint_below(&mut self, partition: PartitionId, floor: Hlc) {
        let Some(latest) = self
            .agreed
            .latest()
            .filter(|_| !self.plan.rolls_back_unnoticed() && !self.plan.forgets())
        else {
            return;
        };
        let mut hints = self.counted_hints(latest).into_iter();
        if let Some((id, _, version)) =
            hints.find(|&(_, of, version)| of == partition && version <= floor)
        {
            let what = format!(
                "the floor of {partition:?} rises to {floor:?}, and {id} has a counted hint of {version:?}"
            );
            self.fail(Violation::new(Invariant::Floors, what));
        }
    }
}
