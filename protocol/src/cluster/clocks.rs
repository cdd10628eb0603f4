//! Measures this node's clock drift against the median of a majority's clocks.
//!
//! Each pong gives one sample of a peer's clock, assumed to be read halfway through the round trip.
//! Samples are relative to the monotonic clock, so a jump of the local wall clock shows
//! immediately, without new pings. Source: the median of a majority lies between two correct clocks
//! as long as a majority is correct (Lamport, Melliar-Smith, "Synchronizing Clocks in the Presence
//! of Faults", 1985).

use std::collections::BTreeMap;

use torc_ring::NodeId;

use crate::types::time::{Mono, Now, SECOND, Wall};

/// Maximum age of a usable sample, in microseconds.
pub const SAMPLE_AGE_MAX: u64 = 10 * SECOND;
/// Maximum round-trip time of a usable sample, in microseconds.
pub const ROUND_TRIP_MAX: u64 = 2 * SECOND;

/// The latest clock sample of each peer.
#[derive(Clone, Debug, Default)]
pub struct Clocks {
    samples: BTreeMap<NodeId, Sample>,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    /// The peer's wall clock minus this node's monotonic clock.
    ahead: i128,
    at: Mono,
}

/// The drift of this node's clock according to the samples.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClockVerdict {
    /// Fewer than a majority of the clocks are known.
    Unknown,
    /// Microseconds by which this node's clock is ahead of the median (negative: behind).
    Drift(i64),
}

/// The clocks of all voters, of which some may be unknown.
#[derive(Debug)]
pub(super) struct VoterClocks {
    count: usize,
    /// Microseconds by which each known clock is ahead of this node's, ascending.
    offsets: Vec<i64>,
}

impl VoterClocks {
    pub(super) fn count(&self) -> usize {
        self.count
    }

    /// Returns the range in which the median of all voters lies, whatever the unknown clocks show. The median
    /// of the known ones would not do: a wrong minority can be most of them.
    fn median_range(&self) -> Option<(i64, i64)> {
        let majority = self.count / 2 + 1;
        let earliest = self.offsets[self.offsets.len().checked_sub(majority)?];
        let latest = self.offsets[majority - 1];
        assert!(earliest <= latest, "two majorities share a clock");
        Some((earliest, latest))
    }

    /// Returns whether the median is certainly within `drift_max` of this node's clock.
    pub(super) fn confirm(&self, drift_max: u64) -> bool {
        self.median_range().is_some_and(|(earliest, latest)| {
            earliest.unsigned_abs().max(latest.unsigned_abs()) <= drift_max
        })
    }

    /// Returns how many clocks are more than `drift_max` from this node's, on the side that has more of them.
    pub(super) fn against(&self, drift_max: u64) -> usize {
        let far = self
            .offsets
            .iter()
            .filter(|it| it.unsigned_abs() > drift_max);
        let ahead = far.clone().filter(|&&offset| offset > 0).count();
        ahead.max(far.count() - ahead)
    }

    /// Returns the latest time that a majority of the clocks has reached, if that many are known.
    pub(super) fn time(&self, now: Now) -> Option<Now> {
        let (earliest, _) = self.median_range()?;
        let wall = Wall(now.wall.0.saturating_add_signed(earliest));
        Some(Now { wall, ..now })
    }
}

impl Clocks {
    /// Records a pong that carries the wall time `peer`, for a ping sent at `sent`. Ignores it if
    /// the round trip took too long.
    pub fn record(&mut self, from: NodeId, peer: Wall, sent: Mono, now: Now) {
        let round_trip = now.mono.since(sent);
        if round_trip > ROUND_TRIP_MAX {
            return;
        }
        let ahead = i128::from(peer.0) + i128::from(round_trip / 2) - i128::from(now.mono.0);
        self.samples.insert(
            from,
            Sample {
                ahead,
                at: now.mono,
            },
        );
    }

    /// Keeps the peer's sample usable, as if its clock had kept pace until `now`.
    pub(super) fn renew(&mut self, peer: NodeId, now: Mono) {
        if let Some(sample) = self.samples.get_mut(&peer) {
            sample.at = now;
        }
    }

    /// Drops the samples of all peers for which `keep` is false.
    pub fn retain(&mut self, keep: impl Fn(NodeId) -> bool) {
        self.samples.retain(|peer, _| keep(*peer));
    }

    /// Microseconds by which the peer's clock is ahead of this node's (negative: behind).
    #[must_use]
    pub fn offset(&self, peer: NodeId, now: Now) -> Option<i64> {
        let sample = self.samples.get(&peer)?;
        (now.mono.since(sample.at) <= SAMPLE_AGE_MAX).then(|| {
            let offset = sample.ahead + i128::from(now.mono.0) - i128::from(now.wall.0);
            offset.clamp(i128::from(i64::MIN), i128::from(i64::MAX)) as i64
        })
    }

    /// Returns each peer whose clock is known, with its [`Self::offset`].
    pub(super) fn known(&self, now: Now) -> impl Iterator<Item = (NodeId, i64)> {
        let peers = self.samples.keys();
        peers.filter_map(move |&peer| Some((peer, self.offset(peer, now)?)))
    }

    /// Returns the clocks of `voters`. This node, `own`, counts only if it is one of them.
    pub(super) fn of_voters(
        &self,
        voters: impl Iterator<Item = NodeId>,
        own: NodeId,
        now: Now,
    ) -> VoterClocks {
        let (mut count, mut offsets) = (0, Vec::new());
        for voter in voters {
            count += 1;
            offsets.extend((voter == own).then_some(0).or(self.offset(voter, now)));
        }
        offsets.sort_unstable();
        VoterClocks { count, offsets }
    }

    /// Returns the median of the known clocks, this node's included; of two in the middle, the earlier.
    #[must_use]
    pub fn median_time(&self, now: Now) -> Now {
        let known = self.known(now).map(|(_, offset)| offset);
        let mut offsets: Vec<i64> = known.chain([0]).collect();
        offsets.sort_unstable();
        let wall = Wall(
            now.wall
                .0
                .saturating_add_signed(offsets[(offsets.len() - 1) / 2]),
        );
        Now { wall, ..now }
    }

    /// Compares this node's clock with the median of `others` and itself.
    pub fn judge(&self, others: impl Iterator<Item = NodeId>, now: Now) -> ClockVerdict {
        let mut offsets = vec![0_i64];
        let mut members = 1;
        for peer in others {
            members += 1;
            offsets.extend(self.offset(peer, now));
        }
        if offsets.len() < members / 2 + 1 {
            return ClockVerdict::Unknown;
        }
        offsets.sort_unstable();
        let (low, high) = (offsets[(offsets.len() - 1) / 2], offsets[offsets.len() / 2]);
        let median = i128::midpoint(i128::from(low), i128::from(high));
        ClockVerdict::Drift((-median).clamp(i128::from(i64::MIN), i128::from(i64::MAX)) as i64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: u64 = SECOND;

    fn now(mono: u64, wall: u64) -> Now {
        Now {
            mono: Mono(mono),
            wall: Wall(wall),
        }
    }

    fn judge(clocks: &Clocks, others: u64, now: Now) -> ClockVerdict {
        clocks.judge((1..=others).map(NodeId), now)
    }

    #[test]
    fn only_the_wrong_clock_of_three_sees_drift() {
        let mut clocks = Clocks::default();
        clocks.record(
            NodeId(1),
            Wall(1_000 * S),
            Mono(5 * S),
            now(5 * S, 1_000 * S),
        );
        clocks.record(
            NodeId(2),
            Wall(9_000 * S),
            Mono(5 * S),
            now(5 * S, 1_000 * S),
        );
        assert_eq!(
            judge(&clocks, 2, now(5 * S, 1_000 * S)),
            ClockVerdict::Drift(0)
        );
        clocks.record(
            NodeId(2),
            Wall(1_000 * S),
            Mono(5 * S),
            now(5 * S, 1_000 * S),
        );
        let jumped = now(6 * S, 1_301 * S);
        assert_eq!(
            judge(&clocks, 2, jumped),
            ClockVerdict::Drift(300_000_000),
            "seen at once"
        );
    }

    #[test]
    fn half_of_the_round_trip_is_accounted_for() {
        let mut clocks = Clocks::default();
        clocks.record(NodeId(1), Wall(100 * S), Mono(0), now(S, 100 * S + S / 2));
        assert_eq!(clocks.offset(NodeId(1), now(S, 100 * S + S / 2)), Some(0));
        clocks.record(NodeId(2), Wall(7), Mono(0), now(3 * S, 0));
        assert_eq!(clocks.offset(NodeId(2), now(3 * S, 0)), None, "too slow");
    }

    #[test]
    fn drift_is_unknown_without_a_majority() {
        let mut clocks = Clocks::default();
        assert_eq!(
            judge(&clocks, 0, now(0, 0)),
            ClockVerdict::Drift(0),
            "a single node is a majority"
        );
        clocks.record(NodeId(1), Wall(500 * S), Mono(0), now(0, 0));
        assert_eq!(judge(&clocks, 4, now(0, 0)), ClockVerdict::Unknown);
        assert_eq!(
            judge(&clocks, 2, now(0, 0)),
            ClockVerdict::Drift(-250_000_000)
        );
        assert_eq!(
            judge(&clocks, 2, now(11 * S, 0)),
            ClockVerdict::Unknown,
            "the sample is stale"
        );
    }

    #[test]
    fn absurd_clocks_do_not_overflow() {
        let mut clocks = Clocks::default();
        clocks.record(NodeId(1), Wall(u64::MAX), Mono(0), now(0, 0));
        assert_eq!(clocks.offset(NodeId(1), now(0, 0)), Some(i64::MAX));
        assert!(matches!(
            judge(&clocks, 1, now(0, u64::MAX)),
            ClockVerdict::Drift(_)
        ));
    }

    #[test]
    fn max_round_trip_counts_until_peer_is_removed() {
        let mut clocks = Clocks::default();
        clocks.record(NodeId(1), Wall(0), Mono(0), now(ROUND_TRIP_MAX, 0));
        clocks.record(NodeId(2), Wall(0), Mono(0), now(ROUND_TRIP_MAX, 0));
        clocks.retain(|peer| peer == NodeId(1));
        let known = [1, 2].map(|peer| {
            clocks
                .offset(NodeId(peer), now(ROUND_TRIP_MAX, 0))
                .is_some()
        });
        assert_eq!(known, [true, false]);
    }
}
