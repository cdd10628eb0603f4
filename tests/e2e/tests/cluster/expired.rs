//! Expired values free their disk space while a replica is down, which blocks every floor.

use std::fs;
use std::time::Duration;

use torc_e2e::cluster::{Cluster, Formation, Node, Options};
use torc_e2e::process::torc;
use torc_e2e::wait;
use torc_e2e::workload::Random;

/// Values may be collected 4 s after they expire, and are freed without a floor 2 s later.
const CONFIG: &str = "partition_bits = 2\ndeadline = \"2s\"\ndeadline_max = \"2s\"\n\
                      [clock]\ndrift_warn = \"500ms\"\ndrift_max = \"1s\"\n\
                      [floor]\ninterval = \"1s\"\n[hints]\nbytes_per_target = \"0B\"\n";
const TIMEOUT: Duration = Duration::from_secs(120);
const MODES: [&str; 3] = ["lww", "siblings", "linearizable"];
/// Some are large enough for blob files. Each bucket gets 8 MiB.
const SIZES: [usize; 2] = [15 << 10, 241 << 10];
const KEYS: usize = 64;

fn data_bytes(node: &Node) -> u64 {
    let files = fs::read_dir(node.data.join("db")).expect("list").flatten();
    let is_data = |end: &std::ffi::OsStr| end == "sst" || end == "blob";
    let data = files.filter(|file| file.path().extension().is_some_and(is_data));
    data.filter_map(|file| Some(file.metadata().ok()?.len()))
        .sum()
}

fn metric(node: &Node, name: &str) -> f64 {
    node.metric_value(name, &[])
}

#[test]
fn expired_values_leave_the_disks_while_a_node_is_dead() {
    let options = Options {
        config: Some(CONFIG.to_owned()),
        ..Options::default()
    };
    let mut cluster = Cluster::start(3, options);
    for mode in MODES {
        cluster.create_bucket_in_mode(mode, mode);
        cluster.nodes[0].put(&format!("/kv/{mode}/kept"), "kept");
    }
    // The dead node keeps these values, which expired ones replace on the others.
    cluster.nodes[0].put("/kv/lww/0?w=all", "overwritten");
    cluster.nodes[0].put("/kv/linearizable/0", "overwritten");
    cluster.nodes[2].kill();
    cluster.nodes[0].wait_metric("torc_nodes_live", &[], |live| live < 3.0);

    let mut random = Random(1);
    let words = std::iter::repeat_with(|| random.next_u64().to_le_bytes());
    let block: Vec<u8> = words.take(SIZES[1] / 8).flatten().collect();
    for (mode, key) in MODES
        .iter()
        .flat_map(|mode| (0..KEYS).map(move |key| (mode, key)))
    {
        let target = format!("/kv/{mode}/{key}?ttl=2s");
        cluster.nodes[0].put(&target, &block[..SIZES[key % 2]]);
    }
    // Values that are only in a memtable would prove nothing.
    let live = &cluster.nodes[..2];
    let admin = format!("--admin={},{}", live[0].admin, live[1].admin);
    let flushed = torc(cluster.folder()).args(["compact", &admin]).output();
    assert!(
        flushed.as_ref().is_ok_and(|it| it.status.success()),
        "{flushed:?}"
    );

    for node in live {
        wait::slowly_until("the space of the expired values", TIMEOUT, || {
            let (bytes, freed) = (data_bytes(node), metric(node, "torc_expired_freed_total"));
            let is_freed = bytes < 6 << 20 && freed >= 2.0 * KEYS as f64;
            is_freed
                .then_some(())
                .ok_or(format!("{bytes} bytes, {freed} keys freed"))
        });
        assert!(metric(node, "torc_tombstones_collected_total") < 1.0);
    }

    cluster.nodes[2].start(&Formation::Known);
    for node in &cluster.nodes {
        wait::slowly_until("the stubs to be collected", TIMEOUT, || {
            let collected = metric(node, "torc_tombstones_collected_total");
            (collected >= 3.0 * KEYS as f64)
                .then_some(())
                .ok_or(collected)
        });
        for mode in MODES {
            assert_eq!(node.get(&format!("/kv/{mode}/kept")), Some("kept".into()));
            assert!((0..KEYS).all(|key| node.get(&format!("/kv/{mode}/{key}")).is_none()));
        }
    }
    let received = cluster.nodes[2].metric("torc_peer_bytes_total", &[("direction", "in")]);
    let received = received.expect("metrics").expect("a series");
    assert!(
        received < f64::from(4 << 20),
        "{received} bytes were copied back"
    );
}
