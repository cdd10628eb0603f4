//! The last hour of a node's main metrics. Samples are taken at multiples of [`STEP_MS`] on the wall clock, so that
//! those of different nodes can be added.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use torc_client::api::MetricsPoint;

use crate::metrics::{Totals, latency_quantile};

pub(crate) const STEP_MS: u64 = 10_000;
pub(crate) const SPAN_MS: u64 = 3_600_000;

/// One interval of one or more nodes. It is sent to peers, so fields may only be added.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Sample {
    pub(crate) time_ms: u64,
    pub(crate) nodes: u32,
    /// Per second, as are `errors` and `repaired`.
    pub(crate) requests: f64,
    pub(crate) errors: f64,
    pub(crate) repaired: f64,
    /// Requests in each bucket of the latency histogram, without trailing zeros.
    pub(crate) latency: Vec<u64>,
    pub(crate) disk: u64,
    pub(crate) free: u64,
    pub(crate) hints: u64,
    /// In seconds, as is `wan_lag`.
    pub(crate) agreement_age: u64,
    pub(crate) wan_lag: Option<f64>,
    /// Busy cores. Like `memory`, it is `None` unless every node has reported it.
    pub(crate) cpu: Option<f64>,
    pub(crate) memory: Option<u64>,
}

impl Sample {
    /// Adds another node's sample of the same time.
    pub(crate) fn add(&mut self, other: &Self) {
        if self.nodes == 0 {
            (self.cpu, self.memory) = (Some(0.0), Some(0));
        }
        self.cpu = self.cpu.zip(other.cpu).map(|(a, b)| a + b);
        self.memory = self
            .memory
            .zip(other.memory)
            .map(|(a, b)| a.saturating_add(b));
        self.time_ms = other.time_ms;
        self.nodes = self.nodes.saturating_add(other.nodes);
        self.requests += other.requests;
        self.errors += other.errors;
        self.repaired += other.repaired;
        let buckets = self.latency.len().max(other.latency.len());
        self.latency.resize(buckets, 0);
        for (sum, count) in self.latency.iter_mut().zip(&other.latency) {
            *sum = sum.saturating_add(*count);
        }
        self.disk = self.disk.saturating_add(other.disk);
        self.free = self.free.saturating_add(other.free);
        self.hints = self.hints.saturating_add(other.hints);
        self.agreement_age = self.agreement_age.max(other.agreement_age);
        let lags = self.wan_lag.into_iter().chain(other.wan_lag);
        self.wan_lag = lags.reduce(f64::max);
    }

    pub(crate) fn point(&self) -> MetricsPoint {
        let mut point = MetricsPoint::default();
        point.time_ms = self.time_ms;
        point.nodes = self.nodes;
        point.requests_per_second = self.requests;
        point.errors_per_second = self.errors;
        point.latency_p50_seconds = latency_quantile(&self.latency, 0.5);
        point.latency_p99_seconds = latency_quantile(&self.latency, 0.99);
        point.disk_bytes = self.disk;
        point.disk_free_bytes = self.free;
        point.hints_waiting = self.hints;
        point.repaired_keys_per_second = self.repaired;
        point.agreement_age_seconds = self.agreement_age;
        point.wan_lag_seconds = self.wan_lag;
        point.cpu_cores = self.cpu;
        point.memory_bytes = self.memory;
        point
    }
}

#[derive(Debug)]
pub(crate) struct History {
    /// In order of time, and at most [`SPAN_MS`] apart.
    samples: VecDeque<Sample>,
    /// The counters at the last sample.
    last: (Instant, Totals),
}

impl History {
    pub(crate) fn new(now: Instant, totals: Totals) -> Self {
        Self {
            samples: VecDeque::new(),
            last: (now, totals),
        }
    }

    /// Completes a sample that has only its time and gauges with the rates since the last one, and keeps it.
    pub(crate) fn record(&mut self, mut sample: Sample, now: Instant, totals: Totals) {
        let (then, before) = std::mem::replace(&mut self.last, (now, totals));
        let totals = &self.last.1;
        let seconds = now.duration_since(then).as_secs_f64().max(0.001);
        let rate = |count: u64| (count as f64 / seconds * 100.0).round() / 100.0;
        let buckets = totals.latency.iter().zip(before.latency);
        sample.latency = buckets.map(|(count, before)| count - before).collect();
        while sample.latency.pop_if(|count| *count == 0).is_some() {}
        sample.nodes = 1;
        sample.requests = rate(sample.latency.iter().sum());
        sample.errors = rate(totals.errors - before.errors);
        sample.repaired = rate(totals.keys_repaired - before.keys_repaired);
        // The upper bound matters after the clock was set back.
        let kept = sample.time_ms.saturating_sub(SPAN_MS) + 1..sample.time_ms;
        self.samples.retain(|it| kept.contains(&it.time_ms));
        self.samples.push_back(sample);
    }

    /// Returns the samples after `since_ms`, and the newest one in any case.
    pub(crate) fn since(&self, since_ms: u64) -> Vec<Sample> {
        let first = self.samples.partition_point(|it| it.time_ms <= since_ms);
        let first = first.min(self.samples.len().saturating_sub(1));
        self.samples.range(first..).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::metrics::Metrics;

    fn at(time_ms: u64) -> Sample {
        Sample {
            time_ms,
            ..Sample::default()
        }
    }

    /// Returns a node's second sample, with these requests in its 10 seconds.
    fn sample_of(requests: &[(usize, u16, u64)]) -> Sample {
        let (metrics, start) = (Metrics::default(), Instant::now());
        let route = metrics.route("/kv");
        let serve = |status, micros| {
            let took = Some(Duration::from_micros(micros));
            metrics.on_request(&route, &http::Method::GET, status, took);
        };
        let mut history = History::new(start, metrics.totals());
        serve(500, 1_000_000);
        history.record(at(STEP_MS), start, metrics.totals());
        for &(count, status, micros) in requests {
            (0..count).for_each(|_| serve(status, micros));
        }
        let end = start + Duration::from_millis(STEP_MS);
        history.record(at(2 * STEP_MS), end, metrics.totals());
        history.since(STEP_MS).remove(0)
    }

    #[test]
    fn cluster_point_adds_rates_and_merges_histograms() {
        let mut sum = sample_of(&[(900, 200, 150), (60, 404, 150)]);
        sum.wan_lag = Some(2.0);
        sum.add(&sample_of(&[(30, 503, 70_000), (10, 429, 70_000)]));
        let point = sum.point();
        let rates = (point.requests_per_second, point.errors_per_second);
        assert_eq!((point.nodes, rates), (2, (100.0, 4.0)));
        assert!((0.000_1..0.000_2).contains(&point.latency_p50_seconds.unwrap()));
        assert!((0.05..0.1).contains(&point.latency_p99_seconds.unwrap()));
        assert_eq!(point.wan_lag_seconds, Some(2.0));
    }

    #[test]
    fn cpu_and_memory_are_unknown_if_one_node_omits_them() {
        let parse = |text| serde_json::from_str::<Sample>(text).expect("a sample");
        let (mut sum, new) = (
            Sample::default(),
            parse(r#"{"nodes":1,"cpu":0.5,"memory":7}"#),
        );
        let mut add = |sample: &Sample| {
            sum.add(sample);
            (sum.point().cpu_cores, sum.point().memory_bytes)
        };
        assert_eq!(add(&new), (Some(0.5), Some(7)));
        assert_eq!(add(&new), (Some(1.0), Some(14)));
        assert_eq!(add(&parse(r#"{"nodes":1}"#)), (None, None));
        assert_eq!(add(&new), (None, None));
    }

    #[test]
    fn idle_interval_has_no_latency() {
        let point = sample_of(&[]).point();
        let figures = (point.requests_per_second, point.latency_p99_seconds);
        assert_eq!(figures, (0.0, None));
    }

    #[test]
    fn history_keeps_one_hour_in_order_when_the_clock_jumps() {
        let (metrics, now) = (Metrics::default(), Instant::now());
        let mut history = History::new(now, metrics.totals());
        let mut record = |step: u64| {
            history.record(at(step * STEP_MS), now, metrics.totals());
            let samples = history.since(0).into_iter();
            samples.map(|it| it.time_ms / STEP_MS).collect::<Vec<_>>()
        };
        (1..400).for_each(|step| drop(record(step)));
        assert!(record(400).into_iter().eq(41..=400));
        assert_eq!(record(43), [41, 42, 43]);
        assert_eq!(record(1_000), [1_000]);
        assert_eq!(history.since(u64::MAX).len(), 1);
    }
}
