//! Many subscribers, slow subscribers, and many patterns.

use std::time::Duration;

use serde_json::json;
use torc_e2e::redis::{Client, encode};
use torc_e2e::workload;

use super::uploads::is_readable_within;
use crate::resp::Nodes;
use crate::resp::access::{create_token, require_tokens};

const CONFIG: &str = "[limits]\nbodies = \"32MiB\"\nheader_timeout = \"10m\"";

fn subscriber(nodes: &Nodes, channel: &str) -> Client {
    let mut client = nodes.client();
    client.expect(&format!("SUBSCRIBE {channel} => [subscribe {channel} :1]"));
    client
}

fn add_patterns(client: &mut Client, count: usize, pattern: impl Fn(usize) -> String) {
    let args: Vec<_> = ["PSUBSCRIBE".to_owned()]
        .into_iter()
        .chain((0..count).map(pattern))
        .collect();
    client.send(&encode(&args)).expect("send");
    for _ in 0..count {
        assert_eq!(client.skim().expect("a confirmation").items().len(), 3);
    }
}

#[test]
fn message_is_charged_once_for_all_subscribers() {
    let nodes = Nodes::start(1, CONFIG);
    // The second case exceeds the kernel's buffers, so that messages wait in every connection's output.
    let many = if workload::is_long() { 2_000 } else { 600 };
    for (channel, count, bytes, messages) in [("a", many, 100_000, 1), ("b", 50, 1 << 20, 8)] {
        let mut subscribers: Vec<_> = (0..count).map(|_| subscriber(&nodes, channel)).collect();
        for _ in 0..messages {
            let reply = nodes
                .client()
                .call(&["PUBLISH", channel, &"v".repeat(bytes)]);
            assert_eq!(reply.text(), format!(":{count}"));
        }
        for client in &mut subscribers {
            client.send(b"UNSUBSCRIBE\r\n").expect("send");
            for _ in 0..messages {
                assert_eq!(client.skim().expect("a message").text(), "[  ]");
            }
            let confirmation = client.receive().expect("a reply").text();
            assert_eq!(confirmation, format!("[unsubscribe {channel} :0]"));
        }
    }
    let refused = nodes.cluster.nodes[0].metric("torc_shed_total", &[("reason", "bodies")]);
    assert!(refused.expect("metrics").is_none_or(|it| it == 0.0));
}

#[test]
fn only_slow_subscribers_are_disconnected() {
    let nodes = Nodes::start(if workload::is_long() { 2 } else { 1 }, CONFIG);
    let value = "v".repeat(1 << 20);
    for address in &nodes.resp {
        let (slow, mut healthy) = (subscriber(&nodes, "c"), subscriber(&nodes, "c"));
        let mut publisher = Client::connect(*address);
        // More than a bucket's messages may take, and less than the limit of one subscriber.
        for _ in 0..30 {
            assert!(
                publisher
                    .call(&["PUBLISH", "c", &value])
                    .text()
                    .starts_with(':')
            );
            healthy.skim().expect("a message");
        }
        assert!(slow.rest().len() < 30 << 20);
        healthy.expect("UNSUBSCRIBE => [unsubscribe c :0]");
    }
}

#[test]
fn reader_of_one_bucket_leaves_patterns_for_another() {
    let nodes = Nodes::start(1, "");
    let node = &nodes.cluster.nodes[0];
    let root = require_tokens(node);
    let [mut greedy, mut other] = [(0, "atomic"), (1, "default")].map(|(database, bucket)| {
        let token = create_token(
            node,
            &root,
            &json!({"name": bucket, "role": "read", "bucket": bucket}),
        );
        let mut client = nodes.client();
        client.expect(&format!("AUTH {token} => +OK\nSELECT {database} => +OK"));
        client
    });
    add_patterns(&mut greedy, 4_095, |it| format!("*:{it}"));
    greedy.expect(
        "PSUBSCRIBE a* b* => -LIMIT...
        PSUBSCRIBE c* => [psubscribe c* :4096]
        PSUBSCRIBE d* => -LIMIT...",
    );
    add_patterns(&mut other, 2_000, |it| format!("*:{it}"));
    nodes.client().expect(&format!(
        "AUTH {root} => +OK\nSELECT 1 => +OK\nPUBLISH c:7 m => :1"
    ));
    assert_eq!(
        other.receive().expect("a message").text(),
        "[pmessage *:7 c:7 m]"
    );
}

#[test]
fn costly_patterns_delay_no_message_of_another_bucket() {
    let nodes = Nodes::start(2, "deadline = \"5m\"\ndeadline_max = \"10m\"");
    let (mut costly, mut quiet) = (subscriber(&nodes, "done"), subscriber(&nodes, "quiet"));
    add_patterns(&mut costly, 2_000, |it| {
        format!("*{}{it}*", "a".repeat(1_000))
    });
    // Matching these channels takes about a minute, on the node itself and for the other one.
    let publish = format!("PUBLISH {} m\r\n", "a".repeat(1_024));
    let pipeline = publish.repeat(10) + "PUBLISH done m\r\n";
    let mut crowd: Vec<_> = nodes
        .resp
        .iter()
        .cycle()
        .take(200)
        .map(|it| Client::connect(*it))
        .collect();
    for client in &mut crowd {
        client.send(pipeline.as_bytes()).expect("send");
    }
    crowd[1].receive().expect("a count");
    for address in nodes.resp.iter().cycle().take(20) {
        let mut client = Client::connect(*address);
        client.expect("SELECT 1 => +OK\nSET k v => +OK\nPUBLISH quiet m => :...");
        assert_eq!(
            quiet.receive().expect("a message").text(),
            "[message quiet m]"
        );
    }
    let stream = costly.drained_stream().expect("no message");
    assert!(
        !is_readable_within(stream, Duration::from_millis(1)),
        "the quiet messages came last"
    );
}
