//! Whole clusters in virtual time.

mod calm;
mod changes;
mod clocks;
mod disasters;
mod minimise;
mod multi_step;
mod mutants;
mod read_only;
mod regions;
mod registers;
mod regressions;
mod scans;
mod siblings;
mod swarm;
mod transactions;

/// Reads a numeric setting of the test run from the environment.
#[allow(clippy::disallowed_methods)] // chooses which worlds run; no world sees it
fn setting(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

fn is_long() -> bool {
    setting("TORC_LONG") == Some(1)
}

/// Returns the first `short` seeds from `first`, or in the long run `long` seeds chosen by `TORC_SEED`.
fn seeds(first: u64, short: u64, long: u64) -> std::ops::Range<u64> {
    if !is_long() {
        return first..first + short;
    }
    let first = first + setting("TORC_SEED").unwrap_or(0) % 100_000_000 * long;
    first..first + long
}

fn threads() -> usize {
    std::thread::available_parallelism().map_or(2, std::num::NonZero::get)
}
