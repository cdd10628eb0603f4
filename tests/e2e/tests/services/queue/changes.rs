//! The change feed: every applied change is published at least once, despite broker and node outages.

use std::time::Duration;

use torc_e2e::cluster::{Cluster, Formation, Options};
use torc_e2e::http::Request;
use torc_e2e::services::rabbit::Rabbit;
use torc_e2e::wait;

use super::support::{EventLog, WAIT_MAX, config, listen, wait_connected};

/// Starts three nodes that publish their changes, and a subscriber.
fn start_with_subscriber() -> (Rabbit, Cluster, EventLog) {
    let rabbit = Rabbit::start(1);
    let config = config(&rabbit, "changes = true");
    let cluster = Cluster::start(3, Options::with_broker(&config));
    cluster.nodes.iter().for_each(wait_connected);
    let feed = listen(rabbit.addresses()[0], "default.#");
    (rabbit, cluster, feed)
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

#[test]
fn changes_are_published_despite_broker_and_node_outages() {
    if torc_e2e::lacks(&["rabbitmq-server"]) {
        return;
    }
    let (mut rabbit, mut cluster, feed) = start_with_subscriber();

    // The content and routing key of events.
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

    // A linearizable bucket publishes only decided values, not promises or failed writes.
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

    assert_sibling_events(&rabbit, &cluster);

    // Writes continue while the broker is down. They are published when it returns, even by nodes that were killed.
    rabbit.stop(0);
    let mut written = Vec::new();
    for number in 0..60 {
        let node = &cluster.nodes[number % 3];
        let put = node.put(&format!("/kv/default/away-{number}"), "x");
        written.push((number, put.header("etag").unwrap_or("?").to_owned()));
    }
    cluster.kill_all();
    cluster.restart_all();
    rabbit.restart(0);
    for (number, etag) in &written {
        let versions = feed.wait_versions(&format!("away-{number}"), 1);
        assert_eq!(versions.len(), 1, "one write, one version: {versions:?}");
        assert!(versions.contains(etag), "{versions:?} has no {etag}");
    }

    // While a node stays down, the others publish the changes that it was responsible for.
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
        wait::until("no pending change", WAIT_MAX, || {
            match node.metric("torc_changes_waiting", &[])? {
                Some(waiting) if waiting < 0.5 => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
    }
}

#[test]
fn backlog_overflow_is_counted_and_published_as_a_gap() {
    if torc_e2e::lacks(&["rabbitmq-server"]) {
        return;
    }
    let mut rabbit = Rabbit::start(1);
    let config = config(&rabbit, "changes = true\nchanges_max = 10");
    let cluster = Cluster::start(1, Options::with_broker(&config));
    let node = &cluster.nodes[0];
    wait_connected(node);
    let feed = listen(rabbit.addresses()[0], "#");
    rabbit.stop(0);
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
    assert!(
        node.log().contains("change feed backlog is full"),
        "the drop is logged"
    );
    rabbit.restart(0);
    let gap = wait::until("the gap", WAIT_MAX, || {
        // A gap event has no key.
        feed.events("?").first().cloned().ok_or("nothing")
    });
    assert_eq!((&gap["op"], &gap["dropped"]), (&"gap".into(), &15.into()));
    for number in 0..10 {
        feed.wait_versions(&format!("many-{number}"), 1);
    }
    // The backlog has capacity again.
    node.put("/kv/default/later", "x");
    feed.wait_versions("later", 1);
}

#[test]
fn leaving_node_publishes_its_last_changes_first() {
    if torc_e2e::lacks(&["rabbitmq-server"]) {
        return;
    }
    let (mut rabbit, mut cluster, feed) = start_with_subscriber();
    rabbit.stop(0);
    for number in 0..60 {
        cluster.nodes[0].put(&format!("/kv/default/last-{number}"), "x");
    }
    let leave = Request::new("POST", "/ring/commit")
        .header("content-type", "application/json")
        .body(r#"{"changes":[{"change":"leave","node":"node-3"}]}"#);
    let committed = cluster.nodes[0].ask_admin(&leave);
    assert_eq!(committed.map(|response| response.status), Ok(200));
    let mut leaver = cluster.nodes.pop().expect("three nodes");
    wait::until("node-3 to have left", WAIT_MAX, || {
        let log = leaver.log();
        log.contains("left the ring").then_some(()).ok_or(log)
    });
    // The other nodes keep their pending changes for ten seconds, and then discard them.
    std::thread::sleep(Duration::from_secs(12));
    assert!(!leaver.has_ended(), "it still has changes to publish");
    rabbit.restart(0);
    for number in 0..60 {
        feed.wait_versions(&format!("last-{number}"), 1);
    }
    let status = leaver.wait_exit(WAIT_MAX);
    assert!(status.success(), "{status}: {}", leaver.log_end());
}
