//! Finds the buckets whose programs must not run in a shard's turn.
//!
//! [`Evaluation::work`] cannot tell how much of a collection a command goes through. So evaluations are timed, and a
//! bucket's move to other threads while its slow ones take more than a tenth of the time.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::RwLock;
use tokio::time::Instant;
use torc_protocol::io::program::Evaluation;
use torc_ring::BucketId;

/// Shorter evaluations do not count.
const SLOW: Duration = Duration::from_millis(2);
/// A slow evaluation adds this many times its duration to its bucket's debt, which shrinks as time passes.
const DEBT_FACTOR: u32 = 10;
/// A smaller debt may come from a thread that was preempted.
const DEBT_ALLOWED: Duration = Duration::from_millis(100);
const DEBT_MAX: Duration = Duration::from_secs(5);

/// Holds the time at which each bucket's debt ends.
#[derive(Debug, Default)]
pub(crate) struct ProgramCosts(RwLock<BTreeMap<BucketId, Instant>>);

impl ProgramCosts {
    pub(crate) fn run(&self, evaluation: &mut Evaluation) {
        let began = Instant::now();
        evaluation.run();
        self.record(evaluation.bucket, began, Instant::now());
    }

    pub(crate) fn is_costly(&self, bucket: BucketId, now: Instant) -> bool {
        let ends = self.0.read();
        ends.get(&bucket).is_some_and(|it| *it > now + DEBT_ALLOWED)
    }

    fn record(&self, bucket: BucketId, began: Instant, now: Instant) {
        if now - began >= SLOW {
            let mut ends = self.0.write();
            ends.retain(|_, end| *end > now);
            let end = ends.entry(bucket).or_insert(now);
            *end = (*end + (now - began) * DEBT_FACTOR).min(now + DEBT_MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_frequent_slow_evaluations_make_a_bucket_costly() {
        for (took_ms, period_ms, is_costly) in [(1, 1, false), (5, 100, false), (5, 10, true)] {
            let (costs, mut now) = (ProgramCosts::default(), Instant::now());
            for _ in 0..1_000 {
                costs.record(BucketId(1), now, now + Duration::from_millis(took_ms));
                now += Duration::from_millis(period_ms);
            }
            assert_eq!(costs.is_costly(BucketId(1), now), is_costly);
            assert!(!costs.is_costly(BucketId(2), now));
            assert!(!costs.is_costly(BucketId(1), now + DEBT_MAX));
        }
    }
}
