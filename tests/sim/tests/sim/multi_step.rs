//! Worlds whose clients use multi-step operations.

mod aside {
    use torc_sim::Plan;
    use torc_sim::plan::MULTI_STEP_SEEDS;
    use torc_sim::swarm::swarm;

    #[test]
    fn responses_follow_from_steps_under_all_faults() {
        let seeds = crate::seeds(MULTI_STEP_SEEDS.start, 40, 2_000);
        let plan = |seed| Plan::draw(seed, 500);
        let summary = swarm(seeds, plan, (crate::threads(), 1), |_, _, _| {});
        assert!(summary.failures.is_empty(), "{:?}", summary.failures);
        for path in [
            "rare: siblings deleted",
            "rare: range deleted",
            "rare: live keys listed",
            "rare: change resolved",
            "rare: multi-step failure",
        ] {
            assert!(
                summary.counts.contains_key(path),
                "no world reached `{path}`"
            );
        }
    }
}
