//! Address changes and forced recovery, on top of the faults that each seed draws.

mod aside {
    use torc_sim::plan::{LINEARIZABLE_SEEDS, SCAN_SEEDS, SIBLINGS_SEEDS};
    use torc_sim::{Counts, Plan, run};

    fn run_with(fault: &str) -> Counts {
        let seeds = [
            0,
            LINEARIZABLE_SEEDS.start,
            SIBLINGS_SEEDS.start,
            SCAN_SEEDS.start,
        ]
        .into_iter()
        .flat_map(|first| crate::seeds(first, 60, 1_000));
        let mut totals = Counts::new();
        let mut failures = Vec::new();
        for seed in seeds {
            let mut plan = Plan::draw(seed, 200);
            plan.set(fault, 1).expect("a known fault");
            let outcome = run(&plan, false);
            failures.extend(
                outcome
                    .violation
                    .map(|(_, violation)| format!("seed {seed}: {violation}")),
            );
            for (name, count) in outcome.counts {
                *totals.entry(name).or_default() += count;
            }
        }
        assert!(
            failures.is_empty(),
            "with ops=200 and {fault}=1: {failures:#?}"
        );
        totals
    }

    #[test]
    fn nodes_that_change_addresses_rejoin_and_lose_nothing() {
        assert!(run_with("addresses")["fault: address changed"] > 50);
    }

    #[test]
    fn a_forced_recovery_finishes_and_keeps_the_records_of_the_survivors() {
        let counts = run_with("disaster");
        assert!(counts["forced recovery"] > 50, "{counts:?}");
        assert!(
            counts["registers used after a forced recovery"] > 10,
            "{counts:?}"
        );
        assert!(
            counts["record survived a forced recovery"] > 200,
            "{counts:?}"
        );
    }
}
