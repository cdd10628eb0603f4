//! `if_value`, `min` and `max` through HTTP, the CLI and the Rust client.

use serde_json::json;
use torc_client::{
    AtomicOptions, BatchLine, Client, ClientConfig, TransactOptions, ValueCondition,
};
use torc_e2e::http::Request;

use super::cas::{cli, expect, start};

#[test]
fn failed_condition_is_412_and_writes_nothing() {
    let cluster = start(1);
    let node = &cluster.nodes[0];
    node.put("/kv/b/n", "30");
    for (method, target, status) in [
        ("POST", "b/n?incr=-31&min=0", 412),
        ("POST", "b/n?incr=1&max=30", 412),
        ("POST", "b/n?incr=1&if_value=3", 412),
        ("POST", "b/n?expire=1ms&if_value=%FF", 412),
        ("PUT", "b/n?if_value=", 412),
        ("PUT", "b/absent?if_value=", 412),
        ("DELETE", "b/n?if_value=300", 412),
        ("POST", "b/n?incr=1&min=2&max=1", 400),
        ("POST", "b/n?incr=1&min=", 400),
        ("PUT", "b/n?min=0", 400),
        ("PUT", "default/n?if_value=30", 400),
        ("DELETE", "default/n?if_value=30", 400),
        ("DELETE", "b?prefix=n&if_value=30", 400),
    ] {
        expect(
            node,
            &Request::new(method, &format!("/kv/{target}")).body(""),
            status,
        );
    }
    for (bucket, line, status) in [
        (
            "b",
            json!({"op": "incr", "key": "n", "by": -31, "min": 0}),
            412,
        ),
        (
            "b",
            json!({"op": "delete", "key": "n", "if_value": "3"}),
            412,
        ),
        ("b", json!({"op": "incr", "key": "n", "min": null}), 400),
        (
            "b",
            json!({"op": "delete", "key": "n", "if_value": null}),
            400,
        ),
        ("b", json!({"op": "delete", "key": "n", "max": 1}), 400),
        ("b", json!({"op": "get", "key": "n", "if_value": "30"}), 400),
        (
            "default",
            json!({"op": "delete", "key": "n", "if_value": "30"}),
            400,
        ),
    ] {
        let batch = Request::new("POST", &format!("/kv/{bucket}/_batch"))
            .header("content-type", "application/x-ndjson");
        assert_eq!(
            expect(node, &batch.body(line.to_string()), 200).json()["status"],
            status,
            "{line}"
        );
    }
    for (arguments, code) in [
        ("incr n -31 --min 0", 1),
        ("put n x --if-value 3", 1),
        ("delete n --if-value 3", 1),
        ("expire n 1ms --if-value 3", 1),
        ("incr n -31 --min -1 --max -1 --if-value 30", 0),
        ("put n done --if-value -1", 0),
    ] {
        let output = cli(&cluster, arguments).output().expect("run torc");
        assert_eq!(output.status.code(), Some(code), "{arguments}");
    }
    assert_eq!(node.get("/kv/b/n").as_deref(), Some(&b"done"[..]));
}

#[tokio::test]
async fn crowd_of_debits_never_overdraws() {
    let cluster = start(3);
    let nodes = cluster.nodes.iter().map(|node| node.http.to_string());
    let mut config = ClientConfig::new(nodes);
    config.deadline = std::time::Duration::from_secs(5);
    let client = Client::new(config).expect("a client");
    cluster.nodes[0].put("/kv/b/account", "100");
    let debits = (0..60).map(|number| {
        let client = client.clone();
        tokio::spawn(async move {
            let result = if number % 2 == 0 {
                let if_covered = client.only_if(ValueCondition::new().min(0));
                if_covered
                    .incr("b", b"account", -3, &AtomicOptions::default())
                    .await
                    .map(drop)
            } else {
                let lines = [
                    BatchLine::incr("fees", 1),
                    BatchLine::incr("account", -3).min(0),
                ];
                client
                    .transact("b", &lines, &TransactOptions::default())
                    .await
                    .map(drop)
            };
            result
                .inspect_err(|error| assert!(error.is_condition_failed(), "{error}"))
                .is_ok()
        })
    });
    let mut successes = 0;
    for debit in debits.collect::<Vec<_>>() {
        successes += usize::from(debit.await.expect("a task"));
    }
    assert_eq!(successes, 33);
    let lines = [
        BatchLine::check_value("account", "1"),
        BatchLine::put("binary", [255]),
    ];
    client
        .transact("b", &lines, &TransactOptions::default())
        .await
        .expect("a commit");
    let if_binary = client.only_if(ValueCondition::new().equals([255]));
    if_binary
        .delete("b", b"binary", &AtomicOptions::default())
        .await
        .expect("a delete");
}
