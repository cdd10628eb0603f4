//! The conflict modes side by side.

use serde::Serialize;

use super::result::PhaseResult;
use super::table::{RUN_COLUMNS, cells};

/// Describes the workload on which the modes are compared.
pub const MODES_WORKLOAD: &str = "Conflict modes at quorum: half reads, half read-modify-writes (compare-and-set in linearizable), uniform over at most 5,000 keys.";

/// The maximum number of records in that workload. Each mode has to load its own.
pub const MODES_RECORDS_MAX: u64 = 5_000;

/// The measurement of one conflict mode.
#[derive(Clone, Debug, Serialize)]
pub struct ModeResult {
    /// `lww`, `siblings` or `linearizable`.
    pub conflict: &'static str,
    /// Throughput and latency.
    #[serde(flatten)]
    pub run: PhaseResult,
}

/// Returns the column headers of a table, and a row for each mode and kind of operation.
#[must_use]
pub fn modes_table(modes: &[ModeResult]) -> (Vec<&'static str>, Vec<Vec<String>>) {
    let rows = modes.iter().flat_map(|mode| {
        mode.run.kinds.iter().map(|(kind, totals)| {
            [mode.conflict, kind]
                .map(str::to_owned)
                .into_iter()
                .chain(cells(totals))
                .collect()
        })
    });
    ([&["CONFLICT"], &RUN_COLUMNS[2..]].concat(), rows.collect())
}
