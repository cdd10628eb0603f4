//! Keeps some member down at all times, for much longer than the other faults do.
//!
//! An absent node is either stopped, or cut off and still serving under the ring that it knew.

mod rehearsal;

use std::collections::BTreeMap;

use torc_protocol::time::SECOND;
use torc_ring::change::Participants;
use torc_ring::{Config, NodeId, PartitionId};

use crate::moves::Act;
use crate::world::{Ev, World};

/// The chance that a member that gains or loses a partition goes down as a change begins, in thousandths.
const LEAVES_MID_CHANGE: u64 = 200;

/// How a node is absent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Absence {
    Stopped,
    CutOff,
}

/// The absent nodes, by index.
pub(crate) type Absences = BTreeMap<usize, Absence>;

impl World {
    pub(crate) fn is_absent(&self, node: usize, how: Absence) -> bool {
        self.absences.get(&node) == Some(&how)
    }

    /// Returns the members of the current ring that are up and reachable, and have their data.
    fn present_members(&self) -> Vec<usize> {
        let members = self.agreed.latest().into_iter().flat_map(|it| &it.current);
        let nodes = members.filter_map(|member| self.index_of(member.id));
        let is_present = |at: &usize| {
            let node = &self.nodes[*at];
            node.serving
                && !node.doomed
                && self.has_its_data(*at)
                && !self.absences.contains_key(at)
        };
        nodes.filter(is_present).collect()
    }

    fn make_absent(&mut self, node: usize) {
        let how = self
            .rng
            .pick(&[Absence::Stopped, Absence::Stopped, Absence::CutOff]);
        self.note(format_args!("n{node} is absent: {how:?}"));
        self.count("fault: member absent");
        self.absences.insert(node, how);
        if how == Absence::Stopped && self.nodes[node].is_up() {
            self.crash(node);
        }
    }

    pub(crate) fn end_absence(&mut self, node: usize) {
        if self.absences.remove(&node).is_some() {
            self.note(format_args!("n{node} is back"));
            self.schedule(0, Ev::Restart { node });
        }
    }

    /// Makes another member absent. Those that were absent return a little later, so some member always is.
    pub(crate) fn rotate_absence(&mut self) {
        let present = self.present_members();
        if present.len() < 3 || self.absences.len() > 1 {
            return;
        }
        for earlier in self.absences.keys().copied().collect::<Vec<_>>() {
            let overlap = self.rng.tailed(2 * SECOND);
            self.schedule(overlap, Ev::Operate(Act::Return(earlier)));
        }
        let node = self.rng.pick(&present);
        self.make_absent(node);
    }

    /// Lets an absent member return, unless it is the only one.
    pub(crate) fn return_one(&mut self, node: usize) {
        if self.absences.len() > 1 {
            self.end_absence(node);
        }
    }

    /// Sometimes takes down a member that the new plan relies on, for long enough that the plan is amended.
    pub(crate) fn disturb_change(&mut self, joint: &Config) {
        if self.faults.absences == 0
            || self.absences.len() > 1
            || !self.rng.chance(LEAVES_MID_CHANGE)
        {
            return;
        }
        let after = self.rng.below(SECOND / 10);
        if let Some(node) = self.participant_of(joint) {
            self.schedule(after, Ev::Operate(Act::Vanish(node)));
        }
    }

    fn participant_of(&mut self, joint: &Config) -> Option<usize> {
        let participants = Participants::of(joint);
        let involved = participants.gaining.union(&participants.losing);
        let mut nodes: Vec<usize> = involved.filter_map(|&id| self.index_of(id)).collect();
        nodes.retain(|at| !self.absences.contains_key(at));
        (!nodes.is_empty()).then(|| self.rng.pick(&nodes))
    }

    pub(crate) fn vanish(&mut self, node: usize) {
        if self.absences.len() < 2
            && self.present_members().len() >= 3
            && !self.nodes[node].dormant
            && !self.absences.contains_key(&node)
        {
            self.make_absent(node);
            let down = self.rng.between(5 * SECOND, 25 * SECOND);
            self.schedule(down, Ev::Operate(Act::Return(node)));
        }
    }

    /// Returns whether two members are replicas of a common partition, in any bucket and either ring.
    pub(crate) fn share_a_partition(&self, config: &Config, one: NodeId, other: NodeId) -> bool {
        self.places.at(config.version).is_none_or(|placed| {
            let ring = &placed.view.ring;
            config.buckets.iter().any(|bucket| {
                (0..ring.partitions()).any(|index| {
                    let owners = ring.owners_of(bucket, PartitionId(index as u16));
                    owners.contains(one) && owners.contains(other)
                })
            })
        })
    }
}
