//! On a full disk, a node refuses writes with 507 and serves reads. It recovers when space is freed.
//!
//! The data directory is on a small tmpfs, so the test needs root, and reports a skip without it.

use std::fs;
use std::sync::LazyLock;
use std::time::Instant;

use torc_e2e::cluster::{Cluster, Formation, Node, READY_MAX, shown};
use torc_e2e::http::Request;
use torc_e2e::tmpfs::Tmpfs;
use torc_e2e::wait;
use torc_e2e::workload::{Random, is_long};

use crate::settings::options;

/// Less than the reserve, but enough for the writes that the reserve exists for.
const FREE_BYTES: u64 = 12 * 1024 * 1024;
const VALUE_BYTES: usize = 64 * 1024;
/// A small memtable, so that the WAL does not fill the disk before anything is flushed.
const CONFIG: &str = "[storage]\nwrite_buffer = \"4MiB\"\nreserve = \"24MiB\"\n";

fn disk_mebibytes() -> u32 {
    if is_long() { 192 } else { 96 }
}

/// Returns a different slice of one random block for each number. It is incompressible, so it takes its full size on
/// disk.
fn value(number: usize) -> Vec<u8> {
    static BLOCK: LazyLock<Vec<u8>> = LazyLock::new(|| {
        let mut random = Random(1);
        (0..2 * VALUE_BYTES / 8)
            .flat_map(|_| random.next_u64().to_le_bytes())
            .collect()
    });
    BLOCK[number..number + VALUE_BYTES].to_vec()
}

fn put(node: &Node, number: usize) -> Result<u16, String> {
    let request = Request::put(&format!("/kv/default/full-{number}"), value(number));
    let response = node.ask(&request)?;
    match response.status {
        204 => Ok(204),
        507 => response.check_problem().map(|_| 507),
        // Either the disk filled up during the write, and the response reports an unknown outcome, or the clock's
        // bound could not be persisted, and nothing was written.
        503 if response.json()["outcome"].is_string() => Ok(503),
        _ => Err(shown(Ok(response))),
    }
}

/// Writes values, numbered from `from`, until the disk is full. Returns the number of the first refused one.
#[track_caller]
fn fill(node: &Node, from: usize) -> usize {
    let mebibytes = disk_mebibytes();
    let limit = from + (mebibytes as usize * 1024 * 1024) / VALUE_BYTES + 1;
    let (mut number, mut accepted_at) = (from, Instant::now());
    while number < limit {
        assert!(
            accepted_at.elapsed() < READY_MAX,
            "write {number} still has an unknown outcome"
        );
        match put(node, number) {
            Ok(204) => (number, accepted_at) = (number + 1, Instant::now()),
            // The outcome is unknown while RocksDB recovers from a full disk. Retrying is safe, because readers
            // cannot distinguish two writes of the same value.
            Ok(503) => {}
            Ok(_) => return number,
            Err(error) => panic!("write {number} while the disk fills up: {error}"),
        }
    }
    panic!("{limit} values of {VALUE_BYTES} bytes fitted on a disk of {mebibytes} MiB");
}

#[track_caller]
fn assert_all_readable(node: &Node, count: usize) {
    for number in 0..count {
        let read = node.get(&format!("/kv/default/full-{number}"));
        assert!(
            read.as_ref() == Some(&value(number)),
            "value {number} of {count} is lost or wrong"
        );
    }
}

fn check_small_write_refused(node: &Node) -> Result<(), String> {
    match node.ask(&Request::put("/kv/default/small", "x")) {
        Ok(response) if response.status == 507 => response.check_problem().map(drop),
        other => Err(shown(other)),
    }
}

#[test]
fn full_disk_refuses_writes_serves_reads_and_recovers() {
    let Some(disk) = Tmpfs::mount_or_skip(disk_mebibytes()) else {
        return;
    };
    let ballast = disk.ballast(u64::from(disk_mebibytes() / 3) << 20);
    let mut cluster = Cluster::empty(options("os", CONFIG));
    cluster.add_in("node-1", &disk.path().join("data"));
    cluster.nodes[0].start(&Formation::Bootstrap);

    let node = &cluster.nodes[0];
    let pid = node.pid();
    let written = fill(node, 0);
    eprintln!("507 after {written} values");
    assert!(written > 100, "507 after {written} values already");
    assert_all_readable(node, written);
    assert_eq!(node.pid(), pid);
    // A refused write must never become visible.
    assert_eq!(node.get(&format!("/kv/default/full-{written}")), None);
    // Small writes are refused too. The reserve is for deletes, votes and bounds.
    let squeeze = disk.squeeze(FREE_BYTES, || check_small_write_refused(node));
    let deleted = node.ask(&Request::delete("/kv/default/full-0"));
    assert!(
        matches!(&deleted, Ok(response) if response.status == 204),
        "{}",
        shown(deleted)
    );
    assert_eq!(node.get("/kv/default/full-0"), None);

    // After a restart on the full disk, the node serves its existing data.
    cluster.nodes[0].kill();
    cluster.nodes[0].launch(&Formation::Known);
    let node = &cluster.nodes[0];
    wait::until(
        "reads on the full disk after a restart",
        READY_MAX,
        || match node.ask(&Request::get("/kv/default/full-1")) {
            Ok(response) if response.status == 200 => Ok(()),
            other => Err(shown(other)),
        },
    );
    disk.squeeze(FREE_BYTES, || check_small_write_refused(node));

    for file in [ballast, squeeze] {
        fs::remove_file(&file).expect("free disk space");
    }
    wait::until("writes to be accepted again", READY_MAX, || {
        match put(node, written) {
            Ok(204) => Ok(()),
            Ok(status) => Err(status.to_string()),
            Err(error) => Err(error),
        }
    });
    // The node also detects a second full disk.
    let full_again = fill(node, written + 1);
    for number in 1..full_again {
        let read = node.get(&format!("/kv/default/full-{number}"));
        assert!(
            read.as_ref() == Some(&value(number)),
            "value {number} is lost or wrong"
        );
    }
}
