//! `POST /kv/{bucket}/_get`, and the Rust client's combined reads.

use std::time::Duration;

use futures_util::future::join_all;
use serde_json::{Value, json};
use torc_client::{Client, ClientConfig, ReadOptions};
use torc_e2e::cluster::{Cluster, Node, Options, READY_MAX};
use torc_e2e::http::Request;

use super::expiry::expect;

fn start(settings: &str) -> Cluster {
    let options = Options {
        config: Some(format!(
            "partition_bits = 2\ndeadline = \"30s\"\n{settings}"
        )),
        ..Options::default()
    };
    Cluster::start(1, options)
}

fn get_many(node: &Node, target: &str, keys: &str, status: u16) -> Vec<u8> {
    expect(node, &Request::new("POST", target).body(keys), status).body
}

fn items_and_values(node: &Node, keys: &str) -> (Value, Vec<u8>) {
    let body = get_many(node, "/kv/default/_get", keys, 200);
    let (head, values) =
        body.split_at(body.iter().position(|&byte| byte == b'\n').expect("a line"));
    (
        serde_json::from_slice(head).expect("JSON"),
        values[1..].to_vec(),
    )
}

#[test]
fn small_values_and_absent_keys_are_answered() {
    let cluster = start("");
    let node = &cluster.nodes[0];
    let put = Request::put("/kv/default/a%0A%FF", "tea\n").header("content-type", "a/b");
    expect(node, &put, 204);
    expect(
        node,
        &Request::put("/kv/default/large", vec![7; 20_000]),
        204,
    );
    let single = expect(node, &Request::get("/kv/default/a%0A%FF"), 200);
    let item = json!({
        "length": 4,
        "content_type": "a/b",
        "etag": single.header("etag"),
        "context": single.header("x-torc-context"),
        "last_modified": single.header("last-modified"),
    });
    let (items, values) = items_and_values(node, "a%0A%FF\nabsent\r\nlarge\n\na%0a%ff");
    assert_eq!(items, json!([item, {}, null, null, item]));
    assert_eq!(values, b"tea\ntea\n");
    assert_eq!(items_and_values(node, ""), (json!([]), Vec::new()));

    get_many(node, "/kv/default/_get", "%", 400);
    get_many(node, "/kv/default/_get?r=9", "k", 400);
    get_many(node, "/kv/default/_get", &"k\n".repeat(65), 413);
    get_many(node, "/kv/missing/_get", "k", 404);
}

#[test]
fn rate_limit_leaves_every_key_to_a_single_read() {
    let cluster = start("[limits]\nrate = 1000\n");
    let (items, _) = items_and_values(&cluster.nodes[0], "a\nb\n");
    assert_eq!(items, json!([null, null]));
}

#[test]
fn combined_reads_equal_single_ones() {
    let cluster = start("");
    cluster.create_linearizable_bucket("atomic");
    let node = &cluster.nodes[0];
    let mut config = ClientConfig::new([node.http.to_string()]);
    (config.deadline, config.hedge_after) = (Duration::from_secs(60), None);
    let client = Client::new(config).expect("a client");
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime");
    for bucket in ["default", "atomic"] {
        let target = |key| format!("/kv/{bucket}/{key}");
        for request in [
            Request::put(&target("plain"), "v"),
            Request::put(&target("empty"), ""),
            Request::put(&target("%2E%2E?ttl=1h"), "v").header("content-type", "a/b; c=\"d\""),
            Request::put(&target("odd"), "v").header("content-type", "a/\u{e9}"),
            Request::put(&target("large"), vec![7; 20_000]),
            Request::delete(&target("deleted")),
        ] {
            expect(node, &request, 204);
        }
        let keys = [
            "", "absent", "absent", "plain", "empty", "..", "odd", "large", "deleted", "absent",
        ];
        let read_all = |client: Client| {
            let options = ReadOptions::default();
            let reads = keys.map(|key| client.get(bucket, key.as_bytes(), &options));
            let reads = runtime.block_on(join_all(reads)).into_iter();
            reads
                .map(|read| read.map_err(|error| error.to_string()))
                .collect::<Vec<_>>()
        };
        assert_eq!(
            read_all(client.clone()),
            read_all(client.with_single_reads())
        );
    }
    let metrics = torc_e2e::http::send(node.admin, &Request::get("/metrics"), READY_MAX)
        .expect("metrics")
        .text();
    let is_combined = |line: &&str| line.contains("/_get\"") && line.contains("\"200\"");
    assert!(
        metrics
            .lines()
            .filter(is_combined)
            .any(|line| line.ends_with(" 2")),
        "{metrics}"
    );
}
