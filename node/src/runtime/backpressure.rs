//! Admission control for writes, before anything is replicated.
//!
//! A write that queues behind a slow disk times out with an unknown outcome. So the coordinator limits its bytes in
//! flight to a window: what the replicas have recently acknowledged within a target latency. Further writes wait here,
//! where refusing them still means "not written". Latency is the only signal, so this covers remote disks and RocksDB's
//! write stalls, and ignores a slow replica that the quorum does not need.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};
use torc_protocol::client::{ClientError, ClientOp, ClientReply};
use torc_ring::Quorum;

const WINDOW_MIN: usize = 256 << 10;
const WINDOW_INITIAL: usize = 1 << 20;
const WINDOW_MAX: usize = 32 << 20;
/// Approximate bytes that a write stores besides its key and value.
const OVERHEAD: usize = 64;
/// Writes up to this size never wait behind larger ones.
const SMALL: usize = 16 << 10;

/// The write windows of a node.
#[derive(Debug)]
pub(crate) struct Backpressure {
    /// By distance, quorum and size, so that writes which wait for an unreachable replica or region do not block those
    /// that need fewer.
    lanes: [[[Lane; 2]; 3]; 2],
    /// The default deadline of requests.
    deadline: Duration,
}

/// The replicas that a write waits for.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reach {
    pub(super) w: Option<Quorum>,
    /// Set if some of them are in another region.
    pub(super) wan_round_trip: Option<Duration>,
}

#[derive(Debug, Default)]
struct Lane {
    window: Mutex<Window>,
    /// Orders the waiting writes. They hold HTTP permits, which bound their number and bytes.
    queue: tokio::sync::Mutex<()>,
    opened: Notify,
}

#[derive(Debug)]
struct Window {
    size: usize,
    in_flight: usize,
}

impl Default for Window {
    fn default() -> Self {
        Self {
            size: WINDOW_INITIAL,
            in_flight: 0,
        }
    }
}

/// An admitted write. Dropping it frees its part of the window.
#[derive(Debug)]
pub(crate) struct Permit<'a> {
    lane: &'a Lane,
    bytes: usize,
    /// Bytes in flight at admission, this write included.
    backlog: usize,
    admitted: Instant,
    target: Duration,
    latency: Option<Duration>,
}

impl Backpressure {
    pub(crate) fn new(deadline: Duration) -> Self {
        Self {
            lanes: Default::default(),
            deadline,
        }
    }

    /// Waits until `op`, which has `left` until its deadline, may start. Only writes need a permit.
    ///
    /// # Errors
    /// [`ClientError::Overloaded`] if waiting longer would leave too little time to replicate.
    pub(super) async fn admit(
        &self,
        op: &ClientOp,
        reach: impl FnOnce(Option<Quorum>) -> Reach,
        left: Duration,
    ) -> Result<Option<Permit<'_>>, ClientError> {
        let (bytes, w) = match op {
            ClientOp::Put { key, value, w, .. } | ClientOp::Replace { key, value, w, .. } => {
                (key.len() + value.as_ref().map_or(0, |v| v.bytes.len()), *w)
            }
            ClientOp::Store { key, record, w } => (key.len() + record.len(), *w),
            ClientOp::Update { key, update } => (key.len() + update.value.len(), None),
            ClientOp::Transact(transaction) if !transaction.is_read_only() => {
                let keys = transaction.ops.iter().map(|op| op.key.len() + OVERHEAD);
                (transaction.written_bytes() + keys.sum::<usize>(), None)
            }
            _ => return Ok(None),
        };
        let Reach { w, wan_round_trip } = reach(w);
        let quorum = match w {
            Some(Quorum::One | Quorum::Count(1)) => 0,
            None | Some(Quorum::Quorum | Quorum::LOCAL | Quorum::Count(2)) => 1,
            Some(Quorum::All | Quorum::Count(_)) => 2,
        };
        let lane =
            &self.lanes[usize::from(wan_round_trip.is_some())][quorum][usize::from(bytes > SMALL)];
        // Distance is not congestion. Consensus takes up to two round trips.
        let target = self.deadline / 8 + 2 * wan_round_trip.unwrap_or_default();
        let enter = || lane.enter(bytes + OVERHEAD, target);
        if let Some(permit) = enter() {
            return Ok(Some(permit));
        }
        let wait = async {
            let _first = lane.queue.lock().await;
            loop {
                match enter() {
                    None => lane.opened.notified().await,
                    permit => return permit,
                }
            }
        };
        let wait_max = left.saturating_sub(left.min(self.deadline) * 3 / 4);
        // Boxed to keep the futures of all other requests small.
        let admitted = Box::pin(timeout(wait_max, wait)).await;
        admitted.map_err(|_| ClientError::Overloaded)
    }
}

impl Lane {
    /// The last write may exceed the window, so a value of any size gets its turn.
    fn enter(&self, bytes: usize, target: Duration) -> Option<Permit<'_>> {
        let mut window = self.window.lock();
        if window.in_flight >= window.size {
            return None;
        }
        window.in_flight += bytes;
        let backlog = window.in_flight;
        drop(window);
        Some(Permit {
            lane: self,
            bytes,
            backlog,
            admitted: Instant::now(),
            target,
            latency: None,
        })
    }
}

impl Permit<'_> {
    /// Ends the write and resizes the window by its latency. A quick failure says nothing about throughput.
    pub(crate) fn finish(mut self, reply: &ClientReply) {
        let latency = self.admitted.elapsed();
        if latency > self.target || !matches!(reply, ClientReply::Failed(_)) {
            self.latency = Some(latency);
        }
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        let mut window = self.lane.window.lock();
        let was_full = window.in_flight >= window.size;
        window.in_flight -= self.bytes;
        if let Some(latency) = self.latency {
            // The backlog that would have taken the target latency at the observed rate.
            let fits = (self.backlog as f64 * self.target.div_duration_f64(latency)) as usize;
            if latency > self.target {
                window.size = fits.clamp(WINDOW_MIN, window.size);
            } else if self.backlog >= window.size / 2 {
                // At most doubles per round trip, and only while the window is in use.
                window.size = fits.clamp(window.size, WINDOW_MAX.min(window.size + self.bytes));
            }
        }
        drop(window);
        if was_full {
            self.lane.opened.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use torc_protocol::client::Value;

    use super::*;

    const DEADLINE: Duration = Duration::from_secs(2);

    fn near(w: Option<Quorum>) -> Reach {
        Reach {
            w,
            wan_round_trip: None,
        }
    }

    fn put(len: usize, w: Quorum) -> ClientOp {
        let value = Value {
            bytes: vec![0; len].into(),
            content_type: Bytes::new(),
            ttl_ms: None,
            expires_ms: None,
        };
        ClientOp::Put {
            key: "k".into(),
            value: Some(value),
            w: Some(w),
            sloppy: None,
            fsync: false,
            context: None,
        }
    }

    #[test]
    fn the_window_follows_the_rate_of_the_disk() {
        let lane = Lane::default();
        for (rate, expected) in [
            (1e9, WINDOW_MAX),
            (4e6, 1_000_000),
            (1e5, WINDOW_MIN),
            (4e7, 10_000_000),
        ] {
            for _ in 0..20 {
                let round: Vec<_> =
                    std::iter::from_fn(|| lane.enter(64 << 10, DEADLINE / 8)).collect();
                for mut permit in round {
                    permit.latency = Some(Duration::from_secs_f64(permit.backlog as f64 / rate));
                }
            }
            let window = lane.window.lock();
            assert!(window.size.abs_diff(expected) < 100, "{rate}: {window:?}");
            assert_eq!(window.in_flight, 0);
        }
    }

    #[tokio::test]
    async fn writes_to_a_cut_region_do_not_block_local_ones() {
        let (gate, short) = (Backpressure::new(DEADLINE), Duration::from_millis(4));
        let far = |w| Reach {
            w,
            wan_round_trip: Some(short),
        };
        let stuck = [Quorum::Quorum, Quorum::EACH].map(|w| put(2 * WINDOW_INITIAL, w));
        let mut permits = Vec::new();
        for op in &stuck {
            permits.push(gate.admit(op, far, short).await.unwrap());
            assert!(gate.admit(op, far, short).await.is_err());
        }
        let local = put(1 << 20, Quorum::LOCAL);
        assert!(gate.admit(&local, near, short).await.is_ok());
    }

    #[tokio::test]
    async fn full_window_blocks_only_its_own_lane() {
        let (gate, short) = (Backpressure::new(DEADLINE), Duration::from_millis(4));
        let large = put(2 * WINDOW_INITIAL, Quorum::All);
        let first = gate.admit(&large, near, short).await.unwrap();
        assert_eq!(
            gate.admit(&large, near, short).await.err(),
            Some(ClientError::Overloaded)
        );
        let get = ClientOp::Get {
            key: "k".into(),
            r: None,
        };
        for other in [get, put(1, Quorum::All), put(1 << 20, Quorum::Quorum)] {
            assert!(gate.admit(&other, near, short).await.is_ok());
        }
        let (second, ()) = tokio::join!(gate.admit(&large, near, 30 * DEADLINE), async {
            drop(first);
        });
        assert!(matches!(second, Ok(Some(_))));
    }
}
