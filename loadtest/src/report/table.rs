//! Results as rows of a table.

use super::result::{PhaseResult, RunResult, Totals};
use crate::target::ScanMethod;

/// The column headers of [`run_rows`].
pub const RUN_COLUMNS: [&str; 11] = [
    "TARGET",
    "PHASE",
    "OPERATION",
    "COUNT",
    "ERRORS",
    "OPS/s",
    "p50 ms",
    "p90 ms",
    "p99 ms",
    "p99.9 ms",
    "MAX ms",
];

/// Returns a row for each phase and kind of operation, plus a total for each phase with several kinds.
#[must_use]
pub fn run_rows(result: &RunResult) -> Vec<Vec<String>> {
    let mut rows = Vec::new();
    for (name, phase) in &result.phases {
        let row = |kind: &str, totals: &Totals| {
            let mut row = vec![
                result.target.name().to_owned(),
                (*name).to_owned(),
                kind.to_owned(),
            ];
            row.extend(cells(totals));
            row
        };
        if phase.kinds.len() != 1 {
            rows.push(row("all", &phase.totals));
        }
        rows.extend(phase.kinds.iter().map(|(kind, totals)| row(kind, totals)));
    }
    rows
}

/// Returns the caveats of a run: scans that were not range scans, and reads that found no record.
#[must_use]
pub fn notes(result: &RunResult) -> Vec<String> {
    let run = result.phases.get("run");
    let counts = run.map(PhaseResult::missing);
    let missing = counts.and_then(|(count, reads)| missing(count, reads));
    let notes = scan_note(result.scans).into_iter().chain(missing);
    notes
        .map(|note| format!("{}: {note}", result.target.name()))
        .collect()
}

pub(super) fn scan_note(scans: Option<ScanMethod>) -> Option<String> {
    (scans == Some(ScanMethod::BatchGet))
        .then(|| "range scans are not available, so each scan was a batch of gets.".to_owned())
}

/// Returns a note if any reads found no record.
pub(crate) fn missing(missing: u64, reads: u64) -> Option<String> {
    let [of, all] = [missing, reads].map(|count| number(count as f64));
    (missing > 0).then(|| format!("{of} of {all} reads found no record."))
}

pub(super) fn cells(totals: &Totals) -> Vec<String> {
    let counts = [
        totals.operations as f64,
        totals.errors as f64,
        totals.throughput,
    ];
    [&counts.map(number)[..], &latency_cells(totals)].concat()
}

/// Returns the percentiles and the maximum, in milliseconds.
pub(super) fn latency_cells(totals: &Totals) -> [String; 5] {
    let us = totals.latency_us;
    [us.p50, us.p90, us.p99, us.p999, us.max].map(millis)
}

/// Formats microseconds as milliseconds.
pub(crate) fn millis(micros: f64) -> String {
    let millis = micros / 1_000.0;
    if millis < 100.0 {
        format!("{millis:.2}")
    } else {
        number(millis)
    }
}

/// Formats a whole number with thousands separators.
#[must_use]
pub fn number(value: f64) -> String {
    let digits = format!("{:.0}", value.max(0.0));
    let mut text = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at) % 3 == 0 {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::result::tests::run_of_reads;

    #[test]
    fn missing_records_get_a_note_and_no_row() {
        let line = |missing| notes(&run_of_reads(2_000, missing));
        assert_eq!(run_rows(&run_of_reads(2_000, 1_500)).len(), 1);
        assert_eq!(line(1_500), ["torc: 1,500 of 2,000 reads found no record."]);
        assert_eq!(line(0), [""; 0]);
    }

    #[test]
    fn numbers_are_readable() {
        assert_eq!(number(0.4), "0");
        assert_eq!(number(999.0), "999");
        assert_eq!(number(1_234_567.0), "1,234,567");
        assert_eq!(
            (millis(1_234.0), millis(250_000.0)),
            ("1.23".to_owned(), "250".to_owned())
        );
    }
}
