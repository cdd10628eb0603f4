//! `keep_ttl`, `expire`, and watches of keys that expire or are renewed.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};
use torc_client::{
    AtomicOptions, BatchLine, BatchOp, Client, ClientConfig, Condition, ScanOptions,
};
use torc_e2e::cluster::{Cluster, Node, Options, READY_MAX};
use torc_e2e::http::{self, Request, Response};
use torc_e2e::process::{spawn, torc};

use super::cas::etag;

const MODES: [&str; 3] = ["lww", "siblings", "linearizable"];
const HOUR: Duration = Duration::from_secs(3_600);

/// Starts a cluster with the `linearizable` bucket `b`.
fn start(nodes: usize) -> Cluster {
    let config = Some("partition_bits = 2\n".to_owned());
    let options = Options {
        config,
        ..Options::default()
    };
    let cluster = Cluster::start(nodes, options);
    cluster.create_linearizable_bucket("b");
    cluster
}

/// Works like `cas::expect`, with a timeout that allows for a long watch or a large batch.
#[track_caller]
pub(super) fn expect(node: &Node, request: &Request, status: u16) -> Response {
    let response = http::send(node.http, request, 2 * READY_MAX).expect("a response");
    assert_eq!(response.status, status, "{:.400}", response.text());
    response
}

fn post(target: &str) -> Request {
    Request::new("POST", target).body("")
}

fn now_ms() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.expect("after 1970").as_millis() as u64
}

/// Returns the value of a key in `b`, and its TTL rounded to hours.
fn state(node: &Node, key: &str) -> (String, Option<u64>) {
    let read = expect(node, &Request::get(&format!("/kv/b/{key}")), 200);
    let hours = read.header("x-torc-expires").map(|at| {
        let remaining_ms = at.parse::<u64>().expect("a number") - now_ms();
        (remaining_ms + 1_800_000) / 3_600_000
    });
    (read.text(), hours)
}

fn batch(node: &Node, bucket: &str, lines: &[Value]) -> Vec<u64> {
    let lines: Vec<_> = lines.iter().map(Value::to_string).collect();
    let request = post(&format!("/kv/{bucket}/_batch"))
        .header("content-type", "application/x-ndjson")
        .body(lines.join("\n"));
    let status = |line: &str| line.parse::<Value>().ok()?["status"].as_u64();
    let response = expect(node, &request, 200).text();
    response.lines().filter_map(status).collect()
}

fn cli(cluster: &Cluster, arguments: &str) -> Command {
    let mut command = torc(cluster.folder());
    let node = cluster.nodes[0].http.to_string();
    command
        .args(arguments.split(' '))
        .args(["-b", "b", "--deadline", "10s", "--node", &node])
        .current_dir(cluster.folder());
    command
}

#[test]
fn keep_ttl_and_expire_work_through_any_node() {
    let cluster = start(3);
    let [a, b, c] = &cluster.nodes[..] else {
        panic!("three nodes")
    };
    // The key has the same name as the batch route.
    let key = "/kv/b/_batch";
    let absent = expect(a, &post(&format!("{key}?expire=1h")), 404).json();
    assert_eq!(absent["type"], "urn:torc:problem:no-such-key");
    expect(a, &post(&format!("{key}?ttl=1h&keep_ttl=true&incr=1")), 200);
    expect(b, &post(&format!("{key}?incr=1&ttl=9h&keep_ttl=true")), 200);
    assert_eq!(state(c, "_batch"), ("2".into(), Some(1)));
    let put = c.put(&format!("{key}?keep_ttl=true"), "7");
    assert_eq!(state(a, "_batch"), ("7".into(), Some(1)));

    let list = format!("\"a,b\",, {}{},", "\"x\", ".repeat(100), etag(&put));
    expect(a, &Request::get(key).header("if-match", &list), 200);
    let renew = post(&format!("{key}?expire=2h")).header("if-match", &list);
    let keyed = renew.clone().header("idempotency-key", "renew");
    let renewed = expect(a, &keyed, 204);
    assert_eq!(etag(&expect(b, &keyed, 204)), etag(&renewed));
    assert_eq!(etag(&expect(c, &renew, 412)), etag(&renewed));
    assert_eq!(state(b, "_batch"), ("7".into(), Some(2)));
    expect(b, &post(&format!("{key}?expire=never")), 204);
    assert_eq!(state(c, "_batch"), ("7".into(), None));

    let lines = [
        json!({"op": "expire", "key": "k", "ttl": "1h"}),
        json!({"op": "put", "key": "k", "value": "1", "ttl": "1h", "keep_ttl": true}),
        json!({"op": "expire", "key": "k", "ttl": "never", "if_match": "\"x\""}),
        json!({"op": "expire", "key": "k", "ttl": 10_800}),
        json!({"op": "incr", "key": "k", "ttl": "9h", "keep_ttl": true}),
    ];
    assert_eq!(batch(a, "default", &lines), [400; 5]);
    assert_eq!(batch(a, "b", &lines), [404, 204, 412, 204, 200]);
    assert_eq!(state(b, "k"), ("2".into(), Some(3)));
}

#[test]
fn misused_expiry_options_change_nothing() {
    let cluster = start(1);
    let node = &cluster.nodes[0];
    cluster.create_bucket_in_mode("siblings", "siblings");
    node.put("/kv/b/k?ttl=1h", "1");
    for bucket in ["default", "siblings", "b"] {
        for mut request in [
            Request::put(&format!("/kv/{bucket}/k?keep_ttl=true"), "2"),
            post(&format!("/kv/{bucket}/k?incr=1&keep_ttl=true")),
            post(&format!("/kv/{bucket}/k?expire=9h")),
        ] {
            if bucket == "b" {
                request = request.header("prefer", "respond-async");
            }
            let refusal = expect(node, &request, 400).text();
            assert!(refusal.contains("`linearizable`"), "{refusal}");
        }
    }
    for query in [
        "expire",
        "expire=0",
        "expire=9h&ttl=9h",
        "expire=9h&keep_ttl=true",
        "expire=9h&incr=1",
        "incr=1&expire=9h",
        "incr=1&keep_ttl=yes",
        "incr=1&ttl=never",
    ] {
        expect(node, &post(&format!("/kv/b/k?{query}")), 400);
    }
    expect(node, &Request::delete("/kv/b/k?keep_ttl=true"), 400);
    let lines = [
        json!({"op": "expire", "key": "k"}),
        json!({"op": "expire", "key": "k", "ttl": "9h", "value": "2"}),
        json!({"op": "expire", "key": "k", "ttl": "9h", "keep_ttl": true}),
        json!({"op": "put", "key": "k", "value": "2", "expires_ms": 0, "keep_ttl": true}),
        json!({"op": "delete", "key": "k", "keep_ttl": true}),
        json!({"op": "get", "key": "k", "keep_ttl": true}),
    ];
    assert_eq!(batch(node, "b", &lines), [400; 6]);
    assert_eq!(state(node, "k"), ("1".into(), Some(1)));
    assert_eq!(node.get("/kv/default/k"), None);
}

#[tokio::test]
async fn the_client_and_the_cli_keep_and_change_expiries() {
    let cluster = start(1);
    let node = &cluster.nodes[0];
    let mut config = ClientConfig::new([node.http.to_string()]);
    config.deadline = Duration::from_secs(10);
    let (client, plain) = (Client::new(config).unwrap(), AtomicOptions::default());
    let error = client.expire("b", b"k", None, &plain).await.unwrap_err();
    assert!(error.is_key_absent(), "{error}");
    let put = BatchOp::Put {
        key: "k".into(),
        value: "1".into(),
    };
    let lines = [
        BatchLine::from(put).condition(&Condition::Absent),
        BatchLine::expire("k", Some(HOUR)).idempotency_key("once"),
        BatchLine::incr("k", 2).ttl(9 * HOUR).keep_ttl(),
    ];
    let replies = client.batch_with("b", &lines).await.unwrap();
    assert_eq!(replies[2].value(), Some("3".into()));

    let mut scan = ScanOptions::prefix("k");
    scan.content_etag = true;
    let known = client.scan("b", &scan).await.unwrap().etag.unwrap();
    client.put_keep_ttl("b", b"k", "4", &plain).await.unwrap();
    let watched = client.watch_scan("b", &scan, &known, Duration::from_millis(50));
    assert!(watched.await.unwrap().is_none());
    assert_eq!(state(node, "k"), ("4".into(), Some(1)));

    let line = r#"{"op":"expire","key":"absent","ttl":"1h"}"#;
    std::fs::write(cluster.folder().join("absent.jsonl"), line).unwrap();
    for (arguments, code, value, hours) in [
        ("incr k --ttl 9h --keep-ttl", 0, "5", Some(1)),
        ("put k 6 --ttl 9h --keep-ttl", 0, "6", Some(1)),
        ("expire k 2h", 0, "6", Some(2)),
        ("expire k never --if-match stale", 1, "6", Some(2)),
        ("expire k soon", 2, "6", Some(2)),
        ("expire absent 1h", 1, "6", Some(2)),
        ("batch absent.jsonl", 1, "6", Some(2)),
        ("expire k never", 0, "6", None),
    ] {
        let output = cli(&cluster, arguments).output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{arguments}: {output:?}");
        assert_eq!(state(node, "k"), (value.into(), hours), "{arguments}");
    }
}

fn watch(node: &Node, target: &str, known: &Response, wait: &str, status: u16) -> Response {
    let request = Request::get(&format!("{target}&wait={wait}"));
    expect(node, &request.header("if-none-match", etag(known)), status)
}

/// Watches `target` until `key` expires. The watch outlasts the request's timeout, so only the expiry can end it.
/// Transcripts check the exact time.
fn watch_expiry(node: &Node, key: &str, target: &str, before: u16, after: u16) {
    node.put(&format!("{key}?ttl=4s"), "v");
    let live = expect(node, &Request::get(target), before);
    let gone = watch(node, target, &live, "300s", after);
    assert_ne!(etag(&gone), etag(&live), "{target}");
    watch(node, target, &gone, "200ms", 304);
}

#[test]
fn watches_report_expiry_in_every_mode() {
    let cluster = start(1);
    let node = &cluster.nodes[0];
    for mode in MODES {
        cluster.create_bucket_in_mode(mode, mode);
    }
    std::thread::scope(|scope| {
        for mode in MODES {
            for (key, target, after) in [
                ("key", "/key?r=all", 404),
                ("page/k", "?prefix=page/", 200),
                ("dir/sub/k", "?prefix=dir/&delimiter=/", 200),
            ] {
                let (key, target) = (format!("/kv/{mode}/{key}"), format!("/kv/{mode}{target}"));
                scope.spawn(move || watch_expiry(node, &key, &target, 200, after));
            }
        }
        for (key, target, before) in [
            ("/kv/siblings/one", "/kv/siblings/one?r=all", 300),
            ("/kv/siblings/two", "/kv/siblings?prefix=two", 200),
        ] {
            node.put(key, "stays");
            scope.spawn(move || watch_expiry(node, key, target, before, 200));
        }
    });
}

#[test]
fn a_content_etag_ignores_ttl_renewals() {
    let cluster = start(1);
    let node = &cluster.nodes[0];
    for mode in MODES {
        cluster.create_bucket_in_mode(mode, mode);
        let key = format!("/kv/{mode}/svc/a?ttl=1h");
        node.put(&key, "up");
        let replace = |value: &str| {
            let read = expect(node, &Request::get(&format!("/kv/{mode}/svc/a")), 200);
            let context = read.header("x-torc-context").expect("a context");
            let put = Request::put(&key, value).header("x-torc-context", context);
            expect(node, &put, 204);
        };
        let targets = ["etag=version", "etag=content", "etag=content&values=true"]
            .map(|query| format!("/kv/{mode}?prefix=svc/&{query}"));
        let [versions, keys, values] = &targets;
        let known = [versions, keys, values].map(|it| expect(node, &Request::get(it), 200));
        replace("up");
        watch(node, versions, &known[0], "10s", 200);
        watch(node, values, &known[2], "50ms", 304);
        std::thread::scope(|scope| {
            let watcher = scope.spawn(|| watch(node, values, &known[2], "10s", 200));
            for value in ["up", "up", "down"] {
                replace(value);
            }
            let page = watcher.join().expect("a response").json();
            assert_eq!(page["keys"][0]["value"], "down", "{mode}");
        });
        watch(node, keys, &known[1], "50ms", 304);
        node.put(&format!("/kv/{mode}/svc/b"), "up");
        watch(node, keys, &known[1], "10s", 200);
    }
    expect(node, &Request::get("/kv/b?etag=contents"), 400);

    for arguments in ["watch k --etag content", "watch k --prefix --etag content"] {
        node.put("/kv/b/k", "up");
        let mut command = cli(&cluster, arguments);
        command.stdout(Stdio::piped());
        let mut watcher = spawn(command);
        let mut lines = BufReader::new(watcher.stdout.take().expect("a pipe")).lines();
        let mut next = || lines.next().expect("a line").expect("text");
        let first = next();
        for _ in 0..10 {
            expect(node, &post("/kv/b/k?expire=1h"), 204);
        }
        node.put("/kv/b/k", "down");
        assert_eq!([first, next()], ["put\tk\tup", "put\tk\tdown"]);
        watcher
            .kill()
            .and_then(|()| watcher.wait())
            .expect("the watcher exits");
    }
}
