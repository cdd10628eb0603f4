//! A key that receives more idempotency keys than its register holds.

use serde_json::{Value, json};
use torc_e2e::cluster::{Cluster, Node, Options};
use torc_e2e::http::Request;
use torc_e2e::workload::is_long;

use super::expiry::expect;

fn incr(node: &Node, name: usize, by: u32, status: u16) -> String {
    let request = Request::new("POST", &format!("/kv/b/hits?incr={by}"))
        .header("idempotency-key", &name.to_string())
        .body("");
    expect(node, &request, status).text()
}

#[test]
fn hot_counter_remembers_every_idempotency_key_across_a_crash() {
    let config = Some("partition_bits = 2\n".to_owned());
    let options = Options {
        config,
        ..Options::default()
    };
    let mut cluster = Cluster::start(3, options);
    cluster.create_linearizable_bucket("b");
    assert_eq!(incr(&cluster.nodes[0], 0, 1, 200), "1");
    // Archiving starts above 128 keys. The long form also exceeds the limit of older cluster versions.
    let last = if is_long() { 4_500 } else { 150 };
    for first in (1..last).step_by(50) {
        let line = |name: usize| {
            let line =
                json!({"op": "incr", "key": "hits", "by": 1, "idempotency_key": name.to_string()});
            format!("{line}\n")
        };
        let batch = Request::new("POST", "/kv/b/_batch")
            .header("content-type", "application/x-ndjson")
            .body((first..first + 50).map(line).collect::<String>());
        for line in expect(&cluster.nodes[1], &batch, 200).text().lines() {
            let result: Value = line.parse().expect("JSON");
            assert_eq!(result["status"], 200, "{line}");
        }
    }
    cluster.kill_all();
    cluster.restart_all();

    let node = &cluster.nodes[2];
    assert_eq!(incr(node, 0, 1, 200), "1");
    incr(node, 1, 2, 422);
    assert_eq!(incr(node, last + 1, 1, 200), (last + 2).to_string());
    let listing = expect(node, &Request::get("/kv/b"), 200).json();
    assert_eq!(listing["keys"].as_array().map(Vec::len), Some(1));
    let usage = node
        .ask_admin(&Request::get("/usage"))
        .expect("a response")
        .json();
    assert_eq!(usage["buckets"][0]["keys"], 1, "{usage}");
}
