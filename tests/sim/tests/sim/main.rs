//! Whole clusters in virtual time.

mod absences;
mod calm;
mod changes;
mod clocks;
mod collections;
mod disasters;
mod manual;
mod minimise;
mod multi_step;
mod mutants;
mod read_only;
mod regions;
mod registers;
mod regressions;
mod scans;
mod siblings;
mod sickness;
mod snapshots;
mod stubs;
mod swarm;
mod transactions;
mod upgrades;

use std::ops::Range;

use torc_sim::Plan;

/// The minimum number of seeds in a short form that stops once it has reached its goals.
const SEEDS_MIN: u64 = 10;

/// Reads a numeric setting of the test run from the environment.
#[allow(clippy::disallowed_methods)] // chooses which worlds run; no world sees it
fn setting(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

fn is_long() -> bool {
    setting("TORC_LONG") == Some(1)
}

/// Returns the first `short` seeds from `first`, or in the long run `long` seeds chosen by `TORC_SEED`.
fn seeds(first: u64, short: u64, long: u64) -> Range<u64> {
    if !is_long() {
        return first..first + short;
    }
    let first = first + setting("TORC_SEED").unwrap_or(0) % 100_000_000 * long;
    first..first + long
}

/// Returns the number of threads for one test. The short forms use one, because other tests run at the same time.
fn threads() -> usize {
    if !is_long() && setting("UPDATE_MUTANT_SEEDS").is_none() {
        return 1;
    }
    std::thread::available_parallelism().map_or(2, std::num::NonZero::get)
}

/// Asserts that no seed violates an invariant, and that some seed reaches each of `states`. The short form stops once
/// it has run [`SEEDS_MIN`] seeds and reached all states.
fn check_seeds(seeds: Range<u64>, plan: impl Fn(u64) -> Plan + Sync, states: &[&str]) {
    let Range { start, end } = seeds;
    let batch = if is_long() { end - start } else { 1 };
    let (mut next, mut missing) = (start, states.to_vec());
    while next < end && (next - start < SEEDS_MIN || !missing.is_empty()) {
        let summary =
            torc_sim::swarm::swarm(next..next + batch, &plan, (threads(), 1), |_, _, _| {});
        assert!(summary.failures.is_empty(), "{:?}", summary.failures);
        missing.retain(|state| !summary.counts.contains_key(*state));
        next += batch;
    }
    eprintln!("{} seeds", next - start);
    assert!(missing.is_empty(), "no world reached {missing:?}");
}
