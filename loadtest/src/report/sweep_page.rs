//! The HTML report of a sweep: first the trade-off in pictures, then all figures.

use super::environment::Environment;
use super::html::{Page, describe_pace};
use super::modes::{MODES_WORKLOAD, modes_table};
use super::plot::{Frame, Line};
use super::sweep::{Combination, SWEEP_COLUMNS, SweepResult};
use super::table::{latency_cells, number};
use super::{charts, trade_off};

impl SweepResult {
    /// Returns the report as a self-explanatory HTML page.
    #[must_use]
    pub fn page(&self, environment: &Environment) -> String {
        let mut page = Page::new("torc bench: the quorum trade-off");
        page.paragraph(
            "Each key has n replicas. A write goes to all of them but waits for only w. A read waits for r, and returns \
             the newest value among them. Waiting for fewer is faster and survives more failures, but unless r + w > n, a \
             read can be stale: it can miss a write that was already acknowledged.",
        );
        for warning in self.all_warnings() {
            page.paragraph(&warning);
        }
        for group in self.groups() {
            self.trade_off_sections(&mut page, group);
        }
        page.section("Ranking");
        for line in self.ranking_lines().into_iter().chain(self.verdict()) {
            page.paragraph(&line);
        }
        page.section("Under the workload");
        page.table(&SWEEP_COLUMNS, self.rows());
        page.note(&format!(
            "{} ({}), {} records of {}; {} connections, {}. Throughput is the median turn, and the spread runs from the \
             lowest turn to the highest. Latency covers all operations, and includes queueing. Success rate and recovery time \
             were measured while one node was killed and restarted. Recovered means that errors had stopped and throughput \
             was back to 90 %.",
            self.workload.name, self.workload.mix, number(self.workload.records as f64), self.workload.value_size, self.connections, describe_pace(self.pace)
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
        page.note(&environment.to_string());
        page.note(&format!(
            "torc: {}. No write went through the queue.",
            self.server
        ));
        page.finish()
    }

    /// Adds the pictures for the combinations of one n.
    fn trade_off_sections(&self, page: &mut Page, group: &[Combination]) {
        let n = group[0].n;
        if let Some(chart) = charts::latency_against_staleness(group) {
            page.section(&format!("Latency against stale reads, with n = {n}"));
            page.figure(&chart);
            if let Some(summary) = trade_off::summary(group) {
                page.paragraph(&summary);
            }
            let network = self.server.network.as_ref().map_or_else(
                || {
                    "To simulate distance and a slow node, run with --start 3 --network wan."
                        .to_owned()
                },
                |network| format!("Simulated network: {network}."),
            );
            page.note(&format!(
                "Latency is measured at light load; a bar spans the fastest to the slowest turn. Stale reads are a worst \
                 case: nearly every probe reads within 10 ms of the write. {network}"
            ));
        }
        page.section(&format!(
            "What each setting costs and survives, with n = {n}"
        ));
        page.figure(&trade_off::html_table(group));
        let slow = self.slow_node_ms.map_or_else(String::new, |ms| {
            format!(" The slow node adds {ms} ms to each round trip.")
        });
        page.note(&format!(
            "The boxes are the replicas in the worst case: the write waited for those marked W, and the read asks those marked R. \
             If one is both, the read sees the write. ≈ is a tie with the row above. A request fails if fewer \
             replicas are up than it waits for; clients use the healthy nodes.{slow}"
        ));
        if let Some(chart) = charts::outage_timeline(group) {
            page.section(&format!("One node killed and restarted, with n = {n}"));
            page.figure(&chart);
            page.note(
                "All settings ran through the same outage, at a constant rate. Green requests succeeded and red ones \
                 failed; in a gap, no request ended. With any setting, clients that were connected to the killed \
                 node lose a request before they move to another.",
            );
        }
    }

    fn staleness_section(&self, page: &mut Page) {
        let combinations = self.combinations.iter();
        let mut measured = combinations.filter_map(Combination::conclusive);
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
                .conclusive()
                .filter(|staleness| staleness.misses > 0)?;
            // A bin with few probes is too noisy.
            let bins = staleness.curve.iter().filter(|bin| bin.probes >= 8);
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
        let mut probed = self.combinations.iter().filter_map(Combination::probed);
        if probed.all(|it| it.misses == 0 && it.inconclusive.is_none()) {
            page.paragraph("No stale reads were observed.");
        }
        let frame = Frame {
            title: "Reads that missed the last acknowledged write",
            x: "milliseconds since the acknowledgement",
            y: "% of reads",
            log_x: true,
            ..Frame::default()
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
            let staleness = combination.conclusive()?;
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
        page.section("Latency by operation, under the workload");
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
        if outages().next().is_none() {
            return;
        }
        page.section("Errors while the node was down");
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
