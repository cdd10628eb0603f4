//! Publishers skip the nodes without subscribers, and no subscriber misses a message unnoticed.

use torc_e2e::cluster::{Formation, READY_MAX};
use torc_e2e::proxy::{Link, Network};
use torc_e2e::wait;

use super::redis::Client;
use super::{Zones, freeze};

fn subscribe(zones: &Zones, node: usize, channel: &str) -> Client {
    let mut client = Client::connect(zones.listeners[node].resp);
    client.expect(&format!("SUBSCRIBE {channel} => [subscribe {channel} :1]"));
    client
}

fn next(subscriber: &mut Client) -> String {
    subscriber.receive().expect("a message").text()
}

/// Waits until a message without subscribers stays on the first node.
fn await_leases(zones: &Zones, publisher: &mut Client) {
    let (node, payload) = (&zones.cluster.nodes[0], "x".repeat(20_000));
    let sent = || node.metric("torc_peer_bytes_total", &[("direction", "out")]);
    wait::slowly_until("a message to be sent to no peer", READY_MAX, || {
        let before = sent()?.unwrap_or_default();
        assert_eq!(
            publisher.call(&["PUBLISH", "unheard", &payload]).text(),
            ":0"
        );
        let bytes = sent()?.unwrap_or_default() - before;
        (bytes < 20_000.0)
            .then_some(())
            .ok_or(format!("{bytes} bytes"))
    });
}

#[test]
fn skipped_node_gets_the_messages_of_new_subscriptions_also_after_a_restart() {
    let mut zones = Zones::start(3, "os", |_| {});
    let mut publisher = Client::connect(zones.listeners[0].resp);
    let mut steady = Client::connect(zones.listeners[1].resp);
    steady.expect("PSUBSCRIBE news.* => [psubscribe news.* :1]");
    await_leases(&zones, &mut publisher);
    publisher.inline("PUBLISH news.a 1");
    assert_eq!(next(&mut steady), "[pmessage news.* news.a 1]");
    let mut check = |zones: &Zones, node| {
        let mut subscriber = subscribe(zones, node, "task");
        publisher.inline("PUBLISH task done");
        assert_eq!(next(&mut subscriber), "[message task done]");
    };
    check(&zones, 1);
    zones.cluster.nodes[2].kill();
    zones.cluster.nodes[2].start(&Formation::Known);
    check(&zones, 2);
}

#[test]
fn subscription_behind_a_cut_link_gets_all_later_messages() {
    let mut proxy = None;
    let zones = Zones::start(3, "os", |cluster| {
        let peers: Vec<_> = cluster.nodes.iter().map(|it| it.peer).collect();
        let proxy = proxy.insert(Network::start(&peers, 1));
        for (at, node) in cluster.nodes.iter_mut().enumerate() {
            let address = format!("--advertise-peer={}", proxy.front(at));
            node.options.arguments.push(address);
        }
    });
    let (mut zones, proxy) = (zones, proxy.expect("a proxy"));
    // Its first connections have bypassed the proxy.
    zones.cluster.nodes[2].kill();
    zones.cluster.restart_all();
    let [mut publisher, mut other, mut subscriber] =
        [0, 1, 2].map(|at| Client::connect(zones.listeners[at].resp));
    await_leases(&zones, &mut publisher);
    let cut = Link {
        cut: true,
        ..Link::default()
    };
    proxy.set(0, 2, cut);
    proxy.set(2, 0, cut);
    subscriber
        .send(b"SUBSCRIBE a\r\nSUBSCRIBE b\r\n")
        .expect("send");
    wait::until("the second subscription", READY_MAX, || {
        let count = other.inline("PUBSUB NUMSUB b").text();
        (count == "[b :1]").then_some(()).ok_or(count)
    });
    assert_eq!(next(&mut subscriber), "[subscribe a :1]");
    assert_eq!(next(&mut subscriber), "[subscribe b :2]");
    publisher.expect("PUBLISH a 1 => :0\nPUBLISH b 2 => :0");
    proxy.set_all(Link::default());
    assert_eq!(next(&mut subscriber), "[message a 1]");
    assert_eq!(next(&mut subscriber), "[message b 2]");
}

#[test]
fn only_subscribers_whose_messages_were_dropped_are_disconnected() {
    let zones = Zones::start(3, "os", |_| {});
    let mut publisher = Client::connect(zones.listeners[0].resp);
    let [mut flooded, mut other] = ["flood", "other"].map(|it| subscribe(&zones, 2, it));
    await_leases(&zones, &mut publisher);
    freeze(&zones.cluster.nodes[2]);
    publisher.expect("PUBLISH other 1 => :0");
    let payload = "x".repeat(512 << 10);
    for _ in 0..65 {
        assert_eq!(publisher.call(&["PUBLISH", "flood", &payload]).text(), ":0");
    }
    zones.cluster.nodes[2].resume();
    assert_eq!(next(&mut other), "[message other 1]");
    let end = std::iter::repeat_with(|| flooded.skim()).find_map(Result::err);
    assert_eq!(
        end.map(|it| it.kind()),
        Some(std::io::ErrorKind::UnexpectedEof)
    );
    other.expect("UNSUBSCRIBE other => [unsubscribe other :0]");
}
