//! The change feed: every applied change is published at least once, despite broker and node outages.

use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;
use torc_e2e::cluster::{Cluster, Formation, Node, Options};
use torc_e2e::http::{self, Request};
use torc_e2e::services::rabbit::Rabbit;
use torc_e2e::wait;

use super::support::{EventLog, WAIT_MAX, config, listen, wait_connected};

/// Starts nodes that publish their changes, with further settings of the queue.
fn start(rabbit: &Rabbit, size: usize, settings: &str) -> Cluster {
    let config = config(rabbit, &format!("changes = true\n{settings}"));
    let cluster = Cluster::start(size, Options::with_config(&config));
    cluster.nodes.iter().for_each(wait_connected);
    cluster
}

/// An event describes all values of the key, and is a delete only if none remains.
fn assert_sibling_events(rabbit: &Rabbit, cluster: &Cluster) {
    cluster.create_bucket_in_mode("carts", "siblings");
    let (node, feed) = (&cluster.nodes[0], listen(rabbit.addresses()[0], "carts.#"));
    let publish = |write: Request| {
        let written = node.ask(&write).expect("a response");
        wait::until("the write's event", WAIT_MAX, || {
            feed.events("k")
                .into_iter()
                .find(|event| event["etag"].as_str() == written.header("etag"))
                .ok_or("none")
        })
    };
    let key = "/kv/carts/k";
    assert_eq!(publish(Request::put(key, "milk"))["length"], 4);
    let milk = node.ask(&Request::get(key)).expect("a response");
    assert_eq!(publish(Request::put(key, "bread"))["length"], 9);
    let context = milk.header("x-torc-context").expect("a context");
    let partial = publish(Request::delete(key).header("x-torc-context", context));
    assert!(
        partial["op"] == "put" && partial["length"] == 5,
        "{partial}"
    );
    assert_eq!(publish(Request::delete(key))["op"], "delete");
}

/// Four clusters with distinct keys share one broker and its outage, because a broker is slow to start.
#[test]
fn changes_are_published_despite_outages_overflow_and_a_leaving_node() {
    if torc_e2e::lacks(&["rabbitmq-server"]) {
        return;
    }
    let mut rabbit = Rabbit::start(1);
    let mut cluster = start(&rabbit, 3, "");
    let mut shrinking = start(&rabbit, 3, "");
    let small = start(&rabbit, 1, "changes_max = 10");
    let mut split = start(&rabbit, 3, "");
    split.nodes[0].assert_command("bucket create pairs --conflict linearizable -n 2", 0, "");
    let feed = listen(rabbit.addresses()[0], "default.#");
    let feed_with_gaps = listen(rabbit.addresses()[0], "#");
    assert_lww_events(&cluster, &feed);
    assert_linearizable_events(&rabbit, &cluster);
    assert_sibling_events(&rabbit, &cluster);

    rabbit.stop(0);
    let mut leaver = write_and_leave(&mut shrinking);
    let left = Instant::now();
    overflow_the_backlog(&small.nodes[0]);
    let written = write_and_restart(&mut cluster);
    write_and_lose_a_majority(&mut split);
    // The other nodes keep their pending changes for ten seconds, and then discard them.
    thread::sleep(Duration::from_secs(12).saturating_sub(left.elapsed()));
    assert!(!leaver.has_ended(), "it still has changes to publish");

    rabbit.restart(0);
    // Changes are published when the broker returns, even by nodes that were killed.
    for (number, etag) in written.iter().enumerate() {
        let versions = feed.wait_versions(&format!("away-{number}"), 1);
        assert_eq!(versions.len(), 1, "one write, one version: {versions:?}");
        assert!(versions.contains(etag), "{versions:?} has no {etag}");
    }
    assert_gap_is_published(&small.nodes[0], &feed_with_gaps);
    assert_leaver_publishes_and_exits(&mut leaver, &feed);
    drop((leaver, shrinking, small));
    keys_without_a_majority_hold_back_only_themselves(&mut split, &feed_with_gaps);
    removal_of_a_dead_node_is_a_gap(split, &feed_with_gaps);
    others_publish_for_a_dead_node(&mut cluster, &feed);
}

/// Checks the content and routing key of events.
fn assert_lww_events(cluster: &Cluster, feed: &EventLog) {
    let put = cluster.nodes[0].put("/kv/default/k%2e1?ttl=1h", "value");
    let etag = put.header("etag").unwrap_or("?").to_owned();
    let versions = feed.wait_versions("k.1", 1);
    assert!(versions.contains(&etag), "{versions:?} has no {etag}");
    let event = feed.events("k.1")[0].clone();
    assert_eq!(event["op"], "put");
    assert_eq!(event["bucket"], "default");
    assert_eq!(event["length"], 5);
    assert!(event["expires_us"].is_u64(), "{event}");
    let deletion = cluster.nodes[1].ask(&Request::delete("/kv/default/k%2e1"));
    assert_eq!(deletion.map(|response| response.status), Ok(204));
    feed.wait_versions("k.1", 2);
    assert!(
        feed.events("k.1")
            .iter()
            .any(|event| event["op"] == "delete")
    );
}

/// A linearizable bucket publishes only decided values, not promises or failed writes.
fn assert_linearizable_events(rabbit: &Rabbit, cluster: &Cluster) {
    cluster.create_linearizable_bucket("atomic");
    let decided = listen(rabbit.addresses()[0], "atomic.#");
    let first = cluster.nodes[0].put("/kv/atomic/k", "value");
    decided.wait_versions("k", 1);
    let refused =
        cluster.nodes[1].ask(&Request::put("/kv/atomic/k", "no").header("if-none-match", "*"));
    assert_eq!(refused.map(|response| response.status), Ok(412));
    let second = cluster.nodes[2].put("/kv/atomic/k", "other");
    decided.wait_versions("k", 2);
    for event in decided.events("k") {
        assert!(
            [first.header("etag"), second.header("etag")].contains(&event["etag"].as_str()),
            "{event}"
        );
        assert!(
            event["length"] == 5 && event["revision"].is_u64(),
            "{event}"
        );
    }
}

/// Writes while the broker is down, and then kills and restarts all nodes. Returns the ETags.
fn write_and_restart(cluster: &mut Cluster) -> Vec<String> {
    let mut written = Vec::new();
    for number in 0..60 {
        let node = &cluster.nodes[number % 3];
        let put = node.put(&format!("/kv/default/away-{number}"), "x");
        written.push(put.header("etag").unwrap_or("?").to_owned());
    }
    cluster.kill_all();
    cluster.restart_all();
    written
}

/// While a node stays down, the others publish the changes that it was responsible for.
fn others_publish_for_a_dead_node(cluster: &mut Cluster, feed: &EventLog) {
    cluster.nodes[2].kill();
    for number in 0..30 {
        cluster.nodes[number % 2].put(&format!("/kv/default/without-{number}"), "x");
    }
    for number in 0..30 {
        feed.wait_versions(&format!("without-{number}"), 1);
    }
    cluster.nodes[2].start(&Formation::Known);
    cluster.wait_members(3);
    // Eventually no node has a pending change.
    for node in &cluster.nodes {
        wait::slowly_until("no pending change", WAIT_MAX, || {
            match node.metric("torc_changes_waiting", &[])? {
                Some(waiting) if waiting < 0.5 => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
    }
}

/// The keys that [`write_and_lose_a_majority`] writes to each bucket.
const SPLIT_KEYS: usize = 40;

/// Writes to a bucket with two replicas while the broker is down, kills a node, and then writes to another bucket.
fn write_and_lose_a_majority(cluster: &mut Cluster) {
    for number in 0..SPLIT_KEYS {
        cluster.nodes[0].put(&format!("/kv/pairs/pair-{number}"), "x");
    }
    cluster.nodes[2].kill();
    for number in 0..SPLIT_KEYS {
        cluster.nodes[0].put(&format!("/kv/default/behind-{number}"), "x");
    }
}

fn keys_without_a_majority_hold_back_only_themselves(cluster: &mut Cluster, feed: &EventLog) {
    for number in 0..SPLIT_KEYS {
        feed.wait_versions(&format!("behind-{number}"), 1);
    }
    let keys: Vec<_> = (0..SPLIT_KEYS).map(|it| format!("pair-{it}")).collect();
    let (readable, blocked): (Vec<_>, Vec<_>) = keys.iter().partition(|key| {
        let read = cluster.nodes[0].ask(&Request::get(&format!("/kv/pairs/{key}")));
        read.expect("a response").status == 200
    });
    assert!(!readable.is_empty() && !blocked.is_empty(), "{blocked:?}");
    for key in readable {
        feed.wait_versions(key, 1);
    }
    assert!(blocked.iter().all(|key| feed.events(key).is_empty()));
    let waiting = |node: &Node| node.metric("torc_changes_waiting", &[("lane", "first")]);
    let waiting: Vec<_> = cluster.nodes[..2].iter().map(waiting).collect();
    let is_counted = waiting.iter().flatten().flatten().any(|count| *count > 0.0);
    assert!(is_counted, "{waiting:?}");

    cluster.nodes[2].start(&Formation::Known);
    for key in blocked {
        feed.wait_versions(key, 1);
    }
    for node in &cluster.nodes {
        node.wait_metric("torc_changes_waiting", &[], |count| count < 0.5);
    }
}

fn removal_of_a_dead_node_is_a_gap(mut cluster: Cluster, feed: &EventLog) {
    cluster.nodes[1].kill();
    wait::slowly_until("the removal", WAIT_MAX, || {
        let (code, text) = cluster.nodes[0].operate("ring remove node-2 --force --yes");
        (code == Some(0)).then_some(()).ok_or(text)
    });
    wait::until("the gap", WAIT_MAX, || {
        let is_gap = |event: &Value| event["op"] == "gap" && event["node"] == "node-2";
        let events = feed.events("?");
        events.iter().any(is_gap).then_some(()).ok_or("nothing")
    });
}

/// Writes 15 more changes than the backlog holds, while the broker is down.
fn overflow_the_backlog(node: &Node) {
    wait::until("the outage to be detected", WAIT_MAX, || {
        match node.metric("torc_queue_connected", &[])? {
            Some(connected) if connected < 0.5 => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    for number in 0..25 {
        node.put(&format!("/kv/default/many-{number}"), "x");
    }
    let dropped = node.metric("torc_changes_total", &[("result", "dropped")]);
    assert_eq!(dropped, Ok(Some(15.0)));
    node.wait_log(0, "change feed backlog is full");
}

fn assert_gap_is_published(node: &Node, feed: &EventLog) {
    let gap = wait::until("the gap", WAIT_MAX, || {
        // A gap event has no key.
        let mut gaps = feed.events("?").into_iter();
        gaps.find(|gap| gap["node"] == "node-1").ok_or("nothing")
    });
    assert_eq!((&gap["op"], &gap["dropped"]), (&"gap".into(), &15.into()));
    for number in 0..10 {
        feed.wait_versions(&format!("many-{number}"), 1);
    }
    // The backlog has capacity again.
    node.put("/kv/default/later", "x");
    feed.wait_versions("later", 1);
}

/// Writes while the broker is down, and then decommissions a node. Returns that node.
fn write_and_leave(cluster: &mut Cluster) -> Node {
    let (address, watch) = (
        cluster.nodes[2].http,
        Request::get("/kv/default/none?wait=60s").header("if-none-match", "\"none\""),
    );
    let watch = thread::spawn(move || http::send(address, &watch, WAIT_MAX));
    for number in 0..60 {
        cluster.nodes[0].put(&format!("/kv/default/last-{number}"), "x");
    }
    let leave = Request::new("POST", "/ring/commit")
        .header("content-type", "application/json")
        .body(r#"{"changes":[{"change":"leave","node":"node-3"}]}"#);
    let committed = cluster.nodes[0].ask_admin(&leave);
    assert_eq!(committed.map(|response| response.status), Ok(200));
    let leaver = cluster.nodes.pop().expect("three nodes");
    wait::slowly_until("node-3 to have left", WAIT_MAX, || {
        let log = leaver.log();
        log.contains("left the ring").then_some(()).ok_or(log)
    });
    wait::until("node-3 to refuse clients", WAIT_MAX, || {
        std::net::TcpStream::connect(leaver.http)
            .err()
            .ok_or("open")
    });
    let live = leaver.ask_admin(&Request::get("/health/live"));
    assert_eq!(live.map(|response| response.status), Ok(200));
    let watched = watch.join().expect("the watch ends");
    assert_eq!(watched.expect("a response").status, 404);
    leaver
}

fn assert_leaver_publishes_and_exits(leaver: &mut Node, feed: &EventLog) {
    for number in 0..60 {
        feed.wait_versions(&format!("last-{number}"), 1);
    }
    let status = leaver.wait_exit(WAIT_MAX);
    assert!(status.success(), "{status}: {}", leaver.log_end());
}

#[test]
fn changes_need_no_permission_to_queue_writes() {
    if torc_e2e::lacks(&["rabbitmq-server"]) {
        return;
    }
    let rabbit = Rabbit::start(1);
    let mut cluster = start(&rabbit, 1, "");
    let feed = listen(rabbit.addresses()[0], "default.#");
    let node = &mut cluster.nodes[0];
    node.stop();
    rabbit.control(0, "set_permissions guest .* ^torc.changes$ .*");
    node.start(&Formation::Known);
    wait_connected(node);
    node.put("/kv/default/k", "v");
    wait::until("the write's event", WAIT_MAX, || {
        feed.events("k").pop().ok_or("none")
    });
    assert!(!node.log().contains("queue connection lost"));
}
