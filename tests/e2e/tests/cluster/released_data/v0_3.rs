//! The data directories, cursors and backups of 0.3.0: transactions, archived receipts, change logs, regions and hints.
//!
//! `node-1` and `node-2` are in the region `eu`, and `node-3` in `us`. `released/generate-0.3.sh` describes the data.

use serde_json::json;
use torc_e2e::cluster::{Formation, Node, READY_MAX};
use torc_e2e::http::Request;
use torc_e2e::wait;

use super::fixture::{
    Fixture, assert_change_streams_resume, assert_expires_in_a_day, assert_redis_scans_resume,
    assert_scans_resume, bucket, get, post, send,
};

fn fixture() -> Fixture {
    Fixture::unpack("format-16.tar.gz", 27, &["eu", "eu", "us"])
}

#[track_caller]
fn wait_for_value(node: &Node, path: &str, expected: &str) {
    wait::until(path, READY_MAX, || match get(node, path).text() {
        text if text.contains(expected) => Ok(()),
        text => Err(text),
    });
}

/// While `node-2` is down, these writes can reach `node-3` only as hints from `node-1`.
fn assert_hints_arrive(fixture: &Fixture) {
    let node = &fixture.cluster.nodes[2];
    let path = |prefix| format!("hinted/{}", fixture.key(prefix));
    wait_for_value(node, &path("once"), "{}");
    wait_for_value(node, &path("twice"), "second");
    wait_for_value(node, &path("deleted"), "no-such-key");
    wait_for_value(node, &path("large"), &"x".repeat(40_000));
    let once = get(node, &path("once"));
    assert_eq!(once.header("content-type"), Some("application/json"));
    assert_expires_in_a_day(&once);
    for milk_and_bread in ["bWlsaw==", "YnJlYWQ="] {
        let cart = format!("carts/{}", fixture.key("cart"));
        wait_for_value(node, &cart, milk_and_bread);
    }
}

/// The replicas find and settle the intents and the commit record, without a request for their keys.
fn assert_transactions_settle(fixture: &Fixture) {
    let replicas = &fixture.cluster.nodes[..2];
    replicas[0].wait_metric("torc_transaction_recoveries_total", &[], |it| it >= 2.0);
    for node in replicas {
        node.wait_metric("torc_transaction_keys_unsettled", &[], |keys| keys == 0.0);
    }
}

fn assert_receipts_replay(fixture: &Fixture, node: &Node) {
    let (payer, payee) = (fixture.key("payer"), fixture.key("payee"));
    let transfer = json!({"ops": [
        {"op": "incr", "key": payer, "by": -30},
        {"op": "incr", "key": payee, "by": 30},
    ]});
    let replay = post(node, "ledger/_txn", &payer, &transfer).json();
    assert_eq!(replay["replayed"], true, "{replay}");
    for number in ["1", "128", "140"] {
        let incr = Request::new("POST", "/kv/atomic/counter?incr=1");
        let replay = send(node, &incr.header("idempotency-key", number));
        assert_eq!(replay.text(), number);
    }
}

fn assert_data(fixture: &Fixture, node: &Node) {
    for (prefix, balance) in [
        ("payer", "70"),
        ("payee", "130"),
        ("aborted-payer", "100"),
        ("aborted-payee", "100"),
    ] {
        let path = format!("ledger/{}", fixture.key(prefix));
        assert_eq!(get(node, &path).text(), balance, "{path}");
    }
    let sloppy = format!("sloppy/{}", fixture.key("key"));
    wait_for_value(node, &sloppy, "a counted hint");
    assert_eq!(get(node, "atomic/counter").text(), "140");
    let expiring = get(node, "atomic/expiring");
    assert_eq!(expiring.text(), "second");
    assert_expires_in_a_day(&expiring);
    assert_eq!(get(node, "closed/key").text(), "closed");
    let refused = send(node, &Request::put("/kv/closed/key", "new")).json();
    assert_eq!(refused["type"], "urn:torc:problem:read-only");
}

fn assert_settings(node: &Node) {
    let sessions = bucket(node, "sessions");
    let settings = ["replicas", "r", "w", "changes"].map(|name| &sessions[name]);
    let expected = json!([{"eu": 2, "us": 1}, "local", "each", "1MiB"]);
    assert_eq!(json!(settings), expected);
    assert!(sessions["last_backup_ms"].is_u64(), "{sessions}");
}

fn assert_intact(fixture: &Fixture) {
    for node in &fixture.cluster.nodes {
        assert_receipts_replay(fixture, node);
        assert_data(fixture, node);
        assert_settings(node);
        assert_change_streams_resume(fixture, node);
        assert_scans_resume(fixture, node);
    }
    assert_redis_scans_resume(fixture);
}

#[test]
fn format_16_opens_intact_before_and_after_finalizing() {
    let mut fixture = fixture();
    for index in [0, 2] {
        fixture.cluster.nodes[index].launch(&Formation::Known);
    }
    assert_hints_arrive(&fixture);
    fixture.cluster.restart_all();
    assert_transactions_settle(&fixture);
    assert_intact(&fixture);
    assert_eq!(fixture.formats(), ["torc data, format 16\n"; 3]);

    fixture.finalize_and_restart();
    assert_intact(&fixture);
}

#[test]
fn backup_format_2_verifies_restores_and_is_continued() {
    let fixture = fixture();
    let cluster = fixture.start_empty_cluster();
    let node = &cluster.nodes[0];
    let verified = fixture.torc(node, "backup verify backups", 0);
    assert!(verified.contains("PARTIAL"), "{verified}");

    // The newest backup is partial: it has `sessions`, and lacks `missing`.
    let restored = fixture.torc(node, "restore backups --yes", 1);
    assert!(restored.contains("missing"), "{restored}");
    assert_eq!(get(node, "sessions/updated").text(), "first");
    assert_eq!(bucket(node, "sessions")["changes"], "1MiB");
    // Only the first backup has these.
    fixture.torc(node, "restore backups -b atomic -b closed --yes", 0);
    assert_eq!(get(node, "atomic/counter").text(), "140");
    assert_expires_in_a_day(&get(node, "atomic/expiring"));
    assert_eq!(get(node, "closed/key").text(), "closed");

    fixture.torc(node, "backup create backups", 0);
    fixture.torc(node, "backup verify backups", 0);
}
