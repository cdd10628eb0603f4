//! Flipped bits in data files are found, named and healed.

// Test helpers may panic, as tests do.
#![allow(clippy::unwrap_used)]

mod flips;
mod keys;
mod space;

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use torc_e2e::cluster::{Cluster, Formation, Node, Options, READY_MAX};
use torc_e2e::http::Request;
use torc_e2e::wait;
use torc_e2e::workload::{Random, seed};
use torc_storage::Store;

use self::keys::Keys;

/// Tombstones are collected within seconds, and so are audits repeated.
const CONFIG: &str = "partition_bits = 3\ndeadline = \"4s\"\ndeadline_max = \"4s\"\nclock.drift_warn = \"1s\"\n\
    clock.drift_max = \"2s\"\nfloor.interval = \"1s\"\nantientropy.age_target = \"2s\"\n";

fn cluster(size: usize) -> Cluster {
    Cluster::start(size, Options::with_config(CONFIG))
}

fn files(directory: &Path) -> Vec<(PathBuf, u64)> {
    let entries = fs::read_dir(directory).unwrap().map(Result::unwrap);
    let files = entries
        .filter(|it| it.path().is_file())
        .map(|it| (it.path(), it.metadata().unwrap().len()));
    let mut files: Vec<_> = files.filter(|it| it.1 > 0).collect();
    files.sort();
    files
}

fn flip(path: &Path, offset: u64, bit: usize) {
    let (file, mut byte) = (
        File::options().read(true).write(true).open(path).unwrap(),
        [0],
    );
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 1 << bit], offset).unwrap();
}

/// Returns the column family that an SST file's properties name.
fn family_of(bytes: &[u8]) -> Option<&'static str> {
    let is_named = |family: &&str| {
        let property = format!("name{family}");
        bytes
            .windows(property.len())
            .any(|it| it == property.as_bytes())
    };
    [
        "records",
        "default",
        "hints",
        "changes",
        "state",
        "agreement",
    ]
    .into_iter()
    .find(is_named)
}

/// Stops a node, and flips a bit at this share of the file with its records.
fn stop_and_flip(node: &mut Node, share: f64) {
    node.assert_command("compact", 0, "");
    node.stop();
    let tables = files(&node.data.join("db"))
        .into_iter()
        .filter(|it| it.0.extension().is_some_and(|it| it == "sst"));
    let (path, len) = tables.max_by_key(|it| it.1).unwrap();
    flip(&path, (len as f64 * share) as u64, 0);
}

/// Like [`stop_and_flip`], and starts the node again.
pub(crate) fn flip_in_records(node: &mut Node, share: f64) {
    stop_and_flip(node, share);
    node.start(&Formation::Known);
}

#[track_caller]
fn wait_status(node: &Node, text: &str) -> String {
    wait::until(
        &format!("the status to say {text:?}"),
        2 * READY_MAX,
        || {
            let status = node.ask_admin(&Request::get("/status"))?.text();
            if status.contains(text) {
                Ok(status)
            } else {
                Err(status)
            }
        },
    )
}

#[track_caller]
fn wait_healthy(node: &Node) {
    node.wait_command("status", "");
    wait::until("a healthy cluster", 2 * READY_MAX, || {
        match node.operate("status --check") {
            (Some(0), _) => Ok(()),
            (_, text) => Err(text),
        }
    });
}

/// Returns a cluster with keys, of which some were deleted and collected.
fn loaded(size: usize) -> (Cluster, Keys) {
    let (cluster, mut keys) = (cluster(size), Keys::new(false));
    keys.change(&cluster.nodes[0], 1_500);
    cluster.nodes[0].wait_metric("torc_tombstones_collected_total", &[], |count| count > 0.0);
    (cluster, keys)
}

fn damage_all(cluster: &mut Cluster, shares: &[f64]) {
    for (node, &share) in cluster.nodes.iter_mut().zip(shares) {
        stop_and_flip(node, share);
        // The next one needs a cluster to compact in.
        node.start(&Formation::Known);
    }
}

#[test]
fn audit_finds_damage_on_every_replica_and_all_heal() {
    let (mut cluster, mut keys) = loaded(3);
    damage_all(&mut cluster, &[0.2, 0.5, 0.8]);
    for node in ["node-1", "node-2", "node-3"] {
        wait_status(
            &cluster.nodes[0],
            &format!("{node} has healed damaged files"),
        );
    }
    wait_healthy(&cluster.nodes[0]);
    cluster.nodes[1].wait_metric("torc_finding", &[("kind", "store-healed")], |on| on > 0.0);
    wait::until("the damaged databases to be deleted", READY_MAX, || {
        let kept = cluster
            .nodes
            .iter()
            .find(|it| it.data.join("db.old").exists());
        kept.map_or(Ok(()), |it| Err(it.name.clone()))
    });
    keys.change(&cluster.nodes[0], 100);
    keys.stop_and_compare(&mut cluster);
}

#[test]
fn node_waits_for_a_dead_replica_but_not_for_its_replacement() {
    let (mut cluster, keys) = loaded(3);
    stop_and_flip(&mut cluster.nodes[1], 0.5);
    cluster.nodes[2].kill();
    cluster.nodes[1].start(&Formation::Known);
    wait_status(
        &cluster.nodes[0],
        "It keeps serving, and heals once node-3 is up",
    );
    cluster.nodes[0].assert_command(
        "status --safe-to-stop node-1",
        1,
        "node-2 has damaged files",
    );

    let contact = cluster.nodes[0].peer;
    cluster.nodes.pop();
    let data = cluster.folder().join("new");
    let new = cluster.add_in("node-4", &data);
    new.options.arguments.push("--replace=node-3".to_owned());
    new.launch(&Formation::Join(vec![contact]));
    wait_status(&cluster.nodes[0], "node-2 has healed damaged files");
    wait_healthy(&cluster.nodes[0]);
    keys.stop_and_compare(&mut cluster);
}

#[test]
fn node_without_space_for_a_copy_refills_everything() {
    let (mut cluster, keys) = loaded(3);
    cluster.nodes[1..].iter_mut().for_each(Node::stop);
    let node = &mut cluster.nodes[2];
    // A test cannot leave a disk exactly this full, so it makes the node's choice for it.
    fs::write(node.data.join("HEAL"), "refill\nno space\n").unwrap();
    node.launch(&Formation::Known);
    // The refill cannot end without the second node.
    wait::until("the holes to be reported", READY_MAX, || {
        let seen = cluster.nodes[0]
            .ask_admin(&Request::get("/cluster"))?
            .json();
        let holes = &seen["quorums"][0]["holes"];
        let ranges: Vec<_> = holes
            .as_object()
            .into_iter()
            .flat_map(|it| it.values())
            .collect();
        (ranges == [&serde_json::json!([[0, 7]])])
            .then_some(())
            .ok_or(holes.to_string())
    });
    cluster.nodes[1].start(&Formation::Known);
    wait_status(&cluster.nodes[0], "node-3 has healed damaged files");
    wait_healthy(&cluster.nodes[0]);
    keys.assert_listed(&cluster.nodes[2]);
    keys.stop_and_compare(&mut cluster);
}

#[test]
fn node_without_space_keeps_the_writes_that_only_it_has() {
    let config = format!("{CONFIG}hints.bytes_per_target = \"0B\"\n");
    let (mut cluster, mut keys) = (
        Cluster::start(3, Options::with_config(&config)),
        Keys::new(false),
    );
    keys.change(&cluster.nodes[0], 500);
    cluster.wait_synced();
    cluster.nodes[..2].iter_mut().for_each(Node::stop);
    let node = &mut cluster.nodes[2];
    node.put("/kv/default/alone?w=one", "v");
    node.stop();
    fs::write(node.data.join("HEAL"), "refill\nno space\n").unwrap();
    cluster
        .nodes
        .iter_mut()
        .for_each(|it| it.launch(&Formation::Known));
    wait_healthy(&cluster.nodes[0]);
    cluster.wait_synced();
    assert_eq!(
        cluster.nodes[0].get("/kv/default/alone"),
        Some(b"v".to_vec())
    );
    assert!(keys.absent(&cluster.nodes[2]).is_empty());
}

#[test]
fn keys_that_every_replica_has_lost_are_named_and_never_reported_absent() {
    let (mut cluster, keys) = loaded(3);
    cluster.nodes.iter_mut().for_each(Node::stop);
    for node in &mut cluster.nodes {
        fs::write(node.data.join("HEAL"), "refill\nboth disks\n").unwrap();
        node.launch(&Formation::Known);
    }
    let node = &cluster.nodes[0];
    wait_status(
        node,
        "Every replica may have lost keys of bucket `default` (8 of 8 partitions: 0 to 7)",
    );
    // The status can name the loss before the node serves.
    node.wait_ready();
    let key = format!("/kv/default/{}", keys.any());
    for target in [&key, "/kv/default"] {
        let refused = node
            .ask(&Request::get(target))
            .unwrap()
            .check_problem()
            .unwrap();
        assert_eq!(refused["type"], "urn:torc:problem:data-lost");
    }
    node.wait_command("repair --accept-loss --yes", "loss accepted");
    wait_healthy(node);
    // The keys that a journal still listed are left.
    assert!(!keys.absent(node).is_empty());
    node.assert_command("repair --accept-loss", 1, "no keys are known to be lost");
}

#[test]
fn write_whose_only_copies_are_damaged_is_reported_as_lost() {
    lose_a_write(false);
}

#[test]
fn write_is_reported_as_lost_although_no_journal_lists_it() {
    lose_a_write(true);
}

fn lose_a_write(damages_journals: bool) {
    let (mut cluster, mut random) = (cluster(3), Random(seed()));
    let value: String = (0..2_000)
        .map(|_| char::from(b'0' + random.below(64) as u8))
        .collect();
    cluster.nodes[2].stop();
    cluster.nodes[0].put("/kv/default/fresh", value.clone());
    cluster.nodes[..2].iter_mut().for_each(Node::stop);
    for node in &mut cluster.nodes[..2] {
        // Opening moves the WAL into files. The key's record and its hint have the same value.
        Store::open(torc_storage::Options::new(&node.data))
            .unwrap()
            .0
            .close()
            .unwrap();
        for (path, _) in files(&node.data.join("db")) {
            let bytes = fs::read(&path).unwrap();
            let find = |text: &[u8]| bytes.windows(text.len()).position(|it| it == text);
            let is_journal = damages_journals && family_of(&bytes) == Some("changes");
            let at = find(&value.as_bytes()[..16]).or(is_journal.then_some(0));
            if let Some(at) = at.filter(|_| path.extension().is_some_and(|it| it == "sst")) {
                flip(&path, at as u64, 0);
            }
        }
        node.launch(&Formation::Known);
    }
    cluster.nodes[2].launch(&Formation::Known);
    let node = &cluster.nodes[2];
    wait::until("the loss to be reported", 2 * READY_MAX, || {
        let response = node.ask(&Request::get("/kv/default/fresh"))?;
        assert_ne!(response.status, 404);
        response
            .text()
            .contains("data-lost")
            .then_some(())
            .ok_or(response.text())
    });
    node.assert_command("verify fresh", 3, "every replica has lost");
    if !damages_journals {
        wait_status(node, "At least 1 key is lost");
    }
    node.wait_command("repair --accept-loss --yes", "loss accepted");
    wait_healthy(node);
    assert_eq!(node.get("/kv/default/fresh"), None);
}

#[test]
fn single_node_names_what_it_cannot_read_and_gives_it_up_only_on_request() {
    let (mut cluster, keys) = loaded(1);
    let backups = cluster.folder().join("backups");
    let node = &mut cluster.nodes[0];
    let with_backups = |words: &str, http| format!("{words} {} --node {http}", backups.display());
    node.assert_command(&with_backups("backup create", node.http), 0, "");
    flip_in_records(node, 0.5);
    let failed = keys.unreadable(node);
    assert!(!failed.is_empty());
    let status = wait_status(node, "torc repair --accept-loss");
    assert!(status.contains(" of 8 partitions: "), "{status}");
    assert!(
        failed
            .iter()
            .any(|key| status.contains(&format!("`{key}`"))),
        "{status}"
    );
    node.assert_command("repair", 1, "damage remains");
    assert_eq!(keys.unreadable(node), failed, "it has changed nothing");

    node.assert_command("repair --accept-loss", 2, "confirm with --yes");
    node.assert_command("repair --accept-loss --yes", 0, "loss accepted");
    wait_status(node, "node-1 has healed damaged files");
    wait_healthy(node);
    assert_eq!(
        keys.absent(node),
        failed,
        "it has kept every key that it could read"
    );
    node.assert_command(
        &with_backups("restore --only-missing --yes", node.http),
        0,
        "",
    );
    keys.stop_and_compare(&mut cluster);
}
