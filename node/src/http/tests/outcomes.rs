//! The `outcome` of writes and config changes that fail.

use serde_json::Value;
use torc_protocol::client::ClientError;

use super::{Backend, Facade};

#[tokio::test]
async fn refused_writes_are_not_written() {
    let facade = Facade::with(|settings| settings.limits.value_bytes = 4).await;
    let padding = "x".repeat(40_000);
    for (method, target, header, status) in [
        ("PUT", "/kv/default/k", "", 413),
        ("PUT", "/kv/default/k", padding.as_str(), 431),
        ("PUT", "/kv/default/k?typo=1", "", 400),
        ("DELETE", "/kv/missing/k", "", 404),
        ("DELETE", "/kv/default?prefix=", "", 400),
        ("POST", "/kv/default/_batch", "", 415),
    ] {
        let body: &[u8] = if method == "DELETE" { b"" } else { b"large" };
        let answer = facade.ask(method, target, &[("x-pad", header)], body).await;
        assert_eq!(answer.status, status, "{method} {target}");
        assert_eq!(answer.json()["outcome"], "not-written", "{method} {target}");
    }
    assert_eq!(facade.backend.count(), 0);
    assert!(facade.get("/kv/missing/k").await.json()["outcome"].is_null());
}

#[tokio::test]
async fn failed_batch_writes_have_an_outcome() {
    let facade = Facade::start().await;
    facade.backend.fail(Some(ClientError::NoBucket));
    let lines = [
        r#"{"op":"put","key":"","value":"v"}"#,
        r#"{"op":"put","key":"k","value":"v"}"#,
        r#"{"op":"get","key":"k"}"#,
    ];
    let ndjson = [("content-type", "application/x-ndjson")];
    let body = lines.join("\n");
    let answer = facade
        .ask("POST", "/kv/default/_batch", &ndjson, body.as_bytes())
        .await;
    let outcome = |line| serde_json::from_str::<Value>(line).unwrap()["error"]["outcome"].take();
    let text = answer.text();
    assert_eq!(
        text.lines().map(outcome).collect::<Vec<_>>(),
        ["not-written".into(), "not-written".into(), Value::Null]
    );
}

#[tokio::test]
async fn an_unanswered_config_change_is_unknown() {
    let facade = Facade::over(Backend::with_silent_cluster, |_| ()).await;
    let mut admin = facade.admin().await;
    let change = admin.ask("DELETE", "/buckets/logs", &[], b"").await;
    assert_eq!(change.problem(), "no-majority");
    assert_eq!(change.json()["outcome"], "unknown");
    assert_eq!(change.header("retry-after"), None);
    let read = admin.ask("GET", "/tokens", &[], b"").await;
    assert_eq!(read.problem(), "not-ready");
}
