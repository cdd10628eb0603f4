//! Estimates whether the members have the disk space for a ring change.
//!
//! A member keeps the partitions that it loses until the switch, so it needs room for all that it gains.

use std::collections::BTreeMap;

use torc_ring::plan::LayoutPlan;
use torc_ring::{NodeId, Plan};

use super::{Handle, storage};
use crate::transfer_space::Disk;

/// Members that one message names.
const NAMES_MAX: usize = 8;

/// A member that would receive more than it has room for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shortage {
    pub name: String,
    needed: u64,
    room: u64,
}

/// Returns the members that lack the space for the plan, by the disk usage that they last gossiped.
pub(super) async fn shortages(handle: &Handle, plan: &Plan) -> Vec<Shortage> {
    let sizes = layout_sizes(handle, plan).await;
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
    estimate(plan, &sizes, &disks.collect())
}

/// Returns the relative size of each layout's data, by a sample of this node's store.
async fn layout_sizes(handle: &Handle, plan: &Plan) -> Vec<f64> {
    if plan.layouts.len() < 2 {
        return vec![1.0];
    }
    let (store, view, node) = (storage::store(handle), handle.view(), handle.node());
    // Expired values count too, because they are copied until they are freed.
    let sample = move || storage::usage(&store?, &*view?, node, 0).ok();
    let usage = tokio::task::spawn_blocking(sample).await.ok().flatten();
    let buckets = usage.into_iter().flat_map(|it| it.buckets);
    let known: BTreeMap<String, f64> = buckets.map(|it| (it.name, it.bytes as f64)).collect();
    // The assumed size of a bucket of which this node stores nothing.
    let mean = known.values().sum::<f64>().max(1.0) / known.len().max(1) as f64;
    let size = |layout: &LayoutPlan| {
        let names = layout.buckets.iter();
        names.map(|it| known.get(it).unwrap_or(&mean)).sum()
    };
    plan.layouts.iter().map(size).collect()
}

fn estimate(plan: &Plan, sizes: &[f64], disks: &BTreeMap<NodeId, Disk>) -> Vec<Shortage> {
    // Both in partition replicas, weighted by their size.
    let (mut held, mut gains) = (0.0, BTreeMap::<(&str, NodeId), f64>::new());
    for (layout, size) in plan.layouts.iter().zip(sizes) {
        for node in layout
            .nodes
            .iter()
            .filter(|it| disks.contains_key(&it.node))
        {
            held += size * f64::from(node.before);
            *gains.entry((&node.name, node.node)).or_default() += size * f64::from(node.gains);
        }
    }
    if held == 0.0 {
        return Vec::new();
    }
    let used: f64 = disks.values().map(|disk| disk.used as f64).sum();
    let shortage = |((name, node), gains): ((&str, NodeId), f64)| {
        let (needed, room) = ((used * gains / held) as u64, disks[&node].room());
        (needed > room).then(|| Shortage {
            name: name.to_owned(),
            needed,
            room,
        })
    };
    gains.into_iter().filter_map(shortage).collect()
}

/// Explains why a plan is refused.
pub fn refusal(shortages: &[Shortage]) -> String {
    let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
    let named = shortages.iter().take(NAMES_MAX).map(|it| {
        let (name, needed, room) = (&it.name, mib(it.needed), mib(it.room));
        format!("{name} would receive about {needed:.0} MiB and has room for {room:.0} MiB")
    });
    format!(
        "{}. Add a node or free some space first. To start the change anyway, pass --force to its `torc ring` command, \
         which for a bucket is `torc ring commit replicas:BUCKET=N` (over HTTP, `\"force\": true` in /ring/commit); \
         the transfer then pauses when space runs short",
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
