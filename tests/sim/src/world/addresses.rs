//! Nodes restart at new addresses. Two nodes are connected only while one knows the other's address: from
//! its config, from gossip, or because the other is the one member that `--join` names.

use torc_protocol::time::MS;

use super::{Ev, World};

impl World {
    /// Moves one node, or all at once. One may take the address that another has vacated.
    pub(crate) fn change_addresses(&mut self, node: usize) {
        let all = self.rng.chance(300);
        let mut vacated = None;
        for moved in (0..self.nodes.len()).filter(|&other| all || other == node) {
            if !self.nodes[moved].serving {
                continue;
            }
            self.count("fault: address changed");
            self.crash(moved);
            self.gossiped.retain(|&(knower, _), _| knower != moved);
            let reused = vacated.take().filter(|_| self.rng.chance(500));
            let address = reused.unwrap_or_else(|| format!("host{moved}:{}", self.next_fault));
            vacated = Some(std::mem::replace(
                &mut self.nodes[moved].member.peer,
                address,
            ));
            let down = self.rng.tailed(200 * MS);
            self.schedule(down, Ev::Restart { node: moved });
        }
    }

    pub(super) fn are_connected(&self, a: usize, b: usize) -> bool {
        self.plan.faults.addresses == 0 || self.can_dial(a, b) || self.can_dial(b, a)
    }

    fn can_dial(&self, from: usize, to: usize) -> bool {
        let Some(config) = self.nodes[from].latest() else {
            return true;
        };
        let actual = &self.nodes[to].member;
        let is_member = |id| self.agreed.latest().is_some_and(|c| c.is_current(id));
        let recorded = config.member(actual.id).map(|member| &member.peer);
        [recorded, self.gossiped.get(&(from, to))].contains(&Some(&actual.peer))
            || self.nodes.iter().position(|node| is_member(node.member.id)) == Some(to)
    }

    /// `node` learns the addresses of a connected peer's neighbours.
    pub(crate) fn gossip_addresses(&mut self, node: usize) {
        if self.plan.faults.addresses == 0 {
            return;
        }
        let peer = self.rng.below(self.nodes.len() as u64) as usize;
        for other in 0..self.nodes.len() {
            let hears = |a: usize, b: usize| {
                self.nodes[b].is_up() && self.are_connected(a, b) && !self.is_cut(b, a)
            };
            if hears(node, peer) && hears(peer, other) {
                self.gossiped
                    .insert((node, other), self.nodes[other].member.peer.clone());
            }
        }
    }
}
