//! Compressed listings and batches.

use std::io::Read as _;

use super::{Answer, Facade};

fn decoded(answer: &Answer) -> Vec<u8> {
    match answer.must("content-encoding").as_str() {
        "zstd" => zstd::decode_all(&answer.body[..]).unwrap(),
        "gzip" => {
            let mut plain = Vec::new();
            flate2::read::GzDecoder::new(&answer.body[..])
                .read_to_end(&mut plain)
                .unwrap();
            plain
        }
        other => panic!("{other}"),
    }
}

#[tokio::test]
async fn listings_and_batches_are_compressed_on_request() {
    let facade = Facade::start().await;
    for number in 0..40 {
        let key = format!("/kv/default/a-long-prefix-that-all-of-these-keys-have/{number}");
        facade.put(&key, b"value").await;
    }
    facade
        .put("/kv/default/large", &b"text ".repeat(50_000))
        .await;
    let gets = "{\"op\":\"get\",\"key\":\"large\"}\n{\"op\":\"get\",\"key\":\"none\"}\n";
    for (method, target, header, body) in [
        ("GET", "/kv/default", ("accept", "application/json"), ""),
        ("GET", "/kv/default", ("accept", "application/x-ndjson"), ""),
        (
            "POST",
            "/kv/default/_batch",
            ("content-type", "application/x-ndjson"),
            gets,
        ),
    ] {
        let plain = facade.ask(method, target, &[header], body.as_bytes()).await;
        assert_eq!(plain.header("content-encoding"), None);
        assert_eq!(plain.must("vary"), "accept-encoding");
        for encoding in ["gzip", "zstd"] {
            let headers = [header, ("accept-encoding", encoding)];
            let answer = facade.ask(method, target, &headers, body.as_bytes()).await;
            assert_eq!(
                (answer.status, answer.must("content-encoding").as_str()),
                (200, encoding)
            );
            assert!(decoded(&answer) == plain.body, "{target} {encoding}");
            assert!(
                answer.body.len() < plain.body.len() * 2 / 3,
                "{target} {encoding}"
            );
        }
    }
}

#[tokio::test]
async fn values_and_short_listings_stay_as_they_are() {
    let facade = Facade::start().await;
    facade
        .put("/kv/default/large", &b"text ".repeat(50_000))
        .await;
    for target in ["/kv/default/large", "/kv/default", "/kv/missing"] {
        let answer = facade
            .ask("GET", target, &[("accept-encoding", "gzip")], b"")
            .await;
        assert_eq!(answer.header("content-encoding"), None, "{target}");
    }
}

#[tokio::test]
async fn encoder_is_left_out_when_memory_is_scarce() {
    let facade = Facade::start().await;
    let keys = facade.backend.handle.keys();
    let _held = keys.memory().take(keys.memory().capacity() / 3).unwrap();
    let headers = [
        ("accept", "application/x-ndjson"),
        ("accept-encoding", "gzip"),
    ];
    let answer = facade.ask("GET", "/kv/default", &headers, b"").await;
    assert_eq!(
        (answer.status, answer.header("content-encoding")),
        (200, None)
    );
}

#[tokio::test]
async fn compressed_requests_are_refused() {
    let facade = Facade::start().await;
    let lines = "application/x-ndjson";
    for (target, media) in [
        ("/kv/default/_batch", lines),
        ("/kv/default/_get", "application/json"),
        ("/kv/default/_txn", "application/json"),
    ] {
        for (coding, start) in [
            ("gzip", &b"\x1f\x8b\x08"[..]),
            ("zstd", b"\x28\xb5\x2f\xfd"),
            ("deflate", b"\x78\x9c"),
        ] {
            let headers = [("content-type", media), ("content-encoding", coding)];
            let answer = facade.ask("POST", target, &headers, start).await;
            assert_eq!(answer.status, 415, "{target} {coding}");
        }
    }
    // A proxy has decompressed this body, and left the header.
    let headers = [("content-type", lines), ("content-encoding", "gzip")];
    let get = br#"{"op":"get","key":"none"}"#;
    let answer = facade
        .ask("POST", "/kv/default/_batch", &headers, get)
        .await;
    assert_eq!(answer.status, 200);
}
