//! The links between regions: their delay, bandwidth, loss and cuts.

use torc_protocol::message::{PeerBody, PeerMessage};
use torc_protocol::time::SECOND;

use super::{Ev, FaultEnd, World};
use crate::plan::{REGIONS, Region};

/// A link drops what would wait longer than this, in microseconds.
const QUEUE_MAX: u64 = 2 * SECOND;

/// One direction between two regions.
#[derive(Clone, Copy, Debug, Default)]
struct Link {
    is_cut: bool,
    /// The time at which it has sent all queued messages.
    busy_until: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Wan {
    links: [[Link; REGIONS.len()]; REGIONS.len()],
    /// The region that is cut off.
    isolated: Option<Region>,
    /// The only node that a node about to lose power can reach.
    neighbour: Option<usize>,
    /// No region is cut off before this time, so that changes can finish.
    pub(crate) next_cut_at: u64,
    /// By region: the bytes that requests and replies have carried into it.
    pub(crate) received: [usize; REGIONS.len()],
}

impl Wan {
    pub(crate) fn is_cut(&self, from: Region, to: Region) -> bool {
        self.links[from][to].is_cut
    }

    pub(crate) fn is_whole(&self) -> bool {
        self.isolated.is_none()
    }

    /// Cuts the link out of a region, into it, or both.
    pub(crate) fn cut(&mut self, region: Region, other: Region, (out, into): (bool, bool)) {
        if other != region {
            self.isolated = Some(region);
            self.links[region][other].is_cut = out;
            self.links[other][region].is_cut = into;
        }
    }

    pub(crate) fn heal(&mut self) {
        self.isolated = None;
        for link in self.links.iter_mut().flatten() {
            link.is_cut = false;
        }
    }
}

impl World {
    /// Returns how much longer than within a region the encoded message takes, or `None` if it is lost.
    pub(super) fn cross_wan(
        &mut self,
        from: usize,
        to: usize,
        message: &PeerMessage,
    ) -> Option<u64> {
        let round_trip = self.plan.round_trip(from, to);
        let Some(regions) = self.plan.regions.as_ref().filter(|_| round_trip > 0) else {
            return Some(0);
        };
        let (from, to, bytes) = (
            regions.of_node[from],
            regions.of_node[to],
            self.buffer.len(),
        );
        // Anti-entropy may race with a write and also carry its value, so its messages are not counted.
        if matches!(
            message.body,
            PeerBody::Request(_) | PeerBody::Relay(_) | PeerBody::Reply(_)
        ) {
            self.wan.received[to] += bytes;
        }
        let link = &mut self.wan.links[from][to];
        let queued = link.busy_until.saturating_sub(self.now);
        if queued > QUEUE_MAX || self.rng.chance(self.faults.wan_loss) {
            return None;
        }
        link.busy_until = self.now + queued + bytes as u64 * SECOND / regions.bandwidth;
        Some(link.busy_until - self.now + round_trip / 2 + self.rng.below(round_trip / 50))
    }

    /// Cuts the region of that node off from one of the others or from both, in one direction or in both.
    pub(crate) fn cut_region(&mut self, node: usize) {
        if self.now < self.wan.next_cut_at {
            return;
        }
        let region = self.plan.region_of(node);
        let span = self.rng.between(self.faults.outage / 5, self.faults.outage);
        let ways = self
            .rng
            .pick(&[(true, true), (true, true), (true, false), (false, true)]);
        let spared = self.rng.below(4 * REGIONS.len() as u64) as usize;
        for other in (0..REGIONS.len()).filter(|&other| other != spared) {
            self.wan.cut(region, other, ways);
        }
        self.wan.next_cut_at = self.now + span + self.rng.between(SECOND, 8 * SECOND);
        self.schedule(span, Ev::EndFault(FaultEnd::Regions));
        self.count(if ways.0 == ways.1 {
            "fault: region cut off"
        } else {
            "fault: region cut off one way"
        });
        if self.agreed.latest().is_some_and(|it| it.target.is_some()) {
            self.count("rare: region cut off while the ring changes");
        }
        self.note(format_args!(
            "{} is cut off, out and in {ways:?}, for {span}",
            REGIONS[region]
        ));
        if self.faults.jumps > 0 && self.rng.chance(300) {
            self.shift_clocks_like(node);
        }
    }

    /// Makes all clocks in a node's region jump together, as if they had one time source.
    fn shift_clocks_like(&mut self, node: usize) {
        self.count("fault: clocks of a region jump");
        self.jump(node);
        for other in self.nodes_of(self.plan.region_of(node)) {
            self.set_clock(other, self.nodes[node].offset);
            let span = self.rng.tailed(2 * SECOND);
            self.schedule(span, Ev::EndFault(FaultEnd::Clock(other)));
        }
    }

    /// Sometimes cuts off the region of a node that has reached a step of a ring change or floor raise.
    pub(crate) fn cut_region_at_step(&mut self, node: usize, permille: u64) {
        let permille = permille * self.faults.cuts_at_steps;
        if permille > 0 && self.rng.chance(permille) {
            self.cut_region(node);
        }
    }

    /// Sometimes kills a relay as a request reaches it, or just after. Returns whether it is already dead.
    pub(super) fn kills_relay(&mut self, node: usize) -> bool {
        if self.faults.relay_kills == 0 || !self.rng.chance(self.faults.relay_kills) {
            return false;
        }
        self.count("fault: relay killed");
        let (life, at_once) = (self.nodes[node].life, self.rng.chance(500));
        if at_once {
            self.crash_now(node, life);
        } else {
            let after = self.rng.below(200);
            self.schedule(after, Ev::Crash { node, life });
        }
        at_once
    }

    /// Limits a node that is about to lose power to one neighbour, so that its next write has two copies.
    pub(crate) fn confine_to_neighbour(&mut self, node: usize) {
        let mut neighbours = self.nodes_of(self.plan.region_of(node));
        neighbours.retain(|&other| other != node && self.nodes[other].serving);
        self.wan.neighbour = self.some_of(&neighbours, 1).pop();
        for other in 0..self.nodes.len() {
            if other != node && Some(other) != self.wan.neighbour {
                self.cuts.insert((node, other));
                self.schedule(2 * SECOND, Ev::EndFault(FaultEnd::Cut(node, other)));
            }
        }
    }

    /// Cuts a node that has lost power off from that neighbour for a while.
    pub(crate) fn hide_neighbour(&mut self, node: usize) {
        if let Some(other) = self.wan.neighbour.take().filter(|&other| other != node) {
            self.count("fault: cut");
            self.cuts.extend([(node, other), (other, node)]);
            let span = self.rng.between(3 * SECOND, 10 * SECOND);
            self.schedule(span, Ev::EndFault(FaultEnd::Cut(node, other)));
        }
    }

    /// Returns the node for a fault. While a region is cut off, most faults hit it and most operators work elsewhere.
    pub(crate) fn aim_at_cut(&mut self, node: usize, is_operator: bool) -> usize {
        let Some(region) = self.wan.isolated.filter(|_| self.rng.chance(600)) else {
            return node;
        };
        let fits = |&at: &usize| (self.plan.region_of(at) == region) != is_operator;
        let nodes: Vec<usize> = (0..self.nodes.len()).filter(fits).collect();
        self.some_of(&nodes, 1).pop().unwrap_or(node)
    }

    /// Returns the nodes of a region, spares included.
    pub(crate) fn nodes_of(&self, region: Region) -> Vec<usize> {
        let all = 0..self.nodes.len();
        all.filter(|&at| self.plan.region_of(at) == region)
            .collect()
    }
}
