//! The limits of background work, and the estimates of what is left.

use std::time::Duration;

use serde_json::{Value, json};
use torc_e2e::http::{Request, Response};

use super::cluster::{Cluster, check};

const VALUE_BYTES: u64 = 8 << 10;

fn post_rates(cluster: &Cluster, body: &Value) -> Response {
    let post = Request::new("POST", "/rates").header("content-type", "application/json");
    cluster.ask_admin(0, &post.body(body.to_string()))
}

fn set_rate(cluster: &Cluster, setting: &str, limit: &str) {
    let response = post_rates(cluster, &json!({"set": {setting: limit}}));
    assert_eq!(response.status, 204, "{}", response.text());
}

fn write(cluster: &Cluster, keys: u64) {
    for number in 0..keys {
        let put = Request::put(
            &format!("/kv/default/{number}"),
            vec![7; VALUE_BYTES as usize],
        );
        let response = cluster.ask(0, &put);
        assert!(response.status < 300, "{}", response.text());
    }
}

fn status(cluster: &Cluster) -> Value {
    cluster.ask_admin(0, &Request::get("/status")).json()
}

fn wait_until_healthy(cluster: &Cluster) {
    cluster.until("a healthy cluster", || {
        check(status(cluster), |it| {
            it["verdict"] == "healthy" && it["sync"]["lag_unknown"].is_null()
        })
    });
}

#[track_caller]
fn wait_for_limit(cluster: &Cluster, setting: &str, source: &str, maximum: u64, current: u64) {
    let expected =
        json!({"setting": setting, "source": source, "maximum": maximum, "current": current});
    cluster.until("the limit on every node", || {
        let has = |node: &Value| node["limits"].as_array().unwrap().contains(&expected);
        let rates = cluster.ask_admin(0, &Request::get("/rates")).json();
        check(rates, |it| it["nodes"].as_array().unwrap().iter().all(has))
    });
}

#[track_caller]
fn assert_near(estimate: &Value, actual: u64, percent: u64) {
    let estimate = estimate.as_u64().unwrap();
    assert!(
        estimate.abs_diff(actual) * 100 <= actual * percent,
        "{estimate} for {actual}"
    );
}

#[test]
fn cluster_limit_overrides_the_settings_until_it_is_reset() {
    let cluster = Cluster::start(2, "transfer_rate = '2MiB'");
    wait_for_limit(&cluster, "hints.rate", "default", 256 << 20, 16 << 20);
    set_rate(&cluster, "transfer_rate", "8MiB");
    set_rate(&cluster, "antientropy.scan_rate", "0B");
    cluster.kill(1);
    cluster.restart(1);
    wait_for_limit(&cluster, "transfer_rate", "cluster", 8 << 20, 8 << 20);
    assert_eq!(
        post_rates(&cluster, &json!({"reset": ["transfer_rate"]})).status,
        204
    );
    wait_for_limit(&cluster, "transfer_rate", "node", 2 << 20, 2 << 20);
    for bad in [
        json!({}),
        json!({"set": {"hints.rate": "0B"}}),
        json!({"set": {"hints.rate": "fast"}}),
        json!({"set": {"transfer_rate": "1MiB", "limits.rate": "1MiB"}}),
        json!({"set": {"hints.rate": "1MiB"}, "reset": ["hints.rate"]}),
    ] {
        assert_eq!(post_rates(&cluster, &bad).status, 400, "{bad}");
    }
    let rates = cluster.ask_admin(0, &Request::get("/rates")).json();
    assert_eq!(rates["cluster"], json!({"antientropy.scan_rate": 0}));
    let labels = [("setting", "antientropy.scan_rate")];
    assert_eq!(
        cluster.metric(1, "torc_background_limit_bytes", &labels),
        Some(0.0)
    );
}

#[test]
fn hints_are_reported_from_the_start_and_until_they_are_delivered() {
    let cluster = Cluster::start(3, "hints.rate = '16KiB'");
    let target = [("target", "node-3")];
    cluster.kill(2);
    cluster.wait_for_members();
    write(&cluster, 200);
    cluster.wait_metric(0, "torc_hints_waiting", &target, |it| it >= 200.0);
    cluster.kill(0);
    cluster.launch(0);
    assert_eq!(
        cluster.metric(0, "torc_hint_bytes", &[]).map(|it| it > 0.0),
        Some(true)
    );
    assert!(
        cluster
            .metric(0, "torc_hints_seconds_left", &[])
            .unwrap()
            .is_nan()
    );
    cluster.wait_for_members();
    let dead = &status(&cluster)["sync"]["nodes"][2];
    assert_eq!(dead["hints_waiting"], 200);
    assert_eq!(
        dead["backlog"],
        json!({"pairs": null, "bytes": null, "seconds": null})
    );

    cluster.restart(2);
    cluster.pass(Duration::from_secs(40));
    let seen = status(&cluster);
    let node = &seen["sync"]["nodes"][2];
    assert_eq!(node["backlog"]["bytes"], node["hint_bytes"], "{seen}");
    assert_near(
        &node["backlog"]["seconds"],
        node["hint_bytes"].as_u64().unwrap() / (16 << 10),
        25,
    );
    assert!(
        seen["backlogs"][0]
            .as_str()
            .unwrap()
            .starts_with("Left for node-3: ")
    );

    set_rate(&cluster, "hints.rate", "64MiB");
    cluster.pass(Duration::from_secs(10));
    assert_eq!(cluster.metric(0, "torc_hints_waiting", &target), Some(0.0));
    wait_until_healthy(&cluster);
}

#[test]
fn catching_up_without_hints_is_estimated() {
    let cluster = Cluster::start(3, "hints.bytes_per_target = '0B'");
    wait_until_healthy(&cluster);
    set_rate(&cluster, "antientropy.rate", "256KiB");
    cluster.kill(2);
    cluster.wait_for_members();
    write(&cluster, 400);
    cluster.restart(2);
    let backlog = || status(&cluster)["sync"]["nodes"][2]["backlog"].take();
    let first = cluster.until("pairs", || {
        check(backlog(), |it| it["pairs"].as_u64() > Some(16))
    });
    assert!(
        first["bytes"].is_null() && first["seconds"].is_null(),
        "{first}"
    );
    let later = cluster.until("an estimate", || {
        check(backlog(), |it| it["bytes"].is_u64())
    });
    // Both peers may send each record.
    assert!(
        (1..=2 * 400 * VALUE_BYTES).contains(&later["bytes"].as_u64().unwrap()),
        "{later}"
    );
    assert!(later["seconds"].as_u64() > Some(0), "{later}");
    cluster.wait_metric(2, "torc_catch_up_pairs_left", &[], |it| it == 0.0);
    wait_until_healthy(&cluster);
    let nothing = json!({"pairs": 0, "bytes": 0, "seconds": 0});
    cluster.until("no backlog", || check(backlog(), |it| *it == nothing));
}

#[test]
fn progress_of_a_join_follows_its_bytes() {
    let cluster = Cluster::start(2, "transfer_rate = '64KiB'");
    for number in 0..4 {
        cluster.set_bucket(&format!("empty-{number}"), &json!({"n": 1 + number % 2}));
    }
    write(&cluster, 400);
    let total = 400 * VALUE_BYTES;
    cluster.add();
    let seen = cluster.until("a third of the data", || {
        check(status(&cluster), |it| {
            it["sync"]["transfer"]["bytes"].as_u64() > Some(total / 3)
        })
    });
    let transfer = &seen["sync"]["transfer"];
    assert_near(
        &transfer["bytes_left"],
        total - transfer["bytes"].as_u64().unwrap(),
        35,
    );
    assert!(
        seen["reasons"].to_string().contains(" % of about "),
        "{seen}"
    );
    let began = cluster.now();
    cluster.wait_for_members();
    assert_near(
        &seen["change"]["seconds_left"],
        cluster.now().saturating_sub(began).as_secs(),
        50,
    );
}
