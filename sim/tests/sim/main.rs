//! Whole clusters in virtual time.

mod calm;
mod clocks;
mod disasters;
mod minimise;
mod mutants;
mod registers;
mod regressions;
mod siblings;
mod swarm;

/// Reads a numeric setting of the test run from the environment.
#[allow(clippy::disallowed_methods)] // chooses which worlds run; no world sees it
fn setting(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

fn is_long() -> bool {
    setting("TORC_LONG") == Some(1)
}

fn threads() -> usize {
    std::thread::available_parallelism().map_or(2, std::num::NonZero::get)
}
