//! Estimates a bucket's size from the latest steps of a count that takes too long to be current.
//!
//! Tokens are spread evenly, so the bytes per token of any step tell the size of the whole bucket at that moment. The
//! estimate errs on the low side, because a quota must not refuse writes to a bucket that is not full.

use std::collections::VecDeque;

use torc_storage::Count;

/// A count with up to this many steps, or about a million keys, is current enough.
const QUICK_STEPS: u64 = 256;
const SAMPLES: usize = 32;

/// What a count has passed, with each partition multiplied by its weight.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Passed {
    keys: f64,
    bytes: f64,
    /// The share of all tokens.
    share: f64,
}

impl Passed {
    pub(super) fn of(count: &Count) -> Self {
        Self {
            keys: count.weighted_keys as f64,
            bytes: count.weighted_bytes as f64,
            share: count.weighted_share(),
        }
    }

    fn plus(self, sign: f64, other: Self) -> Self {
        Self {
            keys: self.keys + sign * other.keys,
            bytes: self.bytes + sign * other.bytes,
            share: self.share + sign * other.share,
        }
    }

    /// Returns the keys and bytes of a bucket that is like this throughout.
    fn extrapolate(self) -> (u64, u64) {
        let scale = |amount: f64| (amount / self.share) as u64;
        (scale(self.keys), scale(self.bytes))
    }
}

#[derive(Debug, Default)]
pub(super) struct Density {
    samples: VecDeque<Passed>,
    /// Where the next sample begins.
    sampled: Passed,
    /// The steps of the running count.
    steps: u64,
    is_slow: bool,
}

impl Density {
    pub(super) fn is_slow(&self) -> bool {
        self.is_slow
    }

    pub(super) fn begin_count(&mut self) {
        (self.sampled, self.steps) = (Passed::default(), 0);
    }

    pub(super) fn on_step(&mut self, passed: Passed, is_last: bool) {
        self.steps += 1;
        self.is_slow = self.steps > QUICK_STEPS || (self.is_slow && !is_last);
        let sample = passed.plus(-1.0, self.sampled);
        // A step within the keys of one token joins the next.
        if sample.share > 0.0 {
            self.sampled = passed;
            self.samples.push_back(sample);
        }
        if self.samples.len() > SAMPLES {
            self.samples.pop_front();
        }
    }

    /// Returns the keys and bytes of the bucket, if counting it is slow.
    pub(super) fn estimate(&self) -> Option<(u64, u64)> {
        if !self.is_slow || self.samples.len() < SAMPLES {
            return None;
        }
        let mut sizes: Vec<_> = self.samples.iter().map(|it| it.extrapolate()).collect();
        sizes.sort_by_key(|&(_, bytes)| bytes);
        let sum = |sum: Passed, sample: &Passed| sum.plus(1.0, *sample);
        let mean = self.samples.iter().fold(Passed::default(), sum);
        // A few large values do not raise the lower quartile, and tokens that lie close together do not raise the mean.
        let candidates = [sizes[SAMPLES / 4 - 1], mean.extrapolate()];
        candidates.into_iter().min_by_key(|&(_, bytes)| bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes steps, each with its bytes and its share of the tokens, and returns the estimated bytes.
    fn count(density: &mut Density, steps: &[(f64, f64)], ends: bool) -> Option<u64> {
        density.begin_count();
        let mut passed = Passed::default();
        for (at, &(bytes, share)) in steps.iter().enumerate() {
            let keys = 1.0;
            passed = passed.plus(1.0, Passed { keys, bytes, share });
            density.on_step(passed, ends && at + 1 == steps.len());
        }
        density.estimate().map(|(_, bytes)| bytes)
    }

    const STEP: (f64, f64) = (10.0, 1.0 / 1024.0);

    #[test]
    fn estimate_follows_growth_during_the_first_count() {
        let mut steps = vec![STEP; 300];
        assert_eq!(count(&mut Density::default(), &steps, false), Some(10_240));
        steps.extend([(20.0, STEP.1); SAMPLES]);
        assert_eq!(count(&mut Density::default(), &steps, false), Some(20_480));
    }

    #[test]
    fn large_values_and_large_groups_do_not_raise_the_estimate() {
        let mut steps = vec![STEP; 300];
        steps.extend([(1e6, STEP.1); SAMPLES / 2]);
        steps.extend([(1e6, 0.0); 10 * SAMPLES]);
        steps.push(STEP);
        assert_eq!(count(&mut Density::default(), &steps, false), Some(10_240));
    }

    #[test]
    fn bucket_that_is_counted_quickly_has_no_estimate() {
        let mut density = Density::default();
        assert_eq!(count(&mut density, &[STEP; 200], true), None);
        assert_eq!(count(&mut density, &[STEP; 1024], true), Some(10_240));
        assert_eq!(count(&mut density, &[STEP; 2], false), Some(10_240));
        assert_eq!(count(&mut density, &[STEP; 2], true), None);
    }
}
