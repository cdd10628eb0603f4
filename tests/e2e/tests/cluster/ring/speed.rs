//! Unthrottled transfers in an idle cluster use bounded memory. The long form prints their rate beside that of `cp`.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use torc_e2e::cluster::{Cluster, Formation, Node, Options, READY_MAX};
use torc_e2e::wait;
use torc_e2e::workload::{Mix, is_long};

use super::watch::{ChangeMonitor, ObservedChange};
use super::{MIB, RECORD_BYTES, fill};

/// Maximum growth of a node's memory, in bytes.
const MEMORY_GROWTH_MAX: f64 = 256.0 * MIB;

/// Copies a node's data directory as a baseline for this machine. Returns MiB/s.
pub(super) fn copy_rate(cluster: &Cluster, node: &Node) -> f64 {
    let to = cluster.folder().join("copied");
    let began = Instant::now();
    let status = Command::new("cp")
        .arg("-r")
        .arg(&node.data)
        .arg(&to)
        .status();
    let took = began.elapsed().as_secs_f64();
    assert!(status.is_ok_and(|status| status.success()), "cp failed");
    let bytes: u64 = directory_bytes(&to);
    bytes as f64 / MIB / took.max(0.001)
}

fn directory_bytes(directory: &Path) -> u64 {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    entries
        .map(|entry| match entry.metadata() {
            Ok(data) if data.is_dir() => directory_bytes(&entry.path()),
            Ok(data) => data.len(),
            Err(_) => 0,
        })
        .sum()
}

#[test]
fn unthrottled_transfers_use_bounded_memory() {
    let long = is_long();
    let partition_bits = if long { 10 } else { 5 };
    let options = Options {
        config: Some(format!(
            "transfer_rate = \"0B\"\npartition_bits = {partition_bits}\n"
        )),
        ..Options::default()
    };
    let mut cluster = Cluster::start(3, options);
    let mix = Mix {
        clients: 16,
        operations_max: 0,
        keys: if long { 200_000 } else { 500 },
        prefix: "ring-",
        timeout: READY_MAX,
        ..Mix::default()
    };
    let seen = fill(&cluster, &mix, 0).finish();
    assert_eq!(seen.failures_count, 0, "{:?}", seen.failures);
    let before = cluster
        .nodes
        .iter()
        .map(|node| node.usage().resident as f64);
    let before: Vec<f64> = before.collect();

    let watch = ChangeMonitor::start(cluster.nodes[1].admin);
    let peers = vec![cluster.nodes[1].peer];
    for _ in 0..2 {
        cluster.add().launch(&Formation::Join(peers.clone()));
    }
    cluster.wait_members(5);
    wait::until("the transfer to finish", Duration::from_secs(300), || {
        if cluster.nodes[1].is_changing()? {
            Err("still moving".to_owned())
        } else {
            Ok(())
        }
    });
    let changes = watch.take();
    let unavoidable: f64 = changes.iter().map(|change| change.unavoidable).sum();
    let took: Duration = changes.iter().map(ObservedChange::took).sum();
    let moved: f64 = cluster.nodes.iter().map(moved_by).sum();
    let rate = moved / MIB / took.as_secs_f64().max(0.001);
    assert!(moved > 0.0, "no data was moved");
    eprintln!(
        "{:.0} MiB moved ({:.2} of the unavoidable bytes) in {:.2} s: {rate:.0} MiB/s",
        moved / MIB,
        moved / (unavoidable * f64::from(mix.keys) * RECORD_BYTES).max(1.0),
        took.as_secs_f64()
    );
    for (node, before) in cluster
        .nodes
        .iter()
        .zip(before.into_iter().chain([0.0, 0.0]))
    {
        let peak = node.usage().peak as f64;
        eprintln!(
            "{}: {:.0} MiB before, {:.0} MiB at most",
            node.name,
            before / MIB,
            peak / MIB
        );
        assert!(
            peak - before <= MEMORY_GROWTH_MAX,
            "{} used too much memory",
            node.name
        );
    }
    if long {
        eprintln!("cp: {:.0} MiB/s", copy_rate(&cluster, &cluster.nodes[1]));
    }
}

fn moved_by(node: &Node) -> f64 {
    node.count("torc_transfer_bytes_total", &[])
}
