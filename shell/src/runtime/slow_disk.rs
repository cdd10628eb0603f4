//! Decides whether this node's disk is slow, by comparing its commits with those that the other members gossip.
//!
//! Load slows down all replicas of its keys alike. So a disk counts as slow only if at most one other comes near it, which
//! neither a busy cluster nor a busy key with three replicas causes.

/// A slow disk takes this many times as long as the second slowest of the others.
pub(super) const FACTOR: u64 = 4;
/// Commits below this many microseconds are never slow.
const SLOW_MICROS_MIN: u64 = 10_000;
/// The verdict changes after this many samples in a row. The others' samples are up to one interval older.
const SAMPLES: u32 = 3;

#[derive(Debug, Default)]
pub(super) struct SlowDisk {
    is_slow: bool,
    /// The latest samples that contradict the verdict.
    contrary: u32,
}

impl SlowDisk {
    pub(super) fn is_slow(&self) -> bool {
        self.is_slow
    }

    /// Takes the mean commit durations of this node and of the other live members, in microseconds. 0 means unknown.
    pub(super) fn on_sample(&mut self, own: u64, others: impl Iterator<Item = u64>) {
        if own == 0 {
            return;
        }
        let mut others: Vec<u64> = others.filter(|micros| *micros > 0).collect();
        others.sort_unstable();
        let reference = others.get(others.len().saturating_sub(2));
        // A disk near the threshold must not change the verdict again and again.
        let hysteresis = if self.is_slow { 2 } else { 1 };
        let is_slow = reference
            .is_some_and(|it| own >= it.saturating_mul(FACTOR).max(SLOW_MICROS_MIN) / hysteresis);
        self.contrary = if is_slow == self.is_slow {
            0
        } else {
            self.contrary + 1
        };
        if self.contrary == SAMPLES {
            (self.is_slow, self.contrary) = (is_slow, 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the verdict after each of this node's samples, as 0 or 1. Durations are in milliseconds.
    fn verdicts(own: &[u64], others: &[u64]) -> String {
        let mut disk = SlowDisk::default();
        let verdict = |millis: &u64| {
            disk.on_sample(millis * 1_000, others.iter().map(|it| it * 1_000));
            if disk.is_slow() { '1' } else { '0' }
        };
        own.iter().map(verdict).collect()
    }

    #[test]
    fn lasting_slowness_is_reported_until_it_ends() {
        assert_eq!(verdicts(&[50, 50, 0, 50, 1, 1, 1], &[1, 1]), "0001110");
        assert_eq!(verdicts(&[50, 50, 1, 50, 50, 1], &[1, 1]), "000000");
    }

    #[test]
    fn disk_near_the_threshold_does_not_flap() {
        assert_eq!(verdicts(&[21, 21, 21, 19, 19, 19], &[5, 5]), "001111");
    }

    #[test]
    fn only_a_disk_that_stands_out_is_slow() {
        for (own, others, expected) in [
            (50, &[40, 60, 45][..], "000"),
            (50, &[1, 1, 1, 40, 45], "000"),
            (50, &[1, 1, 1, 1, 60], "001"),
            (50, &[1], "001"),
            (9, &[1, 1], "000"),
            (50, &[0, 0], "000"),
        ] {
            assert_eq!(verdicts(&[own; 3], others), expected, "{own}, {others:?}");
        }
    }
}
