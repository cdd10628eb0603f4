//! Worlds without faults, in which operators repeatedly change the ring while clients run. No request may fail, because
//! each needs only a majority of each replica set, and all replicas are up.

use torc_protocol::time::MS;
use torc_ring::Quorum;
use torc_sim::plan::{Formation, Plan};
use torc_sim::run;

const SEEDS: u64 = 300;
const OPS: u64 = 500;
/// The number of seeds in which two nodes join at once. The short form stops at the first with an unknown sender.
const JOINS: u64 = 20;

/// Returns the seed's plan with all faults disabled.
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
        "absences",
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

/// Returns a plan in which two nodes join at once under load, and learn of it later than the serving nodes.
fn joining(seed: u64) -> Plan {
    let mut plan = calm(seed, 20_000);
    (plan.nodes, plan.spares, plan.n) = (3, 2, 3);
    plan.faults.slow_configs = 300;
    plan.clients = 16;
    plan.think = 500;
    plan
}

/// Not part of `make check`.
mod aside {
    use super::*;

    #[test]
    fn writes_from_not_yet_known_members_do_not_fail() {
        let mut unknown_senders = 0;
        for seed in 0..JOINS {
            let outcome = run(&joining(seed), false);
            let refused = |name: &str| name.starts_with("refused: ");
            let failed = outcome.counts.iter().find(|(name, _)| refused(name));
            assert_eq!(failed, None, "seed {seed}");
            let dropped = outcome.counts.get("rare: message of a stranger");
            unknown_senders += dropped.copied().unwrap_or(0);
            if !crate::is_long() && unknown_senders > 0 {
                break;
            }
        }
        assert!(
            unknown_senders > 0,
            "no message came from an unknown sender"
        );
    }

    #[test]
    fn ring_changes_without_faults_fail_no_request() {
        let (mut runs, mut changes, mut requests) = (0, 0, 0);
        let mut failed = Vec::new();
        for seed in 0..SEEDS {
            if !crate::is_long() && runs >= 2 * crate::SEEDS_MIN && changes > runs {
                break;
            }
            runs += 1;
            let outcome = run(&calm(seed, OPS), false);
            assert!(
                outcome.violation.is_none(),
                "seed {seed}: {:?}",
                outcome.violation
            );
            let count = |name| outcome.counts.get(name).copied().unwrap_or(0);
            changes += count("ring change switched");
            requests += outcome.issued;
            let refused: Vec<_> = outcome
                .counts
                .iter()
                .filter(|(name, _)| name.starts_with("refused: "))
                .collect();
            if !refused.is_empty() {
                failed.push((seed, format!("{refused:?}")));
            }
        }
        eprintln!("{requests} requests, {changes} changes of the ring");
        if let Some((seed, _)) = failed.first() {
            print_trace(*seed);
        }
        assert!(changes > runs, "{changes} changes");
        assert!(
            failed.is_empty(),
            "{} seeds: {:?}",
            failed.len(),
            &failed[..failed.len().min(10)]
        );
    }

    /// Prints the trace before a seed's first refusal.
    fn print_trace(seed: u64) {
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
