//! Large uploads and long deadlines pass Nginx, and never make it disable a healthy node.

use std::thread;
use std::time::Duration;

use torc_e2e::cluster::{Cluster, Formation, Options};
use torc_e2e::http::{Connection, Request, Response};
use torc_e2e::ports;
use torc_e2e::services::nginx::Proxy;
use torc_e2e::workload::is_long;

use super::fake::{Behaviour, FakeNode};

const TIMEOUT: Duration = Duration::from_secs(60);
const SECRET: &str = "an-admin-secret-for-nginx";

fn with_token(request: Request) -> Request {
    request.header("authorization", &format!("Bearer {SECRET}"))
}

fn send(proxy: &Proxy, bytes: &[u8]) -> Response {
    let mut connection = Connection::open(proxy.address, TIMEOUT).expect("connect");
    connection.send(bytes).expect("send the whole request");
    connection.receive(false, TIMEOUT).expect("a response")
}

fn chunked(request: Request, body: &[u8]) -> Vec<u8> {
    let header = request.header("transfer-encoding", "chunked").encode();
    let length = format!("{:x}\r\n", body.len());
    [&header, length.as_bytes(), body, b"\r\n0\r\n\r\n"].concat()
}

#[track_caller]
fn assert_no_node_was_disabled(proxy: &Proxy) {
    let log = proxy.log();
    assert!(!log.contains("temporarily disabled"), "{log}");
}

#[test]
fn a_refused_upload_gets_its_status_and_disables_no_node() {
    if torc_e2e::lacks(&["nginx"]) {
        return;
    }
    let token = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&token, SECRET).expect("write");
    let options = Options {
        config: Some(format!("admin_token_file = \"{}\"", token.path().display())),
        ..Options::default().default_deadline()
    };
    let mut cluster = Cluster::empty(options);
    cluster.add().start(&Formation::Bootstrap);
    // Nginx never disables the only server of a list.
    let proxy = Proxy::start("nginx.conf", &[cluster.nodes[0].http; 2]);
    let (key, large) = ("/kv/default/k", vec![b'x'; 30 << 20]);
    let small = with_token(Request::put(key, "value"));
    let put = || Request::new("PUT", key);
    let rounds = if is_long() { 3 } else { 1 };
    for (request, status) in [
        (put().body(large.clone()).encode(), 401),
        (put().body(&large[..150_000]).encode(), 401),
        (chunked(put(), &large), 401),
        (with_token(put()).body(large.clone()).encode(), 413),
        (chunked(with_token(put()), &large), 413),
        (
            with_token(Request::put("/kv/none/k", large.clone())).encode(),
            404,
        ),
        (Request::get(key).body(large.clone()).encode(), 413),
    ] {
        for _ in 0..rounds {
            let refused = send(&proxy, &request);
            assert_eq!(refused.status, status, "{}", refused.text());
            refused.check_problem().expect("a problem document");
            assert_eq!(proxy.ask(&small).status, 204);
        }
    }
    assert_no_node_was_disabled(&proxy);

    // The refusal does not wait for the body, so Nginx cannot have stored it.
    let header = put().header("content-length", "30000000").encode();
    assert_eq!(send(&proxy, &header).status, 401);
    proxy.stop();
}

#[test]
fn the_largest_batch_passes() {
    if torc_e2e::lacks(&["nginx"]) {
        return;
    }
    let options = Options {
        config: Some("limits.value_bytes = \"64MiB\"".into()),
        ..Options::default().default_deadline()
    };
    let cluster = Cluster::start(1, options);
    let proxy = Proxy::start("nginx.conf", &cluster.addresses());
    let mut batch = br#"{"op":"put","key":"k","value":"v"}"#.to_vec();
    batch.resize(96 << 20, b' ');
    let request =
        Request::new("POST", "/kv/default/_batch").header("content-type", "application/x-ndjson");
    let response = send(&proxy, &request.body(batch).encode());
    assert_eq!(response.json()["status"], 204, "{}", response.text());

    let value = format!("{:?}", (0..100_000).collect::<Vec<_>>());
    let put = chunked(Request::new("PUT", "/kv/default/k"), value.as_bytes());
    assert_eq!(send(&proxy, &put).status, 204);
    assert!(proxy.ask(&Request::get("/kv/default/k")).text() == value);
    proxy.stop();
}

#[test]
fn a_streamed_write_is_never_sent_twice() {
    if torc_e2e::lacks(&["nginx"]) {
        return;
    }
    let put = || Request::new("PUT", "/kv/default/k");
    let large = put().body(vec![b'x'; 200_000]).encode();
    for request in [&large, &chunked(put(), b"v"), &put().body("v").encode()] {
        let nodes = [(); 3].map(|()| FakeNode::start(Behaviour::Drops));
        let proxy = Proxy::start("nginx.conf", &nodes.each_ref().map(|node| node.address));
        let lost = send(&proxy, request);
        let sent = nodes.iter().flat_map(FakeNode::requests);
        assert_eq!(
            sent.filter(|it| !it.starts_with("GET /health/ready "))
                .count(),
            1
        );
        assert_eq!(lost.json()["outcome"], "unknown");
        assert_eq!((lost.status, lost.header("retry-after")), (502, None));
        proxy.stop();

        let proxy = Proxy::start("nginx.conf", &[(); 3].map(|()| ports::free()));
        let unsent = send(&proxy, request);
        assert_eq!(unsent.json()["outcome"], "not-written");
        assert_eq!(
            (unsent.status, unsent.header("retry-after")),
            (503, Some("1"))
        );
        let retry = put().header("idempotency-key", "once").body("v").encode();
        assert_eq!(send(&proxy, &retry).json()["outcome"], "unknown");
        proxy.stop();
    }

    let cluster = Cluster::start(1, Options::default().default_deadline());
    let proxy = Proxy::start(
        "nginx.conf",
        &[ports::free(), ports::free(), cluster.nodes[0].http],
    );
    // Nginx picks an upload's first node at random. Every upload must succeed, including one that meets a dead node.
    let has_met_dead_node = (0..40).any(|_| {
        assert_eq!(send(&proxy, &large).status, 204);
        proxy.log().contains("Connection refused")
    });
    assert!(has_met_dead_node);
    let stored = cluster.nodes[0].get("/kv/default/k");
    assert_eq!(stored.map(|value| value.len()), Some(200_000));
    proxy.stop();
}

#[test]
fn read_timeout_follows_the_deadline() {
    if torc_e2e::lacks(&["nginx"]) {
        return;
    }
    let read = |deadline| Request::get("/kv/default/k").header("x-torc-deadline", deadline);
    let start = |behaviours: [Behaviour; 2]| {
        let addresses = behaviours.map(|behaviour| FakeNode::start(behaviour).address);
        Proxy::start("nginx.conf", &addresses)
    };
    let slow = start([Behaviour::Slow; 2]);
    let hung = start([Behaviour::Hangs, Behaviour::Succeeds]);
    let starting = start([Behaviour::Refuses, Behaviour::Succeeds]);
    thread::scope(|scope| {
        for (proxy, request) in [
            (&slow, read("10s")),
            (&slow, read("7999ms")),
            (&slow, read("1m")),
            (&slow, Request::get("/kv/default/k?deadline=10s")),
            // Nginx still fails over from a hung node with a short deadline, and from a 503 with any deadline.
            (&hung, read("4000ms")),
            (&hung, read("1999ms")),
            (&starting, read("10s")),
            (&starting, read("10s")),
        ] {
            scope.spawn(move || assert_eq!(proxy.ask(&request).status, 200, "{request:?}"));
        }
    });
    assert_no_node_was_disabled(&slow);
    for proxy in [slow, hung, starting] {
        proxy.stop();
    }
}

#[test]
fn dead_nodes_do_not_hide_the_503_of_a_live_one() {
    if torc_e2e::lacks(&["nginx"]) {
        return;
    }
    let live = FakeNode::start(Behaviour::Refuses).address;
    let proxy = Proxy::start("nginx.conf", &[live, ports::free(), ports::free()]);
    for target in ["/kv/default/k", "/kv/default/k?deadline=10s"].repeat(6) {
        let response = proxy.ask(&Request::get(target));
        assert_eq!(
            (response.status, response.text()),
            (503, live.port().to_string())
        );
    }
    proxy.stop();
}
