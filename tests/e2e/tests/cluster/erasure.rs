//! The values that transactions keep for retries leave the data directories by themselves.

use std::time::Duration;

use serde_json::json;
use torc_e2e::cluster::{Cluster, Node, Options, READY_MAX};
use torc_e2e::disk::files_containing;
use torc_e2e::http::Request;
use torc_e2e::wait;

/// A receipt expires after 60 s + 2 × 2 s.
const CONFIG: &str = "partition_bits = 3\ndeadline_max = \"10s\"\n\
    [clock]\ndrift_warn = \"1s\"\ndrift_max = \"2s\"\n[floor]\ninterval = \"5s\"\n";
/// Covers the lifetime of a receipt, and one repeated check.
const ERASURE_MAX: Duration = Duration::from_secs(150);
/// Without repetitions, so that LZ4 leaves them as they are.
const SECRETS: [&str; 2] = ["QXJWZKVHYGPMTRNL", "LZGNYTQWHRVJMXPK"];

/// Compacts every node, and returns how many hold each secret.
fn holders_after_compaction(cluster: &Cluster) -> [usize; 2] {
    cluster.wait_synced();
    for node in &cluster.nodes {
        node.assert_command("compact", 0, "compacted");
    }
    SECRETS.map(|secret| {
        let nodes = cluster.nodes.iter();
        nodes
            .filter(|it| !files_containing(&it.data, &secret.as_bytes()[2..14]).is_empty())
            .count()
    })
}

/// Leaves the only copy of a secret in the receipt of a transaction whose first key is `first`.
fn read_and_delete(node: &Node, first: &str, secret: &str) {
    node.put("/kv/b/secret", secret);
    let ops = json!([{"op": "put", "key": first, "value": "v"}, {"op": "get", "key": "secret"}]);
    let transaction = Request::new("POST", "/kv/b/_txn")
        .header("content-type", "application/json")
        .header("idempotency-key", first)
        .body(json!({ "ops": ops }).to_string());
    let response = node.ask(&transaction).expect("a response");
    assert_eq!(response.json()["results"][1]["value"], secret);
    let deleted = node.ask(&Request::delete("/kv/b/secret"));
    assert_eq!(deleted.expect("a response").status, 204);
}

fn consensus_reads(cluster: &Cluster) -> f64 {
    let count = |node: &Node| node.count("torc_consensus_steps_total", &[("step", "slow_read")]);
    cluster.nodes.iter().map(count).sum()
}

#[test]
fn compaction_erases_the_expired_copies_of_transactions_also_from_before_a_restart() {
    let mut cluster = Cluster::start(3, Options::with_config(CONFIG));
    cluster.create_linearizable_bucket("b");
    read_and_delete(&cluster.nodes[0], "before", SECRETS[0]);
    cluster.wait_synced();
    for node in &mut cluster.nodes {
        node.stop();
    }
    cluster.restart_all();
    read_and_delete(&cluster.nodes[0], "after", SECRETS[1]);
    assert_eq!(holders_after_compaction(&cluster), [3, 3]);

    // Compacting until the copies are gone would keep the machine busy for a minute.
    let before = consensus_reads(&cluster);
    wait::slowly_until("the cleanup to begin", ERASURE_MAX, || {
        let reads = consensus_reads(&cluster) - before;
        (reads >= 2.0).then_some(()).ok_or(reads)
    });
    wait::slowly_until("the copies to be erased", READY_MAX, || {
        let holders = holders_after_compaction(&cluster);
        (holders == [0, 0])
            .then_some(())
            .ok_or(format!("{holders:?}"))
    });
    for key in ["before", "after"] {
        let value = cluster.nodes[1].get(&format!("/kv/b/{key}"));
        assert_eq!(value.as_deref(), Some(&b"v"[..]));
    }
}
