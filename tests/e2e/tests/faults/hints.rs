//! Hints for a node that is down take little disk space, yield it to client writes, and expire.

use std::path::Path;

use torc_e2e::cluster::{Cluster, Node, Options, READY_MAX};
use torc_e2e::http::Request;
use torc_e2e::tmpfs::Tmpfs;
use torc_e2e::wait;
use torc_e2e::workload::Random;

use crate::settings::options;

const MIB: u64 = 1 << 20;

/// Starts three nodes and kills the last. The first has its data on `disk`, if that is given.
fn with_a_dead_node(options: Options, disk: Option<&Tmpfs>) -> Cluster {
    let mut cluster = Cluster::empty(options);
    match disk {
        Some(disk) => cluster.add_in("node-1", &disk.path().join("data")),
        None => cluster.add(),
    };
    cluster.add();
    cluster.add();
    let peers: Vec<_> = cluster.nodes.iter().map(|node| node.peer).collect();
    cluster.form(&peers);
    cluster.nodes[2].kill();
    cluster.nodes[0].wait_metric("torc_nodes_live", &[], |live| live < 3.0);
    cluster
}

fn incompressible(seed: u64, bytes: u64) -> Vec<u8> {
    let mut random = Random(seed);
    let words = (0..bytes / 8).map(|_| random.next_u64().to_le_bytes());
    words.flatten().collect()
}

fn is_in_a_file(directory: &Path, bytes: &[u8]) -> bool {
    !torc_e2e::disk::files_containing(directory, bytes).is_empty()
}

#[track_caller]
fn wait_for_hints(node: &Node, count: u32) {
    node.wait_metric("torc_hints_waiting", &[], |it| it as u32 == count);
}

#[test]
fn overwritten_keys_have_one_hint_each() {
    let cluster = with_a_dead_node(options("os", ""), None);
    let node = &cluster.nodes[0];
    for number in 0..100 {
        node.put(&format!("/kv/default/k{}", number % 5), number.to_string());
    }
    node.put("/kv/default/last", "v");
    wait_for_hints(node, 6);
}

#[test]
fn expired_hint_is_erased_while_its_target_is_down() {
    let config = "[hints]\nage = \"3s\"\n[storage]\nwrite_buffer = \"1MiB\"\n";
    let cluster = with_a_dead_node(options("os", config), None);
    let (holder, secret) = (&cluster.nodes[0], incompressible(1, 256));
    holder.put("/kv/default/secret", secret.clone());
    holder.wait_metric("torc_hints_stored_total", &[], |stored| stored > 0.0);
    assert!(is_in_a_file(&holder.data, &secret));
    // Through another node, so that the deletion's hint does not replace the value's.
    let deleted = cluster.nodes[1].ask(&Request::delete("/kv/default/secret"));
    assert_eq!(deleted.map(|response| response.status), Ok(204));
    holder.wait_none("torc_hints_waiting", &[]);
    for node in &cluster.nodes[..2] {
        node.assert_command("compact", 0, "compacted");
        assert!(!is_in_a_file(&node.data, &secret), "{}", node.name);
    }
}

#[test]
fn hints_yield_their_space_to_client_writes() {
    let Some(disk) = Tmpfs::mount_or_skip(160) else {
        return;
    };
    let config = "[storage]\nwrite_buffer = \"2MiB\"\nreserve = \"24MiB\"\n";
    let cluster = with_a_dead_node(options("os", config), Some(&disk));
    let node = &cluster.nodes[0];
    for number in 0..96 {
        node.put(
            &format!("/kv/default/k{number}"),
            incompressible(number, MIB / 4),
        );
    }
    wait_for_hints(node, 96);
    // Another program leaves less than the reserve. Only dropping the hints can restore it.
    disk.ballast(disk.free() - 20 * MIB);
    node.wait_none("torc_hints_waiting", &[]);
    let put = Request::put("/kv/default/after", "v");
    wait::until("space for a write", READY_MAX, || {
        match node.ask(&put)?.status {
            204 => Ok(()),
            status => Err(status.to_string()),
        }
    });
}
