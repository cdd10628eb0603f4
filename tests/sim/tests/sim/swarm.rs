//! Seeds with all kinds of faults. For more of them, use `cargo run --release -p torc-sim -- --seeds 0..100000 --ops
//! 5000`.

use std::ops::Range;

use torc_sim::swarm::{Summary, swarm};
use torc_sim::{Plan, run};

/// Together these seeds reach every state in [`goals`]. If they no longer do, the test searches for more.
const SHORT_SEEDS: &[u64] = &[
    0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 17, 18, 26, 36, 39, 42, 48, 51, 80, 161, 267,
];
/// Operations per seed.
const SHORT_OPS: u64 = 1_000;
const LONG_SEEDS: u64 = 2_000;
const LONG_OPS: u64 = 2_000;

/// States that few runs reach; a swarm that no longer reaches them would prove nothing.
const RARE: [&str; 37] = [
    "fault: data lost",
    "fault: disk corrupt",
    "fault: disk set back",
    "fault: bucket deleted",
    "fault: change taken back",
    "fault: crash at a step of a change",
    "fault: equal versions",
    "fault: node removed by force",
    "fault: other members",
    "fault: other settings",
    "fault: power cut",
    "fault: started with old data",
    "fault: stopped in order",
    "fault: switch not heard of",
    "rare: amnesia noticed",
    "rare: change postponed",
    "rare: clock judged anew",
    "rare: cluster state not stored",
    "rare: corruption detected",
    "rare: copy rebuilt while a change runs",
    "rare: floor raised",
    "rare: floor raised while a change runs",
    "rare: hedged read",
    "rare: hint delivered",
    "rare: hint dropped",
    "rare: hint replaced",
    "rare: left",
    "rare: read repair",
    "rare: recovered",
    "rare: replica refused a version for drift",
    "rare: replica refused another ring",
    "rare: ring change aborted",
    "rare: stand-in",
    "rare: superseded write",
    "rare: tombstone below the floor",
    "rare: tombstone collected",
    "rare: write from a queue",
];

/// Runs the seeds and asserts that none violates an invariant.
fn run_seeds(seeds: Range<u64>, ops: u64) -> Summary {
    let plan = |seed| Plan::draw(seed, ops);
    let summary = swarm(seeds, plan, (crate::threads(), 5), |_, _, _| {});
    for (seed, what) in &summary.failures {
        eprintln!("cargo run --release -p torc-sim -- --seed {seed} --ops {ops}\n  {what}");
    }
    assert!(
        summary.failures.is_empty(),
        "{} of {} seeds failed",
        summary.failures.len(),
        summary.runs
    );
    summary
}

/// Returns the states that the swarm must reach, each with the percentage of seeds that must reach it.
fn goals() -> impl Iterator<Item = (&'static str, f64)> {
    let common = [
        ("ring change switched", 30.0),
        ("liveness checked", 20.0),
        ("fault: clock jump", 10.0),
    ];
    common.into_iter().chain(RARE.map(|name| (name, 1.0)))
}

/// Describes the states that too few seeds reached.
fn coverage_gaps(summary: &Summary) -> Vec<String> {
    goals()
        .filter_map(|(name, goal)| {
            let reached = summary.percent(name);
            (reached < goal).then(|| format!("`{name}`: {reached:.1} % of seeds, not {goal} %"))
        })
        .collect()
}

/// The simulator run of `make check`, and the fresh seeds of `make test-long`.
#[test]
fn seeds_from_torc_seed_on_keep_every_invariant() {
    let first = crate::setting("TORC_SEED").unwrap_or(0);
    let (count, ops) = if crate::is_long() {
        (LONG_SEEDS, LONG_OPS)
    } else {
        (40, 500)
    };
    assert_eq!(run_seeds(first..first + count, ops).runs, count);
}

/// Not part of `make check`.
mod aside {
    use super::*;

    /// The long form checks how often each state is reached. The short form reaches each at least once.
    #[test]
    fn swarm_keeps_every_invariant() {
        if crate::is_long() {
            let summary = run_seeds(0..LONG_SEEDS, LONG_OPS);
            assert!(
                summary.faults() * 20 > summary.operations(),
                "at least one fault for each 20 operations"
            );
            assert_eq!(coverage_gaps(&summary), [""; 0]);
            return;
        }
        let mut missing: Vec<&str> = goals().map(|(name, _)| name).collect();
        let others = (0..LONG_SEEDS).filter(|seed| !SHORT_SEEDS.contains(seed));
        for seed in SHORT_SEEDS.iter().copied().chain(others) {
            let is_listed = SHORT_SEEDS.contains(&seed);
            if missing.is_empty() && !is_listed {
                break;
            }
            let summary = run_seeds(seed..seed + 1, SHORT_OPS);
            let before = missing.len();
            missing.retain(|state| !summary.counts.contains_key(*state));
            if missing.len() < before && !is_listed {
                println!("NOTE: add seed {seed} to SHORT_SEEDS in swarm.rs");
            }
        }
        assert_eq!(missing, [""; 0], "no seed reached these states");
    }

    #[test]
    fn the_same_seed_gives_the_same_run() {
        let seeds = if crate::is_long() { 50 } else { 10 };
        for seed in 0..seeds {
            let plan = Plan::draw(seed, 500);
            let (first, second) = (run(&plan, false), run(&plan, true));
            assert_eq!(
                first.hash, second.hash,
                "seed {seed}; tracing changes nothing either"
            );
            assert_eq!(first.counts, second.counts, "seed {seed}");
            assert_eq!(first.micros, second.micros, "seed {seed}");
        }
    }
}
