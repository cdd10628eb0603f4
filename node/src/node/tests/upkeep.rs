//! The pages of collections leave the disk, also while a node is down.

use std::fs;
use std::time::Duration;

use serde_json::{Value, json};
use torc_e2e::http::Request;
use torc_e2e::{wait, workload};

use super::cluster::{Client, Cluster, check};

fn wait_used_bytes(cluster: &Cluster, is_met: impl Fn(f64) -> bool) {
    cluster.wait_metric(0, "torc_bucket_used_bytes", &[("bucket", "atomic")], is_met);
}

/// Appends 30 elements of 1 KiB to a list.
fn push(client: &mut Client, key: &str) {
    let elements = (0..30).map(|number| format!("{number:01024}"));
    let command: Vec<_> = ["RPUSH".into(), key.into()]
        .into_iter()
        .chain(elements)
        .collect();
    assert!(client.call(&command).text().starts_with(':'));
}

#[test]
fn pages_are_deleted_with_their_key_while_a_node_is_down() {
    let cluster = Cluster::start(4, "");
    cluster.set_bucket("atomic", &json!({"quota": "100MiB"}));
    cluster.kill(3);
    let mut client = cluster.client(0);
    for ordered in [true, false] {
        cluster.set_bucket("atomic", &json!({ "ordered": ordered }));
        for key in ["http", "expired", "drained", "trimmed", "a", "b", "c", "d"] {
            push(&mut client, key);
        }
        wait_used_bytes(&cluster, |it| it > 200_000.0);
        assert_eq!(
            cluster.ask(0, &Request::delete("/kv/atomic/http")).status,
            204
        );
        assert_eq!(client.inline("LPOP drained 30").items().len(), 30);
        client.expect(
            "PEXPIRE expired 500 => :1
            LTRIM trimmed 1 0 => +OK
            RENAME a b => +OK
            SET c v => +OK
            DEL b c d => :3",
        );
        let short_lived = format!("RPUSH e {}", "element ".repeat(2_000));
        let transaction = ["MULTI", &short_lived, "RENAME e f", "DEL f", "EXEC"];
        client.try_pipeline(&transaction).unwrap();
        wait_used_bytes(&cluster, |it| it == 0.0);
    }
}

/// Compacts a node, and returns the final status.
fn compact(cluster: &Cluster, node: usize) -> Value {
    assert_eq!(
        cluster
            .ask_admin(node, &Request::new("POST", "/compact"))
            .status,
        202
    );
    wait_for_compaction(cluster, node)
}

fn wait_for_compaction(cluster: &Cluster, node: usize) -> Value {
    // RocksDB works in real time, so the world's time is no limit.
    let status = || {
        cluster.pass(Duration::from_millis(100));
        let status = cluster.ask_admin(node, &Request::get("/compact")).json();
        check(status, |it| it["state"] != "running")
    };
    wait::try_every(
        Duration::ZERO,
        "the compaction",
        Duration::from_secs(300),
        status,
    )
    .unwrap()
}

fn stores(cluster: &Cluster, node: usize, secret: &str) -> bool {
    let files = fs::read_dir(cluster.data(node).join("db")).unwrap();
    let mut contents = files.flat_map(|file| fs::read(file.unwrap().path()));
    contents.any(|bytes| String::from_utf8_lossy(&bytes).contains(&secret[2..10]))
}

/// Returns text that compression leaves as it is.
fn secret() -> String {
    let mut random = workload::Random(1);
    let letters = (0..12).map(|_| char::from(b'G' + random.below(20) as u8));
    letters.collect()
}

/// Creates a list with pages, and returns its first element.
fn create_list_with_secret(client: &mut Client) -> String {
    let secret = secret();
    client.expect(&format!("RPUSH list {secret} => :1"));
    push(client, "list");
    secret
}

/// A restart leaves every replica's lag unknown until it has merged from all others, which a dead one prevents.
#[test]
fn compaction_erases_items_after_a_restart_beside_a_dead_node() {
    let cluster = Cluster::start(3, "");
    let mut client = cluster.client(0);
    let secret = create_list_with_secret(&mut client);
    cluster.kill(2);
    cluster.kill(1);
    cluster.restart(1);
    assert_eq!(compact(&cluster, 0)["state"], "done");
    assert!(stores(&cluster, 0, &secret));

    client.expect(&format!("LPOP list => {secret}"));
    assert_eq!(compact(&cluster, 0)["state"], "done");
    assert!(!stores(&cluster, 0, &secret));
}

#[test]
fn compaction_erases_items_that_were_removed_while_the_node_was_down() {
    let cluster = Cluster::start(3, "");
    let secret = create_list_with_secret(&mut cluster.client(0));
    assert_eq!(compact(&cluster, 0)["state"], "done");
    assert!(stores(&cluster, 0, &secret));

    cluster.kill(0);
    cluster.client(1).expect(&format!("LPOP list => {secret}"));
    assert_eq!(compact(&cluster, 1)["state"], "done");
    cluster.kill(2);
    cluster.restart(0);
    assert_eq!(compact(&cluster, 0)["state"], "done");
    assert!(!stores(&cluster, 0, &secret));
}

/// Writes strings of 16 KiB.
fn set_large_values(client: &mut Client, count: usize) {
    for number in 0..count {
        client.expect(&format!("SET key-{number} {number:016384} => +OK"));
    }
}

/// Returns a cluster whose nodes 0 and 2 are down. Node 0 has the writes of `before`, and has missed 2 MiB and the
/// commands `missed`.
fn behind_beside_a_dead_node(before: impl FnOnce(&mut Client), missed: &str) -> Cluster {
    let cluster = Cluster::start(3, "[antientropy]\nrate = '32KiB'");
    before(&mut cluster.client(0));
    cluster.kill(0);
    let mut client = cluster.client(1);
    set_large_values(&mut client, 128);
    client.expect(missed);
    cluster.kill(2);
    cluster
}

/// Compacts node 0, and kills the last node from which it can catch up.
fn compact_and_lose_the_majority(cluster: &Cluster) -> Value {
    cluster.ask_admin(0, &Request::new("POST", "/compact"));
    cluster.pass(Duration::from_secs(15));
    cluster.kill(1);
    wait_for_compaction(cluster, 0)
}

#[test]
fn compaction_waits_for_a_slow_catch_up() {
    let secret = secret();
    let before = |client: &mut Client| _ = create_list_with_secret(client);
    let cluster = behind_beside_a_dead_node(before, &format!("LPOP list => {secret}"));
    cluster.restart(0);
    let began = cluster.now();
    let status = compact(&cluster, 0);
    assert_eq!(status["state"], "done", "{status}");
    let took = cluster.now().saturating_sub(began);
    assert!(took > Duration::from_secs(45), "not slow: {took:?}");
    assert!(!stores(&cluster, 0, &secret));
}

#[test]
fn compaction_reports_its_progress() {
    let before = |client: &mut Client| _ = create_list_with_secret(client);
    let cluster = behind_beside_a_dead_node(before, "DEL key-0 => :1");
    cluster.restart(0);
    cluster.ask_admin(0, &Request::new("POST", "/compact"));
    let first = cluster.ask_admin(0, &Request::get("/compact")).json();
    assert_eq!(first["preparing"], true);
    let last = wait_for_compaction(&cluster, 0);
    assert_eq!(last["preparing"], false);
    assert!(last["read_bytes"].as_u64() > first["read_bytes"].as_u64());
}

#[test]
fn compaction_of_a_small_collection_fails_when_the_catch_up_stops() {
    let before = |client: &mut Client| {
        client.expect("RPUSH list removed kept => :2");
        // The search for collections takes several steps.
        set_large_values(client, 200);
    };
    let cluster = behind_beside_a_dead_node(before, "LPOP list => removed");
    cluster.restart_without_redis(0);
    let error = compact_and_lose_the_majority(&cluster)["error"].to_string();
    assert!(error.contains("is not catching up"), "{error}");
}

#[test]
fn compaction_without_collections_does_not_wait_to_catch_up() {
    let before = |client: &mut Client| set_large_values(client, 200);
    let cluster = behind_beside_a_dead_node(before, "DEL key-0 => :1");
    cluster.restart(0);
    let status = compact_and_lose_the_majority(&cluster);
    assert_eq!(status["state"], "done", "{status}");
}

#[test]
fn compaction_needs_a_majority_only_for_a_bucket_with_collections() {
    let cluster = Cluster::start(3, "");
    cluster.set_bucket("strings", &json!({"conflict": "linearizable"}));
    let put = Request::put("/kv/strings/key", "value");
    assert!(cluster.ask(0, &put).status < 300);
    cluster.client(0).expect("RPUSH list item => :1");
    cluster.kill(1);
    cluster.kill(2);
    cluster.wait_metric(0, "torc_nodes_live", &[], |it| it as usize == 1);

    let error = compact(&cluster, 0)["error"].to_string();
    assert!(error.contains("bucket `atomic`"), "{error}");
    let post = Request::new("POST", "/compact?bucket=strings");
    assert_eq!(cluster.ask_admin(0, &post).status, 202);
    let status = wait_for_compaction(&cluster, 0);
    assert_eq!(status["state"], "done", "{status}");
}

#[test]
fn compaction_erases_an_item_of_a_small_collection_beyond_a_cut_link() {
    let cluster = Cluster::start(3, "");
    let mut client = cluster.client(1);
    let secret = secret();
    client.expect(&format!("RPUSH list {secret} kept => :2"));
    assert_eq!(compact(&cluster, 0)["state"], "done");
    assert!(stores(&cluster, 0, &secret));

    cluster.cut(0, 1);
    client.expect(&format!("LPOP list => {secret}"));
    assert_eq!(compact(&cluster, 0)["state"], "done");
    assert!(!stores(&cluster, 0, &secret));
}

/// Returns four synced nodes that need minutes for a ring change, and an element of their list.
fn slow_to_move() -> (Cluster, String) {
    let cluster = Cluster::start(4, "transfer_rate = '1KiB'");
    let mut client = cluster.client(0);
    let secret = create_list_with_secret(&mut client);
    set_large_values(&mut client, 200);
    cluster.until("replicas in sync", || {
        let status = cluster.ask_admin(0, &Request::get("/cluster")).json();
        check(status, |it| it["sync"]["lag_unknown"].is_null())
    });
    (cluster, secret)
}

fn is_changing(ring: &Value) -> bool {
    ring["changing"] == true
}

fn wait_for_ring_change(cluster: &Cluster) {
    for node in cluster.live() {
        cluster.until("the change", || check(cluster.ring(node), is_changing));
    }
}

fn begin_leave(cluster: &Cluster, node: usize) {
    let leave = json!({"changes": [{"change": "leave", "node": format!("node-{}", node + 1)}]});
    let commit = Request::new("POST", "/ring/commit")
        .header("content-type", "application/json")
        .body(leave.to_string());
    let response = cluster.ask_admin(0, &commit);
    assert!(response.status < 300, "{}", response.text());
    wait_for_ring_change(cluster);
}

fn assert_erases(cluster: &Cluster, nodes: impl IntoIterator<Item = usize>, secret: &str) {
    for node in nodes {
        let status = compact(cluster, node);
        assert_eq!(status["state"], "done", "{status}");
        assert!(!stores(cluster, node, secret), "node {node}");
    }
}

#[test]
fn compaction_does_not_wait_for_the_end_of_a_join_or_a_leave() {
    for joins in [true, false] {
        let (cluster, secret) = slow_to_move();
        if joins {
            cluster.add();
            wait_for_ring_change(&cluster);
        } else {
            begin_leave(&cluster, 3);
        }
        cluster.client(0).expect(&format!("LPOP list => {secret}"));
        assert_erases(&cluster, cluster.live(), &secret);
        assert!(is_changing(&cluster.ring(0)), "joins: {joins}");
    }
}

#[test]
fn compaction_during_a_leave_erases_items_that_were_removed_while_the_node_was_down() {
    let (cluster, secret) = slow_to_move();
    let is_holder = |&node: &usize| stores(&cluster, node, &secret);
    let leaver = cluster.live().into_iter().find(is_holder).unwrap();
    begin_leave(&cluster, leaver);
    cluster.kill(leaver);
    let mut client = cluster.client((leaver + 1) % 4);
    client.expect(&format!("LPOP list => {secret}"));
    cluster.launch(leaver);
    cluster.wait_metric(leaver, "torc_nodes_live", &[], |it| it as usize == 4);
    assert_erases(&cluster, [leaver], &secret);
    assert!(is_changing(&cluster.ring(leaver)));
}

mod aside {
    use super::*;

    #[test]
    fn audit_resumes_after_a_failure_and_a_restart() {
        const LISTS: usize = 120;
        let cluster = Cluster::start(2, "deadline_max = '2s'");
        cluster.set_bucket("atomic", &json!({"ordered": false}));
        let mut client = cluster.client(0);
        for number in 0..LISTS {
            push(&mut client, &format!("list-{number}"));
        }
        let restart_all = || {
            for node in 0..2 {
                cluster.kill(node);
                cluster.launch(node);
            }
            cluster.wait_for_members();
        };
        let operations = |node, labels: &[(&str, &str)]| {
            let count = cluster.metric(node, "torc_background_ops_total", labels);
            count.unwrap_or(0.0) as usize
        };
        let of_both = |labels: &[(&str, &str)]| operations(0, labels) + operations(1, labels);
        let listings_after_restart = || {
            restart_all();
            cluster.pass(Duration::from_secs(15));
            of_both(&[("op", "list")])
        };
        let (whole, all_operations) = (listings_after_restart(), of_both(&[]));

        restart_all();
        let auditor = cluster.until("most of an audit", || {
            let is_far = |&node: &usize| operations(node, &[]) > all_operations * 3 / 4;
            (0..2).find(is_far).ok_or(())
        });
        cluster.kill(1 - auditor);
        cluster.pass(Duration::from_secs(5));
        let rest = listings_after_restart();
        assert!((1..whole).contains(&rest), "{rest} of {whole}");
        assert_eq!(listings_after_restart(), whole);
    }
}
