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

#[tokio::test]
async fn refusals_under_an_idempotency_key_are_unknown() {
    let facade = Facade::start().await;
    let keyed = [
        ("idempotency-key", "once"),
        ("content-type", "application/json"),
    ];
    let ndjson = [("content-type", "application/x-ndjson")];
    facade.backend.fail(Some(ClientError::Overloaded));
    let ignored = facade.ask("PUT", "/kv/default/k", &keyed, b"v").await;
    assert_eq!(ignored.json()["outcome"], "not-written", "an `lww` bucket");

    facade.backend.make_linearizable();
    let (required, alive, received, maybe_applied) = (2, 1, 0, false);
    for (error, outcome) in [
        (ClientError::Overloaded, "unknown"),
        (ClientError::NotReady, "unknown"),
        (ClientError::ClockDrift, "unknown"),
        (ClientError::Unavailable { required, alive }, "unknown"),
        (
            ClientError::DiskFull {
                required,
                received,
                maybe_applied,
            },
            "unknown",
        ),
        (ClientError::Contended { maybe_applied }, "unknown"),
        (ClientError::ReadOnly, "not-written"),
    ] {
        facade.backend.fail(Some(error));
        for (method, target, body) in [
            ("PUT", "/kv/default/k", "v"),
            ("DELETE", "/kv/default/k", ""),
            ("POST", "/kv/default/k?incr=1", ""),
            (
                "POST",
                "/kv/default/_txn",
                r#"{"ops":[{"op":"incr","key":"k"}]}"#,
            ),
        ] {
            let plain = facade
                .ask(method, target, &keyed[1..], body.as_bytes())
                .await;
            let retry = facade.ask(method, target, &keyed, body.as_bytes()).await;
            assert_eq!(plain.json()["outcome"], "not-written", "{error} {target}");
            assert_eq!(retry.json()["outcome"], outcome, "{error} {target}");
            assert_eq!(retry.problem(), plain.problem());
            assert_eq!(retry.header("retry-after"), plain.header("retry-after"));
        }
        let line = br#"{"op":"incr","key":"k","idempotency_key":"once"}"#;
        let batch = facade
            .ask("POST", "/kv/default/_batch", &ndjson, line)
            .await;
        let line: Value = serde_json::from_str(&batch.text()).unwrap();
        assert_eq!(line["error"]["outcome"], outcome, "{error}");
    }
    let invalid = facade
        .ask("PUT", "/kv/default/k?typo=1", &keyed, b"v")
        .await;
    assert_eq!(invalid.json()["outcome"], "not-written");
}

#[tokio::test]
async fn rate_limited_batch_with_a_keyed_line_is_unknown() {
    let facade =
        Facade::with(|settings| settings.security.rate = std::num::NonZeroU32::new(1)).await;
    facade.backend.make_linearizable();
    let ndjson = [("content-type", "application/x-ndjson")];
    for (line, outcome) in [
        (
            r#"{"op":"incr","key":"k","idempotency_key":"once"}"#,
            "unknown",
        ),
        (r#"{"op":"incr","key":"k"}"#, "not-written"),
    ] {
        let refused = loop {
            let answer = facade
                .ask("POST", "/kv/default/_batch", &ndjson, line.as_bytes())
                .await;
            if answer.status != 200 {
                break answer;
            }
        };
        assert_eq!(refused.problem(), "rate-limited");
        assert_eq!(refused.json()["outcome"], outcome);
    }
}
