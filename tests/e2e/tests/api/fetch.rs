//! `POST /kv/{bucket}/_fetch`.

use serde_json::{Value, json};
use torc_e2e::cluster::{Cluster, Node, Options};
use torc_e2e::http::Request;

use super::expiry::expect;

fn start() -> Cluster {
    let options = Options {
        config: Some("partition_bits = 2\ndeadline = \"30s\"\n".to_owned()),
        ..Options::default()
    };
    Cluster::start(1, options)
}

fn list(node: &Node) -> Vec<Value> {
    let page = expect(node, &Request::get("/kv/default?order=token"), 200).json();
    page["keys"].as_array().expect("keys").clone()
}

fn fetch(node: &Node, lines: &[Value], status: u16) -> Vec<u8> {
    let lines: Vec<String> = lines.iter().map(Value::to_string).collect();
    let request = Request::new("POST", "/kv/default/_fetch").body(lines.join("\n"));
    expect(node, &request, status).body
}

#[test]
fn only_the_listed_version_is_returned() {
    let cluster = start();
    let node = &cluster.nodes[0];
    let put = Request::put("/kv/default/%FF?ttl=1h", "tea").header("content-type", "a/b");
    expect(node, &put, 204);
    let listed = list(node);
    let expiry = listed[0]["expires_ms"].as_u64().expect("an expiry");
    let mut item = vec![1];
    item.extend(expiry.to_be_bytes());
    item.extend(b"\0\0\0\x03a/b\0\0\0\x03tea");
    assert_eq!(fetch(node, &listed, 200), item);

    let other_key = json!({ "key": "other", "etag": listed[0]["etag"] });
    let other_tag = json!({ "key": "/w==", "encoding": "base64", "etag": "foreign" });
    assert_eq!(fetch(node, &[other_key, other_tag], 200), [0, 0]);
    expect(node, &put, 204);
    assert_eq!(fetch(node, &listed, 200), [0]);

    let deleted = expect(node, &Request::delete("/kv/default/%FF"), 204);
    let tombstone = json!({ "key": "/w==", "encoding": "base64", "etag": deleted.header("etag").unwrap_or_default() });
    assert_eq!(fetch(node, &[tombstone], 200), [0]);
}

#[test]
fn request_and_response_are_bounded() {
    const VALUE_BYTES: usize = 500 << 10;
    let cluster = start();
    let node = &cluster.nodes[0];
    expect(
        node,
        &Request::put("/kv/default/k", vec![7; VALUE_BYTES]),
        204,
    );
    let line = list(node).remove(0);
    let response = fetch(node, &vec![line.clone(); 1_000], 200);
    assert_eq!(response.len(), 2 * (16 + VALUE_BYTES) + 1_000);
    fetch(node, &vec![line; 1_001], 413);
    for line in [
        json!({ "key": "k" }),
        json!({ "key": "", "etag": "" }),
        json!({ "key": "?", "encoding": "base64", "etag": "" }),
        json!({ "key": "k", "etag": "0".repeat(8 << 10) }),
    ] {
        fetch(node, &[line], 400);
    }
}
