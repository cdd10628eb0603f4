//! Publishers skip the nodes without subscribers, and no subscriber misses a message unnoticed.

use super::cluster::{Client, Cluster, check};

/// A node is marked down after 2.5 s of silence.
const CONFIG: &str = "gossip.interval = '250ms'";

fn subscribe(cluster: &Cluster, node: usize, channel: &str) -> Client {
    let mut client = cluster.client(node);
    client.expect(&format!("SUBSCRIBE {channel} => [subscribe {channel} :1]"));
    client
}

fn next(subscriber: &mut Client) -> String {
    subscriber.receive().unwrap().text()
}

/// Waits until a message without subscribers stays on the first node.
fn await_leases(cluster: &Cluster, publisher: &mut Client) {
    let payload = "x".repeat(20_000);
    let out = [("direction", "out")];
    let sent = || cluster.metric(0, "torc_peer_bytes_total", &out).unwrap();
    cluster.until("a message to be sent to no peer", || {
        let before = sent();
        assert_eq!(
            publisher.call(&["PUBLISH", "unheard", &payload]).text(),
            ":0"
        );
        check(sent() - before, |bytes| *bytes < 20_000.0)
    });
}

#[test]
fn skipped_node_gets_the_messages_of_new_subscriptions_also_after_a_restart() {
    let cluster = Cluster::start(3, CONFIG);
    let (mut publisher, mut steady) = (cluster.client(0), cluster.client(1));
    steady.expect("PSUBSCRIBE news.* => [psubscribe news.* :1]");
    await_leases(&cluster, &mut publisher);
    publisher.inline("PUBLISH news.a 1");
    assert_eq!(next(&mut steady), "[pmessage news.* news.a 1]");
    let mut assert_delivered = |node| {
        let mut subscriber = subscribe(&cluster, node, "task");
        publisher.inline("PUBLISH task done");
        assert_eq!(next(&mut subscriber), "[message task done]");
    };
    assert_delivered(1);
    cluster.kill(2);
    cluster.restart(2);
    assert_delivered(2);
}

#[test]
fn subscription_behind_a_cut_link_gets_all_later_messages() {
    let cluster = Cluster::start(3, CONFIG);
    let [mut publisher, mut other, mut subscriber] = [0, 1, 2].map(|node| cluster.client(node));
    await_leases(&cluster, &mut publisher);
    cluster.cut(0, 2);
    subscriber.send(b"SUBSCRIBE a\r\nSUBSCRIBE b\r\n").unwrap();
    cluster.until("the second subscription", || {
        check(other.inline("PUBSUB NUMSUB b").text(), |it| it == "[b :1]")
    });
    assert_eq!(next(&mut subscriber), "[subscribe a :1]");
    assert_eq!(next(&mut subscriber), "[subscribe b :2]");
    publisher.expect("PUBLISH a 1 => :0\nPUBLISH b 2 => :0");
    cluster.heal();
    assert_eq!(next(&mut subscriber), "[message a 1]");
    assert_eq!(next(&mut subscriber), "[message b 2]");
}

#[test]
fn only_subscribers_whose_messages_were_dropped_are_disconnected() {
    let cluster = Cluster::start(3, CONFIG);
    let mut publisher = cluster.client(0);
    let [mut flooded, mut other] = ["flood", "other"].map(|it| subscribe(&cluster, 2, it));
    await_leases(&cluster, &mut publisher);
    cluster.set_frozen(2, true);
    publisher.expect("PUBLISH other 1 => :0");
    let payload = "x".repeat(512 << 10);
    for _ in 0..65 {
        assert_eq!(publisher.call(&["PUBLISH", "flood", &payload]).text(), ":0");
    }
    cluster.set_frozen(2, false);
    assert_eq!(next(&mut other), "[message other 1]");
    let end = std::iter::repeat_with(|| flooded.skim()).find_map(Result::err);
    assert_eq!(
        end.map(|it| it.kind()),
        Some(std::io::ErrorKind::UnexpectedEof)
    );
    other.expect("UNSUBSCRIBE other => [unsubscribe other :0]");
}
