//! Nodes crash under load, and no acknowledged write is lost.

use std::time::Duration;

use torc_e2e::cluster::{Cluster, Formation, Node, READY_MAX, shown};
use torc_e2e::http::Request;
use torc_e2e::linearize::check;
use torc_e2e::workload::{Load, Mix, Seen, is_long, seed};
use torc_e2e::{history, wait};

use crate::settings::{delay_detection, options};

fn start_with_delayed_detection() -> Cluster {
    let mut options = options("os", "");
    delay_detection(&mut options);
    Cluster::start(3, options)
}

#[track_caller]
fn assert_linearizable(seen: &Seen, cluster: &Cluster) {
    match check(&seen.operations) {
        Ok(checked) => eprintln!("{checked:?}, {} requests failed", seen.failures_count),
        Err(violation) => {
            let path = cluster.folder().join("history.txt");
            let dumped = history::dump(&seen.operations, &path);
            panic!(
                "{violation}\nthe whole history: {} ({dumped:?})",
                path.display()
            );
        }
    }
}

/// The way in which the third node fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outage {
    Killed,
    Paused,
}

#[test]
fn killed_node_fails_no_request_after_detection_and_catches_up() {
    run_outage_under_load(Outage::Killed);
}

#[test]
fn paused_node_fails_no_request_after_detection_and_catches_up() {
    run_outage_under_load(Outage::Paused);
}

fn run_outage_under_load(outage: Outage) {
    let mut cluster = start_with_delayed_detection();
    let survivors = cluster.addresses()[..2].to_vec();
    let mix = Mix {
        clients: 8,
        keys: 40,
        timeout: READY_MAX,
        pace: Duration::from_millis(if is_long() { 2 } else { 40 }),
        ..Mix::default()
    };
    let load = Load::start(&survivors, &mix, seed());
    let operations_per_phase = if is_long() { 500 } else { 100 };
    load.wait_for_successes(operations_per_phase);
    let failed_before = load.failures_so_far();
    assert_eq!(
        failed_before, 0,
        "requests failed while all nodes were healthy"
    );

    match outage {
        Outage::Killed => cluster.nodes[2].kill(),
        Outage::Paused => cluster.nodes[2].pause(),
    }
    for node in &cluster.nodes[..2] {
        node.wait_metric("torc_nodes_live", &[], |live| live < 3.0);
    }
    let detected_ns = load.now_ns();
    load.wait_for_successes(operations_per_phase);
    assert_quorum_all_fails(&cluster.nodes[0]);
    for node in &cluster.nodes[..2] {
        node.wait_metric("torc_hints_waiting", &[], |waiting| waiting > 0.0);
    }

    match outage {
        Outage::Killed => cluster.nodes[2].start(&Formation::Known),
        Outage::Paused => cluster.nodes[2].resume(),
    }
    for node in &cluster.nodes[..2] {
        node.wait_none("torc_hints_waiting", &[]);
    }
    cluster.wait_members(3);
    load.wait_for_successes(operations_per_phase);
    let seen = load.finish_reading(&cluster.addresses());
    for node in &cluster.nodes[..2] {
        assert_hint_counts_add_up(node);
    }
    let late: Vec<_> = seen
        .failures
        .iter()
        .filter(|failure| failure.invoked_ns > detected_ns)
        .collect();
    assert!(
        late.is_empty(),
        "failed after detection ({detected_ns} ns): {late:#?}"
    );
    eprintln!(
        "{} of {} failed before detection",
        seen.failures_count,
        seen.operations.len()
    );
    assert_linearizable(&seen, &cluster);
    assert_third_node_caught_up(&cluster, &mix);
}

/// Hints stored = delivered + dropped + waiting, on a node that was not restarted meanwhile.
#[track_caller]
fn assert_hint_counts_add_up(node: &Node) {
    let count = |name: &str| node.metric(name, &[]).map(Option::unwrap_or_default);
    wait::until(
        &format!("the hints of {} to add up", node.name),
        READY_MAX,
        || {
            let stored = count("torc_hints_stored_total")?;
            let delivered = count("torc_hints_delivered_total")?;
            let dropped = count("torc_hints_dropped_total")?;
            let waiting = count("torc_hints_waiting")?;
            if stored > 0.0 && (stored - delivered - dropped - waiting).abs() < 0.5 {
                return Ok(());
            }
            Err(format!(
                "{stored} stored, {delivered} delivered, {dropped} dropped, {waiting} waiting"
            ))
        },
    );
}

#[test]
fn hints_survive_a_crash_of_their_holders() {
    let mut cluster = start_with_delayed_detection();
    let target = |number: usize| format!("/kv/default/hinted-{number}");
    for number in 0..50 {
        cluster.nodes[number % 3].put(&target(number), "old");
    }
    cluster.nodes[2].kill();
    for number in 0..50 {
        let node = &cluster.nodes[number % 2];
        if number % 5 == 0 {
            let deleted = node.ask(&Request::delete(&target(number)));
            assert!(
                matches!(&deleted, Ok(response) if response.status == 204),
                "{}",
                shown(deleted)
            );
        } else {
            node.put(&target(number), format!("new {number}"));
        }
    }
    // A write is acknowledged before the coordinator gives up on the missing replica. Only hints that are already
    // stored can survive the kill.
    for node in &cluster.nodes[..2] {
        node.wait_metric("torc_hints_waiting", &[], |waiting| waiting >= 25.0);
    }
    cluster.kill_all();
    for node in &mut cluster.nodes[..2] {
        node.launch(&Formation::Known);
    }
    for node in &cluster.nodes[..2] {
        node.wait_metric("torc_hints_waiting", &[], |waiting| waiting >= 25.0);
    }
    cluster.restart_all();
    for number in 0..50 {
        let target = format!("{}?r=one", target(number));
        let expected = (number % 5 != 0).then(|| format!("new {number}").into_bytes());
        wait::until(
            &format!("the hint for {target}"),
            READY_MAX,
            || match cluster.nodes[2].get(&target) {
                local if local == expected => Ok(()),
                local => Err(format!("{local:?} instead of {expected:?}")),
            },
        );
    }
    for node in &cluster.nodes[..2] {
        node.wait_none("torc_hints_waiting", &[]);
    }
}

#[track_caller]
fn assert_quorum_all_fails(node: &Node) {
    for request in [
        Request::put("/kv/default/all?w=all", "x"),
        Request::delete("/kv/default/all?w=all"),
        Request::get("/kv/default/all?r=all"),
    ] {
        let context = format!("{} with one node dead", request.method());
        let response = node
            .ask(&request)
            .unwrap_or_else(|error| panic!("{context}: {error}"));
        assert_eq!(response.status, 503, "{context}: {}", response.text());
        let problem = response
            .check_problem()
            .unwrap_or_else(|error| panic!("{context}: {error}"));
        assert_eq!(
            problem["required"].as_u64(),
            Some(3),
            "{context}: {problem}"
        );
        assert_eq!(
            problem["received"].as_u64(),
            Some(2),
            "{context}: {problem}"
        );
        if request.method() != "GET" {
            let outcome = problem["outcome"].as_str().unwrap_or_default();
            assert!(
                ["unknown", "not-written"].contains(&outcome),
                "{context}: {problem}"
            );
        }
        // A write that is reported as "not-written" must not be visible.
        if request.method() == "PUT" && problem["outcome"] == "not-written" {
            assert_eq!(
                node.get("/kv/default/all?r=quorum"),
                None,
                "{context}: {problem}"
            );
        }
    }
}

/// Checks that the third node's own replicas have the newest values.
#[track_caller]
fn assert_third_node_caught_up(cluster: &Cluster, mix: &Mix) {
    for key in mix.keys() {
        let newest = cluster.nodes[0].get(&format!("/kv/default/{key}?r=all"));
        let local = cluster.nodes[2].get(&format!("/kv/default/{key}?r=one"));
        assert_eq!(local, newest, "{key} on the node that came back");
    }
}

#[test]
fn acknowledged_writes_survive_a_crash_of_all_nodes() {
    // Four rounds kill and reopen a store in each durability mode.
    let rounds = if is_long() { 100 } else { 4 };
    let mut cluster = Cluster::start(3, options("fsync", ""));
    let mix = Mix {
        clients: 8,
        keys: 24,
        puts: 70,
        deletes: 5,
        pace: Duration::from_millis(if is_long() { 0 } else { 10 }),
        ..Mix::default()
    };
    let load = Load::start(&cluster.addresses(), &mix, seed());
    for round in 1..=rounds {
        load.wait_for_successes(if is_long() { 200 } else { 100 });
        cluster.kill_all();
        for node in &mut cluster.nodes {
            node.options.durability = ["fsync", "os", "interval"][round % 3];
        }
        cluster.restart_all();
    }
    let seen = load.finish_reading(&cluster.addresses());
    assert_linearizable(&seen, &cluster);
}
