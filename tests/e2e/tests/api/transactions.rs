//! Transactions through HTTP, the CLI and the Rust client.

use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use serde_json::{Value, json};
use torc_client::{BatchLine, Client, ClientConfig, Condition, Error, Outcome};
use torc_e2e::cluster::{Cluster, Node};
use torc_e2e::http::Request;

use super::cas::{cli, etag, expect, start};

fn transaction(ops: &Value) -> Request {
    Request::new("POST", "/kv/b/_txn")
        .header("content-type", "application/json")
        .body(json!({ "ops": ops }).to_string())
}

fn text(node: &Node, key: &str) -> Option<String> {
    let value = node.get(&format!("/kv/b/{key}"))?;
    Some(String::from_utf8(value).expect("text"))
}

fn client(cluster: &Cluster) -> Client {
    let mut config = ClientConfig::new([cluster.nodes[0].http.to_string()]);
    config.deadline = Duration::from_secs(5);
    Client::new(config).expect("a client")
}

#[test]
fn all_operations_take_effect_or_none() {
    let cluster = start(3);
    let [a, b, c] = &cluster.nodes[..] else {
        panic!("three nodes")
    };
    let old = a.put("/kv/b/old", "word");
    let ops = json!([
        {"op": "put", "key": "new", "value": "1", "if_none_match": "*", "ttl": "1h"},
        {"op": "incr", "key": "new", "by": 4},
        {"op": "get", "key": "new"},
        {"op": "get", "key": "old", "if_match": etag(&old)},
        {"op": "delete", "key": "old"},
        {"op": "get", "key": "old"},
        {"op": "check", "key": "absent", "if_none_match": "*"},
        {"op": "put", "key": "word", "value": "word"},
    ]);
    let once = transaction(&ops).header("idempotency-key", "once");
    let results = expect(a, &once, 200).json()["results"].take();
    let column = |name: &str| json!((0..8).map(|at| &results[at][name]).collect::<Vec<_>>());
    assert_eq!(
        column("status"),
        json!([204, 200, 200, 200, 204, 404, 204, 204])
    );
    assert_eq!(
        column("value"),
        json!([null, "5", "5", "word", null, null, null, null])
    );
    assert!(results[2]["expires_ms"].is_u64(), "{results}");
    let read = expect(b, &Request::get("/kv/b/new"), 200);
    assert_eq!(etag(&read).trim_matches('"'), results[1]["etag"]);
    assert_eq!(text(c, "old"), None);
    assert_eq!(
        expect(b, &once, 200).json(),
        json!({"replayed": true, "results": results})
    );
    let other = transaction(&json!([{"op": "delete", "key": "new"}]));
    expect(c, &other.header("idempotency-key", "once"), 422);

    let write = json!({"op": "incr", "key": "new"});
    for (failing, status) in [
        (json!({"op": "check", "key": "old", "if_match": "*"}), 412),
        (json!({"op": "incr", "key": "word"}), 409),
        (json!({"op": "expire", "key": "old", "ttl": "1h"}), 404),
    ] {
        for (index, ops) in [json!([failing, write]), json!([write, failing])]
            .iter()
            .enumerate()
        {
            let problem = expect(c, &transaction(ops), status).json();
            assert_eq!(problem["index"], index, "{problem}");
            assert_eq!(problem["key"], failing["key"], "{problem}");
        }
    }
    assert_eq!(text(a, "new").as_deref(), Some("5"));

    let counted = expect(a, &Request::new("POST", "/kv/b/_txn?incr=2").body(""), 200);
    assert_eq!(
        (counted.text(), text(b, "_txn")),
        ("2".into(), Some("2".into()))
    );

    let committed = [("result", "committed")];
    a.wait_metric("torc_transactions_total", &committed, |count| count >= 1.0);
    let condition = [("cause", "condition")];
    c.wait_metric("torc_transaction_aborts_total", &condition, |count| {
        count >= 6.0
    });
}

#[test]
fn retry_of_a_commit_is_never_not_written() {
    let mut cluster = start(5);
    let pay = |number: usize, name: &str| {
        let ops = json!([
            {"op": "incr", "key": format!("from/{number}"), "by": -5},
            {"op": "incr", "key": format!("to/{number}"), "by": 5},
        ]);
        transaction(&ops).header("idempotency-key", name)
    };
    let commit =
        |number| expect(&cluster.nodes[0], &pay(number, "paid"), 200).json()["results"].take();
    let firsts: Vec<_> = (0..64).map(commit).collect();
    cluster.nodes[3].kill();
    cluster.nodes[4].kill();
    let node = &cluster.nodes[0];
    let has_majority = |key: String| {
        torc_e2e::wait::until("the deaths are noticed", Duration::from_secs(60), || {
            let read = node
                .ask(&Request::get(&format!("/kv/b/{key}")))
                .expect("a response");
            match read.status {
                200 => Ok(true),
                _ if read.json()["type"] == "urn:torc:problem:unavailable" => Ok(false),
                _ => Err(read.text()),
            }
        })
    };
    for (number, first) in firsts.iter().enumerate() {
        let outcome = |request: &Request| expect(node, request, 503).json()["outcome"].take();
        if has_majority(format!("from/{number}")) {
            let replay = expect(node, &pay(number, "paid"), 200).json();
            assert_eq!(replay, json!({"replayed": true, "results": first}));
            if !has_majority(format!("to/{number}")) {
                assert_eq!(outcome(&pay(number, "new")), "not-written");
            }
        } else {
            assert_eq!(outcome(&pay(number, "paid")), "unknown");
        }
    }
}

#[test]
fn replay_marks_the_values_that_it_lacks() {
    let cluster = start(1);
    let node = &cluster.nodes[0];
    node.put("/kv/b/large", "v".repeat(20_000));
    let ops = json!([{"op": "incr", "key": "n", "by": 7}, {"op": "get", "key": "large"}]);
    let once = transaction(&ops).header("idempotency-key", "once");
    let first = expect(node, &once, 200).json()["results"].take();
    let replay = expect(node, &once, 200).json();
    assert_eq!(replay.get("results"), None);
    let [sum, read] = [0, 1].map(|at| &replay["partial_results"][at]);
    assert_eq!(*sum, first[0]);
    assert_eq!(
        json!([read["status"], read["etag"]]),
        json!([410, first[1]["etag"]])
    );

    std::fs::write(cluster.folder().join("ops.json"), ops.to_string()).expect("a file");
    let output = cli(&cluster, "txn --idempotency-key once ops.json")
        .output()
        .expect("run torc");
    let printed = String::from_utf8(output.stdout).expect("text");
    let line: Value = serde_json::from_str(printed.lines().next().expect("a line")).expect("JSON");
    assert_eq!(json!([line["value"], line["replayed"]]), json!(["7", true]));
    assert!(String::from_utf8_lossy(&output.stderr).contains("not all of its results"));
}

#[test]
fn one_ttl_gives_one_expiry() {
    let cluster = start(3);
    let node = &cluster.nodes[0];
    node.put("/kv/b/old", "v");
    let ops = json!([
        {"op": "put", "key": "first", "value": "v", "ttl": "1h"},
        {"op": "expire", "key": "old", "ttl": "1h"},
        {"op": "incr", "key": "hits", "ttl": "1h", "keep_ttl": true},
    ]);
    expect(node, &transaction(&ops), 200);
    let gets = ["first", "old", "hits"].map(|key| json!({"op": "get", "key": key}));
    let snapshot = expect(node, &transaction(&json!(gets)), 200).json();
    let [first, old, hits] = [0, 1, 2].map(|at| snapshot["results"][at]["expires_ms"].as_u64());
    assert!(
        first.is_some() && first == old && first == hits,
        "{snapshot}"
    );
}

#[test]
fn batch_refuses_nulls_that_drop_a_safeguard() {
    let cluster = start(1);
    cluster.create_bucket_in_mode("carts", "siblings");
    let node = &cluster.nodes[0];
    for (bucket, op, field) in [
        ("b", "delete", "if_match"),
        ("b", "delete", "if_none_match"),
        ("b", "incr", "by"),
        ("b", "incr", "idempotency_key"),
        ("carts", "delete", "context"),
    ] {
        let key = format!("/kv/{bucket}/k");
        node.put(&key, "1");
        let batch = Request::new("POST", &format!("/kv/{bucket}/_batch"))
            .header("content-type", "application/x-ndjson")
            .body(json!({"op": op, "key": "k", field: null}).to_string());
        assert_eq!(expect(node, &batch, 200).json()["status"], 400, "{field}");
        assert_eq!(node.get(&key).as_deref(), Some(&b"1"[..]));
    }
}

#[test]
fn largest_transaction_commits() {
    let cluster = start(1);
    let node = &cluster.nodes[0];
    let keys = || (0..256).map(|at| format!("{at:0256}"));
    let value = "v".repeat(16 << 10);
    let puts = keys().map(|key| json!({"op": "put", "key": key, "value": value}));
    expect(node, &transaction(&puts.collect()), 200);
    let gets = keys().map(|key| json!({"op": "get", "key": key}));
    let snapshot = expect(node, &transaction(&gets.collect()), 200).json();
    let results = snapshot["results"].as_array().expect("results");
    assert_eq!(
        results.iter().filter(|it| it["value"] == value).count(),
        256
    );
}

#[test]
fn command_runs_the_whole_file_or_nothing() {
    let cluster = start(1);
    let run = |input: &str| {
        std::fs::write(cluster.folder().join("ops.json"), input).expect("a file");
        let output = cli(&cluster, "txn ops.json").output().expect("run torc");
        let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("text");
        (output.status.code(), text)
    };
    let incr = r#"{"op":"incr","key":"n"}"#;
    let (code, printed) = run(&format!("{incr}\n{incr}\n"));
    assert_eq!((code, printed.lines().count()), (Some(0), 2), "{printed}");
    for (flaw, message) in [
        (r#"{"op":"incr","#, "invalid JSON"),
        (r#"{"op":"incr"}"#, "ops[1]: missing field `key`"),
        (r#"{"op":"check","key":"m","if_match":"*"}"#, "412"),
    ] {
        let (code, printed) = run(&format!("{incr}\n{flaw}\n"));
        assert!(code == Some(1) && printed.contains(message), "{printed}");
    }
    assert_eq!(text(&cluster.nodes[0], "n").as_deref(), Some("2"));
}

#[tokio::test]
async fn function_runs_again_after_a_conflict() {
    let cluster = start(1);
    let (node, client, runs) = (&cluster.nodes[0], client(&cluster), &AtomicU32::new(0));
    let copied = client.transaction("b", |txn| async move {
        let source = txn.get("source").await?;
        if runs.fetch_add(1, SeqCst) == 0 {
            node.put("/kv/b/source", "40");
        }
        assert_eq!(txn.get("source").await?, source);
        txn.put("target", source.unwrap_or("0".into()));
        txn.incr("target", 2);
        txn.get("target").await
    });
    assert_eq!(copied.await.unwrap(), Some("42".into()));
    assert_eq!(
        (runs.swap(0, SeqCst), text(node, "target")),
        (2, Some("42".into()))
    );

    // An error caused by an inconsistent set of reads is not returned.
    let compared = client.transaction("b", |txn| async move {
        let source = txn.get("source").await?;
        if runs.fetch_add(1, SeqCst) == 0 {
            node.put("/kv/b/source", "42");
        }
        if source != txn.get("target").await? {
            return Err("they differ".into());
        }
        Ok::<_, Box<dyn std::error::Error>>(())
    });
    compared.await.unwrap();
    assert_eq!(runs.swap(0, SeqCst), 2);

    // A failure of the function's own condition is not a conflict.
    let refused = client.transaction("b", |txn| async move {
        runs.fetch_add(1, SeqCst);
        txn.delete("source");
        txn.write(BatchLine::put("target", "x").condition(&Condition::Absent));
        Ok::<_, Error>(())
    });
    let error = refused.await.unwrap_err();
    assert!(error.is_condition_failed() && error.outcome() == Outcome::NotWritten);
    assert_eq!(
        (runs.load(SeqCst), text(node, "source")),
        (1, Some("42".into()))
    );
}

#[tokio::test]
async fn concurrent_functions_lose_nothing() {
    let cluster = start(1);
    let client = client(&cluster);
    let appends = (0..8_u8).map(|item| {
        let client = client.clone();
        tokio::spawn(async move {
            let append = client.transaction("b", |txn| async move {
                let lists = txn.get_many(["x", "y"]).await?;
                for (key, list) in ["x", "y"].into_iter().zip(lists) {
                    txn.put(key, [&list.unwrap_or_default()[..], &[item]].concat());
                }
                Ok::<_, Error>(())
            });
            append.await.unwrap();
        })
    });
    futures_util::future::try_join_all(appends).await.unwrap();
    let [mut x, y] = ["/kv/b/x", "/kv/b/y"].map(|key| cluster.nodes[0].get(key).unwrap());
    assert_eq!(x, y);
    x.sort_unstable();
    assert_eq!(x, (0..8).collect::<Vec<u8>>());
}
