//! Tombstones are collected, and deleted keys are not resurrected by a node that was down, a removed node, an old
//! disk snapshot, or a database that another program has changed.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use serde_json::json;
use torc_e2e::cluster::{Cluster, Formation, Node, Options, READY_MAX, shown};
use torc_e2e::http::Request;
use torc_e2e::wait;
use torc_e2e::workload::is_long;
use torc_protocol::store::{Batch, CommitId, Found, Query, Sync, Write};
use torc_ring::{BucketId, Token};
use torc_storage::Store;

/// Tombstones may be collected after 2 s + 2 × 2 s. Each node checks its few partitions about every second.
const CONFIG: &str = "partition_bits = 4\ndeadline = \"2s\"\ndeadline_max = \"2s\"\n[clock]\ndrift_warn = \"1s\"\ndrift_max = \"2s\"\n\
                      [floor]\ninterval = \"1s\"\n[antientropy]\nage_target = \"10s\"\n";
/// Covers the margin, the interval, anti-entropy and a node's restart, on a busy machine.
const COLLECTION_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns the number of keys of each kind.
fn key_count() -> usize {
    if is_long() { 120 } else { 32 }
}

fn target(kind: &str, number: usize) -> String {
    format!("/kv/default/{kind}-{number}")
}

#[track_caller]
fn delete(node: &Node, target: &str) {
    let deleted = node.ask(&Request::delete(target));
    assert!(
        matches!(&deleted, Ok(response) if response.status == 204),
        "{}",
        shown(deleted)
    );
}

fn tombstones(node: &Node) -> Result<f64, String> {
    Ok(node.metric("torc_tombstones", &[])?.unwrap_or(-1.0))
}

fn collected(node: &Node) -> f64 {
    node.metric_value("torc_tombstones_collected_total", &[])
}

/// Waits until each of these nodes, which replicate every key, has collected [`key_count`] more tombstones than `before`,
/// and has none left.
#[track_caller]
fn wait_collected(nodes: &[&Node], before: &[f64]) {
    for (node, before) in nodes.iter().zip(before) {
        let what = format!("all tombstones of {} to be collected", node.name);
        wait::slowly_until(&what, COLLECTION_TIMEOUT, || {
            let (remaining, dropped) = (tombstones(node)?, collected(node) - before);
            if remaining == 0.0 && dropped >= key_count() as f64 {
                Ok(())
            } else {
                Err(format!("{remaining} remain, {dropped} were collected"))
            }
        });
    }
}

fn collected_counts(nodes: &[&Node]) -> Vec<f64> {
    nodes.iter().map(|node| collected(node)).collect()
}

/// Asserts that the keys of this kind are absent on each node, with both `r=one` and `r=quorum`.
#[track_caller]
fn assert_deleted(nodes: &[&Node], kind: &str, count: usize) {
    for node in nodes {
        for number in 0..count {
            for query in ["r=one", "r=quorum"] {
                let target = format!("{}?{query}", target(kind, number));
                assert_eq!(node.get(&target), None, "{target} on {}", node.name);
            }
        }
    }
}

fn copy(from: &Path, to: &Path) {
    let status = Command::new("cp").arg("-r").arg(from).arg(to).status();
    assert!(status.is_ok_and(|status| status.success()), "cp failed");
}

/// Starts a node that must exit with an error, and returns that run's log.
#[track_caller]
fn assert_start_fails(node: &mut Node) -> String {
    let before = node.log().len();
    node.launch(&Formation::Known);
    let status = node.wait_exit(READY_MAX);
    let output = node.log_since(before);
    assert!(!status.success(), "the node exited successfully: {output}");
    assert!(!output.contains("panicked"), "{output}");
    output
}

#[test]
fn tombstones_are_collected_and_keys_stay_deleted() {
    let mut cluster = Cluster::start(
        3,
        Options {
            config: Some(CONFIG.to_owned()),
            ..Options::default()
        },
    );
    for kind in ["kept", "gone", "away", "undone", "snapshot", "removed"] {
        for number in 0..key_count() {
            cluster.nodes[number % 3].put(&target(kind, number), format!("{kind} {number}"));
        }
    }

    // With all nodes up.
    for number in 0..key_count() {
        delete(&cluster.nodes[number % 3], &target("gone", number));
    }
    let all: Vec<&Node> = cluster.nodes.iter().collect();
    wait_collected(&all, &[0.0; 3]);
    assert_deleted(&all, "gone", key_count());

    check_node_downtime(&mut cluster);
    check_changed_database(&mut cluster);
    check_disk_rollback(&mut cluster);
    check_removed_node(&mut cluster);

    let remaining: Vec<&Node> = cluster.nodes[..2].iter().collect();
    for kind in ["gone", "away", "undone", "snapshot", "removed"] {
        assert_deleted(&remaining, kind, key_count());
    }
    for node in &remaining {
        for number in 0..key_count() {
            let kept = node.get(&target("kept", number));
            assert_eq!(kept, Some(format!("kept {number}").into_bytes()));
        }
    }
}

/// The floor stalls while a node is down, which a metric shows, and advances when the node returns.
fn check_node_downtime(cluster: &mut Cluster) {
    cluster.nodes[2].kill();
    let dropped = collected_counts(&cluster.nodes[..2].iter().collect::<Vec<_>>());
    for number in 0..key_count() {
        delete(&cluster.nodes[number % 2], &target("away", number));
    }
    for (node, &dropped) in cluster.nodes[..2].iter().zip(&dropped) {
        node.wait_metric("torc_floor_age_seconds", &[], |age| age > 5.0);
        assert!(tombstones(node).is_ok_and(|count| count >= key_count() as f64));
        assert!(
            (collected(node) - dropped).abs() < f64::EPSILON,
            "a tombstone was collected while a member was down"
        );
    }
    cluster.nodes[2].start(&Formation::Known);
    let all: Vec<&Node> = cluster.nodes.iter().collect();
    wait_collected(&all, &[dropped[0], dropped[1], 0.0]);
    assert_deleted(&all, "away", key_count());
    for node in &all {
        node.wait_metric("torc_floor_age_seconds", &[], |age| age < 5.0);
    }
}

/// A node whose disk was rolled back cannot rejoin under its old identity, whatever the disk holds.
fn check_disk_rollback(cluster: &mut Cluster) {
    let snapshot = cluster.folder().join("snapshot");
    let newest = cluster.folder().join("newest");
    let node = &mut cluster.nodes[2];
    node.stop();
    copy(&node.data, &snapshot);
    node.start(&Formation::Known);
    let all: Vec<&Node> = cluster.nodes.iter().collect();
    let before = collected_counts(&all);
    for number in 0..key_count() {
        delete(&cluster.nodes[number % 3], &target("snapshot", number));
    }
    // Once these are collected, the peers know a later state of the node than the snapshot holds.
    wait_collected(&all, &before);
    cluster.nodes[2].kill();
    let node = &mut cluster.nodes[2];
    fs::rename(&node.data, &newest).expect("rename");
    fs::rename(&snapshot, &node.data).expect("rename");
    let output = assert_start_fails(node);
    assert!(
        output.contains("is older than peer") && output.contains("Empty the data directory"),
        "{output}"
    );
    fs::remove_dir_all(&node.data).expect("remove");
    fs::rename(&newest, &node.data).expect("rename");
    let remaining: Vec<&Node> = cluster.nodes[..2].iter().collect();
    assert_deleted(&remaining, "snapshot", key_count());
}

/// Works on a stopped node's database as another program would, which leaves torc's `MARK` file as it was.
fn behind_the_mark<T>(node: &Node, work: impl FnOnce(&Store) -> T) -> T {
    let path = node.data.join("MARK");
    let mark = fs::read(&path).expect("read the mark");
    let (store, _) = Store::open(torc_storage::Options::new(&node.data)).expect("open the store");
    let result = work(&store);
    store.close().expect("close the store");
    fs::write(path, mark).expect("restore the mark");
    result
}

/// While a node is stopped, its collected deletions are undone, and it loses values. Its journals show neither.
fn check_changed_database(cluster: &mut Cluster) {
    let node = &mut cluster.nodes[2];
    node.stop();
    let (store, _) = Store::open(torc_storage::Options::new(&node.data)).expect("open the store");
    let Ok(Found::Records { entries, .. }) = store.query(&Query::Page {
        bucket: BucketId(1),
        first: Token(0),
        last: Token(u64::MAX),
        after: None,
        bytes: 1 << 20,
    }) else {
        panic!("the records are unreadable");
    };
    store.close().expect("close the store");
    node.start(&Formation::Known);
    let all: Vec<&Node> = cluster.nodes.iter().collect();
    let before = collected_counts(&all);
    for number in 0..key_count() {
        delete(&cluster.nodes[number % 3], &target("undone", number));
    }
    wait_collected(&all, &before);

    let damage = entries.into_iter().filter_map(|(key, record)| {
        if key.key.starts_with(b"undone") {
            return Some(Write::merge(key, record));
        }
        key.key
            .starts_with(b"kept")
            .then_some(Write::Remove { key })
    });
    let (writes, sync) = (damage.collect::<Vec<_>>(), Sync::Fsync);
    assert_eq!(writes.len(), 2 * key_count());
    let node = &mut cluster.nodes[2];
    node.stop();
    behind_the_mark(node, |store| {
        let (sender, outcomes) = mpsc::channel();
        let deliver = Arc::new(move |_, outcomes| drop(sender.send(outcomes)));
        let committer = store.committer(deliver).expect("start the committer");
        let submitted = committer.submit(0, CommitId(0), Batch { writes, sync });
        assert!(submitted.is_ok());
        let outcomes = outcomes.recv_timeout(READY_MAX).expect("an outcome");
        assert_eq!(outcomes[0].1, Ok(()));
    });
    let (suspicion, recovery) = ("another program may have changed", "recovered all");
    assert!(!node.log().contains(suspicion), "{}", node.log_end());
    let before = node.log().len();
    node.start(&Formation::Known);
    node.wait_log(before, suspicion);
    let node = &cluster.nodes[2];
    assert_deleted(&[node], "undone", key_count());
    wait::slowly_until("node-3 to recover", COLLECTION_TIMEOUT, || {
        let has_recovered = node.log_since(before).contains(recovery);
        has_recovered.then_some(()).ok_or_else(|| node.log_end())
    });
    assert_deleted(&[node], "undone", key_count());
    for number in 0..key_count() {
        let kept = node.get(&format!("{}?r=one", target("kept", number)));
        assert_eq!(kept, Some(format!("kept {number}").into_bytes()));
    }
    cluster.wait_synced();
}

/// A node that was forcibly removed while down restarts with keys whose tombstones have been collected.
fn check_removed_node(cluster: &mut Cluster) {
    let body = json!({ "changes": [{ "change": "remove", "node": "node-3" }] }).to_string();
    let request = Request::new("POST", "/ring/commit")
        .header("content-type", "application/json")
        .body(body);
    wait::until("node-3 to be removed", READY_MAX, || {
        match cluster.nodes[0].ask_admin(&request) {
            Ok(response) if response.status == 200 => Ok(()),
            other => Err(shown(other)),
        }
    });
    cluster.wait_members(2);
    let remaining: Vec<&Node> = cluster.nodes[..2].iter().collect();
    let before = collected_counts(&remaining);
    for number in 0..key_count() {
        delete(&cluster.nodes[number % 2], &target("removed", number));
    }
    wait_collected(&remaining, &before);
    let output = assert_start_fails(&mut cluster.nodes[2]);
    assert!(output.contains("was removed from the ring"), "{output}");
    let remaining: Vec<&Node> = cluster.nodes[..2].iter().collect();
    assert_deleted(&remaining, "removed", key_count());
}
