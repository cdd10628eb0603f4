//! Worlds with several regions.

mod aside {
    use torc_sim::Plan;
    use torc_sim::plan::REGION_SEEDS;

    #[test]
    fn regions_keep_their_promises_under_all_faults() {
        let states = [
            "fault: region cut off",
            "fault: region cut off one way",
            "fault: relay killed",
            "rare: region cut off while the ring changes",
            "rare: bucket extended to a region",
            "rare: bucket left a region",
            "rare: lost region removed",
            "local request checked during a cut",
            "restart in a region that is cut off checked",
            "registers used without a region",
            "crossings of a value counted",
        ];
        let seeds = crate::seeds(REGION_SEEDS.start, 88, 2_000);
        crate::check_seeds(seeds, |seed| Plan::draw(seed, 200), &states);
    }

    #[test]
    fn one_region_recovers_by_force_from_the_loss_of_the_others() {
        let plan = |seed| {
            let mut plan = Plan::draw(seed, 100);
            plan.faults.disaster = 1;
            plan
        };
        let seeds = crate::seeds(REGION_SEEDS.start, 22, 500);
        crate::check_seeds(seeds, plan, &["record survived a forced recovery"]);
    }
}
