//! A shard's GC status: how much awaits collection, for how long, and which nodes block it.

use std::collections::BTreeMap;

use torc_ring::NodeId;

use super::state::TombstoneGc;
use crate::io::gc::{FloorHeld, FloorStatus, HELD_MAX};
use crate::shard::local::LocalCx;
use crate::shard::local::floors::{Floors, limit_of};
use crate::shard::topology::{Topology, TreeId};
use crate::types::partition_set::PartitionSet;
use crate::types::time::{Mono, Now};

/// The reason why a floor cannot be raised.
#[derive(Debug)]
pub(super) struct Blocker {
    step: &'static str,
    reason: &'static str,
    nodes: Vec<NodeId>,
    since: Mono,
}

impl TombstoneGc {
    /// Records that `nodes` block a floor that this node leads.
    pub(super) fn hold(
        &mut self,
        cx: &LocalCx<'_>,
        tree: TreeId,
        step: &'static str,
        reason: &'static str,
        nodes: Vec<NodeId>,
    ) {
        let since = self.held.get(&tree).map_or(cx.now.mono, |h| h.since);
        let held = Blocker {
            step,
            reason,
            nodes,
            since,
        };
        self.held.insert(tree, held);
    }

    pub(crate) fn status(&self, floors: &Floors, topo: &Topology, now: Now) -> FloorStatus {
        let mut status = FloorStatus {
            behind: floors.count_behind() as u64,
            ..FloorStatus::default()
        };
        let occupied = floors.occupancy.own(topo, |_| true);
        for (bucket, _) in floors.occupancy.unsurveyed() {
            let counted_below = occupied.of(bucket).map_or(0, PartitionSet::len);
            status.uncounted += (topo.own.len_of(bucket) - counted_below) as u64;
        }
        for tree in occupied.iter() {
            let Some(estimate) = floors.estimate(tree) else {
                status.uncounted += 1;
                continue;
            };
            let (floor, limit) = (floors.floor(tree), limit_of(topo, now, floors.place(tree)));
            let dead = &estimate.counts.dead;
            let below = dead.upto(floor).records;
            let old = dead.upto(limit.max(floor)).records;
            status.collecting += below;
            status.due += old - below;
            status.young += dead.all().records - old;
            status.uncounted += u64::from(!estimate.is_known);
            if let Some(earliest) = dead.first_above(floor).filter(|&at| at <= limit) {
                status.partitions_due += 1;
                let lag = limit.micros() - earliest.micros();
                status.lag_us = status.lag_us.max(lag);
            }
        }
        status.held = self.held_by(floors, topo, now);
        status
    }

    fn held_by(&self, floors: &Floors, topo: &Topology, now: Now) -> Vec<FloorHeld> {
        let mut by_cause = BTreeMap::new();
        for (&tree, held) in &self.held {
            let dead = floors.estimate(tree).map(|it| &it.counts.dead);
            let earliest = dead.and_then(|it| it.first_above(floors.floor(tree)));
            let limit = limit_of(topo, now, floors.place(tree));
            if earliest.is_none_or(|at| at > limit) {
                continue;
            }
            let since_us = now.mono.since(held.since);
            for &node in &held.nodes {
                let cause = (held.step, held.reason, node);
                let (partitions, longest) = by_cause.entry(cause).or_insert((0, 0));
                *partitions += 1;
                *longest = since_us.max(*longest);
            }
        }
        let mut all: Vec<FloorHeld> = by_cause
            .into_iter()
            .map(|((step, reason, node), (partitions, since_us))| FloorHeld {
                step,
                reason,
                node,
                partitions,
                since_us,
            })
            .collect();
        all.sort_by_key(|held| std::cmp::Reverse(held.partitions));
        all.truncate(HELD_MAX);
        all
    }
}
