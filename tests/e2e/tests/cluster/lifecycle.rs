//! Manual cluster formation, restarts, and the rejection of foreign nodes.

use std::net::TcpListener;
use std::process::{Command, Stdio};
use std::sync::Barrier;
use std::thread;
use std::time::Duration;

use nix::sys::signal::Signal;
use torc_e2e::cluster::{Cluster, Formation, Node, Options, READY_MAX, REQUEST_MAX, shown};
use torc_e2e::http::{self, Connection, Request};
use torc_e2e::{binary, wait};

use super::disasters::small_cluster;

/// Timeout for a node to report that it cannot join.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(30);

fn key(writer: usize) -> String {
    format!("/kv/default/written-on-{writer}")
}

fn assert_all_nodes_serve_all_keys(cluster: &Cluster) {
    for writer in 0..cluster.nodes.len() {
        for reader in &cluster.nodes {
            let value = reader.get(&key(writer)).unwrap_or_default();
            let expected = format!("value of {writer}").into_bytes();
            assert_eq!(value, expected, "{} on {}", key(writer), reader.name);
        }
    }
}

#[test]
fn three_nodes_serve_every_key_and_restart_without_join_flags() {
    let mut cluster = Cluster::start(3, Options::default().default_deadline());
    for (writer, node) in cluster.nodes.iter().enumerate() {
        node.put(&key(writer), format!("value of {writer}"));
    }
    assert_all_nodes_serve_all_keys(&cluster);
    assert_responses_match_openapi(&cluster.nodes[0]);

    // Restart one node, then all. The data directory holds the cluster's configuration.
    cluster.nodes[1].stop();
    cluster.nodes[1].start(&Formation::Known);
    cluster.wait_members(3);
    assert_all_nodes_serve_all_keys(&cluster);
    for node in &mut cluster.nodes {
        node.stop();
    }
    cluster.restart_all();
    assert_all_nodes_serve_all_keys(&cluster);

    let deleted = cluster.nodes[2].ask(&Request::delete(&key(0)));
    assert!(
        matches!(&deleted, Ok(response) if response.status == 204),
        "{}",
        shown(deleted)
    );
    for node in &cluster.nodes {
        assert_eq!(
            node.get(&key(0)),
            None,
            "deleted, but still on {}",
            node.name
        );
    }

    // `--bootstrap` on a used data directory would make a second cluster with the first one's data.
    cluster.nodes[0].stop();
    let log = assert_start_fails(&mut cluster, 0, &Formation::Bootstrap);
    assert!(
        log.to_lowercase().contains("bootstrap"),
        "the log gives no reason: {log}"
    );
    cluster.nodes[0].start(&Formation::Known);
    assert_eq!(
        cluster.nodes[0].get(&key(1)).as_deref(),
        Some(&b"value of 1"[..])
    );
}

/// Checks that responses that need a complete node have the fields that the OpenAPI document requires.
fn assert_responses_match_openapi(node: &Node) {
    let get = |target| -> serde_json::Value {
        let response = node.ask_admin(&Request::get(target)).expect("an answer");
        serde_json::from_str(&response.text()).expect("JSON")
    };
    let (document, change) = (get("/openapi.json"), get("/ring/change"));
    let create = Request::new("PUT", "/buckets/documented")
        .header("content-type", "application/json")
        .body("{}");
    let created = node.ask_admin(&create).expect("an answer");
    assert_eq!(created.status, 201, "{}", created.text());
    for (schema, part) in [
        ("Change", &change),
        ("ChangeNode", &change["nodes"][0]),
        ("Bucket", &created.json()),
    ] {
        let required = &document["components"]["schemas"][schema]["required"];
        let names = required.as_array().expect("a list of fields");
        for name in names.iter().filter_map(|name| name.as_str()) {
            assert!(part.get(name).is_some(), "{schema}: no {name} in {part}");
        }
    }
}

/// Starts a node that must exit with an error, and returns that run's log.
#[track_caller]
fn assert_start_fails(cluster: &mut Cluster, node: usize, formation: &Formation) -> String {
    let node = &mut cluster.nodes[node];
    let before = node.log().len();
    node.launch(formation);
    let status = node.wait_exit(REFUSAL_TIMEOUT);
    let output = node.log_since(before);
    assert!(
        !status.success(),
        "{} exited successfully: {output}",
        node.name
    );
    assert!(
        !output.contains("panicked"),
        "{} panicked: {output}",
        node.name
    );
    output
}

#[test]
fn failed_bind_does_not_bootstrap_a_cluster() {
    let mut cluster = Cluster::empty(Options::default());
    cluster.add();
    let taken = TcpListener::bind(cluster.nodes[0].admin).expect("a free port");
    let output = assert_start_fails(&mut cluster, 0, &Formation::Bootstrap);
    assert!(
        output.contains("--admin"),
        "the log gives no remedy: {output}"
    );
    drop(taken);
    cluster.nodes[0].start(&Formation::Bootstrap);
}

#[test]
fn graceful_shutdown_completes_a_request_in_flight() {
    let mut cluster = small_cluster(3);
    let node = &cluster.nodes[2];
    let mut slow = Connection::open(node.http, REQUEST_MAX).expect("connect");
    slow.send(b"PUT /kv/default/slow HTTP/1.1\r\nhost: t\r\ncontent-length: 10\r\n\r\n01234")
        .expect("send the first half");
    // A response on another connection shows that the node has had time to read the first half.
    node.put("/kv/default/other", "x");
    node.signal(Signal::SIGTERM);
    wait::until(
        "the stopping node to refuse connections",
        READY_MAX,
        || match Connection::open(node.http, REQUEST_MAX) {
            Err(_) => Ok(()),
            Ok(_) => Err("still accepting"),
        },
    );
    slow.send(b"56789").expect("send the second half");
    let response = slow
        .receive(false, REQUEST_MAX)
        .expect("a response to the request in flight");
    assert_eq!(response.status, 204, "{}", response.text());
    let status = cluster.nodes[2].wait_exit(torc_e2e::cluster::STOP_MAX);
    assert!(status.success(), "ended with {status}");
    assert_eq!(
        cluster.nodes[0].get("/kv/default/slow").as_deref(),
        Some(&b"0123456789"[..])
    );
}

#[test]
fn joined_node_holds_all_keys_once_it_is_a_member() {
    let mut cluster = small_cluster(1);
    let keys = (0..50).map(|n| format!("/kv/default/k{n}"));
    let keys: Vec<String> = keys.collect();
    for key in &keys {
        cluster.nodes[0].put(key, key.as_str());
    }
    let address = cluster.nodes[0].peer;
    cluster.add().start(&Formation::Join(vec![address]));
    cluster.wait_members(2);
    cluster.nodes[0].kill();
    for key in &keys {
        let local = cluster.nodes[1].get(&format!("{key}?r=one"));
        assert_eq!(local.as_deref(), Some(key.as_bytes()), "{key}");
    }
}

/// Starts a node whose join must fail. It may exit or keep retrying, but must log `reason` and never become a member.
#[track_caller]
fn assert_join_fails(cluster: &mut Cluster, formation: &Formation, reason: &str) {
    let node = &mut cluster.nodes[0];
    let before = node.log().len();
    node.launch(formation);
    wait_for_log(node, before, reason);
    let members = node.members().unwrap_or_default();
    assert!(members.len() <= 1, "{} has joined: {members:?}", node.name);
    node.kill();
    let output = node.log_since(before);
    assert!(
        !output.contains("panicked"),
        "{} panicked: {output}",
        node.name
    );
}

/// Waits for a node to log `reason` after the first `before` bytes of its log.
#[track_caller]
fn wait_for_log(node: &Node, before: usize, reason: &str) {
    wait::until(
        &format!("{} to log {reason:?}", node.name),
        REFUSAL_TIMEOUT,
        || {
            let output = node.log_since(before).to_lowercase();
            if output.contains(reason) {
                Ok(())
            } else {
                Err(output)
            }
        },
    );
}

#[test]
fn a_node_of_another_cluster_is_refused_on_both_sides() {
    let mut cluster = Cluster::start(1, Options::default());
    let address = cluster.nodes[0].peer;

    // With another certificate authority, the node is rejected before it can identify itself.
    let mut foreign = Cluster::empty(Options::default());
    foreign.add();
    let log_offset = cluster.nodes[0].log().len();
    let log = assert_start_fails(&mut foreign, 0, &Formation::Join(vec![address]));
    assert!(
        log.contains("certificate"),
        "the log gives no reason: {log}"
    );
    wait_for_log(&cluster.nodes[0], log_offset, "certificate");

    // The same authority, but a different cluster.
    let mut others = Cluster::empty(Options::default());
    others.use_pki_of(&cluster);
    others.add_in("other-1", &others.folder().join("other-1"));
    others.nodes[0].start(&Formation::Bootstrap);
    others.nodes[0].stop();
    let log_offset = cluster.nodes[0].log().len();
    let reason = "different cluster";
    assert_join_fails(&mut others, &Formation::Join(vec![address]), reason);
    wait_for_log(&cluster.nodes[0], log_offset, reason);

    // Both clusters are unharmed.
    assert_eq!(cluster.nodes[0].members().expect("members").len(), 1);
    cluster.nodes[0].put("/kv/default/k", "v");
    others.nodes[0].start(&Formation::Known);
    cluster.nodes[0].stop();
}

#[test]
fn leave_through_the_leaving_node_succeeds_and_it_exits() {
    let mut cluster = small_cluster(4);
    cluster.nodes[0].put(&key(0), "value");
    let admin = cluster.nodes[0].admin.to_string();
    let name = cluster.nodes[0].name.clone();
    let leave = Command::new(binary::torc())
        .args(["ring", "leave", &name, "--yes", "--admin", &admin])
        .stdin(Stdio::null())
        .output()
        .expect("run torc");
    let output = String::from_utf8_lossy(&leave.stdout);
    let error = String::from_utf8_lossy(&leave.stderr);
    assert!(leave.status.success(), "{output}{error}");
    assert!(output.contains("done: ring version"), "{output}{error}");
    let status = cluster.nodes[0].wait_exit(READY_MAX);
    assert!(status.success(), "ended with {status}");
    assert_eq!(
        cluster.nodes[1].get(&key(0)).as_deref(),
        Some(&b"value"[..])
    );
}

#[test]
fn finalizing_succeeds_beside_other_config_changes() {
    let cluster = Cluster::start(2, Options::default());
    let finalize = Request::new("POST", "/upgrade/finalize")
        .header("content-type", "application/json")
        .body("{}");
    // On a finalized cluster, each request still commits a config.
    let barrier = Barrier::new(4);
    thread::scope(|scope| {
        for node in cluster.nodes.iter().cycle().take(4) {
            let (admin, barrier, finalize) = (node.admin, &barrier, &finalize);
            scope.spawn(move || {
                barrier.wait();
                let response = http::send(admin, finalize, READY_MAX).expect("a response");
                assert_eq!(response.status, 200, "{}", response.text());
            });
        }
    });
}

#[test]
fn nodes_that_join_at_once_all_become_members() {
    let mut cluster = small_cluster(1);
    let contact = Formation::Join(vec![cluster.nodes[0].peer]);
    for _ in 1..6 {
        cluster.add().launch(&contact);
    }
    cluster.wait_members(6);
    for (writer, node) in cluster.nodes.iter().enumerate() {
        node.put(&key(writer), format!("value of {writer}"));
    }
    assert_all_nodes_serve_all_keys(&cluster);
}

#[test]
fn the_seed_decides_the_replicas_of_each_key() {
    let placement = |seed: &str| {
        let mut options = Options::with_config("partition_bits = 5\n");
        options.environment = vec![("TORC_TEST_SEED".to_owned(), seed.to_owned())];
        let cluster = Cluster::start(4, options);
        let replicas = |number| cluster.replicas_of("default", &format!("key-{number}"));
        (0..20).map(replicas).collect::<Vec<_>>()
    };
    let first = placement("one");
    assert_eq!(first, placement("one"));
    assert_ne!(first, placement("another"));
}
