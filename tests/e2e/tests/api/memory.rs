//! Any body within the limits gets a response, and a node in a 1 GiB container stays within it.
//!
//! The node runs with the `memory` setting that it would derive in such a container. Its peak resident size, which the
//! kernel records, shows whether the container would have killed it.

use std::net::SocketAddr;
use std::time::Duration;

use torc_e2e::cluster::{Cluster, Node, Options};
use torc_e2e::http::{Connection, Request};

const MIB: usize = 1 << 20;
const CONTAINER_BYTES: u64 = 1 << 30;
const BATCH_BYTES: usize = 16 * MIB;
const LEGACY_BYTES: usize = 6 * MIB;
const ADMIN_BYTES: usize = 256 << 10;
/// Growth that does not depend on the body: code that is paged in, buffers, the allocator's arenas.
const SLACK: usize = 16 * MIB;
const TIMEOUT: Duration = Duration::from_secs(300);

/// Returns `template` with its `@` replaced by as many `unit`s as fit into `bytes`.
fn filled(template: &str, unit: &str, bytes: usize) -> String {
    template.replace('@', &unit.repeat((bytes - template.len()) / unit.len()))
}

/// Returns `template` with its `@` replaced by members that all have different names.
fn with_members(template: &str, bytes: usize) -> String {
    let members = (0..bytes / 10 - 10).map(|number| format!(r#""{number:05x}":0,"#));
    template.replace('@', &members.collect::<Vec<_>>().concat())
}

fn start(arguments: &[&str]) -> Cluster {
    let options = Options {
        arguments: arguments.iter().map(ToString::to_string).collect(),
        // A deadline includes parsing, which takes seconds in a debug build.
        config: Some(
            "memory = \"512MiB\"\ndeadline = \"60s\"\nlimits.body_timeout = \"5m\"".into(),
        ),
        ..Options::default()
    };
    Cluster::start(1, options)
}

/// Sends the request on `count` connections. All bodies end at the same moment, so the node parses them together.
fn send_together(address: SocketAddr, request: &[u8], count: usize) -> Vec<u16> {
    let (most, last) = request.split_at(request.len() - 1);
    let open = |_| {
        let mut connection = Connection::open(address, TIMEOUT).expect("connect");
        connection.send(most).expect("send");
        connection
    };
    let mut connections: Vec<_> = (0..count).map(open).collect();
    for connection in &mut connections {
        // A connection whose request was rejected early may be closed, but its response can still be read.
        let _ = connection.send(last);
    }
    let receive = |connection: &mut Connection| {
        let response = connection.receive(false, TIMEOUT).expect("a response");
        assert!(response.body.len() < MIB, "the response repeats the body");
        response.status
    };
    connections.iter_mut().map(receive).collect()
}

/// Sends one request, which must get `status` and take at most four times its size.
#[track_caller]
fn assert_bounded(node: &Node, address: SocketAddr, request: &Request, status: u16) {
    let request = request.encode();
    let shown = String::from_utf8_lossy(&request[..request.len().min(200)]).into_owned();
    // proc(5): this resets the peak to the current size.
    std::fs::write(format!("/proc/{}/clear_refs", node.pid()), "5").expect("reset the peak");
    let before = node.usage().peak;
    assert_eq!(send_together(address, &request, 1), [status], "{shown}");
    let growth = node.usage().peak.saturating_sub(before) as usize;
    assert!(
        growth <= 4 * request.len() + SLACK,
        "{} MiB for {shown}",
        growth / MIB
    );
}

/// Sends `count` requests at once. Each must get `status` or backpressure, and the node must keep serving.
#[track_caller]
fn assert_survives(node: &Node, address: SocketAddr, request: &Request, status: u16, count: usize) {
    let statuses = send_together(address, &request.encode(), count);
    assert!(
        statuses.contains(&status) && statuses.iter().all(|&it| it == status || it == 503),
        "{}: {statuses:?}",
        request.target()
    );
    let peak = node.usage().peak;
    eprintln!("{count} × {}: peak {} MiB", request.target(), peak >> 20);
    assert!(
        peak < CONTAINER_BYTES / 2,
        "{}: {} MiB",
        request.target(),
        peak >> 20
    );
    node.put("/kv/default/alive", "yes");
}

fn json(method: &str, target: &str, body: String) -> Request {
    Request::new(method, target)
        .header("content-type", "application/json")
        .body(body)
}

#[test]
fn admin_bodies_stay_near_their_size() {
    let cluster = start(&[]);
    let node = &cluster.nodes[0];
    let tree = r#"{"":{"":{"":{"":0}}}},"#;
    for (method, target, template) in [
        ("POST", "/ring/plan", r#"{"changes":[@0]}"#),
        ("POST", "/ring/commit", r#"{"changes":[@0]}"#),
        ("POST", "/ring/recover/plan", r#"{"keep":[@0]}"#),
        ("POST", "/ring/recover", r#"{"keep":[@0]}"#),
        ("POST", "/backup", r#"{"buckets":[@0]}"#),
        ("POST", "/tokens", r#"{"role":[@0]}"#),
        ("PUT", "/buckets/b", r#"{"r":[@0]}"#),
        ("PUT", "/buckets/b", r#"{"id":[@0],"n":0}"#),
    ] {
        let text = template.replace("[@0]", r#""@""#);
        for body in [
            filled(template, tree, ADMIN_BYTES),
            filled(template, r#""a","#, ADMIN_BYTES),
            filled(&text, "\x7f", ADMIN_BYTES),
        ] {
            assert_bounded(node, node.admin, &json(method, target, body), 400);
        }
    }
    // The largest tree that is parsed, and one that is not.
    for bytes in [7_000, ADMIN_BYTES] {
        let body = filled(r#"{"id":[@0],"n":0}"#, tree, bytes);
        assert_survives(node, node.admin, &json("PUT", "/buckets/b", body), 400, 50);
    }
}

#[test]
fn legacy_bodies_stay_near_their_size() {
    for (arguments, stored, malformed) in [(&[][..], 200, 400), (&["--legacy-api"], 202, 422)] {
        let cluster = start(arguments);
        let node = &cluster.nodes[0];
        let put = |body| json("PUT", "/kv", body);
        let wide = put(with_members(
            r#"{"data":{@"key":"k","value":"v"}}"#,
            LEGACY_BYTES,
        ));
        for (request, status) in [
            (&wide, stored),
            (
                &put(filled(r#"{"data":"@"}"#, "\x7f", LEGACY_BYTES)),
                malformed,
            ),
            (
                &put(filled(r#"{"data":{"value":@"#, "[", LEGACY_BYTES)),
                malformed,
            ),
            (
                &put(filled(
                    r#"{"data":{"key":"k","value":"@"}}"#,
                    r"\n",
                    LEGACY_BYTES,
                )),
                413,
            ),
            (
                &put(filled(
                    r#"{"data":{"key":"k","value":"@"}}"#,
                    r"\u0001",
                    LEGACY_BYTES,
                )),
                stored,
            ),
        ] {
            assert_bounded(node, node.http, request, status);
        }
        assert_survives(node, node.http, &wide, stored, 4);
    }
}

#[test]
fn values_and_queue_messages_stay_near_their_size() {
    // The node accepts queued writes from workers while its broker is unavailable.
    let broker = std::net::TcpListener::bind(torc_e2e::ports::free()).expect("bind");
    let broker = format!("queue.brokers={}", broker.local_addr().expect("an address"));
    let cluster = start(&["--set", &broker]);
    let node = &cluster.nodes[0];
    let message = Request::new("POST", "/writes")
        .header("content-type", "application/octet-stream")
        .body(vec![1; 64 * MIB]);
    assert_bounded(node, node.http, &message, 400);
    assert_survives(node, node.http, &message, 400, 20);
    let value = Request::put("/kv/default/k?deadline=60s", vec![1; MIB]);
    assert_bounded(node, node.http, &value, 204);
    assert_survives(node, node.http, &value, 204, 200);
}

#[test]
fn batches_stay_near_their_size() {
    let cluster = start(&[]);
    let node = &cluster.nodes[0];
    let batch = |template, unit| {
        Request::new("POST", "/kv/default/_batch?deadline=60s")
            .header("content-type", "application/x-ndjson")
            .body(filled(template, unit, BATCH_BYTES))
    };
    let list = batch(
        r#"{"op":"put","key":"k","value":"v","ttl":[@0]}"#,
        r#"{"":0},"#,
    );
    for (request, status) in [
        (&list, 200),
        (&batch(r#"{"op":"get","key":"k","r":[@0]}"#, "[0],"), 200),
        (&batch(r#"{"op":"get","key":"k","by":"@"}"#, "\x7f"), 200),
        (&batch(r#"{"op":"@"}"#, "x"), 200),
        (&batch(r#"{"@":0}"#, "x"), 200),
        (&batch(r#""@""#, "\x7f"), 200),
        (&batch(r#"{"op":"put","key":"k","value":"@"}"#, r"\n"), 200),
        (&batch("@", "0\n"), 413),
    ] {
        assert_bounded(node, node.http, request, status);
    }
    assert_survives(node, node.http, &list, 200, 12);
}
