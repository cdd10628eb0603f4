//! Commands end with their token and their client, and connections with their node's readiness.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};
use torc_e2e::cluster::{Node, READY_MAX};
use torc_e2e::http::{self, Request};
use torc_e2e::metrics::sum_series;
use torc_e2e::redis::{Client, encode};
use torc_e2e::wait;

use super::access::{admin, create_token, require_tokens};
use super::{DEFAULT_DEADLINE, Nodes};

/// A `DEL` that a rate limit of 100 keys per second keeps running for minutes.
fn long_delete() -> Vec<u8> {
    let keys = (0..50_000).map(|number| format!("k{number}"));
    encode(
        &["DEL".to_owned()]
            .into_iter()
            .chain(keys)
            .collect::<Vec<_>>(),
    )
}

/// Waits until a metric of a node that requires tokens has reached `minimum`.
fn wait_metric(node: &Node, token: &str, name: &str, minimum: f64) {
    let request = Request::get("/metrics").header("authorization", &format!("Bearer {token}"));
    wait::slowly_until(name, READY_MAX, || {
        match sum_series(&node.ask_admin(&request)?.text(), name, &[]) {
            Some(value) if value >= minimum => Ok(()),
            value => Err(format!("{value:?}")),
        }
    });
}

fn start_limited() -> Nodes {
    let config = "deadline = \"20s\"\ndeadline_max = \"10m\"\nlimits.rate = 100";
    Nodes::with_buckets(1, config, "default")
}

#[test]
fn revoked_token_ends_its_command() {
    let nodes = start_limited();
    let (node, mut client) = (&nodes.cluster.nodes[0], nodes.client());
    let root = require_tokens(node);
    let app = create_token(node, &root, &json!({"name": "app", "role": "write"}));
    client.expect(&format!("AUTH {app} => +OK"));
    client.send(&long_delete()).expect("send");
    wait_metric(node, &root, "torc_coordinator_ops_total", 20.0);
    admin(node, "DELETE", "/tokens/app", &root, &Value::Null);
    let reply = client.receive().expect("a reply").text();
    assert!(reply.starts_with("-NOAUTH"), "{reply}");
}

#[test]
fn waiting_transactions_end_with_their_token() {
    let nodes = Nodes::with_buckets(3, super::PATIENT, "pair");
    let (node, paused) = (&nodes.cluster.nodes[0], &nodes.cluster.nodes[2]);
    // Some keys need the paused node, and the revocation does not.
    nodes.delete_bucket("pair");
    node.assert_command("bucket create pair --conflict linearizable -n 2", 0, "");
    let mut clients = [nodes.client(), nodes.client(), nodes.client()];
    let root = require_tokens(node);
    let revoked = create_token(node, &root, &json!({"name": "revoked", "role": "write"}));
    let settings = json!({"name": "expiring", "role": "write", "expires": "1h"});
    let expiring = create_token(node, &root, &settings);
    paused.pause();
    let keys = |count| (0..count).map(|number| format!("k{number}"));
    for (client, name) in clients.iter_mut().zip(["MGET", "DEL", "WATCH"]) {
        client.expect(&format!("AUTH {expiring} => +OK"));
        let command: Vec<_> = [name.to_owned()].into_iter().chain(keys(300)).collect();
        client.send(&encode(&command)).expect("send");
    }
    let transact = |token: &str, op: &str, count| {
        let ops: Vec<_> = keys(count)
            .map(|key| json!({"op": op, "key": key}))
            .collect();
        let request = Request::new("POST", "/kv/pair/_txn")
            .header("authorization", &format!("Bearer {token}"))
            .header("content-type", "application/json")
            .body(json!({"ops": ops}).to_string());
        let response = http::Client::new(node.http, READY_MAX).send(&request);
        response.expect("a response")
    };
    thread::scope(|scope| {
        let (transact, revoked) = (&transact, &revoked);
        let requests = [("get", 300), ("incr", 300), ("incr", 100)]
            .map(|(op, count)| scope.spawn(move || transact(revoked, op, count)));
        // The three transactions, and the request for the metrics.
        wait_metric(node, &root, "torc_http_connections", 4.0);
        for (name, expires) in [("/tokens/revoked", "1h"), ("/tokens/expiring", "3s")] {
            admin(node, "PUT", name, &root, &json!({"expires": expires}));
        }
        admin(node, "DELETE", "/tokens/revoked", &root, &Value::Null);
        for response in requests.map(|it| it.join().expect("a client")) {
            assert_eq!(response.status, 401, "{}", response.text());
        }
    });
    for client in &mut clients {
        let reply = client.receive().expect("a reply").text();
        assert!(reply.starts_with("-NOAUTH"), "{reply}");
    }
    paused.resume();
    let results = wait::until("a snapshot", READY_MAX, || {
        let response = transact(&root, "get", 300);
        let results = response.json()["results"].as_array().cloned();
        results.ok_or(response.text())
    });
    assert!(results.iter().all(|it| it["status"] == 404), "{results:?}");
}

#[test]
fn closed_connection_ends_only_a_long_command() {
    let nodes = start_limited();
    let reply_after_closing = |command: &[u8]| {
        let mut stream = TcpStream::connect(nodes.resp[0]).expect("a connection");
        stream.set_read_timeout(Some(READY_MAX)).expect("a timeout");
        stream.write_all(command).expect("send");
        stream.shutdown(Shutdown::Write).expect("close");
        let mut reply = String::new();
        stream.read_to_string(&mut reply).expect("a reply");
        reply
    };
    assert_eq!(reply_after_closing(b"SET k v\r\n"), "+OK\r\n");
    let reply = reply_after_closing(&long_delete());
    assert!(
        reply.starts_with("-UNKNOWN") && reply.contains("was stopped"),
        "{reply}"
    );
}

#[test]
fn steady_slow_reader_gets_its_whole_reply() {
    const LEN: usize = 6 << 20;
    let nodes = Nodes::start(
        1,
        "[limits]\nheader_timeout = \"2s\"\nbody_timeout = \"2s\"",
    );
    let mut stream = TcpStream::connect(nodes.resp[0]).expect("a connection");
    stream
        .write_all(&encode(&["ECHO", &"v".repeat(LEN)]))
        .expect("send");
    let mut chunk = vec![0; 64 << 10];
    for _ in 0..LEN / chunk.len() {
        stream.read_exact(&mut chunk).expect("more of the reply");
        thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn node_without_a_majority_closes_and_refuses_connections() {
    let nodes = Nodes::start(3, DEFAULT_DEADLINE);
    let (pooled, others) = (nodes.client(), &nodes.cluster.nodes[1..]);
    others.iter().for_each(Node::pause);
    assert_eq!(pooled.rest(), "");
    let refusal = Client::try_connect(nodes.resp[0]).err().map(|it| it.kind());
    assert_eq!(refusal, Some(std::io::ErrorKind::ConnectionRefused));
    others.iter().for_each(Node::resume);
    nodes.cluster.nodes[0].wait_ready();
    let mut client = Client::try_connect(nodes.resp[0]).expect("a ready node listens");
    client.expect("PING => +PONG");
}

#[test]
fn decommissioned_node_answers_every_write_that_took_effect() {
    let mut nodes = Nodes::with_buckets(4, DEFAULT_DEADLINE, "redis");
    let writers = (0..8).map(|list| {
        let (mut client, push) = (
            Client::connect(nodes.resp[3]),
            [format!("RPUSH {list} job")],
        );
        thread::spawn(move || {
            let replies = std::iter::from_fn(|| client.try_pipeline(&push).ok());
            replies.filter(|it| it[0].text().starts_with(':')).count()
        })
    });
    let writers: Vec<_> = writers.collect();
    nodes.cluster.nodes[0].assert_command("ring leave node-4 --yes", 0, "done");
    assert!(nodes.cluster.nodes[3].wait_exit(READY_MAX).success());
    for (list, writer) in writers.into_iter().enumerate() {
        let answered = writer.join().expect("no panic");
        assert!(answered > 0);
        nodes
            .client()
            .expect(&format!("LLEN {list} => :{answered}"));
    }
}
