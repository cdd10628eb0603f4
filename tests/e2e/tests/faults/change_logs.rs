//! Change logs and cursors while regions lose nodes and buckets.

use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use torc_client::{Client, ClientConfig, FollowEvent, FollowOptions, Routing};
use torc_e2e::cluster::{Formation, Node, READY_MAX};
use torc_e2e::http::Request;
use torc_e2e::regions::Regions;
use torc_e2e::wait;

use super::changes::catch_up;

/// Compression cannot hide it, since it repeats nothing.
const NAME: &str = "Zq7vX2mK9pLw4RtY8nBc5HdJ3sFg6";

fn assert_gap(node: &Node, cursor: &Value) {
    let request = Request::new("POST", "/kv/b/_changes");
    let request = request.body(json!({ "cursor": cursor }).to_string());
    let response = node.ask(&request).expect("a response");
    assert_eq!(response.status, 410, "{}", response.text());
}

fn files_with_name(path: &Path) -> Vec<PathBuf> {
    torc_e2e::disk::files_containing(path, NAME.as_bytes())
}

/// Compacts until only RocksDB's MANIFEST can name the key, and checks that a restart removes that too.
fn assert_erased(node: &mut Node) {
    wait::slowly_until("the key's name to be erased", READY_MAX, || {
        node.assert_command("compact", 0, "");
        let mut files = files_with_name(&node.data);
        files.retain(|path| !path.to_string_lossy().contains("/MANIFEST-"));
        let erased = files.is_empty().then_some(());
        erased.ok_or(format!("{files:?}"))
    });
    node.stop();
    node.start(&Formation::Known);
    assert_eq!(files_with_name(&node.data), [] as [PathBuf; 0]);
}

#[test]
fn key_names_leave_a_region_with_their_bucket() {
    let mut regions = Regions::plan(&[("eu", 1), ("us", 2)], 2, 0);
    regions.start(&["eu", "us"]);
    regions.put_bucket("b", r#"{"replicas":{"eu":1,"us":2},"changes":"1MiB"}"#);
    let nodes = &mut regions.cluster.nodes;
    let [eu, us] = [0, 1].map(|at| catch_up(&nodes[at], &Value::Null).1);
    nodes[1].put(&format!("/kv/b/{NAME}?w=all"), "v");
    for node in nodes.iter() {
        node.assert_command("compact", 0, "");
        assert!(!files_with_name(&node.data).is_empty());
    }

    // The last node is killed as the change ends, before or after it has applied the switch.
    nodes[0].assert_command("bucket update b --replicas eu=1 --yes", 0, "");
    nodes[2].kill();
    assert_erased(&mut nodes[1]);
    nodes[2].start(&Formation::Known);
    assert_erased(&mut nodes[2]);
    assert_gap(&nodes[1], &us);
    assert_eq!(catch_up(&nodes[1], &eu).0, [NAME]);

    // A node is down while the bucket is deleted.
    regions.put_bucket("b", r#"{"replicas":{"eu":1,"us":2}}"#);
    let nodes = &mut regions.cluster.nodes;
    assert!(!files_with_name(&nodes[2].data).is_empty());
    nodes[2].kill();
    nodes[0].wait_command("bucket delete b --yes", "deleted");
    nodes[2].start(&Formation::Known);
    nodes.iter_mut().for_each(assert_erased);
}

#[test]
fn lost_region_ends_only_its_own_cursors_and_scans() {
    let mut regions = Regions::plan(&[("eu", 2), ("ap", 1)], 2, 0);
    regions.start(&["eu", "ap"]);
    regions.put_bucket("b", r#"{"replicas":{"eu":1,"ap":1},"changes":"1MiB"}"#);
    let nodes = &mut regions.cluster.nodes;
    let [eu, ap] = [0, 2].map(|at| catch_up(&nodes[at], &Value::Null).1);
    nodes[0].put("/kv/b/k?w=all", "v");

    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let mut config = ClientConfig::new([2, 0].map(|at| nodes[at].http.to_string()));
    config.routing = Routing::InOrder;
    let client = Client::new(config).expect("a client");
    let mut follower = client.follow("b", FollowOptions::default());
    let mut next = || runtime.block_on(follower.next()).expect("an event");
    assert!(matches!(next(), FollowEvent::ScanStart));
    nodes[2].kill();
    let event = std::iter::repeat_with(next).find(|it| !matches!(it, FollowEvent::Reconnecting(_)));
    assert!(matches!(event, Some(FollowEvent::ScanStart)), "{event:?}");

    wait::slowly_until("the removal", READY_MAX, || {
        let (code, text) = nodes[0].operate("ring commit remove:node-3 --yes");
        (code == Some(0)).then_some(()).ok_or(text)
    });
    assert_eq!(catch_up(&nodes[0], &eu).0, ["k"]);
    assert_gap(&nodes[0], &ap);
}
