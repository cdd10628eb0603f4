//! Simulated gossip. Its information is late, partial, inconsistent between nodes, and sometimes wrong.

use torc_protocol::cluster::PINGS_PER_SECOND;
use torc_protocol::cluster_io::ClusterInput;
use torc_protocol::fitness;
use torc_protocol::shard_io::Input;
use torc_protocol::time::MS;
use torc_ring::NodeId;

use crate::world::{Ev, World};

impl World {
    /// Updates a node's view of which nodes are alive, and which configs they know.
    pub(crate) fn gossip(&mut self, node: usize) {
        let after = self.rng.between(50 * MS, 150 * MS);
        self.schedule(after, Ev::Gossip { node });
        if !self.nodes[node].is_up() {
            return;
        }
        if self.nodes[node].latest().is_none() {
            if self.rng.chance(200) {
                self.name_contacts(node);
            }
            return;
        }
        if !self.nodes[node].serving && self.rng.chance(50) {
            // Its join addresses may differ from the members that it remembers.
            self.name_contacts(node);
        }
        self.gossip_addresses(node);
        self.update_liveness(node);
        if self.nodes[node].is_up() {
            self.gossip_config_version(node);
        }
    }

    fn update_liveness(&mut self, node: usize) {
        let members: Vec<NodeId> = self.nodes[node]
            .latest()
            .into_iter()
            .flat_map(|config| config.all_members())
            .map(|member| member.id)
            .filter(|id| *id != self.nodes[node].member.id)
            .collect();
        let mut believed = self.nodes[node].believed_dead.clone();
        believed.retain(|id| members.contains(id));
        let (own, sick) = (self.nodes[node].member.id, self.gossip_fitness(node));
        let Some(latest) = self.nodes[node].latest() else {
            return;
        };
        let sick = fitness::down(latest, own, &[], &sick);
        for &id in &members {
            let gone = self.index_of(id).is_none_or(|other| {
                !self.nodes[other].is_up()
                    || sick.contains(&id)
                    || self.nodes[other].paused_until > self.now
                    || self.is_cut(other, node)
            });
            let lie = self.rng.chance(self.faults.lies);
            if lie {
                self.count("fault: wrong belief");
            }
            if lie || self.rng.chance(600) {
                if gone ^ lie {
                    believed.insert(id);
                } else {
                    believed.remove(&id);
                }
            }
        }
        if believed != self.nodes[node].believed_dead {
            self.nodes[node].believed_dead.clone_from(&believed);
            self.mail_all(node, || Input::Liveness(believed.iter().copied().collect()));
            // A smaller cluster pings all members in every round.
            if members.len() > PINGS_PER_SECOND {
                self.mail_cluster(node, ClusterInput::Suspects(believed.into_iter().collect()));
            }
        }
    }

    fn gossip_config_version(&mut self, node: usize) {
        let other = self.rng.below(self.nodes.len() as u64) as usize;
        let known = self.nodes[node].latest().map(|config| config.version);
        let theirs = self.nodes[other].latest().map(|config| config.version);
        if other == node || self.is_cut(other, node) || !self.rng.chance(300) {
            return;
        }
        if let Some(machine) = &self.nodes[other].machine
            && machine
                .cluster
                .latest()
                .is_some_and(|it| it.current.len() > PINGS_PER_SECOND + 1)
        {
            let bound = (self.nodes[other].member.id, machine.cluster.clock_bound());
            self.mail_cluster(node, ClusterInput::PeerBounds(vec![bound]));
        }
        if let Some(version) = theirs.filter(|version| Some(*version) > known) {
            let id = self.nodes[other].member.id;
            self.mail_cluster(node, ClusterInput::NewerConfig(id, version));
        }
    }
}
