//! Worlds in which nothing goes wrong, but operators change the ring again and again while clients work: no
//! request may fail then (a majority of each set of owners is asked, and every one of them is there).

use torc_protocol::time::MS;
use torc_ring::Quorum;
use torc_sim::plan::{Formation, Plan};
use torc_sim::run;

const SEEDS: u64 = 300;
const OPS: u64 = 500;
/// Seeds in which two nodes join at once.
const JOINS: u64 = 20;

/// What a seed draws, without anything that goes wrong by itself.
fn calm(seed: u64, ops: u64) -> Plan {
    let mut plan = Plan::draw_without_floors(seed, ops);
    for name in [
        "loss",
        "duplicates",
        "slow",
        "read_errors",
        "lies",
        "cuts",
        "crashes",
        "pauses",
        "full",
        "jumps",
        "configs",
        "power",
        "wipes",
        "images",
        "refusals",
        "rot",
        "lags",
        "twins",
        "drift_ppm",
        "relics",
        "force",
        "stops",
    ] {
        plan.set(name, 0)
            .unwrap_or_else(|_| panic!("{name} is a fault"));
    }
    plan.orderly = true;
    plan.faults.changes = 10;
    plan.faults.every = 300 * MS;
    plan.spares = plan.spares.max(2);
    plan.formation = Formation::Joined;
    (plan.r, plan.w) = (Quorum::Quorum, Quorum::Quorum);
    plan.own_quorums = false;
    plan.ops_max = 1_000;
    plan.clients = plan.clients.max(3);
    plan.think = plan.think.max(20 * MS);
    plan
}

/// Two nodes join at once, under load, and hear of it later than those that serve already.
fn joining(seed: u64) -> Plan {
    let mut plan = calm(seed, 20_000);
    (plan.nodes, plan.spares, plan.n) = (3, 2, 3);
    plan.faults.slow_configs = 300;
    plan.clients = 16;
    plan.think = 500;
    plan
}

/// Run beside the other tests: see scripts/test.sh.
mod aside {
    use super::*;

    #[test]
    fn no_write_fails_that_nodes_hear_of_before_they_know_who_sends_it() {
        let mut strangers = 0;
        for seed in 0..JOINS {
            let outcome = run(&joining(seed), false);
            let refused = |name: &str| name.starts_with("refused: ");
            let failed = outcome.counts.iter().find(|(name, _)| refused(name));
            assert_eq!(failed, None, "seed {seed}");
            let dropped = outcome.counts.get("rare: message of a stranger");
            strangers += dropped.copied().unwrap_or(0);
        }
        assert!(strangers > 0, "nobody was heard of too late");
    }

    #[test]
    fn no_request_fails_while_operators_change_the_ring_and_nothing_is_wrong() {
        let (mut changes, mut asked) = (0, 0);
        let mut failed = Vec::new();
        let seeds = if crate::is_long() { SEEDS } else { SEEDS / 3 };
        for seed in 0..seeds {
            let outcome = run(&calm(seed, OPS), false);
            assert!(
                outcome.violation.is_none(),
                "seed {seed}: {:?}",
                outcome.violation
            );
            let count = |name| outcome.counts.get(name).copied().unwrap_or(0);
            changes += count("ring change switched");
            asked += outcome.issued;
            let refused: Vec<_> = outcome
                .counts
                .iter()
                .filter(|(name, _)| name.starts_with("refused: "))
                .collect();
            if !refused.is_empty() {
                failed.push((seed, format!("{refused:?}")));
            }
        }
        eprintln!("{asked} requests, {changes} changes of the ring");
        if let Some((seed, _)) = failed.first() {
            show(*seed);
        }
        assert!(changes > seeds, "{changes} changes");
        assert!(
            failed.is_empty(),
            "{} seeds: {:?}",
            failed.len(),
            &failed[..failed.len().min(10)]
        );
    }

    /// What happened before the first refusals of a seed.
    fn show(seed: u64) {
        let trace: Vec<String> = run(&calm(seed, OPS), true).trace.into();
        let refused = trace
            .iter()
            .position(|line| line.contains("Failed(") && !line.contains("NotReady"));
        let at = refused.unwrap_or(trace.len());
        for line in &trace[at.saturating_sub(60)..(at + 5).min(trace.len())] {
            eprintln!("{line}");
        }
    }
}
