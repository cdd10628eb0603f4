//! A decommission that the remaining disks cannot hold. The data directories are on tmpfs, which needs root.

use torc_e2e::cluster::{Cluster, Formation, Node, Options, READY_MAX};
use torc_e2e::http::Request;
use torc_e2e::tmpfs::Tmpfs;
use torc_e2e::wait;
use torc_e2e::workload::Random;

use super::wait_ring;

const CONFIG: &str =
    "partition_bits = 5\n[storage]\nwrite_buffer = \"4MiB\"\nreserve = \"24MiB\"\n";
const VALUE_BYTES: usize = 64 << 10;
/// About 45 MiB on each of four nodes, of which a third would be added.
const KEYS: usize = 960;
/// The free space that each node is left with beyond its reserve.
const SPARE_BYTES: u64 = 22 << 20;

fn value(number: usize) -> Vec<u8> {
    let mut random = Random(number as u64 + 1);
    (0..VALUE_BYTES / 8)
        .flat_map(|_| random.next_u64().to_le_bytes())
        .collect()
}

fn put(node: &Node, number: usize) {
    node.put(&format!("/kv/default/{number}?w=all"), value(number));
}

#[test]
fn decommission_without_space_is_refused_then_pauses_and_a_join_amends_it() {
    let Some(disks) = (0..4)
        .map(|_| Tmpfs::mount_or_skip(192))
        .collect::<Option<Vec<_>>>()
    else {
        return;
    };
    let mut cluster = Cluster::empty(Options {
        config: Some(CONFIG.to_owned()),
        ..Options::default()
    });
    let add = |(index, disk): (usize, &Tmpfs)| {
        cluster
            .add_in(&format!("node-{}", index + 1), &disk.path().join("data"))
            .peer
    };
    let peers: Vec<_> = disks.iter().enumerate().map(add).collect();
    cluster.form(&peers);
    (0..KEYS).for_each(|number| put(&cluster.nodes[0], number));
    for (node, disk) in cluster.nodes.iter().zip(&disks) {
        node.assert_command("compact", 0, "");
        disk.ballast(disk.free() - (24 << 20) - SPARE_BYTES);
    }

    // Members gossip their disk usage every few seconds.
    let first = &cluster.nodes[0];
    first.wait_command("ring plan leave:node-4", "Too little disk space");
    first.assert_command("bucket create empty", 0, "empty");
    first.assert_command("ring plan replicas:empty=4", 0, "n = 3 to 4");
    first.assert_command("bucket update default -n 4 --yes", 1, "replicas:BUCKET=N");
    let update =
        Request::put("/buckets/default", r#"{"n":4}"#).header("Content-Type", "application/json");
    let refusal = first.ask_admin(&update).expect("a response").text();
    assert!(refusal.contains(":disk-space"), "{refusal}");
    first.assert_command("ring leave node-4 --yes", 1, "--force");
    first.assert_command(
        "ring leave node-4 --yes --force --no-wait",
        0,
        "the transfer will pause",
    );
    wait::slowly_until("all transfers to pause", 2 * READY_MAX, || {
        let (_, text) = first.operate("status");
        (text.matches("has paused its transfer").count() == 3)
            .then_some(())
            .ok_or(text)
    });
    (KEYS..KEYS + 20).for_each(|number| put(first, number));

    let joiner = cluster.add();
    joiner.launch(&Formation::Join(vec![peers[0]]));
    wait_ring(&cluster.nodes[0], 4, &["node-4"]);
    assert!(cluster.nodes[3].wait_exit(READY_MAX).success());
    for number in 0..KEYS + 20 {
        let read = cluster.nodes[4].get(&format!("/kv/default/{number}?r=one"));
        assert!(
            read == Some(value(number)),
            "value {number} is lost or wrong"
        );
    }
}
