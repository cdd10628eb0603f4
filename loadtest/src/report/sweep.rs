//! Results of a sweep over n, r and w.

use serde::Serialize;

use super::html::{Page, describe_pace};
use super::modes::{MODES_WORKLOAD, ModeResult, modes_table};
use super::plot::{Frame, Line};
use super::result::{PhaseResult, RunResult, Totals, WorkloadView};
use super::table::{latency_cells, missing, number, scan_note};
use super::{Availability, Environment, Instrument, Point};
use crate::pace::Pace;
use crate::staleness::Staleness;
use crate::target::{ScanMethod, ServerInfo};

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
}

/// One combination of n, r and w.
#[derive(Clone, Debug, Serialize)]
pub struct Combination {
    /// Replicas of each key.
    pub n: u16,
    /// Replicas that a read waits for.
    pub r: u16,
    /// Replicas that a write waits for.
    pub w: u16,
    /// Whether every read quorum overlaps every write quorum: r + w > n.
    pub overlaps: bool,
    /// How scans were performed, if the workload has any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scans: Option<ScanMethod>,
    /// Throughput and latency of the workload.
    #[serde(flatten)]
    pub run: PhaseResult,
    /// The load generator's resource usage.
    pub instrument: Instrument,
    /// Measured staleness, if it was measured.
    pub staleness: Option<Staleness>,
    /// The measurement with a killed node, if a node could be killed.
    pub outage: Option<Outage>,
}

impl Combination {
    /// Returns false if r + w > n and a stale read was measured, which violates the quorum guarantee.
    #[must_use]
    pub fn keeps_its_promise(&self) -> bool {
        !self.overlaps
            || self
                .staleness
                .as_ref()
                .is_none_or(|staleness| staleness.misses == 0)
    }

    fn name(&self) -> String {
        format!("n={} r={} w={}", self.n, self.r, self.w)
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
    /// The number of keys that were probed concurrently.
    pub probed_keys: usize,
    /// All combinations.
    pub combinations: Vec<Combination>,
    /// The conflict modes, where buckets could be created for them.
    pub modes: Vec<ModeResult>,
    /// Whether the sweep was stopped early.
    pub stopped: bool,
}

/// The column headers of [`SweepResult::rows`].
pub const SWEEP_COLUMNS: [&str; 15] = [
    "n",
    "r",
    "w",
    "r+w>n",
    "OPS/s",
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

    /// Returns a summary in sentences.
    #[must_use]
    pub fn verdict(&self) -> Vec<String> {
        let mut lines = Vec::new();
        let probed = |overlaps: bool| {
            let some = self
                .combinations
                .iter()
                .filter(move |combination| combination.overlaps == overlaps);
            some.filter_map(|combination| Some((combination, combination.staleness.as_ref()?)))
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
        if let Some((combination, staleness)) = worst {
            lines.push(format!(
                "Highest stale read rate: {} with {:.4} % of reads; maximum staleness {:.2} ms.",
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
        lines
    }

    /// Returns the report as a self-explanatory HTML page.
    #[must_use]
    pub fn page(&self, environment: &Environment) -> String {
        let mut page = Page::new("torc bench: performance and consistency by n, r and w");
        page.paragraph(
            "Each key is stored on n nodes. A write is acknowledged once w replicas have stored it. A read waits for r \
             replicas and returns the newest of their values. If r + w > n, every read sees every acknowledged write. \
             Lower values of r and w are faster and tolerate more failures, but may briefly return stale data. This report \
             measures that trade-off.",
        );
        page.note(&environment.to_string());
        page.note(&format!("torc: {}.", self.server));
        for line in self.verdict() {
            page.paragraph(&line);
        }
        page.section("All combinations");
        page.table(&SWEEP_COLUMNS, self.rows());
        page.note(&format!(
            "{} ({}), {} records of {}; {} connections, {}. Latency covers all operations. Success rate and recovery time \
             were measured while one node was killed and restarted. Recovered means that errors had stopped and throughput \
             was back to 90 %. If fewer than r or w replicas remain, operations fail until the node is back.",
            self.workload.name,
            self.workload.mix,
            number(self.workload.records as f64),
            self.workload.value_size,
            self.connections,
            describe_pace(self.pace)
        ));
        if !self.modes.is_empty() {
            let (columns, rows) = modes_table(&self.modes);
            page.section("Conflict modes");
            page.table(&columns, rows);
            page.note(MODES_WORKLOAD);
        }
        self.staleness_section(&mut page);
        self.latency_section(&mut page);
        self.outage_section(&mut page);
        page.finish()
    }

    fn staleness_section(&self, page: &mut Page) {
        let combinations = self.combinations.iter();
        let mut measured = combinations.filter_map(|one| one.staleness.as_ref());
        let Some(first) = measured.next() else {
            return;
        };
        page.section("Staleness");
        page.paragraph(&format!(
            "The probability that a read misses the last acknowledged write, by the time since the acknowledgement \
             (Bailis et al., Probabilistically bounded staleness, 2012). Each write was read once{}.",
            if first.addresses > 1 {
                ", through a different address than the write"
            } else {
                ""
            }
        ));
        let curve = |(series, combination): (usize, &Combination)| {
            let staleness = combination
                .staleness
                .as_ref()
                .filter(|staleness| staleness.misses > 0)?;
            // A bin with few probes is too noisy.
            let bins = staleness.curve.iter().filter(|bin| bin.probes >= 20);
            Some(Line {
                series,
                name: combination.name(),
                points: bins
                    .map(|bin| ((bin.mean_us / 1_000.0).max(0.01), bin.probability * 100.0))
                    .collect(),
            })
        };
        let numbered = self.combinations.iter().enumerate();
        let lines: Vec<Line> = numbered.filter_map(curve).collect();
        if lines.is_empty() {
            page.paragraph("No stale reads were observed.");
        }
        let frame = Frame {
            title: "Reads that missed the last acknowledged write",
            x: "milliseconds since the acknowledgement",
            y: "% of reads",
            log_x: true,
            log_y: false,
        };
        page.plot(frame, lines);
        let columns = [
            "COMBINATION",
            "PROBES",
            "STALE",
            "% OF READS",
            "UPPER BOUND % (95 % CONFIDENCE)",
            "MAX STALENESS ms",
            "MAX VERSIONS BEHIND",
        ];
        let rows = self.combinations.iter().filter_map(|combination| {
            let staleness = combination.staleness.as_ref()?;
            Some(vec![
                combination.name(),
                number(staleness.probes as f64),
                number(staleness.misses as f64),
                format!("{:.4}", staleness.probability * 100.0),
                format!("{:.4}", staleness.probability_at_most * 100.0),
                format!("{:.2}", staleness.oldest_value_ms),
                staleness.versions_behind_max.to_string(),
            ])
        });
        page.table(&columns, rows);
    }

    fn latency_section(&self, page: &mut Page) {
        page.section("Latency by operation");
        let columns = [
            "COMBINATION",
            "OPERATION",
            "COUNT",
            "ERRORS",
            "p50 ms",
            "p90 ms",
            "p99 ms",
            "p99.9 ms",
            "MAX ms",
        ];
        let rows = self.combinations.iter().flat_map(|combination| {
            combination.run.kinds.iter().map(|(kind, totals)| {
                let mut row = vec![combination.name(), (*kind).to_owned()];
                row.extend([totals.operations, totals.errors].map(|count| number(count as f64)));
                row.extend(latency_cells(totals));
                row
            })
        });
        page.table(&columns, rows);
    }

    fn outage_section(&self, page: &mut Page) {
        let outages = || {
            self.combinations
                .iter()
                .filter_map(|combination| Some((combination, combination.outage.as_ref()?)))
        };
        let Some((_, first)) = outages().next() else {
            return;
        };
        page.section("One node killed");
        page.paragraph(&format!(
            "A node was killed (SIGKILL) {:.0} s into the measurement and restarted {:.0} s later, under {}.",
            first.killed_after_seconds,
            first.returned_after_seconds - first.killed_after_seconds,
            match self.pace {
                Pace::Closed => {
                    "a constant load of half the combination's measured throughput"
                }
                Pace::Open { .. } => "the same load",
            }
        ));
        let numbered = self.combinations.iter().enumerate();
        let lines = numbered.filter_map(|(series, combination)| {
            let points = combination.outage.as_ref()?.series.iter();
            Some(Line {
                series,
                name: combination.name(),
                points: points
                    .map(|point| (point.second as f64, point.throughput))
                    .collect(),
            })
        });
        let frame = Frame {
            title: "Throughput while a node is killed and restarted",
            x: "seconds",
            y: "successful operations per second",
            ..Frame::default()
        };
        page.plot(frame, lines.collect());
        let columns = [
            "COMBINATION",
            "SUCCESS RATE",
            "UPTIME",
            "LONGEST STALL s",
            "RECOVERED AFTER s",
            "ERRORS",
        ];
        let rows = outages().map(|(combination, outage)| {
            let mut row = vec![combination.name()];
            row.extend(outage.availability.cells());
            let reasons: Vec<String> = outage
                .totals
                .failures
                .iter()
                .map(|(reason, count)| format!("{count} x {reason}"))
                .collect();
            row.push(if reasons.is_empty() {
                "-".to_owned()
            } else {
                reasons.join(", ")
            });
            row
        });
        page.table(&columns, rows);
    }
}

fn row(combination: &Combination) -> Vec<String> {
    let totals = &combination.run.totals;

    let mut row = [combination.n, combination.r, combination.w]
        .map(|number| number.to_string())
        .to_vec();
    row.push(if combination.overlaps { "yes" } else { "no" }.to_owned());
    row.push(number(totals.throughput));
    row.extend(latency_cells(totals));
    match &combination.staleness {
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
    pub fn of(result: RunResult, (killed, returned): (f64, f64)) -> Self {
        Self {
            killed_after_seconds: killed,
            returned_after_seconds: returned,
            pace: result.pace,
            totals: result.totals,
            availability: result.availability,
            series: result.series,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pace::Arrivals;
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
            outage: None,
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
