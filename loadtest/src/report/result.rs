//! The result types. Their JSON format is a public interface: names and units must not change.

use std::collections::BTreeMap;
use std::time::Duration;

use hdrhistogram::{Counter, Histogram};
use serde::Serialize;

use super::availability::Availability;
use crate::drive::{Measured, Plan};
use crate::pace::Pace;
use crate::record::Tally;
use crate::target::{Asking, Failure, ScanMethod, ServerInfo, Target, TargetKind};
use crate::workload::{Choice, KINDS, Kind, ValueSize, Workload};

/// Latencies in microseconds. In an open loop they are measured from the time at which an operation was due.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Latency {
    /// Median.
    pub p50: f64,
    /// 90th percentile.
    pub p90: f64,
    /// 99th percentile.
    pub p99: f64,
    /// 99.9th percentile.
    pub p999: f64,
    /// Maximum.
    pub max: f64,
    /// Mean.
    pub mean: f64,
}

impl Latency {
    pub(crate) fn of<C: Counter>(histogram: &Histogram<C>) -> Self {
        let micros = |nanos: f64| (nanos / 100.0).round() / 10.0;
        let at = |quantile| micros(histogram.value_at_quantile(quantile) as f64);
        if histogram.is_empty() {
            return Self::default();
        }
        Self {
            p50: at(0.5),
            p90: at(0.9),
            p99: at(0.99),
            p999: at(0.999),
            max: micros(histogram.max() as f64),
            mean: micros(histogram.mean()),
        }
    }
}

/// Counts and latencies of a group of operations.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Totals {
    /// Operations that finished, including failed ones.
    pub operations: u64,
    /// Operations that failed.
    pub errors: u64,
    /// Errors that certainly had no effect: the request was rejected or never sent.
    pub refused: u64,
    /// Errors of writes that may still have taken effect. The remaining errors are failed reads.
    pub unknown_outcomes: u64,
    /// Reads of missing records. They are not errors.
    pub missing: u64,
    /// Length of the measurement in seconds: as planned, unless it ended early.
    pub seconds: f64,
    /// Successful operations per second within that time.
    pub throughput: f64,
    /// Latencies of the successful operations.
    pub latency_us: Latency,
    /// Errors by reason.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub reasons: BTreeMap<String, u64>,
    /// The same errors, for display.
    #[serde(skip)]
    pub failures: BTreeMap<Failure, u64>,
}

impl Totals {
    fn of<'a>(tallies: impl Iterator<Item = (Kind, &'a Tally)>, lasted: Duration) -> Self {
        let (seconds, mut early, mut late) = (lasted.as_secs_f64(), 0, 0);
        let mut totals = Self {
            seconds,
            ..Self::default()
        };
        let mut latency = crate::record::histogram::<u64>(3);
        for (kind, tally) in tallies {
            // All histograms have the same bounds.
            let added = latency.add(&tally.latency);
            debug_assert!(added.is_ok(), "{added:?}");
            totals.missing += tally.missing;
            early += tally.early;
            late += tally.late;
            for (reason, count) in &tally.errors {
                totals.errors += count;
                if reason.is_refusal() {
                    totals.refused += count;
                } else if kind.writes() {
                    totals.unknown_outcomes += count;
                }
                *totals.reasons.entry(reason.json_key()).or_default() += count;
                *totals.failures.entry(*reason).or_default() += count;
            }
        }
        let answered = latency.len();
        totals.operations = answered + totals.errors;
        totals.latency_us = Latency::of(&latency);
        if seconds > 0.0 {
            totals.throughput = (answered + early - late) as f64 / seconds;
        }
        totals
    }
}

/// One phase: totals, and the same for each kind of operation.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct PhaseResult {
    /// All kinds together.
    #[serde(flatten)]
    pub totals: Totals,
    /// Each kind that occurred.
    pub kinds: BTreeMap<&'static str, Totals>,
}

impl PhaseResult {
    /// Summarizes the measurements of a phase.
    #[must_use]
    pub fn of(measured: &Measured) -> Self {
        let tallies = &measured.record.kinds;
        let occurred = |tally: &&Tally| !tally.latency.is_empty() || !tally.errors.is_empty();
        let kinds = KINDS.into_iter().zip(tallies);
        Self {
            totals: Totals::of(kinds.clone(), measured.lasted),
            kinds: kinds
                .filter(|(_, tally)| occurred(tally))
                .map(|(kind, tally)| {
                    (
                        kind.name(),
                        Totals::of(std::iter::once((kind, tally)), measured.lasted),
                    )
                })
                .collect(),
        }
    }

    /// Returns the number of reads that found no record, and the number of all successful reads.
    pub(crate) fn missing(&self) -> (u64, u64) {
        let kinds = KINDS.into_iter().filter(|kind| kind.reads());
        let reads = kinds.filter_map(|kind| self.kinds.get(kind.name()));
        let answered = reads.map(|totals| totals.operations - totals.errors);
        (self.totals.missing, answered.sum())
    }
}

/// One point of the series.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Point {
    /// Its end, in seconds from the start.
    pub second: u64,
    /// Successful operations per second.
    pub throughput: f64,
    /// Operations that failed.
    pub errors: u64,
    /// Median in microseconds.
    pub p50: f64,
    /// 99th percentile in microseconds.
    pub p99: f64,
    /// Maximum in microseconds.
    pub max: f64,
}

/// The resources that the load generator itself used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Instrument {
    /// CPU time per operation, in microseconds.
    pub cpu_us_per_operation: f64,
    /// Context switches per operation.
    pub context_switches_per_operation: f64,
    /// Open loop: the delay between an operation's due time and its sending.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lateness_us: Option<Latency>,
}

/// The description of a workload in results.
#[derive(Clone, Debug, Serialize)]
pub struct WorkloadView {
    /// Name.
    pub name: String,
    /// Shares of operations.
    pub mix: String,
    /// The distribution of accesses over the records.
    pub distribution: Choice,
    /// The number of records.
    pub records: u64,
    /// Number of records that share a prefix.
    pub keys_per_prefix: u64,
    /// The size of values.
    pub value_size: ValueSize,
}

impl WorkloadView {
    /// Describes this workload.
    #[must_use]
    pub fn of(workload: &Workload) -> Self {
        Self {
            name: workload.name.clone(),
            mix: workload.mix.to_string(),
            distribution: workload.choice,
            records: workload.records,
            keys_per_prefix: workload.keys_per_prefix,
            value_size: workload.value_size.clone(),
        }
    }
}

/// One run against one target.
#[derive(Clone, Debug, Serialize)]
pub struct RunResult {
    /// The kind of target.
    pub target: TargetKind,
    /// Its addresses.
    pub addresses: Vec<String>,
    /// Its version and durability.
    pub server: ServerInfo,
    /// The request options.
    pub asking: Asking,
    /// The workload.
    pub workload: WorkloadView,
    /// How scans were performed, if the workload has any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scans: Option<ScanMethod>,
    /// Connections.
    pub connections: usize,
    /// Closed or open loop.
    pub pace: Pace,
    /// The seed of all random choices.
    pub seed: u64,
    /// The measured phase.
    #[serde(flatten)]
    pub totals: Totals,
    /// The phases, `load` and `run`, with the kinds of operations.
    pub phases: BTreeMap<&'static str, PhaseResult>,
    /// The availability during the measured phase.
    pub availability: Availability,
    /// Longest time in the measured phase without a successful operation, in milliseconds.
    pub longest_gap_ms: f64,
    /// The load generator's resource usage in the measured phase.
    pub instrument: Instrument,
    /// The time series of the measured phase.
    pub series: Vec<Point>,
    /// When a node was killed, in seconds from the start of the measurement.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub killed_after_seconds: Option<f64>,
    /// When it was restarted, if that was during the measurement.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub returned_after_seconds: Option<f64>,
    /// Whether the run was stopped early.
    pub stopped: bool,
}

impl RunResult {
    /// Summarizes a run, and its load phase if there was one.
    #[must_use]
    pub fn of(
        (target, workload, plan): (&Target, &Workload, &Plan),
        load: Option<&Measured>,
        run: &Measured,
    ) -> Self {
        let mut phases = BTreeMap::new();
        if let Some(load) = load {
            phases.insert("load", PhaseResult::of(load));
        }
        let phase = PhaseResult::of(run);
        let totals = phase.totals.clone();
        let answered = totals.operations - totals.errors;
        let availability = Availability::of(&run.record.slots, answered, totals.errors);
        phases.insert("run", phase);
        Self {
            target: target.kind,
            addresses: target
                .addresses
                .iter()
                .map(|address| address.text.clone())
                .collect(),
            server: target.server.clone(),
            asking: target.asking.clone(),
            workload: WorkloadView::of(workload),
            scans: workload.mix.has_scans().then_some(target.scans),
            connections: plan.connections,
            pace: plan.pace,
            seed: plan.seed,
            totals,
            phases,
            availability,
            longest_gap_ms: run.longest_gap.as_micros() as f64 / 1_000.0,
            instrument: instrument(run, matches!(plan.pace, Pace::Open { .. })),
            series: series(run),
            killed_after_seconds: None,
            returned_after_seconds: None,
            stopped: run.stopped,
        }
    }
}

pub(super) fn instrument(run: &Measured, is_open: bool) -> Instrument {
    let tallies = run.record.kinds.iter();
    let operations: u64 = tallies
        .map(|tally| tally.latency.len() + tally.errors.values().sum::<u64>())
        .sum();
    let per_operation = |amount: f64| {
        if operations == 0 {
            0.0
        } else {
            amount / operations as f64
        }
    };
    Instrument {
        cpu_us_per_operation: per_operation(run.usage.cpu.as_secs_f64() * 1e6),
        context_switches_per_operation: per_operation(run.usage.switches as f64),
        lateness_us: is_open.then(|| Latency::of(&run.record.lateness)),
    }
}

/// Returns the seconds that a point of the series covers. The last point of a run that ended early may be short. Below
/// half a point its rate is meaningless, so the result is `None`, except for the first point.
fn covered(seconds: f64, length: u64, number: u64) -> Option<f64> {
    let length = length as f64;
    let time = (seconds - (number - 1) as f64 * length).min(length);
    (number == 1 || time >= length / 2.0).then_some(time.max(0.1))
}

fn series(run: &Measured) -> Vec<Point> {
    let length = run.record.point.as_secs().max(1);
    let points = run.record.points.iter().zip(1..);
    points
        .filter_map(|(point, number)| {
            let time = covered(run.lasted.as_secs_f64(), length, number)?;
            let latency = Latency::of(&point.latency);
            Some(Point {
                second: number * length,
                throughput: point.latency.len() as f64 / time,
                errors: point.errors,
                p50: latency.p50,
                p99: latency.p99,
                max: latency.max,
            })
        })
        .collect()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Returns a run of `operations` reads, of which `missing` found no record.
    pub(crate) fn run_of_reads(operations: u64, missing: u64) -> RunResult {
        let size = "1KiB".parse().expect("a size");
        let workload = Workload::ycsb("c", 10, size).expect("a workload");
        let totals = Totals {
            operations,
            missing,
            ..Totals::default()
        };
        let phase = PhaseResult {
            totals: totals.clone(),
            kinds: BTreeMap::from([("get", totals.clone())]),
        };
        RunResult {
            target: TargetKind::Torc,
            addresses: Vec::new(),
            server: ServerInfo::default(),
            asking: Asking::default(),
            workload: WorkloadView::of(&workload),
            scans: None,
            connections: 1,
            pace: Pace::Closed,
            seed: 1,
            totals,
            phases: BTreeMap::from([("run", phase)]),
            availability: Availability::of(&[], operations, 0),
            longest_gap_ms: 0.0,
            instrument: Instrument::default(),
            series: Vec::new(),
            killed_after_seconds: None,
            returned_after_seconds: None,
            stopped: false,
        }
    }

    #[test]
    fn short_last_point_is_scaled_or_dropped() {
        assert_eq!(covered(4.06, 1, 4), Some(1.0));
        assert_eq!(covered(4.06, 1, 5), None);
        assert_eq!(covered(4.75, 1, 5), Some(0.75));
        assert_eq!(covered(0.25, 1, 1), Some(0.25));
    }
}
