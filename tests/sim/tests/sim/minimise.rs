//! A failing run can be minimised, and the minimised run fails reproducibly.

use torc_protocol::mutant::Mutant;
use torc_sim::check::Invariant;
use torc_sim::minimise::minimise;
use torc_sim::{Plan, run};

/// Not part of `make check`.
mod aside {
    use super::*;

    #[test]
    fn minimised_run_is_smaller_and_still_fails() {
        let failing = (0..100).find_map(|seed| {
            let plan = Plan {
                mutant: Some(Mutant::SupersededUntold),
                ..Plan::draw(seed, 500)
            };
            let outcome = run(&plan, false);
            outcome.violation.is_some().then_some((plan, outcome))
        });
        let (plan, outcome) = failing.expect("the bug is found");
        let (operations, faults) = (outcome.issued, outcome.faults);
        let shrunk = minimise(&plan, outcome, 200).expect("it failed");
        let remaining = shrunk.outcome.faults - shrunk.plan.skip.len() as u64;
        println!(
            "{operations} operations and {faults} faults became {} and {remaining}",
            shrunk.outcome.issued
        );
        assert!(shrunk.outcome.issued <= operations && remaining <= faults);
        assert!(shrunk.outcome.issued + remaining < operations + faults);
        let again = run(&shrunk.plan, true);
        assert_eq!(again.hash, shrunk.outcome.hash);
        let (_, violation) = again.violation.expect("it fails again");
        assert_eq!(violation.invariant, Invariant::Order);

        // The printed replay command gives the same run.
        let mut replayed = Plan {
            mutant: plan.mutant,
            skip: shrunk.plan.skip.clone(),
            ..Plan::draw(plan.seed, plan.ops)
        };
        for (name, value) in shrunk.set {
            assert!(replayed.set(name, value).is_ok(), "{name}");
        }
        assert_eq!(run(&replayed, false).hash, shrunk.outcome.hash);
    }

    #[test]
    fn passing_run_is_not_minimised() {
        let plan = Plan::draw(1, 50);
        let outcome = run(&plan, false);
        assert!(outcome.violation.is_none(), "{:?}", outcome.violation);
        assert!(minimise(&plan, outcome, 10).is_none());
    }

    #[test]
    fn zero_fault_interval_is_clamped() {
        let mut plan = Plan::draw(1, 50);
        assert!(plan.set("every", 0).is_ok());
        assert!(plan.faults.every > 0);
    }
}
