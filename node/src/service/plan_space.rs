//! Estimates whether the members have the disk space for a ring change.
//!
//! A member keeps the partitions that it loses until the switch, so it needs room for all that it gains.

use std::collections::BTreeMap;

use torc_ring::plan::LayoutPlan;
use torc_ring::{NodeId, Plan};

use super::Handle;
use crate::transfer_space::Disk;

/// Members that one message names.
const NAMES_MAX: usize = 8;

/// A member that would receive more than it has room for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Shortage {
    pub(crate) name: String,
    needed: u64,
    room: u64,
}

/// Returns the members that lack the space for the plan, by the disk usage that they last gossiped.
pub(super) fn shortages(handle: &Handle, plan: &Plan) -> Vec<Shortage> {
    let reserve = handle.settings().storage.reserve;
    let nodes = plan.layouts.iter().flat_map(|layout| &layout.nodes);
    let disks = nodes.filter_map(|it| {
        let load = handle.load(it.node)?;
        let (used, spare) = (load.disk_bytes, load.free_bytes.saturating_sub(reserve));
        Some((
            it.node,
            Disk {
                used,
                spare,
                reserve,
            },
        ))
    });
    estimate(plan, &disks.collect())
}

fn estimate(plan: &Plan, disks: &BTreeMap<NodeId, Disk>) -> Vec<Shortage> {
    // The sizes of single buckets are unknown, so a change of only some buckets' replicas cannot be judged.
    let is_judged = |layout: &&LayoutPlan| {
        plan.layouts.len() == 1
            || (layout.n_before, &layout.regions_before) == (layout.n_after, &layout.regions_after)
    };
    let mut held = BTreeMap::<NodeId, u64>::new();
    for node in plan.layouts.iter().flat_map(|layout| &layout.nodes) {
        *held.entry(node.node).or_default() += u64::from(node.before);
    }
    let known = held
        .iter()
        .filter_map(|(node, held)| Some((disks.get(node)?.used, *held)));
    let (bytes, replicas) = known.fold((0, 0), |sum, it| (sum.0 + it.0, sum.1 + it.1));
    let replica_bytes = bytes.checked_div(replicas).unwrap_or(0);

    let mut gains = BTreeMap::<(&str, NodeId), u64>::new();
    for node in plan
        .layouts
        .iter()
        .filter(is_judged)
        .flat_map(|layout| &layout.nodes)
    {
        *gains.entry((&node.name, node.node)).or_default() += u64::from(node.gains);
    }
    let shortage = |((name, node), gains): ((&str, NodeId), u64)| {
        let (needed, room) = (
            gains.saturating_mul(replica_bytes),
            disks.get(&node)?.room(),
        );
        (needed > room).then(|| Shortage {
            name: name.to_owned(),
            needed,
            room,
        })
    };
    gains.into_iter().filter_map(shortage).collect()
}

/// Explains why a plan is refused.
pub(crate) fn refusal(shortages: &[Shortage]) -> String {
    let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
    let named = shortages.iter().take(NAMES_MAX).map(|it| {
        let (name, needed, room) = (&it.name, mib(it.needed), mib(it.room));
        format!("{name} would receive about {needed:.0} MiB and has room for {room:.0} MiB")
    });
    format!(
        "too little disk space for this change: {}. Add a node or free some space first. To start it anyway, pass \
         --force to the `torc ring` command (`\"force\": true` over HTTP); the transfer then pauses when space runs short",
        named.collect::<Vec<_>>().join("; ")
    )
}

/// Returns the warning of a forced plan. It has no figures, so that a repeated plan is the same.
pub(super) fn warning(shortages: &[Shortage]) -> Option<String> {
    let names: Vec<&str> = shortages
        .iter()
        .take(NAMES_MAX)
        .map(|it| it.name.as_str())
        .collect();
    (!names.is_empty()).then(|| {
        format!(
            "disk space is too short on {}, so the transfer will pause until a node joins or space is freed.",
            names.join(", ")
        )
    })
}
