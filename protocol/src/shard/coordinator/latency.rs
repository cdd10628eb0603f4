//! Tracks peer latencies, to choose which replicas to read first and when to hedge.
//!
//! The 95th percentile is estimated by stochastic approximation (Robbins and Monro 1951; "frugal
//! streaming", Ma et al. 2013): one number per peer, no samples kept. Hedging at the p95 is from Dean and
//! Barroso, "The Tail at Scale" (2013).

use std::collections::BTreeMap;

use torc_ring::{BucketId, NodeId};

use self::writes::WriteLatencies;
use crate::shard::coordinator::resend::ResendBudget;
use crate::types::time::{MS, Mono, SECOND};

mod writes;

/// Maximum number of tracked peers. Beyond it, the slowest is evicted.
const PEERS_MAX: usize = 2_000;
/// Assumed latency of a peer that has not responded yet, in microseconds.
const UNKNOWN: u64 = 20 * MS;
/// Bounds of the wait before a hedge, in microseconds.
const HEDGE: std::ops::RangeInclusive<u64> = (2 * MS)..=(500 * MS);
/// A peer is considered silent after this many timeouts without a response in between.
const IN_VAIN: u32 = 2;
/// The mean time of a bucket's pages is forgotten after this many microseconds without one.
const PAGE_MEAN_LIFETIME: u64 = 5 * SECOND;

/// Bounds of the time for which nothing waits for a peer that was late, in microseconds.
const LATE: std::ops::RangeInclusive<u64> = (20 * MS)..=(5 * SECOND);
/// Timers add at most this much for a round trip, in microseconds.
const ROUND_TRIP_MAX: u64 = 2_000 * MS;
/// The slowest rate at which a link between regions is expected to carry one value, in bytes per second.
const SLOW_LINK: u64 = 1 << 20;

/// Latencies of all peers.
#[derive(Clone, Debug, Default)]
pub(crate) struct Latencies {
    peers: BTreeMap<NodeId, Peer>,
    /// The number of replies from each peer that has sent any.
    heard: BTreeMap<NodeId, u64>,
    /// The round trips to distant peers, in microseconds.
    round_trips: BTreeMap<NodeId, u64>,
    /// The exponentially weighted mean of the time that any node takes for a page of a bucket, in microseconds, and the
    /// time of the last one.
    page_means: BTreeMap<BucketId, (u64, Mono)>,
    /// The peers that were last late with a quick promise: since when, and for how many microseconds that counts.
    late: BTreeMap<NodeId, (Mono, u64)>,
    /// Limits the resends to peers in other regions.
    pub(super) resends: ResendBudget,
    pub(crate) writes: WriteLatencies,
}

#[derive(Clone, Copy, Debug)]
struct Peer {
    /// Exponentially weighted mean in microseconds.
    mean: u64,
    /// Estimate of the 95th percentile in microseconds.
    p95: u64,
    /// Timeouts since its last response.
    in_vain: u32,
}

impl Latencies {
    pub(crate) fn set_round_trips(&mut self, round_trips: Vec<(NodeId, u64)>) {
        let capped = round_trips
            .into_iter()
            .map(|(node, micros)| (node, micros.min(ROUND_TRIP_MAX)));
        self.round_trips = capped.collect();
    }

    /// Returns the round trip to a distant node, in microseconds; 0 for any other node.
    pub(crate) fn round_trip(&self, node: NodeId) -> u64 {
        self.round_trips.get(&node).copied().unwrap_or(0)
    }

    pub(crate) fn longest_round_trip(&self) -> u64 {
        self.round_trips.values().copied().max().unwrap_or(0)
    }

    /// Returns the longest [`Self::round_trip`] to these nodes.
    pub(crate) fn farthest(&self, nodes: impl IntoIterator<Item = NodeId>) -> u64 {
        if self.round_trips.is_empty() {
            return 0;
        }
        nodes
            .into_iter()
            .map(|node| self.round_trip(node))
            .max()
            .unwrap_or(0)
    }

    /// Returns the extra time to allow for sending `bytes` to these nodes and getting their replies, in microseconds.
    /// It covers one lost packet, and is 0 unless one of them is distant.
    pub(crate) fn crossing(&self, nodes: impl IntoIterator<Item = NodeId>, bytes: usize) -> u64 {
        match self.farthest(nodes) {
            0 => 0,
            round_trip => 2 * round_trip + bytes as u64 * SECOND / SLOW_LINK,
        }
    }

    /// Records a sample: `node` responded after `micros`, or has been pending that long.
    pub(crate) fn observe(&mut self, node: NodeId, micros: u64) {
        if self.peers.len() >= PEERS_MAX && !self.peers.contains_key(&node) {
            let slowest = self
                .peers
                .iter()
                .max_by_key(|(_, peer)| peer.mean)
                .map(|(&id, _)| id);
            slowest.map(|id| self.peers.remove(&id));
        }
        let peer = self.peers.entry(node).or_insert(Peer {
            mean: micros,
            p95: micros.saturating_mul(2),
            in_vain: 0,
        });
        peer.mean = (peer.mean * 7 + micros) / 8;
        let step = (peer.p95 / 16).max(20);
        peer.p95 = if micros > peer.p95 {
            peer.p95.saturating_add(step * 19 / 20)
        } else {
            peer.p95.saturating_sub(step / 20)
        };
    }

    /// Records that `node` sent a page of a scan after `micros`.
    pub(crate) fn observe_page(&mut self, node: NodeId, bucket: BucketId, now: Mono, micros: u64) {
        let micros = micros.saturating_sub(self.round_trip(node));
        self.page_means
            .retain(|_, (_, at)| now.since(*at) < PAGE_MEAN_LIFETIME);
        let entry = self.page_means.entry(bucket).or_default();
        *entry = ((entry.0 * 7 + micros) / 8, now);
    }

    /// Returns the time after which a page is late, compared with recent ones, in microseconds.
    pub(crate) fn page_overdue_after(&self, bucket: BucketId, now: Mono) -> u64 {
        match self.page_means.get(&bucket) {
            Some(&(mean, at)) if now.since(at) < PAGE_MEAN_LIFETIME => 3 * mean,
            _ => 0,
        }
    }

    /// Records a timeout: `node` has not responded for `micros`, and another node is tried instead.
    pub(crate) fn waited(&mut self, node: NodeId, micros: u64) {
        self.observe(node, micros);
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.in_vain = peer.in_vain.saturating_add(1);
        }
    }

    /// Records that `node` has sent a response, however late, or is reported alive again.
    pub(crate) fn heard(&mut self, node: NodeId) {
        if self.heard.len() >= PEERS_MAX {
            self.heard.clear();
        }
        *self.heard.entry(node).or_default() += 1;
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.in_vain = 0;
        }
    }

    /// Marks `node` as silent until its next reply, without changing its latency.
    pub(crate) fn mark_silent(&mut self, node: NodeId) {
        if !self.peers.contains_key(&node) {
            self.observe(node, UNKNOWN + self.round_trip(node));
        }
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.in_vain = IN_VAIN;
        }
    }

    /// Records that a quick prepare has waited for `node` in vain. Each repetition counts for twice as long.
    pub(crate) fn mark_late(&mut self, node: NodeId, now: Mono) {
        if self.is_late(node, now) {
            return;
        }
        if self.late.len() >= PEERS_MAX {
            self.late.clear();
        }
        let (since, pause) = self.late.entry(node).or_default();
        (*since, *pause) = (now, (2 * *pause).clamp(*LATE.start(), *LATE.end()));
    }

    pub(crate) fn mark_punctual(&mut self, node: NodeId) {
        self.late.remove(&node);
    }

    pub(crate) fn is_late(&self, node: NodeId, now: Mono) -> bool {
        let late = self.late.get(&node);
        late.is_some_and(|&(since, pause)| now.since(since) < pause)
    }

    /// Whether `node` has ever responded.
    pub(crate) fn knows(&self, node: NodeId) -> bool {
        self.heard.contains_key(&node)
    }

    /// Returns a count that changes with every reply from `node`.
    pub(crate) fn replies(&self, node: NodeId) -> u64 {
        self.heard.get(&node).copied().unwrap_or(0)
    }

    /// Whether `node` appears to be down, long before it is declared dead. Waiting for it again and again
    /// would keep raising its latency estimate.
    pub(crate) fn is_silent(&self, node: NodeId) -> bool {
        self.peers
            .get(&node)
            .is_some_and(|peer| peer.in_vain >= IN_VAIN)
    }

    /// Mean latency in microseconds, for ordering.
    pub(crate) fn mean(&self, node: NodeId) -> u64 {
        self.peers
            .get(&node)
            .map_or_else(|| UNKNOWN + self.round_trip(node), |peer| peer.mean)
    }

    /// Returns how long to wait for `node` before hedging, in microseconds.
    pub(crate) fn hedge_after(&self, node: NodeId) -> u64 {
        let round_trip = self.round_trip(node);
        let p95 = self
            .peers
            .get(&node)
            .map_or(UNKNOWN + round_trip, |peer| peer.p95);
        p95.clamp(
            HEDGE.start() + round_trip + round_trip / 8,
            HEDGE.end() + 2 * round_trip,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_estimate_settles_near_the_95th_percentile() {
        let mut latencies = Latencies::default();
        let node = NodeId(1);
        let mut state = 1_u64;
        for _ in 0..20_000 {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            latencies.observe(node, 10_000 + (state >> 33) % 10_000);
        }
        let hedge = latencies.hedge_after(node);
        assert!(
            (17_500..=21_500).contains(&hedge),
            "p95 of 10..20 ms is 19.5 ms, estimated {hedge} us"
        );
    }

    const NODE: NodeId = NodeId(1);

    #[test]
    fn unknown_peer_is_assumed_slow() {
        let latencies = Latencies::default();
        assert_eq!(latencies.mean(NODE), UNKNOWN);
        assert_eq!(latencies.hedge_after(NODE), UNKNOWN);
    }

    #[test]
    fn mean_weights_a_sample_by_one_eighth() {
        let mut latencies = Latencies::default();
        latencies.observe(NODE, 800);
        latencies.observe(NODE, 1_600);
        assert_eq!(latencies.mean(NODE), 900);
    }

    #[test]
    fn p95_rises_19_times_faster_than_it_falls() {
        let mut latencies = Latencies::default();
        latencies.observe(NODE, 80_000);
        let first = latencies.hedge_after(NODE);
        latencies.observe(NODE, first);
        let lowered = first - latencies.hedge_after(NODE);
        let second = latencies.hedge_after(NODE);
        latencies.observe(NODE, second + 1);
        let raised = latencies.hedge_after(NODE) - second;
        assert!((15..=17).contains(&(second / raised)), "by a sixteenth");
        assert!((18..=20).contains(&(raised / lowered)));
    }

    #[test]
    fn two_timeouts_mark_peer_silent_until_reply() {
        let mut latencies = Latencies::default();
        latencies.waited(NODE, 1_000);
        assert!(!latencies.is_silent(NODE));
        latencies.waited(NODE, 1_000);
        assert!(latencies.is_silent(NODE));
        latencies.heard(NODE);
        assert!(!latencies.is_silent(NODE));
    }

    #[test]
    fn slowest_peer_is_evicted_at_the_limit() {
        let mut latencies = Latencies::default();
        for id in 1..=PEERS_MAX as u64 {
            latencies.observe(NodeId(id), 1_000 + id);
        }
        latencies.observe(NodeId(3), 1_003);
        assert_eq!(latencies.peers.len(), PEERS_MAX);
        latencies.observe(NodeId(9_999), 5);
        assert_eq!(latencies.peers.len(), PEERS_MAX);
        assert_eq!(latencies.mean(NodeId(PEERS_MAX as u64)), UNKNOWN);
        assert_eq!(latencies.mean(NodeId(9_999)), 5);
    }
}
