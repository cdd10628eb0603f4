//! Results: values that become JSON, rows of a table, and an HTML page.

mod availability;
mod environment;
mod html;
mod modes;
mod plot;
mod result;
mod sweep;
mod table;

pub use availability::Availability;
pub use environment::{Environment, Machine};
pub use html::Page;
pub use modes::{MODES_WORKLOAD, ModeResult, modes_table};
pub use result::{Instrument, Latency, PhaseResult, Point, RunResult, Totals, WorkloadView};
pub use sweep::{Combination, Outage, SWEEP_COLUMNS, SweepResult};
pub use table::{RUN_COLUMNS, notes, number, run_rows};
