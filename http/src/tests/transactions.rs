//! What a transaction's request becomes, what is refused before the core sees it, and how outcomes are rendered.

use serde_json::{Value, json};
use torc_client::api::Finding;
use torc_protocol::hlc::Hlc;
use torc_protocol::record::{Parts, Record};
use torc_protocol::register::{Tags, Update};
use torc_protocol::transaction::{FailureCause, TxnAction, TxnFailure, TxnOutcome, TxnResult};
use torc_protocol::version::Version;
use torc_shell::status::{INTENTS_STUCK, KEYS_HEADING};

use super::access::secure;
use super::client::Answer;
use super::{Facade, backend};

const TARGET: &str = "/kv/default/_txn";
const JSON: (&str, &str) = ("content-type", "application/json");

async fn start() -> Facade {
    let facade = Facade::with(|settings| settings.limits.bodies = 0).await;
    facade.backend.make_linearizable();
    facade
}

async fn run(facade: &Facade, headers: &[(&str, &str)], ops: Value) -> Answer {
    let (headers, body) = ([headers, &[JSON]].concat(), json!({ "ops": ops }));
    let body = body.to_string();
    facade.ask("POST", TARGET, &headers, body.as_bytes()).await
}

fn found(value: &[u8]) -> TxnResult {
    let record = Record::value(Parts {
        version: Version {
            hlc: Hlc(1),
            node: backend::NODE,
        },
        expiry: None,
        content_type: b"text/plain",
        value,
    });
    TxnResult {
        existed: true,
        digest: Some(record.digest()),
        expiry: None,
        number: None,
        value: Some(record),
    }
}

#[tokio::test]
async fn operations_and_results_keep_their_order() {
    let facade = start().await;
    let written = TxnResult {
        value: None,
        ..found(b"")
    };
    let absent = TxnResult {
        existed: false,
        digest: None,
        ..written.clone()
    };
    let counted = TxnResult {
        number: Some(-7),
        ..written.clone()
    };
    let results = [found(b"\xff"), absent.clone(), absent, counted, written];
    let outcome = TxnOutcome::Committed(results.into());
    facade.backend.end_transactions(outcome);
    let ops = json!([
        {"op": "get", "key": "a", "if_match": "*"},
        {"op": "get", "key": "b"},
        {"op": "check", "key": "c", "if_none_match": "*"},
        {"op": "incr", "key": "d", "by": -7},
        {"op": "delete", "key": "e"},
    ]);
    let response = run(&facade, &[("idempotency-key", "once")], ops).await;
    assert_eq!(response.status, 200, "{}", response.text());
    let results = &response.json()["results"];
    let statuses: Vec<_> = (0..5).map(|at| &results[at]["status"]).collect();
    assert_eq!(statuses, [200, 404, 204, 200, 204]);
    assert_eq!(results[0]["value"], "/w==");
    assert_eq!(results[3]["value"], "-7");
    assert_eq!(results[4]["existed"], true);

    let sent = facade.backend.last_transaction();
    assert_eq!(sent.idempotency_key, Some(Update::hash_key(b"once")));
    assert!(matches!(&sent.ops[0].action, TxnAction::Get(it) if it.if_match == Some(Tags::Any)));
    assert!(matches!(&sent.ops[2].action, TxnAction::Check(it) if it.if_none_match.is_some()));
}

#[tokio::test]
async fn failure_names_its_operation() {
    let facade = start().await;
    let ops = json!([{"op": "delete", "key": "a"}, {"op": "incr", "key": "b"}]);
    for (cause, kind) in [
        (FailureCause::ConditionFailed(None), "condition-failed"),
        (FailureCause::NotANumber, "not-a-number"),
        (FailureCause::Overflow, "counter-overflow"),
        (FailureCause::Absent, "no-such-key"),
        (FailureCause::TooLarge, "too-large"),
    ] {
        let (failure, replayed) = (TxnFailure { index: 1, cause }, true);
        let outcome = TxnOutcome::Failed { failure, replayed };
        facade.backend.end_transactions(outcome);
        let response = run(&facade, &[], ops.clone()).await;
        assert_eq!(response.problem(), kind);
        let problem = response.json();
        let members = ["index", "key", "outcome", "replayed"].map(|name| problem[name].clone());
        assert_eq!(json!(members), json!([1, "b", "not-written", true]));
        // `torc_client::Error::failed_operation` reads this prefix.
        assert!(problem["detail"].as_str().unwrap().starts_with("ops[1]: "));
    }
    facade.backend.end_transactions(TxnOutcome::Replayed(None));
    let replayed = run(&facade, &[], ops).await;
    assert_eq!(replayed.json(), json!({"replayed": true}));
}

#[tokio::test]
async fn invalid_transactions_never_reach_the_core() {
    let facade = start().await;
    let get = |key: String| json!({"op": "get", "key": key});
    let put = |key, len| json!({"op": "put", "key": format!("{key}"), "value": "v".repeat(len)});
    let after_valid = |op: Value| json!([put(0, 1), op]);
    for (ops, status) in [
        (json!([]), 400),
        (json!({}), 400),
        (json!([["get", "k"]]), 400),
        (after_valid(json!({"op": "check", "key": "k"})), 400),
        (after_valid(json!({"op": "put", "key": "k"})), 400),
        (after_valid(json!({"op": "get", "key": ""})), 400),
        (after_valid(json!({"op": "get", "key": "k", "r": 9})), 400),
        (
            after_valid(json!({"op": "delete", "key": "k", "ttl": 1})),
            400,
        ),
        (
            after_valid(json!({"op": "delete", "key": "k", "if": "*"})),
            400,
        ),
        (
            after_valid(json!({"op": "incr", "key": "k", "idempotency_key": "i"})),
            400,
        ),
        (
            after_valid(json!({"op": "incr", "key": "k", "by": null})),
            400,
        ),
        (
            after_valid(json!({"op": "incr", "key": "k", "if_match": null})),
            400,
        ),
        (after_valid(put(1, (1 << 20) + 1)), 413),
        ((0..10_001).map(|at| get(at.to_string())).collect(), 413),
        ((0..20_001).map(|_| get("k".into())).collect(), 413),
        (
            (0..1_025).map(|at| get(format!("{at:1024}"))).collect(),
            413,
        ),
        ((0..5).map(|at| put(at, 1 << 20)).collect(), 413),
    ] {
        let response = run(&facade, &[], ops).await;
        assert_eq!(response.status, status, "{}", response.text());
        response.problem();
        assert_eq!(response.json()["outcome"], "not-written");
    }
    for header in [("if-match", "*"), ("prefer", "respond-async")] {
        let response = run(&facade, &[header], json!([put(0, 1)])).await;
        assert_eq!(response.status, 400, "{header:?}");
    }
    assert_eq!(facade.backend.count(), 0);

    let lww = Facade::start().await;
    let response = run(&lww, &[], json!([put(0, 1)])).await;
    assert_eq!(response.problem(), "conflict-mode");
    assert_eq!(lww.backend.count(), 0);
}

#[tokio::test]
async fn token_is_checked_for_every_key() {
    let facade = secure(start().await);
    for (token, last) in [
        ("Bearer scoped", json!({"op": "get", "key": "k"})),
        (
            "Bearer scoped",
            json!({"op": "check", "key": "k", "if_match": "*"}),
        ),
        ("Bearer read", json!({"op": "delete", "key": "app/k"})),
    ] {
        let ops = json!([{"op": "get", "key": "app/k"}, last]);
        let response = run(&facade, &[("authorization", token)], ops).await;
        assert_eq!(response.problem(), "forbidden");
        assert_eq!(response.json()["index"], 1);
    }
    assert_eq!(facade.backend.count(), 0);
}

#[tokio::test]
async fn full_memory_fails_a_snapshot_but_not_a_commit() {
    let facade = start().await;
    let keys = facade.backend.handle.keys();
    let caller = keys.identify(None, ([127, 0, 0, 1], 0).into());
    let memory = keys.charged_to(&caller, "default").memory().clone();
    let spare = memory.take(64 << 10);
    let _rest: Vec<_> = std::iter::from_fn(|| memory.take(64 << 10)).collect();
    drop(spare);
    let value = vec![b'v'; 1 << 20];
    let outcome = TxnOutcome::Committed(vec![found(&value), found(b"")]);
    facade.backend.end_transactions(outcome);

    let get = json!({"op": "get", "key": "k"});
    let snapshot = run(&facade, &[], json!([get, get])).await;
    assert_eq!(snapshot.problem(), "overloaded");
    let commit = run(&facade, &[], json!([get, {"op": "delete", "key": "k"}])).await;
    let delivered = commit.json()["results"][0]["value"].as_str().map(str::len);
    assert_eq!(delivered, Some(value.len()));
    let metrics = facade.admin().await.ask("GET", "/metrics", &[], b"").await;
    let refusals = "torc_shed_total{reason=\"bodies\"} 1\n";
    assert!(metrics.text().contains(refusals), "{}", metrics.text());
}

#[tokio::test]
async fn only_admins_see_the_keys_of_stuck_intents() {
    let facade = secure(start().await);
    facade.backend.handle.update_state(|state| {
        state.findings = vec![Finding {
            kind: INTENTS_STUCK.to_owned(),
            node: "n0".to_owned(),
            message: format!("n0 is stuck.{KEYS_HEADING}`private`."),
            unhealthy: true,
        }];
    });
    for target in ["/health", "/cluster", "/status"] {
        for (token, sees_keys) in [("Bearer admin", true), ("Bearer metrics", false)] {
            let (mut admin, headers) = (facade.admin().await, [("authorization", token)]);
            let text = admin.ask("GET", target, &headers, b"").await.text();
            assert!(text.contains("n0 is stuck."), "{target}: {text}");
            assert_eq!(text.contains("private"), sees_keys, "{target}: {text}");
        }
    }
}
