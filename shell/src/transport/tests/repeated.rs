//! Tests that data which the network delivers twice is read once.

use std::ops::Range;
use std::sync::atomic::AtomicBool;

use tokio::net::UdpSocket;

use super::*;
use crate::transport::connection;

/// Size range of a datagram that carries `NEWS`; MTU probes have at least 1,200 bytes.
const WITH_NEWS: Range<usize> = 500..1_000;
const NEWS: [u8; 500] = [7; 500];

/// Relays datagrams between one client and `server`. While `hold` is set, a datagram with `NEWS` is delayed until a
/// second one has passed; then `hold` is cleared.
async fn relay(server: SocketAddr, hold: Arc<AtomicBool>) -> SocketAddr {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut buffer, mut client) = (vec![0; 1 << 16], None);
        let mut held: Option<Vec<u8>> = None;
        while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
            let datagram = &buffer[..length];
            if from == server {
                if let Some(client) = client {
                    let _ = socket.send_to(datagram, client).await;
                }
                continue;
            }
            client = Some(from);
            let is_meant = hold.load(Ordering::Relaxed) && WITH_NEWS.contains(&length);
            if is_meant && held.is_none() {
                held = Some(datagram.to_vec());
                continue;
            }
            let _ = socket.send_to(datagram, server).await;
            if is_meant && let Some(late) = held.take() {
                let _ = socket.send_to(&late, server).await;
                hold.store(false, Ordering::Relaxed);
            }
        }
    });
    address
}

/// A late datagram is presumed lost and retransmitted, so both copies may be waiting to be read.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicated_stream_data_is_read_once() {
    let cluster = Cluster::new();
    let endpoint = |id| {
        let settings = cluster.settings(id);
        tls::endpoint(settings.listen, &settings.identity, tls::ALPN).unwrap()
    };
    let (sender, receiver) = (endpoint(1), endpoint(2));
    let hold = Arc::new(AtomicBool::new(false));
    let address = relay(receiver.local_addr().unwrap(), hold.clone()).await;
    let dial = sender.connect(address, pki::PEER_DNS_NAME).unwrap();
    let accept = async { receiver.accept().await.unwrap().await.unwrap() };
    let (out, into) = tokio::join!(dial, accept);
    let out = out.unwrap();
    eventually("the handshake is over", || {
        out.stats().frame_rx.handshake_done > 0
    })
    .await;
    hold.store(true, Ordering::Relaxed);
    let mut news = out.open_uni().await.unwrap();
    news.write_all(&[&[1], &NEWS[..]].concat()).await.unwrap();
    news.finish().unwrap();
    // Acknowledgements of later packets make the sender declare it lost.
    let mut later = Vec::new();
    for _ in 0..8 {
        let before = out.stats().udp_tx.datagrams;
        let mut stream = out.open_uni().await.unwrap();
        stream.write_all(&[0]).await.unwrap();
        later.push(stream);
        eventually("it is sent", || out.stats().udp_tx.datagrams > before).await;
    }
    eventually("both copies are there", || {
        !hold.load(Ordering::Relaxed) && into.stats().frame_rx.stream >= 10
    })
    .await;
    let mut from = into.accept_uni().await.unwrap();
    let mut kind = [0; 1];
    from.read_exact(&mut kind).await.unwrap();
    let rest = timeout(PATIENCE, connection::rest(&mut from, 1 << 10)).await;
    assert_eq!(rest.expect("the stream ends").unwrap().unwrap(), NEWS[..]);
}
