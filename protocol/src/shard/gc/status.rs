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
            let Some(place) = floors.place(tree) else {
                status.uncounted += 1;
                continue;
            };
            let (floor, dying, limit) = (
                place.mark.floor,
                place.dying,
                limit_of(topo, now, Some(place)),
            );
            let ages = place.ages_before.as_ref().unwrap_or(&place.ages);
            if !ages.is_empty() {
                let below = ages.upto(floor);
                let old = ages.upto(limit.max(floor));
                status.collecting += below;
                status.due += old - below;
                status.young += ages.all() - old;
            }
            status.uncounted += u64::from(!dying.known);
            if let Some(earliest) = dying.earliest.filter(|&at| at <= limit && at > floor) {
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
            let earliest = floors.dying(tree).earliest;
            let limit = limit_of(topo, now, floors.place(tree));
            if earliest.is_none_or(|at| at > limit || at <= floors.floor(tree)) {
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
