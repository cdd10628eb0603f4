//! Results of a sweep over n, r and w.

use serde::Serialize;

use super::modes::ModeResult;
use super::result::{PhaseResult, RunResult, Totals, WorkloadView, instrument};
use super::table::{latency_cells, millis, missing, number, scan_note};
use super::trade_off::Ranking;
use super::{Availability, Instrument, Point};
use crate::drive::Measured;
use crate::pace::Pace;
use crate::record::Slot;
use crate::sample::Sampled;
use crate::spread::Spread;
use crate::staleness::{Inconclusive, OVERHEAD_PERCENTILE, Staleness};
use crate::target::{ScanMethod, ServerInfo};

/// What a table shows in place of an inconclusive figure.
pub(super) const CANNOT_TELL: &str = "cannot tell";

/// The finished turns of one combination under the workload.
#[derive(Debug, Default)]
pub struct Turns {
    total: Option<Measured>,
    throughputs: Vec<f64>,
}

impl Turns {
    /// Adds a turn.
    pub fn add(&mut self, turn: Measured) {
        self.throughputs
            .push(PhaseResult::of(&turn).totals.throughput);
        match &mut self.total {
            Some(total) => total.add_turn(&turn),
            None => self.total = Some(turn),
        }
    }

    /// Returns a combination with only these measurements; `None` without turns.
    #[must_use]
    pub fn finish(self, [n, r, w]: [u16; 3], pace: Pace) -> Option<Combination> {
        let total = self.total?;
        Some(Combination {
            n,
            r,
            w,
            overlaps: r + w > n,
            run: PhaseResult::of(&total),
            throughput_spread: Spread::of(self.throughputs)?,
            instrument: instrument(&total, pace != Pace::Closed),
            ..Combination::default()
        })
    }
}

/// Availability while one node is killed and restarted.
#[derive(Clone, Debug, Serialize)]
pub struct Outage {
    /// When it was killed, in seconds from the start of the measurement.
    pub killed_after_seconds: f64,
    /// When it was restarted.
    pub returned_after_seconds: f64,
    /// The pace of the load, which is an open loop.
    pub pace: Pace,
    /// Totals of this measurement.
    #[serde(flatten)]
    pub totals: Totals,
    /// The availability during this measurement.
    pub availability: Availability,
    /// The time series.
    pub series: Vec<Point>,
    #[serde(skip)]
    pub(super) slots: Vec<Slot>,
}

/// One combination of n, r and w.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Combination {
    /// Replicas of each key.
    pub n: u16,
    /// Replicas that a read waits for.
    pub r: u16,
    /// Replicas that a write waits for.
    pub w: u16,
    /// Whether every read quorum overlaps every write quorum: r + w > n.
    pub overlaps: bool,
    /// Whether the Redis cache may have served its reads.
    pub cached: bool,
    /// How scans were performed, if the workload has any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scans: Option<ScanMethod>,
    /// Throughput and latency of the workload, over all turns.
    #[serde(flatten)]
    pub run: PhaseResult,
    /// The throughput of the turns.
    pub throughput_spread: Spread,
    /// Single reads and writes without other load.
    pub light_load: Option<Sampled>,
    /// The same with one slow node, through the other nodes.
    pub slow_node: Option<Sampled>,
    /// Reads and writes through the remaining nodes, once they know that one node is dead.
    pub one_node_down: Option<Sampled>,
    /// The same with two dead nodes.
    pub two_nodes_down: Option<Sampled>,
    /// The load generator's resource usage.
    pub instrument: Instrument,
    /// Measured staleness, if it was measured.
    pub staleness: Option<Staleness>,
    /// The measurement with a killed node, if a node could be killed.
    pub outage: Option<Outage>,
}

impl Combination {
    /// Returns false if r + w > n and a stale read was measured, which violates the quorum guarantee. The
    /// cache gives no such guarantee.
    #[must_use]
    pub fn keeps_its_promise(&self) -> bool {
        !self.overlaps
            || self.cached
            || self
                .staleness
                .as_ref()
                .is_none_or(|staleness| staleness.misses == 0)
    }

    /// Returns false if over 1 % of its operations failed. Failures are fast, so they would improve its rank.
    pub(super) fn is_ranked(&self) -> bool {
        self.run.totals.errors * 100 <= self.run.totals.operations
    }

    pub(super) fn name(&self) -> String {
        format!("n={} {}", self.n, self.setting())
    }

    /// Returns its name among the combinations of its n.
    pub(super) fn setting(&self) -> String {
        format!("r={} w={}{}", self.r, self.w, self.cache_label())
    }

    /// Returns its name in pictures, whose latencies cover only the requests that succeeded.
    pub(super) fn label(&self) -> String {
        self.setting() + if self.is_ranked() { "" } else { " (errors)" }
    }

    fn cache_label(&self) -> &'static str {
        if self.cached { " (cache)" } else { "" }
    }

    pub(super) fn latency(&self) -> Option<&Spread> {
        self.light_load.as_ref()?.write_and_read_us.as_ref()
    }

    /// Returns the staleness, unless no probe succeeded.
    pub(super) fn probed(&self) -> Option<&Staleness> {
        self.staleness.as_ref().filter(|it| it.probes > 0)
    }

    /// Returns the staleness, if it tells the share of stale reads.
    pub(super) fn conclusive(&self) -> Option<&Staleness> {
        self.probed().filter(|it| it.inconclusive.is_none())
    }

    /// Says why its share of stale reads is inconclusive, if it is.
    fn inconclusive_warning(&self) -> Option<String> {
        let staleness = self.probed()?;
        let reason = match staleness.inconclusive? {
            Inconclusive::SlowProbes => format!(
                "{} % of the probes lost {} ms or more, in which a replica can catch up. Use an optimized build on an \
                 idle machine near the nodes.",
                100.0 - OVERHEAD_PERCENTILE,
                millis(staleness.overhead_us? as f64)
            ),
            Inconclusive::UnevenWrites => format!(
                "{} % of the writes were delayed by {} ms or more, in which a replica can catch up. Use an idle machine \
                 with a faster disk, or --durability os.",
                100.0 - OVERHEAD_PERCENTILE,
                millis(staleness.write_jitter_us? as f64)
            ),
            Inconclusive::LightBuild => {
                "on this network it depends on the speed of the nodes, which run the light build. \
                                         Use an optimized build, or --network wan."
                    .to_owned()
            }
        };
        Some(format!(
            "Cannot tell the share of stale reads with {}: {reason}",
            self.name()
        ))
    }
}

/// A whole sweep.
#[derive(Clone, Debug, Serialize)]
pub struct SweepResult {
    /// The addresses of the target.
    pub addresses: Vec<String>,
    /// Version and durability of the nodes.
    pub server: ServerInfo,
    /// The workload with which throughput and availability were measured.
    pub workload: WorkloadView,
    /// Connections.
    pub connections: usize,
    /// Closed or open loop.
    pub pace: Pace,
    /// The maximum number of keys that were probed concurrently.
    pub probed_keys: usize,
    /// All combinations.
    pub combinations: Vec<Combination>,
    /// The order of the combinations, for each n and figure.
    pub rankings: Vec<Ranking>,
    /// The time that the slow node added to each round trip, if that case was planned.
    pub slow_node_ms: Option<f64>,
    /// The conflict modes, where buckets could be created for them.
    pub modes: Vec<ModeResult>,
    /// Whether the sweep was stopped early.
    pub stopped: bool,
}

/// The column headers of [`SweepResult::rows`].
pub const SWEEP_COLUMNS: [&str; 16] = [
    "n",
    "r",
    "w",
    "r+w>n",
    "OPS/s",
    "SPREAD",
    "p50 ms",
    "p90 ms",
    "p99 ms",
    "p99.9 ms",
    "MAX ms",
    "STALE READS",
    "PROBES",
    "MAX STALENESS ms",
    "SUCCESS RATE",
    "RECOVERY s",
];

impl SweepResult {
    /// Returns a row for each combination.
    #[must_use]
    pub fn rows(&self) -> Vec<Vec<String>> {
        self.combinations.iter().map(row).collect()
    }

    /// Returns what a reader must know before trusting the figures.
    #[must_use]
    pub fn warnings(&self) -> Vec<&'static str> {
        let stopped = "The sweep was interrupted; only finished measurements are shown.";
        let cached = "Settings marked (cache) measure the Redis cache, not the replicas. To bypass it, upgrade the nodes \
                      and load without --plain-keys.";
        let is_cached = self.combinations.iter().any(|it| it.cached);
        let unprobed = "Stale reads are unknown for some settings, because all their probes failed. Probes need a quorum, and a \
                        token that may write keys with the prefix ~torc-bench:.";
        let lacks_probes = |it: &Combination| it.staleness.is_some() && it.probed().is_none();
        let is_unprobed = self.combinations.iter().any(lacks_probes);
        [
            self.stopped.then_some(stopped),
            is_cached.then_some(cached),
            is_unprobed.then_some(unprobed),
        ]
        .into_iter()
        .flatten()
        .collect()
    }

    /// Returns [`Self::warnings`], and one for each share of stale reads that the sweep cannot tell.
    #[must_use]
    pub fn all_warnings(&self) -> Vec<String> {
        let shares = self
            .combinations
            .iter()
            .filter_map(Combination::inconclusive_warning);
        let general = self.warnings().into_iter().map(str::to_owned);
        general.chain(shares).collect()
    }

    /// Returns a summary in sentences.
    #[must_use]
    pub fn verdict(&self) -> Vec<String> {
        let mut lines = Vec::new();
        let probed = |overlaps: bool| {
            let some = self
                .combinations
                .iter()
                .filter(move |combination| combination.overlaps == overlaps && !combination.cached);
            some.filter_map(|combination| Some((combination, combination.probed()?)))
        };
        let (probes, misses) = probed(true).fold((0, 0), |(probes, misses), (_, staleness)| {
            (probes + staleness.probes, misses + staleness.misses)
        });
        if probes > 0 {
            lines.push(if misses == 0 {
                format!("With r + w > n, none of {} reads missed the last acknowledged write.", number(probes as f64))
            } else {
                format!("With r + w > n, {misses} of {} reads missed the last acknowledged write: the quorum guarantee was violated.", number(probes as f64))
            });
        }
        let worst = probed(false).max_by(|(_, a), (_, b)| a.probability.total_cmp(&b.probability));
        let is_known = probed(false).all(|(_, it)| it.inconclusive.is_none());
        if let Some((combination, staleness)) = worst.filter(|(_, it)| is_known && it.misses > 0) {
            lines.push(format!(
                "Highest stale read rate: {} with {:.4} % of reads; maximum staleness at least {:.2} ms.",
                combination.name(),
                staleness.probability * 100.0,
                staleness.oldest_value_ms
            ));
        }
        let counted = self.combinations.iter().map(|one| one.run.missing());
        let (count, reads) = counted.fold((0, 0), |sum, one| (sum.0 + one.0, sum.1 + one.1));
        lines.extend(missing(count, reads));
        let mut scan_notes: Vec<String> = self
            .combinations
            .iter()
            .filter_map(|one| Some(format!("n={}: {}", one.n, scan_note(one.scans)?)))
            .collect();
        scan_notes.dedup();
        lines.extend(scan_notes);
        for one in self
            .combinations
            .iter()
            .filter(|it| it.run.totals.errors > 0)
        {
            let Totals {
                errors, operations, ..
            } = one.run.totals;
            lines.push(format!(
                "{}: {errors} of {operations} operations of the workload failed.{}",
                one.name(),
                if one.is_ranked() {
                    ""
                } else {
                    " It is not ranked."
                }
            ));
        }
        lines
    }
}

fn row(combination: &Combination) -> Vec<String> {
    let totals = &combination.run.totals;

    let mut row = [combination.n, combination.r, combination.w]
        .map(|number| number.to_string())
        .to_vec();
    row[1].push_str(combination.cache_label());
    row.push(if combination.overlaps { "yes" } else { "no" }.to_owned());
    let spread = &combination.throughput_spread;
    row.push(number(spread.median));
    row.push(format!("{}-{}", number(spread.min), number(spread.max)));
    row.extend(latency_cells(totals));
    match combination.probed() {
        Some(staleness) if staleness.inconclusive.is_some() => row.extend([
            CANNOT_TELL.to_owned(),
            number(staleness.probes as f64),
            "-".to_owned(),
        ]),
        Some(staleness) => row.extend([
            number(staleness.misses as f64),
            number(staleness.probes as f64),
            format!("{:.2}", staleness.oldest_value_ms),
        ]),
        None => row.extend(["-"; 3].map(str::to_owned)),
    }
    match &combination.outage {
        Some(outage) => {
            let cells = outage.availability.cells();
            row.extend([cells[0].clone(), cells[3].clone()]);
        }
        None => row.extend(["-"; 2].map(str::to_owned)),
    }
    row
}

impl Outage {
    /// Summarizes a run in which a node was killed and restarted at these times, in seconds.
    #[must_use]
    pub fn of(result: RunResult, measured: &Measured, (killed, returned): (f64, f64)) -> Self {
        Self {
            killed_after_seconds: killed,
            returned_after_seconds: returned,
            pace: result.pace,
            totals: result.totals,
            availability: result.availability,
            series: result.series,
            slots: measured.record.slots.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pace::Arrivals;
    use crate::report::Environment;
    use crate::report::result::tests::run_of_reads;

    fn combination(r: u16, w: u16, misses: u64) -> Combination {
        Combination {
            n: 3,
            r,
            w,
            overlaps: r + w > 3,
            scans: None,
            run: PhaseResult::default(),
            instrument: Instrument::default(),
            staleness: Some(Staleness {
                probes: 1_000,
                misses,
                probability: misses as f64 / 1_000.0,
                ..Staleness::default()
            }),
            ..Combination::default()
        }
    }

    fn sweep(combinations: Vec<Combination>) -> SweepResult {
        let size = "1KiB".parse().expect("a size");
        let workload = crate::workload::Workload::ycsb("a", 10, size).expect("a workload");
        SweepResult {
            addresses: Vec::new(),
            server: ServerInfo::default(),
            workload: WorkloadView::of(&workload),
            connections: 1,
            pace: Pace::Closed,
            probed_keys: 1,
            combinations,
            rankings: Vec::new(),
            slow_node_ms: None,
            modes: Vec::new(),
            stopped: false,
        }
    }

    #[test]
    fn stale_read_is_a_violation_only_with_overlapping_quorums() {
        assert!(combination(1, 1, 5).keeps_its_promise());
        assert!(combination(2, 2, 0).keeps_its_promise());
        assert!(!combination(2, 2, 1).keeps_its_promise());
        assert!(sweep(vec![combination(2, 2, 1)]).verdict()[0].contains("violated"));
        assert!(sweep(vec![combination(2, 2, 0)]).verdict()[0].contains("none of 1,000"));
    }

    #[test]
    fn the_page_says_how_it_was_measured() {
        let mut sweep = sweep(vec![combination(1, 1, 5)]);
        assert!(
            sweep
                .page(&Environment::capture("1"))
                .contains("1 connections, closed loop")
        );
        assert!(
            !sweep
                .page(&Environment::capture("1"))
                .contains("through a different address")
        );
        sweep.pace = Pace::Open {
            per_second: 2_000.0,
            arrivals: Arrivals::Constant,
        };
        let staleness = sweep.combinations[0].staleness.as_mut();
        staleness.expect("measured").addresses = 3;
        let page = sweep.page(&Environment::capture("1"));
        assert!(page.contains("1 connections, open loop at 2,000 operations per second"));
        assert!(page.contains("through a different address"));
        sweep.combinations[0].staleness = None;
        assert!(
            !sweep
                .page(&Environment::capture("1"))
                .contains("No stale reads were observed")
        );
    }

    #[test]
    fn failed_probes_are_not_reported_as_fresh_reads() {
        let mut sweep = sweep(vec![combination(1, 1, 0)]);
        sweep.combinations[0].staleness = Some(Staleness::default());
        assert_eq!(sweep.rows()[0][11..14], ["-"; 3]);
        let page = sweep.page(&Environment::capture("1"));
        assert!(page.contains("Stale reads are unknown") && !page.contains("No stale reads"));
    }

    #[test]
    fn an_inconclusive_share_is_shown_nowhere() {
        let mut sweep = sweep(vec![combination(1, 2, 437), combination(2, 2, 0)]);
        for one in &mut sweep.combinations {
            one.light_load = Some(Sampled {
                write_and_read_us: Spread::of(vec![1_000.0]),
                ..Sampled::default()
            });
        }
        let outputs = |sweep: &SweepResult| {
            let terminal = (
                sweep.trade_off_table(),
                sweep.rows(),
                sweep.verdict(),
                sweep.all_warnings(),
            );
            let environment = Environment {
                date: String::new(),
                ..Environment::capture("1")
            };
            [format!("{terminal:?}"), sweep.page(&environment)]
        };
        assert!(
            outputs(&sweep)
                .iter()
                .all(|it| it.contains("43.70") && !it.contains(CANNOT_TELL))
        );
        for reason in [
            Inconclusive::SlowProbes,
            Inconclusive::UnevenWrites,
            Inconclusive::LightBuild,
        ] {
            let [first, second] = [437, 0].map(|misses| {
                sweep.combinations[0].staleness =
                    combination(1, 2, misses).staleness.map(|it| Staleness {
                        overhead_us: Some(9_000),
                        write_jitter_us: Some(9_000),
                        inconclusive: Some(reason),
                        ..it
                    });
                outputs(&sweep)
            });
            assert_eq!(first, second, "the count affects no text or picture");
            for text in first {
                assert!(
                    text.contains(CANNOT_TELL) && !text.contains("No stale reads"),
                    "{text}"
                );
                assert!(
                    text.contains("Cannot tell the share of stale reads with n=3 r=1 w=2"),
                    "{text}"
                );
            }
        }
    }

    #[test]
    fn sweep_reports_missing_records() {
        let mut sweep = sweep(vec![combination(2, 2, 0), combination(3, 3, 0)]);
        assert_eq!(sweep.verdict().len(), 1);
        for combination in &mut sweep.combinations {
            combination.run = run_of_reads(100, 60).phases["run"].clone();
        }
        assert_eq!(sweep.verdict()[1], "120 of 200 reads found no record.");
    }

    #[test]
    fn rows_and_columns_fit_and_the_page_names_every_combination() {
        let sweep = sweep(vec![combination(1, 1, 5), combination(2, 2, 0)]);
        assert!(
            sweep
                .rows()
                .iter()
                .all(|row| row.len() == SWEEP_COLUMNS.len())
        );
        let page = sweep.page(&Environment::capture("1"));
        assert!(page.contains("n=3 r=1 w=1") && page.contains("n=3 r=2 w=2"));
        assert!(page.contains("Highest stale read rate: n=3 r=1 w=1 with 0.5000 %"));
    }
}
