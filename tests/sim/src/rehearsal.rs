//! Checks the guarantees of a healthy multi-region cluster: a value crosses into each region once, and requests
//! continue while a region is cut off.

use torc_protocol::client::{ClientReply, RequestId};
use torc_protocol::register::{Action, Update};
use torc_protocol::time::{MS, SECOND};
use torc_ring::Quorum;

use crate::check::Invariant;
use crate::plan::{REGIONS, Region};
use crate::world::World;

const VALUE_BYTES: usize = 16 << 10;
/// The bandwidth that the protocol's timers expect, in bytes per second. On a slower link, a value may be resent.
const EXPECTED_BANDWIDTH: u64 = 1 << 20;
/// The time for a write to finish everywhere and for its hints to be sent, in microseconds.
const WRITE_SETTLE_TIME: u64 = 4 * SECOND;
/// The time for a node to serve after a restart while some members do not respond, in microseconds.
const RESTART_MAX: u64 = 12 * SECOND;
/// The number of the clients' keys that requests use during the outage.
const USED_KEYS: u64 = 3;
/// The number of a key that nothing else uses.
const FRESH_KEY: u64 = 3_000;

impl World {
    pub(crate) fn rehearse_regions(&mut self) {
        let rehearses = self.plan.regions.as_ref().is_some_and(|it| it.rehearses);
        if !rehearses || !self.should_continue() || !self.is_formed() || self.lost_members() > 0 {
            return;
        }
        // Cuts that began before the faults ended have their ends scheduled.
        self.pass(
            self.wan
                .next_cut_at
                .saturating_sub(self.now)
                .max(WRITE_SETTLE_TIME),
        );
        self.clients.is_rehearsing = true;
        let node = self.any_serving();
        self.count_crossings(node);
        let region = self
            .plan
            .region_of(self.rng.below(self.plan.nodes as u64) as usize);
        if self.has_registers() {
            self.lose_acceptors(region);
        } else {
            self.check_local_requests_during_cut(region);
        }
        self.wan.heal();
        self.clients.is_rehearsing = false;
        self.pass(WRITE_SETTLE_TIME);
        self.check_settled();
        self.drain_hints();
        self.converge_by_comparison();
        for key in 0..self.plan.keys.min(USED_KEYS) {
            self.succeed("read", node, |world, node| {
                world.read_at(node, key, Quorum::All)
            });
        }
    }

    /// Returns the bucket's replicas in each region.
    fn shape(&mut self) -> [usize; REGIONS.len()] {
        let placed = self.newest().expect("a formed cluster");
        placed.sets(&self.record_key(0))[0].shape
    }

    fn serving_in(&self, region: Region) -> Vec<usize> {
        let mut nodes = self.nodes_of(region);
        nodes.retain(|&node| self.nodes[node].serving);
        nodes
    }

    fn count_crossings(&mut self, node: usize) {
        let (shape, home) = (self.shape(), self.plan.region_of(node));
        let is_slow = self
            .plan
            .regions
            .as_ref()
            .is_some_and(|it| it.bandwidth < EXPECTED_BANDWIDTH);
        if shape[home] == 0 || is_slow {
            return;
        }
        (self.wan.received, self.clients.padding) = (Default::default(), VALUE_BYTES);
        let write = if self.has_registers() {
            let value = format!("{:0VALUE_BYTES$}", crate::check::register::number_of_put(0));
            let update = Update {
                value: value.into(),
                ..Update::new(Action::Put)
            };
            self.call_register(None, node, FRESH_KEY, Some(update))
        } else {
            let w = self.rng.pick(&[Quorum::LOCAL, Quorum::EACH, Quorum::All]);
            self.write_at(node, FRESH_KEY, w)
        };
        self.clients.padding = 0;
        self.must_succeed(write, "a large write");
        self.pass(WRITE_SETTLE_TIME);
        for (region, name) in REGIONS.iter().enumerate() {
            // A register's coordinator passes the value to a proposer, which may be in any of its regions.
            let maximum =
                usize::from(shape[region] > 0 && (region != home || self.has_registers()));
            let minimum = usize::from(shape[region] > 0 && region != home);
            let crossings = self.wan.received[region] / VALUE_BYTES;
            let what =
                format!("a value written through n{node} crosses into {name} {crossings} times");
            self.require(
                (minimum..=maximum).contains(&crossings),
                Invariant::Confined,
                &what,
            );
        }
        self.count("crossings of a value counted");
    }

    fn isolate(&mut self, region: Region, ways: (bool, bool)) {
        self.note(format_args!(
            "{} is cut off, out and in {ways:?}",
            REGIONS[region]
        ));
        for other in 0..REGIONS.len() {
            self.wan.cut(region, other, ways);
        }
    }

    /// Checks that both sides of a cut serve `local` requests, before they detect it and after a restart.
    fn check_local_requests_during_cut(&mut self, region: Region) {
        let ways = self.rng.pick(&[(true, true), (true, false), (false, true)]);
        self.isolate(region, ways);
        self.use_every_node();
        let nodes = self.serving_in(region);
        // The start check needs another member.
        if nodes.len() > 1 {
            let node = self.rng.pick(&nodes);
            if self.plan.fsync {
                self.restart(node);
            } else {
                self.stop(node);
            }
            let life = self.nodes[node].life;
            let is_back = |world: &Self| world.nodes[node].life > life && world.nodes[node].serving;
            let end = self.now + RESTART_MAX + 10 * SECOND * u64::from(!self.plan.fsync);
            while self.should_continue() && self.now < end && !is_back(self) {
                self.step();
            }
            let what =
                format!("n{node} does not serve after a restart in a region that is cut off");
            self.require(is_back(self), Invariant::Regional, &what);
            self.count("restart in a region that is cut off checked");
        }
        self.pass(3 * SECOND);
        self.use_every_node();
    }

    /// Writes and reads through each node with replicas in its region; `check_local` judges the replies.
    fn use_every_node(&mut self) {
        let shape = self.shape();
        for node in 0..self.nodes.len() {
            if self.should_continue()
                && self.nodes[node].serving
                && shape[self.plan.region_of(node)] > 0
            {
                let key = self.rng.below(self.plan.keys.min(USED_KEYS));
                let neighbours = self.serving_in(self.plan.region_of(node));
                let reader = self.rng.pick(&neighbours);
                // The reader misses the write if its region can spare it, and must then write it back.
                if shape[self.plan.region_of(node)] > 2 && !self.has_siblings() {
                    self.cuts.insert((node, reader));
                }
                let write = self.write_at(node, key, Quorum::LOCAL);
                self.await_reply(write);
                self.cuts.clear();
                // A node that has noticed the cut link would lack two replicas at the next one.
                while self.should_continue() && self.suspects(reader, node) {
                    self.step();
                }
                self.pass(20 * MS);
                let read = self.read_at(reader, key, Quorum::LOCAL);
                self.await_reply(read);
            }
        }
    }

    fn suspects(&self, node: usize, other: usize) -> bool {
        self.nodes[node]
            .believed_dead
            .contains(&self.nodes[other].member.id)
    }

    /// Checks that the other regions finish or undo a lost region's operations, if they have a majority of the
    /// replicas.
    fn lose_acceptors(&mut self, region: Region) {
        let shape = self.shape();
        if 2 * shape[region] >= shape.iter().sum() {
            return;
        }
        let keys = [0, self.plan.keys.min(USED_KEYS) - 1];
        let update = |world: &mut Self, node| {
            if world.plan.has_transactions() {
                world.transact(
                    None,
                    node,
                    keys.map(|key| (key, Some(Action::Increment(1)))).into(),
                )
            } else {
                world.write_at(node, keys[0], Quorum::Quorum)
            }
        };
        let interrupted: Vec<RequestId> = self
            .serving_in(region)
            .into_iter()
            .map(|node| update(self, node))
            .collect();
        let after = self.rng.below(self.plan.wan_allowance() / 2);
        self.pass(after);
        self.isolate(region, (true, true));
        for id in interrupted {
            self.await_reply(id);
        }
        self.pass(500 * MS);
        for other in (0..REGIONS.len()).filter(|&other| other != region) {
            if let Some(&node) = self.serving_in(other).first() {
                self.succeed("updated without a region", node, update);
                self.succeed("read without a region", node, |world, node| {
                    world.read_at(node, keys[1], Quorum::Quorum)
                });
            }
        }
        self.count("registers used without a region");
    }

    fn must_succeed(&mut self, request: RequestId, what: &str) {
        let reply = self.await_reply(request);
        let is_ok = !matches!(reply, None | Some(ClientReply::Failed(_)));
        self.require(
            is_ok,
            Invariant::Progress,
            &format!("{what} gets {reply:?}"),
        );
    }
}
