//! Storage quotas, through every kind of write.

use serde_json::json;
use torc_e2e::cluster::{Node, READY_MAX};
use torc_e2e::http::{Request, Response};
use torc_e2e::wait;

use super::Nodes;

fn wait_for(node: &Node, request: &Request, status: u16) -> Response {
    wait::until(&format!("status {status}"), READY_MAX, || {
        let response = node.ask(request)?;
        if response.status == status {
            Ok(response)
        } else {
            Err(response.text())
        }
    })
}

#[test]
fn full_bucket_refuses_new_data_until_keys_are_deleted() {
    let nodes = Nodes::start(3, "");
    let (all, node) = (&nodes.cluster.nodes, &nodes.cluster.nodes[0]);
    node.assert_command(
        "bucket update atomic --quota lots",
        1,
        "`quota` must be a size",
    );
    for number in 0..12 {
        node.put(&format!("/kv/atomic/k{number}"), vec![b'v'; 100_000]);
    }
    node.put("/kv/atomic/hits", "9");
    node.assert_command("bucket update atomic --quota 1MiB", 0, "1MiB");
    let put = Request::put("/kv/atomic/probe", "");
    for node in all {
        // The probe is a new key only if it was not written before the quota applied.
        node.wait_metric("torc_bucket_used_bytes", &[("bucket", "atomic")], |it| {
            it > 0.0
        });
        let problem = wait_for(node, &put, 507).json();
        assert_eq!(
            (&problem["limit"], &problem["outcome"]),
            (&json!(1 << 20), &json!("not-written"))
        );
        assert!(
            problem["detail"]
                .as_str()
                .expect("text")
                .contains("quota of 1MiB")
        );
    }
    node.wait_command("bucket list", "1MiB (114.");
    node.wait_command("status", "Bucket atomic has reached its quota");
    let bucket = [("bucket", "atomic")];
    node.wait_metric("torc_bucket_used_bytes", &bucket, |it| {
        (1.2e6..1.21e6).contains(&it)
    });
    node.wait_metric("torc_bucket_quota_bytes", &bucket, |it| {
        it as u64 == 1 << 20
    });

    let post = |route: &str, media: &str, body: &str| {
        let request =
            Request::new("POST", &format!("/kv/atomic/{route}")).header("content-type", media);
        node.ask(&request.body(body)).expect("a response")
    };
    let line = r#"{"op":"put","key":"new","value":"v"}"#;
    assert_eq!(
        post("_batch", "application/x-ndjson", line).json()["status"],
        507
    );
    assert_eq!(
        post(
            "_txn",
            "application/json",
            &format!(r#"{{"ops":[{line}]}}"#)
        )
        .status,
        507
    );
    node.put("/kv/default/other", "v");
    nodes.client().expect(
        "SET new v => -OOM bucket `atomic` has reached its quota...
        INCR new => -OOM...
        MSET new 1 newer 2 => -OOM...
        APPEND k0 v => -OOM...
        INCR hits => :10
        SET hits 11 => +OK
        MSET hits 1 => +OK
        INCRBYFLOAT hits 99.5 => 100.5
        SET hits 123456789012345678901234567890123 => -OOM...
        SET new v XX => $-1
        STRLEN k0 => :100000
        EXPIRE k0 1000 => :1
        PERSIST k0 => :1
        RENAME k0 moved => +OK
        EXISTS new newer => :0
        DEL k1 k2 k3 => :3",
    );
    for node in all {
        wait_for(node, &put, 204);
    }
    node.assert_command("bucket update atomic --quota 1KiB", 0, "");
    node.wait_metric("torc_bucket_quota_bytes", &bucket, |it| {
        it as u64 == 1 << 10
    });
    let put = Request::put("/kv/atomic/second-probe", "");
    wait_for(node, &put, 507);
    node.assert_command("bucket update atomic --quota off", 0, "");
    wait_for(node, &put, 204);
}
