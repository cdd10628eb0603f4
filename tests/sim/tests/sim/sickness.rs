//! Worlds with sick nodes and damaged files.

mod aside {
    use std::collections::BTreeSet;

    use torc_sim::plan::{CELLS, HEALING_SEEDS, SICK_SEEDS};
    use torc_sim::{Plan, run};

    #[test]
    fn every_operation_ends_beside_a_sick_node_as_beside_a_dead_one() {
        let mut cells = BTreeSet::new();
        for seed in crate::seeds(SICK_SEEDS.start, CELLS, 10 * CELLS) {
            let plan = Plan::draw(seed, 500);
            let outcome = run(&plan, false);
            assert_eq!(
                outcome.violation.map(|it| it.1.to_string()),
                None,
                "seed {seed}: {:?}",
                plan.cell
            );
            assert!(outcome.counts.contains_key("cell checked"), "seed {seed}");
            cells.extend(plan.cell);
        }
        assert_eq!(cells.len() as u64, CELLS);
    }

    #[test]
    fn holes_are_refilled_and_no_deleted_key_returns() {
        let seeds = crate::seeds(HEALING_SEEDS.start, 200, 2_000);
        let states = [
            "fault: damaged files",
            "rare: holes on two nodes",
            "rare: recovered",
            "rare: tombstone collected",
        ];
        crate::check_seeds(seeds, |seed| Plan::draw(seed, 500), &states);
    }
}
