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

fn keyed() -> TransactOptions {
    TransactOptions {
        deadline: None,
        idempotency_key: Some("once".to_owned()),
    }
}

/// Returns the response of a node that has done nothing, and cannot tell what earlier requests did.
fn refusal(status: u16) -> Action {
    let body = r#"{"type":"urn:torc:problem:overloaded","outcome":"unknown"}"#;
    Action::Respond(status, "retry-after: 0\r\n".to_owned(), body.to_owned())
}

#[tokio::test]
async fn given_key_is_unknown_while_no_node_is_reachable() {
    let client = Client::new(ClientConfig::new([fake::unused_address().await])).expect("a client");
    let write = [BatchLine::incr("k", 1)];
    let retry = client.transact("b", &write, &keyed()).await;
    assert_eq!(retry.unwrap_err().outcome(), Outcome::Unknown);
    let line = [BatchLine::incr("k", 1).idempotency_key("once")];
    let retry = client.batch_with("b", &line).await;
    assert_eq!(retry.unwrap_err().outcome(), Outcome::Unknown);
    let plain = client.batch_with("b", &write).await;
    assert_eq!(plain.unwrap_err().outcome(), Outcome::NotWritten);
}

#[tokio::test]
async fn refused_retry_moves_on_to_the_next_node() {
    let busy = FakeNode::start(|_| refusal(503)).await;
    let replay = r#"{"replayed":true,"results":[{"status":200,"value":"7"}]}"#;
    let free = FakeNode::responding(200, "", replay).await;
    let mut config = ClientConfig::new([busy.name(), free.name()]);
    (config.routing, config.deadline) = (Routing::InOrder, Duration::from_secs(60));
    let client = Client::new(config).expect("a client");
    let retry = client
        .transact("b", &[BatchLine::incr("k", 1)], &keyed())
        .await;
    assert_eq!(retry.unwrap().results().unwrap()[0].value().unwrap(), "7");
}

#[tokio::test]
async fn only_a_generated_key_makes_a_refusal_not_written() {
    let (_node, client) = start(vec![refusal(403); 2]).await;
    let given = client
        .transact("b", &[BatchLine::incr("k", 1)], &keyed())
        .await;
    assert_eq!(given.unwrap_err().outcome(), Outcome::Unknown);
    assert_eq!(
        runs(&client).await.unwrap_err().outcome(),
        Outcome::NotWritten
    );
}

#[tokio::test]
async fn partial_results_do_not_pass_for_complete() {
    let partial = respond(
        200,
        r#"{"replayed":true,"partial_results":[{"status":204},{"status":410}]}"#,
    );
    let (_node, client) = start(vec![partial; 2]).await;
    let operations = [BatchLine::delete("k"), BatchLine::get("large")];
    let plain = client.transact("b", &operations, &keyed()).await;
    assert_eq!(plain.unwrap().results(), None);
    let lines = operations.map(|it| it.text());
    let detailed = client
        .transact_detailed("b", &lines, &keyed())
        .await
        .unwrap();
    assert!(detailed.replayed && !detailed.is_complete && detailed.results.len() == 2);
}
