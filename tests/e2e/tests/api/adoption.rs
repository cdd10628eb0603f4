//! `--legacy-api`, and lenient parsing of parameters.

use std::process::Command;
use std::time::UNIX_EPOCH;

use serde_json::json;
use torc_e2e::cluster::{Cluster, Node, Options};
use torc_e2e::http::{Request, Response};

#[track_caller]
fn expect(node: &Node, request: &Request, status: u16) -> Response {
    let response = node.ask(request).expect("a response");
    assert_eq!(response.status, status, "{}", response.text());
    response
}

#[test]
fn legacy_api_matches_the_legacy_service() {
    let mut options = Options::default();
    options.arguments.push("--legacy-api".into());
    let cluster = Cluster::start(1, options);
    let node = &cluster.nodes[0];
    let queued = json!({"detail": "queued"});
    for (value, text) in [
        (r#""""#, ""),
        (r#""a\u00e9""#, "aé"),
        ("42", "42"),
        ("false", "false"),
        ("449.49106478873813", "449.49106478873813"),
        ("12345678901234567890123", "12345678901234567890123"),
        (r#"{"b": 1.0, "a":[1e999]}"#, r#"{"b": 1.0, "a":[1e999]}"#),
    ] {
        let body = format!(r#"{{"data": {{"key": "k", "value": {value} }}}}"#);
        assert_eq!(
            expect(node, &Request::put("/kv/?x=1", body), 202).json(),
            queued
        );
        let read = expect(node, &Request::get("/kv/?_=1&key=k"), 200).json();
        assert_eq!(read["data"]["value"], text);
    }
    for _ in 0..2 {
        assert_eq!(
            expect(node, &Request::delete("/kv?key=k"), 202).json(),
            queued
        );
        expect(node, &Request::get("/kv?key=k"), 404);
    }
    for (body, status) in [
        ("{", 422),
        ("[]", 422),
        (r#"{"data":1}"#, 422),
        (r#"{"data":{"key":"k","value":"\ud800"}}"#, 422),
        (r#"{"data":{"key":"k","value":null}}"#, 400),
        (r#"{"data":{"key":"k"}}"#, 400),
        (r#"{"data":{"value":"v"}}"#, 400),
    ] {
        expect(node, &Request::put("/kv", body), status);
    }
    expect(node, &Request::get("/kv"), 422);
    expect(node, &Request::delete("/kv?x=k"), 422);

    let health = expect(node, &Request::get("/health"), 200).json();
    assert_eq!(health["status"], "healthy");
    for name in ["storage", "cache", "message_queue"] {
        assert!(health["components"][name].is_object(), "{name}");
    }
    let admin = node
        .ask_admin(&Request::get("/health"))
        .expect("a response");
    assert_eq!(admin.json()["status"], "ok");
    let stats = expect(node, &Request::get("/cache/stats"), 200).json();
    for name in [
        "hits",
        "cache_hits",
        "cache_misses",
        "hit_rate",
        "max_memory_bytes",
    ] {
        assert_eq!(stats[name].as_f64(), Some(0.0), "{name}");
    }
    expect(node, &Request::get("/metrics"), 200);
    expect(node, &Request::get("/cluster"), 404);
    for path in ["/kv", "/kv/"] {
        let preflight = Request::new("OPTIONS", path)
            .header("origin", "https://app.example")
            .header("access-control-request-method", "PUT");
        let response = expect(node, &preflight, 200);
        assert_eq!(
            response.header("access-control-allow-methods"),
            Some("GET, HEAD, PUT, DELETE")
        );
    }
}

#[test]
fn parameters_accept_common_spellings() {
    let cluster = Cluster::start(1, Options::default());
    let node = &cluster.nodes[0];
    let batch = Request::new("POST", "/kv/default/_batch")
        .header("content-type", "application/x-ndjson")
        .body(r#"{"op":"put","key":"k","value":"v","ttl":600}"#);
    for (write, status, seconds) in [
        (
            Request::put("/kv/default/k?ttl=60&sloppy=True", "v"),
            204,
            60,
        ),
        (
            Request::put("/kv/default/k?ttl=1h30m&w=All", "v"),
            204,
            5400,
        ),
        (batch, 200, 600),
    ] {
        let now = || UNIX_EPOCH.elapsed().expect("a clock").as_secs();
        let before = now();
        expect(node, &write, status);
        let read = expect(node, &Request::get("/kv/default/k?r=QUORUM"), 200);
        let expires: u64 = read.header("x-torc-expires").unwrap().parse().unwrap();
        assert!((before - 1..=now() + 1).contains(&(expires / 1000 - seconds)));
    }
    let refusal = expect(node, &Request::put("/kv/hello", "v"), 405).text();
    assert!(refusal.contains("/kv/default/hello"), "{refusal}");
}

#[test]
fn curl_shows_the_413_of_an_oversized_http2_upload() {
    if torc_e2e::lacks(&["curl"]) {
        return;
    }
    let cluster = Cluster::start(1, Options::default());
    let file = cluster.folder().join("large");
    std::fs::write(&file, vec![0; 5 << 20]).expect("write the file");
    let output = Command::new("curl")
        .args(["-sSi", "-m", "30", "--http2-prior-knowledge", "-T"])
        .arg(file)
        .arg(format!("http://{}/kv/default/k", cluster.nodes[0].http))
        .output()
        .expect("run curl");
    assert!(
        output.status.success() && output.stdout.starts_with(b"HTTP/2 413"),
        "{output:?}"
    );
}
