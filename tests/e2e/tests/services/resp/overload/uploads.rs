//! Tells whether responses begin by their deadline.
//!
//! A deadline starts when the node has read the request. That may be long after the client has sent it, because the
//! kernel buffers several MiB for each connection. So this samples the kernel's queues.

use std::collections::HashMap;
use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use torc_e2e::cluster::READY_MAX;

use crate::resp::Nodes;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct Uploads(Arc<Mutex<Samples>>);

#[derive(Default)]
struct Samples {
    /// When each began and ended.
    times: Vec<(Instant, Instant)>,
    /// For each client port, the end of the last sample with bytes that the node had not read.
    unread_at: HashMap<u16, Instant>,
}

impl Uploads {
    /// Samples the connections to these nodes until the result is dropped.
    pub(super) fn of(nodes: &Nodes) -> Self {
        let http = nodes.cluster.nodes.iter().map(|node| &node.http);
        let servers: Vec<_> = http.chain(&nodes.resp).map(SocketAddr::port).collect();
        let uploads = Self::default();
        let samples = Arc::downgrade(&uploads.0);
        thread::spawn(move || {
            while let Some(samples) = samples.upgrade() {
                let began = Instant::now();
                let table = fs::read_to_string("/proc/net/tcp").expect("the kernel's sockets");
                let ended = Instant::now();
                // The state 01 is "established".
                let lines = table.lines().filter(|line| line.contains(" 01 "));
                let ports = lines.filter_map(|it| uploading_port(it, &servers));
                let found: Vec<_> = ports.map(|port| (port, ended)).collect();
                let mut samples = samples.lock().expect("a lock");
                samples.unread_at.extend(found);
                samples.times.push((began, ended));
                drop(samples);
                thread::sleep(SAMPLE_INTERVAL);
            }
        });
        uploads
    }

    /// Returns the time since a sample showed that the node had read a request that was sent at `sent_at`.
    pub(super) fn time_since_read(&self, stream: &TcpStream, sent_at: Instant) -> Duration {
        let port = stream.local_addr().expect("a socket").port();
        let samples = self.0.lock().expect("a lock");
        let unread_at = samples
            .unread_at
            .get(&port)
            .map_or(sent_at, |it| sent_at.max(*it));
        let first_without = samples
            .times
            .partition_point(|(began, _)| *began < unread_at);
        samples
            .times
            .get(first_without)
            .map_or(Duration::ZERO, |(_, ended)| ended.elapsed())
    }

    /// Waits for input, and returns whether it came within `limit` after the node had read the request.
    pub(super) fn is_answered_within(&self, stream: &TcpStream, limit: Duration) -> bool {
        let (began, mut left) = (Instant::now(), limit);
        while !is_readable_within(stream, left) {
            left = limit.saturating_sub(self.time_since_read(stream, began));
            if left.is_zero() || began.elapsed() > READY_MAX {
                return false;
            }
        }
        true
    }
}

/// Waits for input or the end of a stream, and returns whether it came in time. A thread that wakes up late still
/// finds the input, so a slow client cannot make its server look late.
pub(super) fn is_readable_within(stream: &TcpStream, timeout: Duration) -> bool {
    let usual = stream.read_timeout().expect("a socket");
    stream.set_read_timeout(Some(timeout)).expect("a socket");
    let peeked = stream.peek(&mut [0]).map_err(|error| error.kind());
    stream.set_read_timeout(usual).expect("a socket");
    peeked != Err(io::ErrorKind::WouldBlock)
}

/// Returns the client's port, if a line of `/proc/net/tcp` shows bytes on their way to one of the `servers`.
fn uploading_port(line: &str, servers: &[u16]) -> Option<u16> {
    let fields: Vec<_> = line.split_whitespace().take(5).collect();
    let port = |address: &str| u16::from_str_radix(address.split_once(':')?.1, 16).ok();
    let (local, remote) = (port(fields[1])?, port(fields[2])?);
    let (unsent, unread) = fields[4].split_once(':')?;
    if servers.contains(&remote) && unsent != "00000000" {
        return Some(local);
    }
    (servers.contains(&local) && unread != "00000000").then_some(remote)
}
