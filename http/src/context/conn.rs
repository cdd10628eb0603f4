//! Per-connection state that is tracked outside hyper.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Minimum bytes of a response that the peer must read per stall timeout.
pub(crate) const CHUNK_BYTES: usize = 64 << 10;

const IDLE: u8 = 0;
const HEAD: u8 = 1;
const BUSY: u8 = 2;
const DRAINING: u8 = 3;

/// Connection state shared by the socket, the requests and the watchdog.
#[derive(Debug)]
pub(crate) struct Conn {
    pub(crate) peer: SocketAddr,
    opened: Instant,
    /// HTTP/1 only: idle, reading headers, handling a request, or flushing its response.
    phase: AtomicU8,
    /// Requests whose response is not written yet.
    active: AtomicU32,
    /// Requests so far.
    served: AtomicU32,
    /// When incomplete headers began waiting for more bytes, in milliseconds after `opened` plus one; 0 if none wait.
    head_since: AtomicU64,
    /// When the peer (almost) stopped reading, in milliseconds after `opened` plus one; 0 if it is reading.
    stalled_since: AtomicU64,
    /// When the latest response was written, in milliseconds after `opened`.
    idle_since: AtomicU64,
    /// The client is to be told to leave.
    closing: AtomicBool,
    /// HTTP/1 only: the latest request's target contains a `#`, at which hyper truncates it.
    fragment: AtomicBool,
    /// HTTP/2 only: requests whose response is waiting for the peer to read, and since when.
    offered: OnceLock<Mutex<BTreeMap<u32, Instant>>>,
}

/// The progress of an HTTP/1 connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    Idle,
    ReadingHeaders,
    /// Handling a request, or flushing its response.
    Responding,
}

/// The result of a watchdog check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Health {
    /// Healthy; check again after this long.
    Fine(Duration),
    /// The request headers did not arrive in time.
    HeadTooSlow,
    /// The peer has stopped reading.
    Stalled,
    /// The peer has stopped reading one HTTP/2 response.
    Unread,
    /// No request has been in flight for this long.
    Idle(Duration),
}

impl Conn {
    pub(crate) fn new(peer: SocketAddr) -> Self {
        Self {
            peer,
            opened: Instant::now(),
            phase: AtomicU8::new(IDLE),
            active: AtomicU32::new(0),
            served: AtomicU32::new(0),
            head_since: AtomicU64::new(0),
            stalled_since: AtomicU64::new(0),
            idle_since: AtomicU64::new(0),
            closing: AtomicBool::new(false),
            fragment: AtomicBool::new(false),
            offered: OnceLock::new(),
        }
    }

    /// Marks the connection as HTTP/2, where a peer can stall one response while reading another.
    pub(crate) fn set_http2(&self) {
        self.offered.get_or_init(Mutex::default);
    }

    pub(crate) fn is_http2(&self) -> bool {
        self.offered.get().is_some()
    }

    fn set_offered(&self, request: u32, is_offered: bool) {
        let Some(offered) = self.offered.get() else {
            return;
        };
        if is_offered {
            offered.lock().insert(request, Instant::now());
        } else {
            offered.lock().remove(&request);
        }
    }

    fn unsent_for(&self) -> Option<Duration> {
        let offered = self.offered.get()?.lock();
        offered.values().min().map(Instant::elapsed)
    }

    pub(crate) fn phase(&self) -> Phase {
        match self.phase.load(Ordering::Acquire) {
            IDLE => Phase::Idle,
            HEAD => Phase::ReadingHeaders,
            _ => Phase::Responding,
        }
    }

    /// Records that the first bytes of a request arrived.
    pub(crate) fn headers_begin(&self) {
        self.phase.store(HEAD, Ordering::Release);
    }

    /// Starts the header timer, unless it is running.
    pub(crate) fn headers_wait(&self) {
        self.mark(&self.head_since);
    }

    /// Records that a request's headers are complete. Returns its sequence number on the connection.
    pub(crate) fn request_begins(&self) -> u32 {
        self.phase.store(BUSY, Ordering::Release);
        self.head_since.store(0, Ordering::Relaxed);
        self.active.fetch_add(1, Ordering::Relaxed);
        self.served.fetch_add(1, Ordering::Relaxed)
    }

    /// Records that a response was fully handed to hyper, or abandoned.
    pub(crate) fn request_ends(&self) {
        self.phase.store(DRAINING, Ordering::Release);
        self.restart_idle_time();
        self.active.fetch_sub(1, Ordering::Release);
    }

    fn restart_idle_time(&self) {
        let now = self.opened.elapsed().as_millis() as u64;
        self.idle_since.store(now, Ordering::Relaxed);
    }

    pub(crate) fn begin_closing(&self) {
        self.closing.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.closing.load(Ordering::Relaxed)
    }

    /// Records that hyper has written all of its buffered bytes.
    pub(crate) fn flushed(&self) {
        let _ = self
            .phase
            .compare_exchange(DRAINING, IDLE, Ordering::AcqRel, Ordering::Relaxed);
    }

    /// Starts the stall timer, unless it is running.
    pub(crate) fn stall_begins(&self) {
        self.mark(&self.stalled_since);
    }

    pub(crate) fn stall_ends(&self) {
        if self.is_stalled() {
            self.stalled_since.store(0, Ordering::Relaxed);
            self.restart_idle_time();
        }
    }

    pub(crate) fn is_stalled(&self) -> bool {
        self.stalled_since.load(Ordering::Relaxed) != 0
    }

    pub(crate) fn set_fragment(&self) {
        self.fragment.store(true, Ordering::Relaxed);
    }

    /// Returns whether the new request's target was truncated at a `#`, and clears the flag.
    pub(crate) fn take_fragment(&self) -> bool {
        self.fragment.load(Ordering::Relaxed) && self.fragment.swap(false, Ordering::Relaxed)
    }

    /// Number of requests so far.
    pub(crate) fn served(&self) -> u32 {
        self.served.load(Ordering::Relaxed)
    }

    fn mark(&self, since: &AtomicU64) {
        if since.load(Ordering::Relaxed) == 0 {
            since.store(
                self.opened.elapsed().as_millis() as u64 + 1,
                Ordering::Relaxed,
            );
        }
    }

    fn waiting(&self, since: &AtomicU64) -> Option<Duration> {
        match since.load(Ordering::Relaxed) {
            0 => None,
            at => Some(
                self.opened
                    .elapsed()
                    .saturating_sub(Duration::from_millis(at - 1)),
            ),
        }
    }

    /// Checks the timeouts: `head` for request headers, `stall` for a peer that has stopped reading.
    pub(crate) fn health(&self, head: Duration, stall: Duration) -> Health {
        let (stalled, unsent_for) = (self.waiting(&self.stalled_since), self.unsent_for());
        if let Some(waited) = stalled.max(unsent_for) {
            return match () {
                () if stalled.is_some_and(|waited| waited >= stall) => Health::Stalled,
                () if waited >= stall => Health::Unread,
                () => Health::Fine(stall.saturating_sub(waited)),
            };
        }
        match self.waiting(&self.head_since) {
            Some(waited) if waited >= head => Health::HeadTooSlow,
            Some(waited) => Health::Fine(head.saturating_sub(waited)),
            None if self.active.load(Ordering::Acquire) == 0 => {
                let since = Duration::from_millis(self.idle_since.load(Ordering::Relaxed));
                Health::Idle(self.opened.elapsed().saturating_sub(since))
            }
            None => Health::Fine(head),
        }
    }
}

/// Tracks an HTTP/2 peer's progress in reading a response. Lives until the last chunk is sent, even if hyper dropped
/// the body long before.
#[derive(Debug)]
pub(crate) struct SendProgress {
    conn: Arc<Conn>,
    request: u32,
}

impl SendProgress {
    /// Starts the stall timer for the first chunk.
    pub(crate) fn begin(conn: &Arc<Conn>, request: u32) -> Arc<Self> {
        conn.set_offered(request, true);
        Arc::new(Self {
            conn: Arc::clone(conn),
            request,
        })
    }

    /// Restarts the stall timer for the next chunk, since the peer has read the previous ones.
    pub(crate) fn offer(self: &Arc<Self>, bytes: Bytes) -> Bytes {
        struct Offered(
            Bytes,
            #[allow(dead_code, reason = "dropped with the bytes")] Arc<SendProgress>,
        );
        impl AsRef<[u8]> for Offered {
            fn as_ref(&self) -> &[u8] {
                &self.0
            }
        }
        self.conn.set_offered(self.request, true);
        Bytes::from_owner(Offered(bytes, Arc::clone(self)))
    }

    /// Stops the stall timer until the next chunk is produced.
    pub(crate) fn pause(&self) {
        self.conn.set_offered(self.request, false);
    }
}

impl Drop for SendProgress {
    fn drop(&mut self) {
        self.conn.restart_idle_time();
        self.conn.set_offered(self.request, false);
    }
}
