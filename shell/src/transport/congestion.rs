//! Congestion control: CUBIC, which between regions ignores losses that show no sign of congestion.
//!
//! CUBIC treats every loss as congestion, so 1% of random loss at a 150 ms round trip holds it near 100 KB/s. Between
//! regions, a loss therefore counts only if a queue has built up, which raises the round trip, or if losses are too
//! frequent to be random, as behind a policer or a shallow buffer. Connections within a region use CUBIC unchanged.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory, CubicConfig};
use quinn_proto::RttEstimator;

/// Initial window between regions in bytes. QUIC paces it over a round trip; 1 MiB then takes four instead of seven.
const WAN_INITIAL_WINDOW: u64 = 128 << 10;
/// A larger share of lost bytes is congestion, in percent.
const RANDOM_LOSS_PERCENT_MAX: u64 = 5;
/// The loss rate covers roughly this many of the latest bytes.
const LOSS_SAMPLE_BYTES: u64 = 512 << 10;
/// The round trip without queues is the minimum over one or two such periods, so that it follows a route change.
const BASE_RTT_PERIOD: Duration = Duration::from_secs(30);
/// A smaller increase of the round trip is no evidence of a queue. Otherwise a quarter of it is.
const QUEUE_DELAY_MIN: Duration = Duration::from_millis(4);

/// Builds each connection's controller.
pub(super) struct Factory;

impl ControllerFactory for Factory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        Box::new(RegionAware {
            cubic: Arc::new(CubicConfig::default()).build(now, mtu),
            mtu,
            is_wan: Arc::default(),
            filter: None,
        })
    }
}

/// Makes a connection tolerate random loss from its next acknowledgement on.
pub(super) fn tolerate_loss(connection: &quinn::Connection) {
    // quinn returns a copy of the controller, which shares the flag.
    let copy = connection.congestion_state().into_any();
    if let Ok(controller) = copy.downcast::<RegionAware>() {
        controller.is_wan.store(true, Ordering::Relaxed);
    }
}

struct RegionAware {
    cubic: Box<dyn Controller>,
    mtu: u16,
    /// Set once the peer is known to be in another region, which is after the handshake.
    is_wan: Arc<AtomicBool>,
    filter: Option<LossFilter>,
}

impl Controller for RegionAware {
    fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        app_limited: bool,
        rtt: &RttEstimator,
    ) {
        if self.filter.is_none() && self.is_wan.load(Ordering::Relaxed) {
            let mut config = CubicConfig::default();
            config.initial_window(WAN_INITIAL_WINDOW);
            self.cubic = Arc::new(config).build(now, self.mtu);
            self.filter = Some(LossFilter::new(now, rtt.min()));
        }
        if let Some(filter) = &mut self.filter {
            filter.on_ack(now, now.saturating_duration_since(sent), bytes);
        }
        self.cubic.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, persistent: bool, lost: u64) {
        let is_congestion = self.filter.as_mut().is_none_or(|it| it.on_loss(lost));
        // An event without lost bytes is an explicit congestion notification.
        if is_congestion || persistent || lost == 0 {
            self.cubic.on_congestion_event(now, sent, persistent, lost);
        }
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.mtu = mtu;
        self.cubic.on_mtu_update(mtu);
    }

    fn window(&self) -> u64 {
        self.cubic.window()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self {
            cubic: self.cubic.clone_box(),
            mtu: self.mtu,
            is_wan: self.is_wan.clone(),
            filter: self.filter,
        })
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

/// Tells congestion from random loss.
#[derive(Clone, Copy, Debug)]
struct LossFilter {
    base_rtt: RecentMin,
    /// Over the last round trip. A queue delays every packet, unlike a delayed acknowledgement or a busy CPU.
    current_rtt: RecentMin,
    acked_bytes: u64,
    lost_bytes: u64,
}

impl LossFilter {
    fn new(now: Instant, rtt: Duration) -> Self {
        Self {
            base_rtt: RecentMin::new(now, rtt),
            current_rtt: RecentMin::new(now, rtt),
            // Or the first loss would be a high rate.
            acked_bytes: LOSS_SAMPLE_BYTES / 2,
            lost_bytes: 0,
        }
    }

    fn on_ack(&mut self, now: Instant, rtt: Duration, bytes: u64) {
        self.base_rtt.add(now, rtt, BASE_RTT_PERIOD);
        self.current_rtt.add(now, rtt, self.base_rtt.get() / 2);
        self.acked_bytes += bytes;
        if self.acked_bytes > LOSS_SAMPLE_BYTES {
            self.acked_bytes /= 2;
            self.lost_bytes /= 2;
        }
    }

    /// Counts a loss, and returns whether it indicates congestion.
    fn on_loss(&mut self, bytes: u64) -> bool {
        self.lost_bytes += bytes;
        let base = self.base_rtt.get();
        self.current_rtt.get() > base + (base / 4).max(QUEUE_DELAY_MIN)
            || self.lost_bytes * 100
                > (self.acked_bytes + self.lost_bytes) * RANDOM_LOSS_PERCENT_MAX
    }
}

/// The minimum of the samples in the current period and the one before.
#[derive(Clone, Copy, Debug)]
struct RecentMin {
    since: Instant,
    current: Duration,
    previous: Duration,
}

impl RecentMin {
    fn new(now: Instant, sample: Duration) -> Self {
        Self {
            since: now,
            current: sample,
            previous: sample,
        }
    }

    fn add(&mut self, now: Instant, sample: Duration, period: Duration) {
        if now.saturating_duration_since(self.since) > period {
            (self.since, self.previous, self.current) = (now, self.current, sample);
        }
        self.current = self.current.min(sample);
    }

    fn get(&self) -> Duration {
        self.current.min(self.previous)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PACKET: u64 = 1_400;

    /// A path of 150 ms that carries one packet per millisecond.
    struct Path {
        filter: LossFilter,
        now: Instant,
    }

    impl Path {
        fn new() -> Self {
            let now = tokio::time::Instant::now().into_std();
            let filter = LossFilter::new(now, Duration::from_millis(150));
            Self { filter, now }
        }

        /// Loses every `nth` packet for a while, and returns how many losses counted as congestion.
        fn run(&mut self, seconds: u64, nth: u64, rtt_ms: impl Fn(u64) -> u64) -> usize {
            let is_congestion = |&packet: &u64| {
                self.now += Duration::from_millis(1);
                if packet % nth == 0 {
                    return self.filter.on_loss(PACKET);
                }
                let rtt = Duration::from_millis(rtt_ms(packet));
                self.filter.on_ack(self.now, rtt, PACKET);
                false
            };
            (0..seconds * 1_000).filter(is_congestion).count()
        }
    }

    #[test]
    fn rare_loss_with_jitter_is_not_congestion() {
        assert_eq!(Path::new().run(100, 50, |packet| 150 + packet % 7 * 20), 0);
    }

    #[test]
    fn loss_behind_a_queue_is_congestion() {
        let mut path = Path::new();
        assert_eq!(path.run(2, 500, |_| 200), 3);
        // One loss comes before the first sample without a queue.
        assert_eq!(path.run(2, 500, |_| 150), 1);
    }

    #[test]
    fn frequent_loss_is_congestion_until_it_ends() {
        let mut path = Path::new();
        assert!(path.run(2, 10, |_| 150) > 150);
        path.run(1, 100, |_| 150);
        assert_eq!(path.run(2, 100, |_| 150), 0);
    }

    #[test]
    fn a_longer_route_becomes_the_base() {
        let mut path = Path::new();
        assert!(path.run(61, 100, |_| 300) > 0);
        assert_eq!(path.run(10, 100, |_| 300), 0);
    }
}
