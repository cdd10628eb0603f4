//! The memory use of one batch, measured by the node's peak resident size.

use torc_e2e::cluster::{Cluster, Node, Options};
use torc_e2e::http::Request;

use super::expiry::expect;

const MIB: u64 = 1 << 20;

fn start() -> Cluster {
    let config = "partition_bits = 2\ndeadline = \"30s\"\n[limits]\nbodies = \"256MiB\"\n";
    Cluster::start(
        1,
        Options {
            config: Some(config.to_owned()),
            ..Options::default()
        },
    )
}

/// Sends a batch. Returns the response and the node's peak memory growth in MiB.
fn measure(node: &Node, body: String, status: u16) -> (String, u64) {
    // Resets the peak to the current size; see proc(5).
    std::fs::write(format!("/proc/{}/clear_refs", node.pid()), "5").expect("our own process");
    let before = node.usage().resident;
    let request = Request::new("POST", "/kv/default/_batch")
        .header("content-type", "application/x-ndjson")
        .body(body);
    let response = expect(node, &request, status).text();
    (response, node.usage().peak.saturating_sub(before) / MIB)
}

#[test]
fn parsing_a_batch_takes_memory_near_its_size() {
    let cluster = start();
    let fill = |piece: &str| piece.repeat((8 << 20) / piece.len());
    let get = |field: &str, json: String| format!(r#"{{"op":"get","key":"k","{field}":{json}}}"#);
    let list = || format!("[{}0]", fill(r#"{"":0},"#));
    let escapes = |len| format!("\"{}\"", "\x7f".repeat(len));
    for (name, body, status) in [
        ("a list as ttl", get("ttl", list()), 200),
        ("a list as quorum", get("r", list()), 200),
        ("a string as number", get("by", escapes(8 << 20)), 200),
        ("a string as line", escapes(8 << 20), 200),
        ("a long field name", get(&fill("x"), "0".into()), 200),
        ("deep nesting", get("ttl", fill("[")), 200),
        ("many errors", fill(&(escapes(60_000) + "\n")), 200),
        ("many lines", fill("x\n"), 413),
    ] {
        let (response, growth) = measure(&cluster.nodes[0], body, status);
        eprintln!("{name}: {growth} MiB");
        assert!(growth <= 40, "{name}: {growth} MiB for a body of 8");
        assert!(response.len() < 256 << 10, "{name}: {}", response.len());
        assert!(status == 413 || response.contains(r#""status":400"#));
    }
}

#[test]
fn a_batch_renders_one_large_value_at_a_time() {
    const KEYS: usize = 40;
    let cluster = start();
    let node = &cluster.nodes[0];
    // JSON encodes each zero byte in six bytes.
    let value = vec![0; 256 << 10];
    let gets = (0..KEYS).map(|key| {
        node.put(&format!("/kv/default/{key}"), value.clone());
        format!(r#"{{"op":"get","key":"{key}"}}"#)
    });
    let (response, growth) = measure(node, gets.collect::<Vec<_>>().join("\n"), 200);
    eprintln!("{growth} MiB");
    let is_complete = |line: &&str| line.len() > 6 * value.len();
    assert_eq!(response.lines().filter(is_complete).count(), KEYS);
    assert!(growth <= 32, "{growth} MiB for a response of 60");
}
