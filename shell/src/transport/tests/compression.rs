//! Which links compress, what a frame may expand to, and how many large messages are in flight.

use bytes::BytesMut;
use futures_util::FutureExt as _;

use super::*;

/// Returns the bytes that a value of `len` equal bytes takes from `a` to `b`.
async fn bytes_of(len: usize, a: &Node, b: &mut Node) -> usize {
    let before = b.counts.received.load(Ordering::Relaxed);
    a.transport.send(b.member.id, value(1, len));
    assert!(b.message().await.1 == value(1, len));
    (b.counts.received.load(Ordering::Relaxed) - before) as usize
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_shrink_between_zones_after_the_upgrade() {
    use PeerCompression::{Always, Off, Zones};
    let (cluster, new) = (Cluster::new(), Feature::Compression.version());
    for (compression, version, (region, zone), shrinks) in [
        (Zones, new, ("default", "other"), true),
        (Zones, new, ("other", ""), true),
        (Zones, new, ("default", ""), false),
        (Always, new, ("default", ""), true),
        (Off, new, ("other", "other"), false),
        (
            Always,
            Feature::Healing.version(),
            ("other", "other"),
            false,
        ),
    ] {
        let a = Node::start(TransportSettings {
            compression,
            ..cluster.settings(1)
        });
        let mut b = cluster.node(2);
        (b.member.region, b.member.zone) = (region.to_owned(), zone.to_owned());
        a.transport.0.state.write().version = version;
        for node in [&b, &a] {
            node.transport
                .set_members(&[a.member.clone(), b.member.clone()]);
        }
        for len in [1_000, queue::SMALL_LEN_MAX - 60, 33_000, 3 << 20] {
            let bytes = bytes_of(len, &a, &mut b).await;
            assert_eq!(
                bytes < len / 4,
                shrinks,
                "{compression:?} {region} {zone}: {bytes} of {len}"
            );
        }
    }
}

/// Returns a frame with its prefix, which expands to `len` bytes but announces `announced`.
fn bomb(len: usize, announced: usize) -> Vec<u8> {
    let mut frame = BytesMut::new();
    let mut writer = segments::Writer::new(&mut frame);
    writer.compressed(&zstd::bulk::compress(&vec![0; len], 1).unwrap(), announced);
    writer.finish();
    [&(frame.len() as u32).to_le_bytes()[..], &frame].concat()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frame_expands_no_further_than_a_plain_one_may_be_long() {
    let cluster = Cluster::new();
    let node = cluster.node(1);
    for (is_small, len) in [(true, 17 << 10), (false, 5 << 20)] {
        for (announced, reason) in [(len, Reason::FrameTooLong), (100, Reason::MalformedFrame)] {
            let (_endpoint, connection, mut out) = raw(&cluster, 2, &node).await;
            if is_small {
                out.write_all(&bomb(len, announced)).await.unwrap();
            } else {
                let mut stream = connection.open_uni().await.unwrap();
                let bytes = [vec![connection::KIND_MESSAGE], bomb(len, announced)].concat();
                stream.write_all(&bytes).await.unwrap();
            }
            assert_eq!(
                closed_for(&connection).await,
                Some(reason),
                "{len} {announced}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_large_messages_travel_at_once_and_leave_streams_for_gossip() {
    let cluster = Cluster::new();
    let (a, _b) = cluster.connected_pair().await;
    let (_endpoint, _connection, _out) = raw(&cluster, 3, &a).await;
    let in_flight = |node| {
        let peer = a.transport.0.peer(NodeId(node)).unwrap();
        let link = peer.chosen.borrow().clone().unwrap();
        let count = tls::BULK_WINDOW as usize / sender::window_share(&peer, &link, 17_000);
        (count, link)
    };
    // Its hello is that of an older release.
    assert_eq!(in_flight(3).0, 8);
    let (count, link) = in_flight(2);
    assert_eq!(count, 128);
    let open = futures_util::future::join_all((0..2 * count).map(|_| link.connection.open_uni()));
    let streams = timeout(PATIENCE, open).await.unwrap();
    assert!(streams.iter().all(Result::is_ok));
    assert!(link.connection.open_uni().now_or_never().is_none());
}
