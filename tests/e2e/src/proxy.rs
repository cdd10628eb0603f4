//! An unreliable network in user space. A UDP proxy in front of each node's peer port delays, drops, duplicates and
//! reorders datagrams, or cuts the link, separately for each direction of each pair of nodes.
//!
//! Every node advertises its proxy's address. A datagram from node `i` to node `j` therefore reaches proxy `j`, which
//! identifies `i` by the source port and forwards it to `j` from a socket that represents `i`. Replies take the same
//! path back, so nodes receive only from proxies. Faults are drawn from the seed, but threads race, so a seed does
//! not reproduce a run exactly.

use std::collections::BinaryHeap;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use std::{cmp, io};

use crate::ports;
use crate::workload::Random;

/// Maximum number of delayed datagrams. Further ones are dropped, as in a full router.
const DELAYED_MAX: usize = 20_000;
/// How often an idle thread checks whether it should exit.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const DATAGRAM_MAX: usize = 65_536;
/// Bytes of IPv4 and UDP headers.
const HEADER_BYTES: u64 = 28;

/// The faults of one direction between two nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Link {
    /// Drops all datagrams.
    pub cut: bool,
    /// Of 1,000 datagrams, this many are lost.
    pub lost: u32,
    /// Of 1,000 datagrams, this many arrive twice.
    pub doubled: u32,
    /// Minimum delay of each datagram, in microseconds.
    pub delay_us: u64,
    /// Maximum additional random delay, in microseconds. It reorders datagrams.
    pub jitter_us: u64,
}

/// Counts of datagrams by outcome.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Passed {
    /// Forwarded, including duplicates.
    pub forwarded: u64,
    /// Dropped at random or by a full queue.
    pub lost: u64,
    /// Sent twice.
    pub doubled: u64,
    /// Forwarded after one that had arrived later.
    pub overtaken: u64,
    /// Dropped by a cut link.
    pub cut: u64,
}

/// The proxies of all nodes.
#[derive(Debug)]
pub struct Network {
    shared: Arc<Shared>,
    fronts: Vec<SocketAddr>,
    threads: Vec<JoinHandle<()>>,
}

#[derive(Debug)]
struct Shared {
    nodes: Vec<SocketAddr>,
    links: Mutex<Vec<Link>>,
    /// Bytes sent into each link.
    bytes: Vec<AtomicU64>,
    random: Mutex<Random>,
    queue: Mutex<DelayQueue>,
    arrived: Condvar,
    stop: AtomicBool,
    counts: Counts,
}

#[derive(Debug, Default)]
struct Counts {
    forwarded: AtomicU64,
    lost: AtomicU64,
    doubled: AtomicU64,
    overtaken: AtomicU64,
    cut: AtomicU64,
}

#[derive(Debug, Default)]
struct DelayQueue {
    heap: BinaryHeap<Datagram>,
    next: u64,
}

/// A delayed datagram. The one that is due first compares as the greatest.
#[derive(Debug)]
struct Datagram {
    due: Instant,
    number: u64,
    bytes: Vec<u8>,
    from: Arc<UdpSocket>,
    to: SocketAddr,
}

impl PartialEq for Datagram {
    fn eq(&self, other: &Self) -> bool {
        self.number == other.number
    }
}

impl Eq for Datagram {}

impl PartialOrd for Datagram {
    fn partial_cmp(&self, other: &Self) -> Option<cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Datagram {
    fn cmp(&self, other: &Self) -> cmp::Ordering {
        (other.due, other.number).cmp(&(self.due, self.number))
    }
}

impl Network {
    /// Starts proxies for the nodes that listen at `nodes`. All links start without faults.
    pub fn start(nodes: &[SocketAddr], seed: u64) -> Self {
        let size = nodes.len();
        let shared = Arc::new(Shared {
            nodes: nodes.to_vec(),
            links: Mutex::new(vec![Link::default(); size * size]),
            bytes: (0..size * size).map(|_| AtomicU64::new(0)).collect(),
            random: Mutex::new(Random(seed)),
            queue: Mutex::default(),
            arrived: Condvar::new(),
            stop: AtomicBool::new(false),
            counts: Counts::default(),
        });
        let mut network = Self {
            shared: Arc::clone(&shared),
            fronts: Vec::new(),
            threads: vec![thread::spawn(move || shared.deliver())],
        };
        for to in 0..size {
            network.start_front(to);
        }
        network
    }

    fn start_front(&mut self, to: usize) {
        let address = ports::free();
        let front = Arc::new(bind_socket(address));
        self.fronts.push(address);
        let source_sockets: Vec<Arc<UdpSocket>> = (0..self.shared.nodes.len())
            .map(|_| Arc::new(bind_socket((Ipv4Addr::LOCALHOST, 0).into())))
            .collect();
        for (from, socket) in source_sockets
            .iter()
            .enumerate()
            .filter(|(from, _)| *from != to)
        {
            let (shared, socket, front) = (
                Arc::clone(&self.shared),
                Arc::clone(socket),
                Arc::clone(&front),
            );
            // Replies: `to` sends to the socket that represents `from`.
            self.threads.push(thread::spawn(move || {
                shared.receive(&socket, |source| {
                    (source == shared.nodes[to]).then(|| (to, from, Arc::clone(&front)))
                });
            }));
        }
        let shared = Arc::clone(&self.shared);
        self.threads.push(thread::spawn(move || {
            shared.receive(&front, |source| {
                let from = shared.nodes.iter().position(|node| *node == source)?;
                (from != to).then(|| (from, to, Arc::clone(&source_sockets[from])))
            });
        }));
    }

    /// Returns the address of a node's proxy, which the node must advertise.
    pub fn front(&self, node: usize) -> SocketAddr {
        self.fronts[node]
    }

    /// Changes one direction.
    pub fn set(&self, from: usize, to: usize, link: Link) {
        let at = from * self.fronts.len() + to;
        lock(&self.shared.links)[at] = link;
    }

    /// Changes every direction.
    pub fn set_all(&self, link: Link) {
        lock(&self.shared.links).fill(link);
    }

    /// Returns the bytes that one node has sent to another, with their headers, whether or not they arrived.
    pub fn bytes(&self, from: usize, to: usize) -> u64 {
        self.shared.bytes[from * self.fronts.len() + to].load(Ordering::Relaxed)
    }

    /// Returns the counts so far, over all links.
    pub fn passed(&self) -> Passed {
        let counts = &self.shared.counts;
        let of = |count: &AtomicU64| count.load(Ordering::Relaxed);
        Passed {
            forwarded: of(&counts.forwarded),
            lost: of(&counts.lost),
            doubled: of(&counts.doubled),
            overtaken: of(&counts.overtaken),
            cut: of(&counts.cut),
        }
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            // A thread that panicked has already printed its message.
            let _ = thread.join();
        }
    }
}

impl Shared {
    /// Receives datagrams from `socket` until the network stops. `route` maps a source address to the sending node,
    /// the receiving node and the socket to forward from. It returns `None` if the source is not a node.
    fn receive(
        &self,
        socket: &UdpSocket,
        route: impl Fn(SocketAddr) -> Option<(usize, usize, Arc<UdpSocket>)>,
    ) {
        let mut buffer = vec![0; DATAGRAM_MAX];
        while !self.stop.load(Ordering::Relaxed) {
            // A dead node's port causes ICMP errors, which are ignored.
            if let Ok((len, source)) = socket.recv_from(&mut buffer)
                && let Some((from, to, via)) = route(source)
            {
                self.forward(from, to, &buffer[..len], &via);
            }
        }
    }

    fn forward(&self, from: usize, to: usize, bytes: &[u8], via: &Arc<UdpSocket>) {
        let at = from * self.nodes.len() + to;
        self.bytes[at].fetch_add(bytes.len() as u64 + HEADER_BYTES, Ordering::Relaxed);
        let link = lock(&self.links)[at];
        if link.cut {
            self.counts.cut.fetch_add(1, Ordering::Relaxed);
            return;
        }
        let (lost, doubled, waits) = {
            let mut random = lock(&self.random);
            let mut wait = || {
                let jitter = random.below(link.jitter_us as usize + 1) as u64;
                Duration::from_micros(link.delay_us + jitter)
            };
            let waits = [wait(), wait()];
            let lost = (random.below(1_000) as u32) < link.lost;
            (lost, (random.below(1_000) as u32) < link.doubled, waits)
        };
        if lost {
            self.counts.lost.fetch_add(1, Ordering::Relaxed);
            return;
        }
        if doubled {
            self.counts.doubled.fetch_add(1, Ordering::Relaxed);
        }
        let copies = if doubled { 2 } else { 1 };
        for wait in &waits[..copies] {
            if wait.is_zero() {
                self.send(via, bytes, self.nodes[to]);
            } else {
                self.delay(Instant::now() + *wait, bytes, via, self.nodes[to]);
            }
        }
    }

    fn delay(&self, due: Instant, bytes: &[u8], via: &Arc<UdpSocket>, to: SocketAddr) {
        let mut queue = lock(&self.queue);
        if queue.heap.len() >= DELAYED_MAX {
            drop(queue);
            self.counts.lost.fetch_add(1, Ordering::Relaxed);
            return;
        }
        let number = queue.next;
        queue.next += 1;
        queue.heap.push(Datagram {
            due,
            number,
            bytes: bytes.to_vec(),
            from: Arc::clone(via),
            to,
        });
        drop(queue);
        self.arrived.notify_one();
    }

    /// Sends delayed datagrams when they are due.
    fn deliver(&self) {
        let mut newest_sent = 0;
        while !self.stop.load(Ordering::Relaxed) {
            let queue = lock(&self.queue);
            let now = Instant::now();
            let due = queue.heap.peek().map(|first| first.due);
            let mut queue = match due {
                Some(due) if due <= now => queue,
                _ => {
                    let pause = due.map_or(POLL_INTERVAL, |due| (due - now).min(POLL_INTERVAL));
                    let woken = self.arrived.wait_timeout(queue, pause);
                    drop(woken);
                    continue;
                }
            };
            let Some(datagram) = queue.heap.pop() else {
                continue;
            };
            drop(queue);
            if datagram.number < newest_sent {
                self.counts.overtaken.fetch_add(1, Ordering::Relaxed);
            }
            newest_sent = newest_sent.max(datagram.number);
            self.send(&datagram.from, &datagram.bytes, datagram.to);
        }
    }

    fn send(&self, from: &UdpSocket, bytes: &[u8], to: SocketAddr) {
        // Sending to a dead node's port may fail, as on a real network.
        if from.send_to(bytes, to).is_ok() {
            self.counts.forwarded.fetch_add(1, Ordering::Relaxed);
        }
    }
}

fn bind_socket(address: SocketAddr) -> UdpSocket {
    let open = || -> io::Result<UdpSocket> {
        let socket = UdpSocket::bind(address)?;
        socket.set_read_timeout(Some(POLL_INTERVAL))?;
        // With a smaller buffer, a burst would be lost whenever this thread waits for a CPU.
        socket2::SockRef::from(&socket).set_recv_buffer_size(4 << 20)?;
        Ok(socket)
    };
    open().unwrap_or_else(|error| panic!("bind {address} for a proxy: {error}"))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair() -> (Network, [UdpSocket; 2]) {
        let sockets = [(); 2].map(|()| bind_socket(ports::free()));
        let nodes = [0, 1].map(|at: usize| sockets[at].local_addr().expect("bound"));
        (Network::start(&nodes, 7), sockets)
    }

    /// Sends `count` datagrams from node 0 to node 1. Returns how many arrived, and whether in order.
    fn send_and_count(network: &Network, sockets: &[UdpSocket; 2], count: u32) -> (u32, bool) {
        let before = network.passed();
        for number in 0..count {
            sockets[0]
                .send_to(&number.to_be_bytes(), network.front(1))
                .expect("send");
        }
        let handled = || {
            let now = network.passed();
            let outcomes = [
                now.forwarded - before.forwarded,
                now.lost - before.lost,
                now.cut - before.cut,
            ];
            // A duplicated datagram counts as one. Its second copy is counted last.
            (outcomes.iter().sum::<u64>() + before.doubled).saturating_sub(now.doubled)
        };
        crate::wait::until(
            "the proxy to handle it all",
            crate::cluster::READY_MAX,
            || match handled() {
                all if all >= u64::from(count) => Ok(()),
                some => Err(some),
            },
        );
        let (mut buffer, mut seen, mut last, mut ordered) = ([0; 4], 0, 0, true);
        while let Ok((len, _)) = sockets[1].recv_from(&mut buffer) {
            assert_eq!(len, 4);
            let number = u32::from_be_bytes(buffer);
            ordered &= number >= last;
            last = number;
            seen += 1;
        }
        (seen, ordered)
    }

    #[test]
    fn datagrams_and_replies_are_forwarded() {
        let (network, sockets) = pair();
        assert_eq!(send_and_count(&network, &sockets, 50), (50, true));
        sockets[0].send_to(b"ping", network.front(1)).expect("send");
        let mut buffer = [0; 16];
        let (len, from) = sockets[1].recv_from(&mut buffer).expect("the ping");
        assert_eq!(&buffer[..len], b"ping");
        sockets[1].send_to(b"pong", from).expect("answer");
        let (len, from) = sockets[0].recv_from(&mut buffer).expect("the pong");
        assert_eq!((&buffer[..len], from), (&b"pong"[..], network.front(1)));
    }

    #[test]
    fn a_cut_stops_one_direction_and_leaves_the_other() {
        let (network, sockets) = pair();
        let cut = Link {
            cut: true,
            ..Link::default()
        };
        network.set(0, 1, cut);
        assert_eq!(send_and_count(&network, &sockets, 20), (0, true));
        sockets[1].send_to(b"back", network.front(0)).expect("send");
        let mut buffer = [0; 16];
        sockets[0]
            .recv_from(&mut buffer)
            .expect("the other direction");
        network.set_all(Link::default());
        assert_eq!(send_and_count(&network, &sockets, 20), (20, true));
    }

    #[test]
    fn faults_occur_at_the_configured_rates() {
        let (network, sockets) = pair();
        let bad = Link {
            lost: 300,
            doubled: 200,
            delay_us: 500,
            jitter_us: 5_000,
            ..Link::default()
        };
        network.set(0, 1, bad);
        let mut seen = 0;
        for _ in 0..10 {
            let (arrived, _) = send_and_count(&network, &sockets, 100);
            seen += u64::from(arrived);
        }
        let passed = network.passed();
        assert_eq!(seen, passed.forwarded, "{passed:?}");
        assert_eq!(passed.forwarded + passed.lost, 1_000 + passed.doubled);
        assert!((200..400).contains(&passed.lost), "{passed:?}");
        assert!((80..200).contains(&passed.doubled), "{passed:?}");
        assert!(passed.overtaken > 50, "{passed:?}");
    }
}
