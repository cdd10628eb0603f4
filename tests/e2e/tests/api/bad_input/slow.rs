//! Slow senders and idle connections.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use torc_e2e::cluster::{Cluster, Node, Options, REQUEST_MAX};
use torc_e2e::http::{Client, Connection, Request};
use torc_e2e::wait;
use torc_e2e::workload::is_long;

use super::{RESPONSE_MAX, assert_still_serves};

/// Short limits, so that the test need not wait for the defaults.
const CONFIG: &str = "\
[limits]
header_timeout = \"2s\"
body_timeout = \"2s\"
connections = 64
";
const CUT_OFF_MAX: Duration = Duration::from_secs(25);

fn start() -> Cluster {
    let options = Options {
        config: Some(CONFIG.to_owned()),
        ..Options::default()
    };
    let cluster = Cluster::start(1, options);
    cluster.nodes[0].put("/kv/default/here", "0123456789");
    cluster
}

#[test]
fn slow_senders_time_out() {
    let cluster = start();
    let node = &cluster.nodes[0];
    let pid = node.pid();
    let open = || Connection::open(node.http, REQUEST_MAX).expect("connect");
    let mut slow_headers: Vec<_> = (0..20).map(|_| Some(open())).collect();
    let mut slow_bodies: Vec<_> = (0..20)
        .map(|number| {
            let mut connection = open();
            let header = format!(
                "PUT /kv/default/slow-{number} HTTP/1.1\r\nhost: t\r\ncontent-length: 10000\r\n\r\n"
            );
            connection.send(header.as_bytes()).expect("send the header");
            Some(connection)
        })
        .collect();
    let header = b"GET /kv/default/here HTTP/1.1\r\nhost: t\r\nx-slow: aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa";
    let mut healthy = Client::new(node.http, REQUEST_MAX);
    let mut responses = Vec::new();
    let mut sent = 0;
    wait::until("all slow senders to be cut off", CUT_OFF_MAX, || {
        let byte = [*header.get(sent).unwrap_or(&b'a')];
        sent += 1;
        drip(&mut slow_headers, byte, &mut responses);
        drip(&mut slow_bodies, *b"x", &mut responses);
        let response = healthy.send(&Request::get("/kv/default/here"));
        assert!(
            matches!(&response, Ok(response) if response.status == 200),
            "{response:?}"
        );
        match slow_headers.iter().chain(&slow_bodies).flatten().count() {
            0 => Ok(()),
            open => Err(format!("{open} are still open")),
        }
    });
    for response in &responses {
        assert!(
            response.is_empty() || response.starts_with("HTTP/1.1 408 "),
            "{response}"
        );
    }
    let timeouts = responses
        .iter()
        .filter(|response| response.starts_with("HTTP/1.1 408 "))
        .count();
    assert!(
        timeouts >= 20,
        "408 for {timeouts} of 20 slow bodies: {responses:?}"
    );
    for number in 0..20 {
        assert_eq!(node.get(&format!("/kv/default/slow-{number}")), None);
    }
    assert_still_serves(node, pid);
}

/// Sends one more byte on each connection, and removes those that the node has responded on or closed.
fn drip(connections: &mut [Option<Connection>], byte: [u8; 1], responses: &mut Vec<String>) {
    for slot in connections {
        let Some(connection) = slot else { continue };
        if connection.is_stale() || connection.send(&byte).is_err() {
            let received = connection
                .receive_until_closed(RESPONSE_MAX)
                .expect("the node to close");
            responses.push(String::from_utf8_lossy(&received).into_owned());
            *slot = None;
        }
    }
}

#[test]
fn excess_connections_do_not_block_active_ones() {
    let cluster = start();
    let node = &cluster.nodes[0];
    let pid = node.pid();
    let mut healthy = Client::new(node.http, REQUEST_MAX);
    let mut is_served = || match healthy.send(&Request::get("/kv/default/here")) {
        Ok(response) if response.status == 200 => Ok(()),
        Ok(response) => Err(format!("{} {}", response.status, response.text())),
        Err(error) => Err(error.to_string()),
    };
    is_served().expect("a healthy request before");
    let mut idle = Vec::new();
    for _ in 0..300 {
        // A connection over the limit may be refused, closed or left waiting. Each of these enforces the limit.
        idle.extend(Connection::open(node.http, REQUEST_MAX));
    }
    is_served().expect("a healthy request on its old connection");
    drop(idle);
    wait::until("new connections to be served again", CUT_OFF_MAX, || {
        node.ask(&Request::get("/kv/default/here")).map(drop)
    });
    assert_still_serves(node, pid);
}

/// The interval between two bytes of one slow sender.
const BYTE_INTERVAL: Duration = Duration::from_secs(5);
/// The number of nodes that the slow senders are spread over.
const NODES: usize = 3;

/// Returns the p99 latency of healthy requests. The long form takes the best of three rounds, to reduce noise.
fn healthy_p99(node: &Node) -> Duration {
    let (rounds, samples) = if is_long() { (3, 2_000) } else { (1, 200) };
    let rounds = (0..rounds).map(|_| p99_of_a_round(node, samples));
    rounds.min().expect("a round")
}

/// Returns the p99 latency of sequential requests, each of which must succeed.
fn p99_of_a_round(node: &Node, samples: usize) -> Duration {
    let mut client = Client::new(node.http, REQUEST_MAX);
    let mut latencies: Vec<_> = (0..samples)
        .map(|_| {
            let started = Instant::now();
            let response = client.send(&Request::get("/kv/default/here"));
            let latency = started.elapsed();
            assert!(
                matches!(&response, Ok(response) if response.status == 200),
                "{response:?}"
            );
            latency
        })
        .collect();
    latencies.sort_unstable();
    latencies[samples * 99 / 100]
}

/// Tells the other thread to stop when dropped, even during a panic.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Repeatedly sends one byte on every connection, at an even pace, until told to stop.
fn keep_dripping(connections: &mut [Connection], should_stop: &AtomicBool) {
    let pause = BYTE_INTERVAL / 100;
    let chunk_size = connections.len().div_ceil(100);
    while !should_stop.load(Ordering::Relaxed) {
        for chunk in connections.chunks_mut(chunk_size) {
            for connection in chunk {
                connection.send(b"a").expect("the node to accept a byte");
            }
            thread::sleep(pause);
            if should_stop.load(Ordering::Relaxed) {
                break;
            }
        }
    }
}

/// The long form needs a limit of 20,000 open files (`ulimit -n`), because each node uses a quarter for connections.
#[test]
fn many_slow_senders_are_served_beside_healthy_clients() {
    let senders = if is_long() { 10_000 } else { 500 };
    // The timeouts outlast the test, so a healthy request that waited for a slow sender would fail.
    let config = format!(
        "partition_bits = 4\n[limits]\nheader_timeout = \"10m\"\nbody_timeout = \"10m\"\nconnections = {}\n",
        senders / NODES + 64
    );
    let options = Options {
        config: Some(config),
        ..Options::default()
    };
    let cluster = Cluster::start(NODES, options);
    let node = &cluster.nodes[0];
    let pid = node.pid();
    node.put("/kv/default/here", "0123456789");
    // Only the long form prints baselines.
    let baseline = || is_long().then(|| healthy_p99(node));
    let before = baseline();
    let mut slow: Vec<_> = (0..senders)
        .map(|number| {
            let address = cluster.nodes[number % NODES].http;
            let mut connection = Connection::open(address, REQUEST_MAX).expect("connect");
            connection
                .send(b"GET /kv/default/here HTTP/1.1\r\nhost: t\r\nx-slow: ")
                .expect("send a partial header");
            connection
        })
        .collect();
    let mut slow_bodies: Vec<_> = (0..20)
        .map(|number| {
            let mut connection = Connection::open(node.http, REQUEST_MAX).expect("connect");
            let start = format!(
                "PUT /kv/default/slow-{number} HTTP/1.1\r\nhost: t\r\ncontent-length: 2\r\n\r\nx"
            );
            connection
                .send(start.as_bytes())
                .expect("send a partial body");
            connection
        })
        .collect();
    let should_stop = AtomicBool::new(false);
    let during = thread::scope(|scope| {
        scope.spawn(|| keep_dripping(&mut slow, &should_stop));
        let _stop = StopOnDrop(&should_stop);
        healthy_p99(node)
    });
    // A slow sender is still served once its request is complete.
    for connection in &mut slow {
        connection.send(b"\r\n\r\n").expect("send the end");
        let response = connection.receive(false, REQUEST_MAX);
        assert!(
            matches!(&response, Ok(response) if response.status == 200),
            "{response:?}"
        );
    }
    for connection in &mut slow_bodies {
        connection.send(b"x").expect("send the end");
        let response = connection.receive(false, RESPONSE_MAX).expect("a response");
        assert_eq!(response.status, 204, "{}", response.text());
    }
    drop((slow, slow_bodies));
    let after = baseline();
    eprintln!(
        "p99 of healthy requests: {before:?} before, {during:?} beside {senders} slow senders, {after:?} after"
    );
    assert_still_serves(node, pid);
}
