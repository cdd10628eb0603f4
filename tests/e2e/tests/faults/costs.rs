//! Counts the bytes between zones, the disk reads and the cache misses that requests cause.

use std::fmt::Write as _;
use std::fs;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use torc_e2e::cluster::{Cluster, Node, Options};
use torc_e2e::http::Request;
use torc_e2e::shim;

const QUIET: &str = "partition_bits = 4\n[antientropy]\nage_target = \"30d\"\nscan_rate = \"0B\"\n";

fn random(len: usize) -> Vec<u8> {
    StdRng::seed_from_u64(1).random_iter().take(len).collect()
}

fn document(len: usize) -> String {
    let (mut rng, mut text) = (StdRng::seed_from_u64(1), String::new());
    while text.len() < len {
        let (id, cents) = (rng.random_range(0..100_000), rng.random_range(0..10_000));
        let item = format!(r#""item":{id},"price_cents":{cents},"currency":"EUR""#);
        write!(
            text,
            r#"{{{item},"status":"delivered","warehouse":"north"}},"#
        )
        .expect("a string");
    }
    text
}

fn sum(cluster: &Cluster, name: &str, labels: &[(&str, &str)]) -> f64 {
    cluster
        .nodes
        .iter()
        .map(|node| node.count(name, labels))
        .sum()
}

/// Returns the bytes that the nodes send to each other for each call of `request`.
fn bytes_of(cluster: &Cluster, request: impl Fn()) -> usize {
    const CALLS: usize = 20;
    let total = || sum(cluster, "torc_peer_bytes_total", &[("direction", "out")]);
    let before = total();
    (0..CALLS).for_each(|_| request());
    (total() - before) as usize / CALLS
}

fn in_three_zones(size: usize) -> Cluster {
    let mut cluster = Cluster::empty(Options::with_config(QUIET));
    for zone in ["a", "b", "c"].into_iter().cycle().take(size) {
        cluster
            .add()
            .options
            .arguments
            .push(format!("--zone={zone}"));
    }
    let peers: Vec<_> = cluster.nodes.iter().map(|node| node.peer).collect();
    cluster.form(&peers);
    cluster
}

const MODES: [&str; 3] = ["lww", "siblings", "linearizable"];

#[test]
fn documents_cross_zones_compressed() {
    let (cluster, document) = (in_three_zones(3), document(33_000));
    for mode in MODES {
        cluster.create_bucket_in_mode(mode, mode);
        let keys = std::cell::Cell::new(0);
        let bytes = bytes_of(&cluster, || {
            let target = format!("/kv/{mode}/{}", keys.replace(keys.get() + 1));
            cluster.nodes[0].put(&target, document.clone());
        });
        // Uncompressed, each of the two or three copies would have this size.
        assert!(bytes < document.len(), "{mode}: {bytes} bytes");
        for node in &cluster.nodes {
            let value = node.get(&format!("/kv/{mode}/0"));
            assert!(value.is_some_and(|it| it == document.as_bytes()), "{mode}");
        }
    }
}

#[test]
fn head_unchanged_value_and_range_move_no_value() {
    let (cluster, value) = (in_three_zones(4), random(1_000_000));
    for mode in MODES {
        cluster.create_bucket_in_mode(mode, mode);
        let (target, replicas) = (format!("/kv/{mode}/k"), cluster.replicas_of(mode, "k"));
        let outsider = (0..4)
            .find(|it| !replicas.contains(it))
            .expect("no replica");
        let node = &cluster.nodes[outsider];
        node.put(&target, value.clone());
        cluster.wait_synced();
        let ask = |request: &Request| node.ask(request).expect("a response");
        let whole = ask(&Request::get(&target));
        let etag = whole.header("etag").expect("an ETag");
        let get = |name, value| Request::get(&target).header(name, value);
        let cheap = [
            (Request::new("HEAD", &target), 200, 0..0),
            (get("if-none-match", etag), 304, 0..0),
            (get("if-none-match", "*"), 304, 0..0),
            (get("range", "bytes=5000-5099"), 206, 5_000..5_100),
            (
                get("range", "bytes=-100").header("if-range", etag),
                206,
                999_900..1_000_000,
            ),
        ];
        for (request, status, range) in cheap {
            let bytes = bytes_of(&cluster, || {
                let response = ask(&request);
                assert_eq!(
                    (response.status, &response.body[..]),
                    (status, &value[range.clone()])
                );
                for name in ["etag", "x-torc-context", "x-torc-revision"] {
                    assert_eq!(response.header(name), whole.header(name), "{name}");
                }
            });
            assert!(bytes < value.len() / 5, "{mode} {request:?}: {bytes} bytes");
        }
        let head = ask(&Request::new("HEAD", &target));
        assert_eq!(head.header("content-length"), Some("1000000"));
        let beyond = ask(&get("range", "bytes=1000000-"));
        assert_eq!(beyond.header("content-range"), Some("bytes */1000000"));
        for request in [
            get("if-none-match", "\"a\", \"b\""),
            get("range", "bytes=0-9").header("if-range", "\"other\""),
        ] {
            let response = ask(&request);
            assert!(
                response.status == 200 && response.body == value,
                "{request:?}"
            );
        }
    }
}

/// Runs a batch with one line for each of the first `count` keys.
fn batch(node: &Node, count: usize, fields: &str, status: u16) {
    let numbers: Vec<_> = (0..count).collect();
    for numbers in numbers.chunks(1_000) {
        let lines = numbers
            .iter()
            .map(|it| format!("{{\"key\":\"k{it:05}\",{fields}}}"));
        let request = Request::new("POST", "/kv/default/_batch")
            .header("content-type", "application/x-ndjson")
            .body(lines.collect::<Vec<_>>().join("\n"));
        let text = node.ask(&request).expect("a response").text();
        assert_eq!(
            text.matches(&format!("\"status\":{status}")).count(),
            numbers.len()
        );
    }
}

#[test]
fn deleting_a_bucket_keeps_the_cached_records_of_others() {
    let cluster = Cluster::start(1, Options::with_config(QUIET));
    cluster.create_bucket_in_mode("brief", "lww");
    let node = &cluster.nodes[0];
    node.put("/kv/brief/k", "v");
    batch(node, 1_000, r#""op":"put","value":"v""#, 204);
    batch(node, 1_000, r#""op":"get""#, 200);
    let before = node.log().len();
    node.assert_command("bucket delete brief --yes", 0, "brief");
    node.wait_log(before, "dropping data that this node no longer owns");
    // The next config is stored after the drop.
    cluster.create_bucket_in_mode("next", "lww");
    let misses = || node.count("torc_record_cache_misses_total", &[]);
    let before = misses();
    batch(node, 1_000, r#""op":"get""#, 200);
    assert!(misses() - before < 100.0, "{} misses", misses() - before);
}

#[test]
fn listing_on_a_slow_disk_is_short_and_reads_each_key_once_on_each_replica() {
    let config = format!("{QUIET}[storage]\nblock_cache = \"2MiB\"\nrecord_cache = \"0B\"\n");
    let mut cluster = Cluster::empty(Options::with_config(&config));
    let peers: Vec<_> = (0..3).map(|_| cluster.add().peer).collect();
    let switch = cluster.folder().join("slow-reads");
    for node in &mut cluster.nodes {
        let environment = shim::delayed_reads(&switch, Duration::from_millis(10));
        node.options.environment.extend(environment);
    }
    cluster.form(&peers);
    let put = format!(r#""op":"put","value":"{}""#, "v".repeat(2_500));
    batch(&cluster.nodes[0], 3_000, &put, 204);
    cluster.wait_synced();
    for node in &cluster.nodes {
        node.assert_command("compact", 0, "");
    }
    fs::write(&switch, "").expect("the switch");

    let reads = || sum(&cluster, "torc_rocksdb_block_cache_misses_total", &[]);
    let before = reads();
    let response = cluster.nodes[0].ask(&Request::get("/kv/default?limit=3000&deadline=4s"));
    let page = response.expect("a response").json();
    let keys = page["keys"].as_array().unwrap_or_else(|| panic!("{page}"));
    for (number, key) in keys.iter().enumerate() {
        assert_eq!(key["key"], format!("k{number:05}"));
    }
    assert!((1..3_000).contains(&keys.len()) && page["cursor"].is_string());
    // The last step's reads are lost.
    let (reads, reads_max) = ((reads() - before) as usize, 4 * keys.len() + 300);
    assert!(reads <= reads_max, "{reads} reads for {} keys", keys.len());
}
