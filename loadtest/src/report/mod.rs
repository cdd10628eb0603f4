//! Results: values that become JSON, rows of a table, and an HTML page.

mod availability;
mod charts;
mod environment;
mod html;
mod modes;
mod plot;
mod result;
mod sweep;
mod sweep_page;
mod table;
mod trade_off;

pub use availability::Availability;
pub use environment::{Environment, Machine};
pub use html::Page;
pub use modes::{MODES_RECORDS_MAX, MODES_WORKLOAD, ModeResult, modes_table};
pub use result::{Instrument, Latency, PhaseResult, Point, RunResult, Totals, WorkloadView};
pub use sweep::{Combination, Outage, SWEEP_COLUMNS, SweepResult, Turns};
pub use table::{RUN_COLUMNS, notes, number, run_rows};
pub use trade_off::Ranking;
