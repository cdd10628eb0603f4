//! A wide-area network in user space, which needs no privileges: UDP relays between the demo's nodes.
//!
//! Every node advertises its relay's address. A datagram from node A to B's relay goes on to B from A's relay, so the
//! reply takes the same path. Within a region it passes at once. Each direction between two regions is one link with
//! delay, random loss, limited bandwidth and a tail-drop buffer of one round trip. A node can also have a delay of its
//! own, which its datagrams to and from other regions take in addition.

use std::collections::HashMap;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::mpsc::{self, SyncSender};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Maximum datagrams in transit on one link. Further ones are lost.
const IN_TRANSIT_MAX: usize = 16_384;
/// Maximum datagram length. QUIC sends at most 1,452 bytes.
const DATAGRAM_BYTES_MAX: usize = 2_048;
/// Bytes of IPv4 and UDP headers, which count against the bandwidth.
const HEADER_BYTES: usize = 28;
/// Minimum depth of a link's buffer.
const BUFFER_MIN: Duration = Duration::from_millis(20);
/// Requested socket buffer size, so that a relay that waits for a CPU loses nothing.
const SOCKET_BUFFER_BYTES: usize = 4 << 20;
/// How often an idle relay checks whether the network still exists.
const IDLE_CHECK: Duration = Duration::from_secs(1);

/// The properties of every link between two regions.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LinkSettings {
    pub(crate) rtt: Duration,
    /// The probability that a datagram is lost, from 0 to 1.
    pub(crate) loss: f64,
    /// In each direction; `None` is unlimited.
    pub(crate) bits_per_second: Option<f64>,
}

/// The network. Its threads end when it is dropped.
#[derive(Debug)]
pub(crate) struct Wan(Arc<Mutex<Routes>>);

#[derive(Debug)]
struct Routes {
    settings: LinkSettings,
    /// By the address that the node listens on.
    hosts: HashMap<SocketAddr, Arc<Host>>,
    /// The one-way delays of single nodes, by the same address.
    delays: HashMap<SocketAddr, Duration>,
    /// By source and destination region.
    links: HashMap<[Arc<str>; 2], Link>,
}

#[derive(Debug)]
struct Host {
    region: Arc<str>,
    address: SocketAddr,
    relay: UdpSocket,
}

#[derive(Debug)]
struct Link {
    in_transit: SyncSender<(Instant, Datagram)>,
    /// When the link will have sent all that it has buffered.
    idle_at: Instant,
}

struct Datagram {
    from: Arc<Host>,
    to: SocketAddr,
    bytes: Vec<u8>,
}

impl Wan {
    pub(crate) fn new(settings: LinkSettings) -> Self {
        Self(Arc::new(Mutex::new(Routes {
            settings,
            hosts: HashMap::new(),
            delays: HashMap::new(),
            links: HashMap::new(),
        })))
    }

    pub(crate) fn settings(&self) -> LinkSettings {
        self.0.lock().settings
    }

    /// Sets a node's one-way delay. A link keeps its order, so the node should be alone in its region.
    pub(crate) fn set_delay(&self, address: SocketAddr, delay: Duration) {
        self.0.lock().delays.insert(address, delay);
    }

    /// Connects the node that listens on `address`, and advertises the address of `relay`.
    pub(crate) fn attach(
        &self,
        region: &str,
        address: SocketAddr,
        relay: UdpSocket,
    ) -> io::Result<()> {
        relay.set_read_timeout(Some(IDLE_CHECK))?;
        // Best effort: a small buffer only adds loss.
        let _ = socket2::SockRef::from(&relay).set_recv_buffer_size(SOCKET_BUFFER_BYTES);
        let host = Arc::new(Host {
            region: region.into(),
            address,
            relay,
        });
        self.0.lock().hosts.insert(address, host.clone());
        let routes = Arc::downgrade(&self.0);
        thread::Builder::new().spawn(move || host.receive(&routes))?;
        Ok(())
    }
}

impl Host {
    fn receive(&self, routes: &Weak<Mutex<Routes>>) {
        let mut buffer = [0; DATAGRAM_BYTES_MAX];
        loop {
            let received = self.relay.recv_from(&mut buffer);
            let Some(routes) = routes.upgrade() else {
                return;
            };
            let Ok((len, source)) = received else {
                continue;
            };
            let Some(from) = routes.lock().hosts.get(&source).cloned() else {
                continue;
            };
            let datagram = Datagram {
                from,
                to: self.address,
                bytes: buffer[..len].to_vec(),
            };
            if datagram.from.region == self.region {
                datagram.deliver();
            } else {
                routes.lock().carry(datagram, self.region.clone());
            }
        }
    }
}

impl Routes {
    fn carry(&mut self, datagram: Datagram, to: Arc<str>) {
        let ends = [datagram.from.address, datagram.to];
        let delay: Duration = ends.iter().filter_map(|end| self.delays.get(end)).sum();
        let link = self.links.entry([datagram.from.region.clone(), to]);
        let link = link.or_insert_with(Link::start);
        let arrival = link.schedule(self.settings, Instant::now(), datagram.bytes.len());
        if let Some(arrival) = arrival.filter(|_| !rand::random_bool(self.settings.loss)) {
            let _ = link.in_transit.try_send((arrival + delay, datagram));
        }
    }
}

impl Link {
    fn start() -> Self {
        let (in_transit, arrivals) = mpsc::sync_channel::<(Instant, Datagram)>(IN_TRANSIT_MAX);
        thread::spawn(move || {
            for (arrival, datagram) in arrivals {
                thread::sleep(arrival.saturating_duration_since(Instant::now()));
                datagram.deliver();
            }
        });
        Self {
            in_transit,
            idle_at: Instant::now(),
        }
    }

    /// Returns when a datagram that enters the link now arrives; `None` if the buffer is full.
    fn schedule(&mut self, settings: LinkSettings, now: Instant, len: usize) -> Option<Instant> {
        if self.idle_at > now + settings.rtt.max(BUFFER_MIN) {
            return None;
        }
        let bits = (8 * (len + HEADER_BYTES)) as f64;
        let seconds = settings.bits_per_second.map_or(0.0, |rate| bits / rate);
        self.idle_at = self.idle_at.max(now) + Duration::from_secs_f64(seconds);
        Some(self.idle_at + settings.rtt / 2)
    }
}

impl Datagram {
    fn deliver(&self) {
        // A stopped node refuses it, which is a loss like any other.
        let _ = self.from.relay.send_to(&self.bytes, self.to);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::support::local::ports::address;

    const SETTINGS: LinkSettings = LinkSettings {
        rtt: Duration::from_millis(80),
        loss: 0.0,
        bits_per_second: Some(1e6),
    };

    #[test]
    fn a_burst_queues_until_the_buffer_is_full() {
        let mut link = Link::start();
        let now = Instant::now();
        // Each takes 25 ms on the link.
        let delays = [(); 5].map(|()| {
            let arrival = link.schedule(SETTINGS, now, 3_125 - HEADER_BYTES)?;
            Some(((arrival - now).as_secs_f64() * 1e3).round() as u64)
        });
        assert_eq!(delays, [Some(65), Some(90), Some(115), Some(140), None]);
    }

    #[test]
    fn a_reply_from_another_region_takes_the_round_trip() {
        let wan = Wan::new(SETTINGS);
        let bind = || UdpSocket::bind(address(0)).expect("a socket");
        let [(eu, _), (us, us_relay)] = ["eu", "us"].map(|region| {
            let (node, relay) = (bind(), bind());
            let [listening, advertised] = [&node, &relay].map(|it| it.local_addr().expect("bound"));
            node.set_read_timeout(Some(Duration::from_secs(30)))
                .expect("a timeout");
            wan.attach(region, listening, relay).expect("a relay");
            (node, advertised)
        });
        let (began, mut buffer) = (Instant::now(), [0; 4]);
        eu.send_to(b"ping", us_relay).expect("send");
        let (_, source) = us.recv_from(&mut buffer).expect("the ping");
        us.send_to(b"pong", source).expect("send");
        let (_, source) = eu.recv_from(&mut buffer).expect("the pong");
        assert_eq!((&buffer, source), (b"pong", us_relay));
        assert!(began.elapsed() >= SETTINGS.rtt);
    }
}
