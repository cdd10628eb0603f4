//! Worlds whose clients use multi-step operations.

mod aside {
    use torc_sim::Plan;
    use torc_sim::plan::MULTI_STEP_SEEDS;

    #[test]
    fn responses_follow_from_steps_under_all_faults() {
        let seeds = crate::seeds(MULTI_STEP_SEEDS.start, 40, 2_000);
        let states = [
            "rare: siblings deleted",
            "rare: range deleted",
            "rare: live keys listed",
            "rare: change resolved",
            "rare: multi-step failure",
            "rare: page of several steps",
            "rare: listing in several pages",
            "rare: walk in several pages",
        ];
        crate::check_seeds(seeds, |seed| Plan::draw(seed, 500), &states);
    }
}
