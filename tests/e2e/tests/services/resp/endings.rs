//! Commands end with their token and their client, and connections with their node's readiness.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};
use torc_e2e::cluster::READY_MAX;
use torc_e2e::http::{self, Request};
use torc_e2e::wait;

use super::Nodes;
use super::access::{admin, create_token, require_tokens};
use super::client::{Client, encode};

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
    // Either result below is right whenever the revocation arrives. The pause makes it arrive during the command.
    thread::sleep(Duration::from_secs(1));
    admin(node, "DELETE", "/tokens/app", &root, &Value::Null);
    let reply = client.receive().expect("a reply").text();
    assert!(reply.starts_with("-NOAUTH"), "{reply}");
}

#[test]
fn wide_transactions_end_with_their_token() {
    // The slow gossip keeps the paused node from being marked down, so the requests wait for it.
    let config = "deadline = \"5m\"\ndeadline_max = \"10m\"\n[gossip]\ninterval = \"5s\"";
    let nodes = Nodes::start(2, config);
    let node = &nodes.cluster.nodes[0];
    let mut clients = [nodes.client(), nodes.client()];
    let root = require_tokens(node);
    let settings = json!({"name": "app", "role": "write", "expires": "8s"});
    let app = create_token(node, &root, &settings);
    nodes.cluster.nodes[1].pause();
    let keys = || (0..300).map(|number| format!("k{number}"));
    for (client, name) in clients.iter_mut().zip(["MGET", "DEL"]) {
        client.expect(&format!("AUTH {app} => +OK"));
        let command: Vec<_> = [name.to_owned()].into_iter().chain(keys()).collect();
        client.send(&encode(&command)).expect("send");
    }
    let transact = |op: &str| {
        let ops: Vec<_> = keys().map(|key| json!({"op": op, "key": key})).collect();
        let request = Request::new("POST", "/kv/atomic/_txn")
            .header("authorization", &format!("Bearer {app}"))
            .header("content-type", "application/json")
            .body(json!({"ops": ops}).to_string());
        http::Client::new(node.http, READY_MAX)
            .send(&request)
            .expect("a response")
    };
    let (read, write) = thread::scope(|scope| {
        let read = scope.spawn(|| transact("get"));
        let write = transact("incr");
        (read.join().expect("a reader"), write)
    });
    assert_eq!(read.status, 401, "{}", read.text());
    assert_eq!(
        write.json()["type"],
        "urn:torc:problem:stopped",
        "{}",
        write.text()
    );
    assert_eq!(
        (write.status, &write.json()["outcome"]),
        (503, &json!("unknown"))
    );
    for (client, code) in clients.iter_mut().zip(["-NOAUTH", "-UNKNOWN"]) {
        let reply = client.receive().expect("a reply").text();
        assert!(reply.starts_with(code), "{reply}");
    }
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
    let nodes = Nodes::start(3, "");
    let (pooled, others) = (nodes.client(), &nodes.cluster.nodes[1..]);
    others.iter().for_each(torc_e2e::cluster::Node::pause);
    assert_eq!(pooled.rest(), "");
    let refusal = Client::try_connect(nodes.resp[0]).err().map(|it| it.kind());
    assert_eq!(refusal, Some(std::io::ErrorKind::ConnectionRefused));
    others.iter().for_each(torc_e2e::cluster::Node::resume);
    let mut client = wait::until("the listener", READY_MAX, || {
        Client::try_connect(nodes.resp[0])
    });
    client.expect("PING => +PONG");
}
