//! Crowds of blocked commands.

use std::time::Duration;

use torc_e2e::cluster::READY_MAX;
use torc_e2e::http::Request;
use torc_e2e::redis::Client;
use torc_e2e::{wait, workload};

use super::MEMORY;
use super::uploads::is_readable_within;
use crate::resp::Nodes;

const KEYS: usize = 1_000;
/// With one shard, a tenant may watch 1,024 keys.
const CONFIG: &str = "memory = \"512MiB\"\nshards = 1\n";

/// Sends a command, and adds its client to `waiting` unless the node has no memory for it.
fn block(nodes: &Nodes, waiting: &mut Vec<Client>, command: &str) {
    let (mut client, mut observer) = (nodes.client(), nodes.client());
    client
        .send(format!("{command}\r\n").as_bytes())
        .expect("send");
    let expected = format!("blocked_clients:{}\\r", waiting.len() + 1);
    let is_blocked = wait::until("a blocked command", READY_MAX, || {
        if is_readable_within(
            client.drained_stream().expect("no reply"),
            Duration::from_millis(20),
        ) {
            return Ok(false);
        }
        let info = observer.inline("INFO clients").text();
        info.contains(&expected).then_some(true).ok_or(info)
    });
    if is_blocked {
        waiting.push(client);
    } else {
        let reply = client.receive().expect("a reply").text();
        assert!(
            reply.contains("limits.bodies") && waiting.len() > 200,
            "{reply}"
        );
    }
}

fn keys(prefix: &str) -> String {
    (0..KEYS)
        .map(|it| format!("{prefix}:{it}"))
        .collect::<Vec<_>>()
        .join(" ")
}

fn crowd(nodes: &Nodes, command: impl Fn(usize) -> String) -> Vec<Client> {
    let mut waiting = Vec::new();
    for number in 0..if workload::is_long() { 660 } else { 6 } {
        block(nodes, &mut waiting, &command(number));
    }
    let node = &nodes.cluster.nodes[0];
    eprintln!("{} wait in {} MiB", waiting.len(), node.usage().peak >> 20);
    assert!(node.usage().peak <= MEMORY / 4 * 5);
    let stored = node.put("/kv/default/k", vec![b'v'; 100_000]);
    let watch = Request::get("/kv/default/k?wait=10ms")
        .header("if-none-match", stored.header("etag").expect("an ETag"));
    assert_eq!(node.ask(&watch).expect("a response").status, 304);
    waiting
}

fn is_any_polling(nodes: &Nodes) -> bool {
    let refused = nodes.cluster.nodes[0].metric("torc_shed_total", &[("reason", "watches")]);
    refused.expect("metrics").is_some_and(|it| it > 0.0)
}

#[track_caller]
fn next(client: &mut Client) -> String {
    client.receive().expect("a reply").text()
}

#[test]
fn pops_share_their_watches_and_are_served_in_order() {
    let nodes = Nodes::start(1, CONFIG);
    let mut waiting = crowd(&nodes, |_| format!("BLPOP {} 0", keys("q")));
    assert!(!is_any_polling(&nodes));
    nodes.client().expect("RPUSH q:999 a b c => :3");
    for (client, job) in waiting.iter_mut().zip(["a", "b", "c"]) {
        assert_eq!(next(client), format!("[q:999 {job}]"));
    }
}

#[test]
fn readers_of_streams_share_their_watches() {
    let nodes = Nodes::start(1, CONFIG);
    let ids = "0 ".repeat(KEYS);
    let mut waiting = crowd(&nodes, |_| {
        format!("XREAD BLOCK 0 STREAMS {} {ids}", keys("x"))
    });
    assert!(!is_any_polling(&nodes));
    nodes.client().expect("XADD x:7 1-1 a b => 1-1");
    for client in &mut waiting {
        assert_eq!(next(client), "[[x:7 [[1-1 [a b]]]]]");
    }
}

#[test]
fn pops_beyond_the_share_of_watches_poll() {
    let nodes = Nodes::start(1, CONFIG);
    let mut waiting = crowd(&nodes, |it| format!("BLPOP {} 0", keys(&it.to_string())));
    assert!(is_any_polling(&nodes));
    waiting.truncate(2);
    for number in [1, 0] {
        nodes
            .client()
            .expect(&format!("RPUSH {number}:5 job => :1"));
        assert_eq!(next(&mut waiting[number]), format!("[{number}:5 job]"));
    }
}

#[test]
fn waiters_of_other_types_and_groups_do_not_queue_behind_each_other() {
    let nodes = Nodes::start(1, "");
    let (mut client, mut waiting) = (nodes.client(), Vec::new());
    block(&nodes, &mut waiting, "BLPOP k 0");
    client.expect("XGROUP CREATE k a $ MKSTREAM => +OK\nXGROUP CREATE k b $ => +OK");
    for group in ["a", "b", "a", "a", "a"] {
        let command = format!("XREADGROUP GROUP {group} c COUNT 1 BLOCK 0 STREAMS k >");
        block(&nodes, &mut waiting, &command);
    }
    client.expect(
        "MULTI => +OK\nXADD k 1-1 f v => +QUEUED\nXADD k 2-1 f v => +QUEUED\nEXEC => [1-1 2-1]",
    );
    for (at, id) in [(1, "1-1"), (2, "1-1"), (3, "2-1")] {
        assert_eq!(next(&mut waiting[at]), format!("[[k [[{id} [f v]]]]]"));
    }
    client.expect("DEL k => :1");
    assert!(waiting[4..].iter_mut().all(|it| next(it).starts_with('-')));
    client.expect("RPUSH k job => :1");
    assert_eq!(next(&mut waiting[0]), "[k job]");
}
