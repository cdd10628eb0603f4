//! Anti-entropy makes replicas converge without reads or hints.

use torc_e2e::cluster::{Cluster, Formation, Node, Options, READY_MAX, shown};
use torc_e2e::http::Request;
use torc_e2e::wait;

const KEYS: usize = 120;

fn key_path(number: usize) -> String {
    format!("/kv/default/away-{number}")
}

/// Waits until the node's own replica of every key has the expected value.
#[track_caller]
fn wait_for_local_replicas(node: &Node, expected: impl Fn(usize) -> Option<Vec<u8>>) {
    for number in 0..KEYS {
        let key_path = format!("{}?r=one", key_path(number));
        let expected = expected(number);
        wait::until(
            &format!("{key_path} on {}", node.name),
            READY_MAX,
            || match node.get(&key_path) {
                local if local == expected => Ok(()),
                local => Err(format!("{local:?} instead of {expected:?}")),
            },
        );
    }
}

#[test]
fn restarted_node_catches_up_without_hints_or_reads() {
    let config = "partition_bits = 5\n[hints]\nbytes_per_target = \"0B\"\n\n[antientropy]\nage_target = \"5s\"\n";
    let mut cluster = Cluster::start(
        3,
        Options {
            config: Some(config.to_owned()),
            ..Options::default()
        },
    );
    for number in 0..KEYS {
        cluster.nodes[number % 3].put(&key_path(number), "old");
    }
    cluster.nodes[2].kill();
    for number in 0..KEYS {
        let node = &cluster.nodes[number % 2];
        if number % 5 == 0 {
            let deleted = node.ask(&Request::delete(&key_path(number)));
            assert!(
                matches!(&deleted, Ok(response) if response.status == 204),
                "{}",
                shown(deleted)
            );
        } else {
            node.put(&key_path(number), format!("new {number}"));
        }
    }
    for node in &cluster.nodes[..2] {
        node.wait_metric("torc_hints_dropped_total", &[], |dropped| dropped > 0.0);
    }
    cluster.nodes[2].start(&Formation::Known);
    // No key is read until the node has repaired all of them.
    cluster.nodes[2].wait_metric("torc_antientropy_keys_repaired_total", &[], |keys| {
        keys >= KEYS as f64
    });
    wait_for_local_replicas(&cluster.nodes[2], |number| {
        (number % 5 != 0).then(|| format!("new {number}").into_bytes())
    });
    for node in &cluster.nodes {
        node.wait_metric("torc_antientropy_doubts", &[], |doubts| doubts == 0.0);
    }

    // Once all pairs have been compared, the age metric is low and stays low.
    let response = cluster.nodes[0].ask_admin(&Request::new("POST", "/repair"));
    assert!(
        matches!(&response, Ok(response) if response.status == 202),
        "{}",
        shown(response)
    );
    wait::until("all pairs to be compared", READY_MAX, || {
        let response = cluster.nodes[0].ask_admin(&Request::get("/repair"));
        let state = response?.json();
        match (state["pairs"].as_u64(), state["doubts"].as_u64()) {
            (Some(pairs), Some(0)) if pairs > 0 => Ok(()),
            _ => Err(state.to_string()),
        }
    });
    for node in &cluster.nodes {
        node.wait_metric("torc_antientropy_age_seconds", &[], |age| age < 60.0);
    }
}

#[test]
fn repair_just_after_a_start_ends_only_with_the_missed_writes() {
    let config = "partition_bits = 5\nhints.bytes_per_target = '0B'\nantientropy.rate = '64KiB'";
    let mut cluster = Cluster::start(3, Options::with_config(config));
    cluster.nodes[2].kill();
    for number in 0..KEYS {
        cluster.nodes[0].put(&key_path(number), vec![7; 1_000]);
    }
    let node = &mut cluster.nodes[2];
    node.start(&Formation::Known);
    node.assert_command("repair", 0, "64 replica pairs in sync");
    let repaired = node.metric_value("torc_antientropy_keys_repaired_total", &[]);
    assert!(repaired >= KEYS as f64, "{repaired}");
}
