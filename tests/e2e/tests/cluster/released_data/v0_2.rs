//! The data directories and backups of 0.2.0: registers, siblings, the index, blob files and tokens.

use std::path::Path;

use torc_e2e::cluster::{Cluster, Node, Options};
use torc_e2e::http::{Request, Response};
use torc_e2e::process;

use super::{REOPENED_AT, unpack};

fn fixture() -> Cluster {
    unpack("format-8.tar.gz", 26, 2, REOPENED_AT)
}

fn read(directory: &Path, name: &str) -> String {
    let text = std::fs::read_to_string(directory.join(name)).expect("a file of the fixture");
    text.trim().to_owned()
}

fn send(node: &Node, token: &str, request: Request) -> Response {
    let request = request.header("authorization", &format!("Bearer {token}"));
    node.ask(&request).expect("a response")
}

/// Runs `torc` in the fixture's directory, with its clock.
fn torc(fixture: &Cluster, node: &Node, words: &str) {
    let output = process::torc(fixture.folder())
        .args(words.split(' '))
        .current_dir(fixture.folder())
        .envs(fixture.nodes[0].options.environment.clone())
        .env("TORC_NODE_URL", node.http.to_string())
        .env("TORC_ADMIN_URL", node.admin.to_string())
        .env("TORC_TOKEN_FILE", "admin.token")
        .output()
        .expect("torc runs");
    assert!(output.status.success(), "torc {words}: {output:?}");
}

fn assert_data(node: &Node, token: &str) {
    let get = |path: &str| {
        let request = Request::get(&format!("/kv/{path}"));
        send(node, token, request.header("accept", "application/json"))
    };
    let keys = |query: &str| -> Vec<String> {
        let page = get(query).json();
        let keys = page["keys"].as_array().unwrap_or_else(|| panic!("{page}"));
        let name = |key: &serde_json::Value| key["key"].as_str().expect("text").to_owned();
        keys.iter().map(name).collect()
    };
    for i in 0..10 {
        assert_eq!(
            get(&format!("default/key-{i}")).text(),
            format!("value-{i}")
        );
    }
    assert_eq!(get("default/large").text(), "x".repeat(40_000));
    assert_eq!(get("atomic/counter").text(), "42");
    let expiring = get("atomic/expiring");
    assert_eq!(expiring.header("content-type"), Some("application/json"));
    let expires_ms = get("atomic?prefix=expiring").json()["keys"][0]["expires_ms"].as_i64();
    let written = i128::from(expires_ms.expect("an expiry") / 1_000) - 24 * 3_600;
    assert!((REOPENED_AT - 600..REOPENED_AT).contains(&written));
    let cart = get("carts/cart").json();
    let values = cart["siblings"].as_array().expect("siblings");
    let values: Vec<_> = values.iter().map(|sibling| &sibling["value"]).collect();
    assert_eq!(values, ["bWlsaw==", "YnJlYWQ="], "milk and bread");
    for gone in [
        "default/deleted",
        "atomic/deleted",
        "atomic/expired",
        "carts/deleted",
    ] {
        assert_eq!(get(gone).status, 404, "{gone}");
    }
    assert_eq!(keys("default?start=key-8"), ["key-8", "key-9", "large"]);
    assert_eq!(keys("atomic"), ["counter", "expiring"]);
    assert_eq!(keys("carts"), ["cart"]);
    assert_eq!(keys("folders?prefix=a/&reverse=true"), ["a/2", "a/1"]);
}

/// Starts both nodes and checks everything through each.
fn assert_opens_intact(cluster: &mut Cluster) {
    for node in &mut cluster.nodes {
        node.launch(&torc_e2e::cluster::Formation::Known);
    }
    let file = |name| read(cluster.folder(), name);
    cluster.nodes.iter().for_each(Node::wait_ready);
    for node in &cluster.nodes {
        assert_data(node, &file("admin.token"));
        let get = |token, path| send(node, &file(token), Request::get(path));
        let counter = get("admin.token", "/kv/atomic/counter");
        assert_eq!(counter.header("etag"), Some(&*file("counter.etag")));
        assert_eq!(get("reader.token", "/kv/default/key-0").status, 200);
        assert_eq!(get("reader.token", "/kv/default/large").status, 403);
        assert_eq!(get("revoked.token", "/kv/default/key-0").status, 401);
    }
}

#[test]
fn format_8_opens_intact_before_and_after_finalizing() {
    let mut cluster = fixture();
    let is_format_8 = |node: &Node| read(&node.data, "FORMAT") == "torc data, format 8";
    assert_opens_intact(&mut cluster);
    assert!(cluster.nodes.iter().all(is_format_8));

    torc(&cluster, &cluster.nodes[0], "upgrade finalize --yes");
    assert!(!cluster.nodes.iter().any(is_format_8));
    cluster.kill_all();
    assert_opens_intact(&mut cluster);

    let file = |name| read(cluster.folder(), name);
    let swap = Request::put("/kv/atomic/counter", "43").header("if-match", &file("counter.etag"));
    let swapped = send(&cluster.nodes[1], &file("admin.token"), swap);
    assert_eq!(swapped.status, 204, "{}", swapped.text());
    let revision = |text: &str| text.parse::<u64>().expect("a revision");
    let new = swapped.header("x-torc-revision").expect("a revision");
    assert!(revision(new) > revision(&file("counter.revision")));
}

#[test]
fn backup_format_1_verifies_restores_and_is_continued() {
    let fixture = fixture();
    let options = Options {
        environment: fixture.nodes[0].options.environment.clone(),
        config: Some("partition_bits = 4\n".to_owned()),
        ..Options::default()
    };
    let cluster = Cluster::start(1, options);
    let node = &cluster.nodes[0];
    for words in [
        "backup verify backups",
        "restore backups --yes",
        "backup create backups",
        "backup verify backups",
    ] {
        torc(&fixture, node, words);
    }
    assert_data(node, &read(fixture.folder(), "admin.token"));
}
