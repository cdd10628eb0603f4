//! The short form of the simulation, sized for `make test`. The long form is `cargo run --release -p torc-sim --
//! --seeds 0..100000 --ops 5000`.

use std::ops::Range;

use torc_sim::swarm::{Summary, swarm};
use torc_sim::{Plan, run};

const SEEDS_MIN: u64 = 300;
const SEEDS_MAX: u64 = 2_000;
const BATCH: u64 = 100;
const OPS: u64 = 2_000;

/// States that few runs reach; a swarm that no longer reaches them would prove nothing.
const RARE: [&str; 36] = [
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

/// Describes the states that too few seeds reached.
fn coverage_gaps(summary: &Summary) -> Vec<String> {
    let common = [
        ("ring change switched", 30.0),
        ("liveness checked", 20.0),
        ("fault: clock jump", 10.0),
    ];
    let goals = common.into_iter().chain(RARE.map(|name| (name, 1.0)));
    goals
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
        (SEEDS_MAX, OPS)
    } else {
        (40, 500)
    };
    assert_eq!(run_seeds(first..first + count, ops).runs, count);
}

/// Run beside the other tests: see scripts/test.sh.
mod aside {
    use super::*;

    /// Stops early once the coverage goals are met, except in the long run.
    #[test]
    fn swarm_keeps_every_invariant() {
        let seeds_min = if crate::is_long() {
            SEEDS_MAX
        } else {
            SEEDS_MIN
        };
        let mut total = Summary::default();
        let (mut operations, mut faults) = (0, 0);
        while total.runs < seeds_min
            || (total.runs < SEEDS_MAX && !coverage_gaps(&total).is_empty())
        {
            let batch = run_seeds(total.runs..total.runs + BATCH, OPS);
            total.runs += batch.runs;
            operations += batch.operations();
            faults += batch.faults();
            for (name, seeds) in batch.reached {
                *total.reached.entry(name).or_default() += seeds;
            }
            println!(
                "{} seeds, {operations} operations, {faults} faults",
                total.runs
            );
        }
        assert!(
            faults * 20 > operations,
            "at least one fault for each 20 operations"
        );
        assert_eq!(coverage_gaps(&total), [""; 0]);
    }

    #[test]
    fn the_same_seed_gives_the_same_run() {
        for seed in 0..50 {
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
