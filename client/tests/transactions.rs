//! Transactions against nodes that lose requests and responses.

#[allow(dead_code, reason = "`client.rs` uses the rest")]
mod fake;

use std::sync::Mutex;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use fake::{Action, FakeNode, problem};
use torc_client::{BatchLine, Client, ClientConfig, Error, Outcome, Routing, TransactOptions};

/// Starts a node that finds every key absent, and responds to transactions with `script`, in order.
async fn start(script: Vec<Action>) -> (FakeNode, Client) {
    let script = Mutex::new(script.into_iter());
    let node = FakeNode::start(move |line| {
        if line.starts_with("GET") {
            return problem(404, "no-such-key", None);
        }
        let next = script.lock().expect("a script").next();
        next.expect("too many requests")
    })
    .await;
    let mut config = ClientConfig::new([node.name()]);
    (config.routing, config.hedge_after) = (Routing::InOrder, None);
    config.deadline = Duration::from_secs(60);
    config.connect_timeout = config.deadline;
    (node, Client::new(config).expect("a client"))
}

fn respond(status: u16, body: &str) -> Action {
    Action::Respond(status, String::new(), body.to_owned())
}

fn idempotency_keys(node: &FakeNode) -> Vec<String> {
    let key = |head: &str| {
        Some(
            head.lines()
                .find(|it| it.starts_with("idempotency-key"))?
                .to_owned(),
        )
    };
    node.requests()
        .iter()
        .filter_map(|(_, head, _)| key(head))
        .collect()
}

/// Runs a function that reads and writes, and returns how often it ran.
async fn runs(client: &Client) -> Result<u32, Error> {
    let runs = &AtomicU32::new(0);
    let running = client.transaction("b", |txn| async move {
        txn.get("k").await?;
        txn.put("k", "v");
        Ok(runs.fetch_add(1, SeqCst) + 1)
    });
    running.await
}

#[tokio::test]
async fn only_snapshots_are_repeated_without_an_idempotency_key() {
    let committed = respond(200, r#"{"results":[{"status":404}]}"#);
    let (_node, client) = start(vec![Action::HangUp, Action::HangUp, committed]).await;
    let options = TransactOptions::default();
    let (write, read) = ([BatchLine::delete("k")], [BatchLine::get("k")]);
    let lost = client.transact("b", &write, &options).await;
    assert_eq!(lost.unwrap_err().outcome(), Outcome::Unknown);
    client.transact("b", &read, &options).await.unwrap();
}

#[tokio::test]
async fn unknown_commit_is_repeated_without_running_the_function() {
    let (node, client) = start(vec![
        Action::HangUp,
        // Refusals of a retry say nothing about the first attempt.
        problem(423, "read-only", Some("not-written")),
        problem(409, "upgrade-not-finalized", Some("not-written")),
        problem(503, "contended", Some("unknown")),
        respond(200, r#"{"replayed":true}"#),
    ])
    .await;
    assert_eq!(runs(&client).await.unwrap(), 1);
    let keys = idempotency_keys(&node);
    assert!(keys.len() == 5 && keys.iter().all(|key| *key == keys[0]));
}

#[tokio::test]
async fn recorded_conflict_runs_the_function_under_a_new_key() {
    let stale = r#"{"type":"urn:torc:problem:condition-failed","detail":"ops[0]: no","outcome":"not-written"}"#;
    let committed = respond(200, r#"{"results":[{"status":204},{"status":204}]}"#);
    let (node, client) = start(vec![Action::HangUp, respond(412, stale), committed]).await;
    assert_eq!(runs(&client).await.unwrap(), 2);
    let keys = idempotency_keys(&node);
    assert!(keys[0] == keys[1] && keys[1] != keys[2]);
}

#[tokio::test]
async fn truncated_results_leave_the_outcome_unknown() {
    let (_node, client) = start(vec![respond(200, r#"{"results":[{"status":204}"#)]).await;
    assert_eq!(runs(&client).await.unwrap_err().outcome(), Outcome::Unknown);
}
