//! The counters that a node's history is derived from.

use super::Metrics;
use super::series::TIME_BOUNDS;

/// Counts since the node started.
#[derive(Debug)]
pub(crate) struct Totals {
    /// Requests on keys in each bucket of the latency histogram.
    pub(crate) latency: Vec<u64>,
    pub(crate) errors: u64,
    pub(crate) keys_repaired: u64,
}

impl Metrics {
    pub(crate) fn totals(&self) -> Totals {
        let (.., buckets) = self.http_seconds.keys.snapshot();
        Totals {
            latency: buckets.into_iter().map(|(_, count)| count).collect(),
            errors: self.http_seconds.key_errors.value(),
            keys_repaired: self.keys_repaired.value(),
        }
    }
}

/// Estimates a quantile of a latency histogram in seconds, by interpolating within its bucket as Prometheus does.
pub(crate) fn latency_quantile(counts: &[u64], quantile: f64) -> Option<f64> {
    let counts = counts.iter().map(|&count| count as f64);
    let mut rank = quantile * counts.clone().sum::<f64>();
    let mut lower = 0.0;
    for (at, count) in counts.enumerate() {
        let upper = TIME_BOUNDS.get(at).map_or(lower, |&micros| micros as f64);
        if count > 0.0 && rank <= count {
            return Some((lower + (upper - lower) * rank / count).round() / 1e6);
        }
        (rank, lower) = (rank - count, upper);
    }
    None
}
