//! Address changes and forced recovery, on top of the faults that each seed draws.

mod aside {
    use torc_sim::plan::{LINEARIZABLE_SEEDS, SCAN_SEEDS, SIBLINGS_SEEDS};
    use torc_sim::{Counts, Plan, run};

    /// Runs seeds of four kinds of worlds with `fault`, and asserts that each count exceeds its goal. The short form
    /// stops at a fifth of each goal.
    fn check_with(fault: &str, goals: &[(&str, u64)]) {
        let kinds = [
            0,
            LINEARIZABLE_SEEDS.start,
            SIBLINGS_SEEDS.start,
            SCAN_SEEDS.start,
        ];
        let divisor = if crate::is_long() { 1 } else { 5 };
        let meets_goals = |totals: &Counts| {
            goals.iter().all(|&(name, goal)| {
                totals
                    .get(name)
                    .is_some_and(|&count| count > goal / divisor)
            })
        };
        let mut totals = Counts::new();
        let mut failures = Vec::new();
        for offset in crate::seeds(0, 60, 1_000) {
            for seed in kinds.map(|first| first + offset) {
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
            if !crate::is_long() && offset + 1 >= crate::SEEDS_MIN && meets_goals(&totals) {
                break;
            }
        }
        assert!(
            failures.is_empty(),
            "with ops=200 and {fault}=1: {failures:#?}"
        );
        assert!(meets_goals(&totals), "{goals:?} in {totals:?}");
    }

    #[test]
    fn nodes_that_change_addresses_rejoin_and_lose_nothing() {
        check_with("addresses", &[("fault: address changed", 50)]);
    }

    #[test]
    fn a_forced_recovery_finishes_and_keeps_the_records_of_the_survivors() {
        let goals = [
            ("forced recovery", 50),
            ("registers used after a forced recovery", 10),
            ("record survived a forced recovery", 200),
        ];
        check_with("disaster", &goals);
    }
}
