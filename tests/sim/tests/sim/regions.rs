//! Worlds with several regions.

mod aside {
    use torc_sim::Plan;
    use torc_sim::plan::REGION_SEEDS;
    use torc_sim::swarm::swarm;

    fn reaches(plan: impl Fn(u64) -> Plan + Sync, (short, long): (u64, u64), paths: &[&str]) {
        let seeds = crate::seeds(REGION_SEEDS.start, short, long);
        let summary = swarm(seeds, plan, (crate::threads(), 1), |_, _, _| {});
        assert!(summary.failures.is_empty(), "{:?}", summary.failures);
        for path in paths {
            assert!(
                summary.counts.contains_key(path),
                "no world reached `{path}`"
            );
        }
    }

    #[test]
    fn regions_keep_their_promises_under_all_faults() {
        let paths = [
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
        reaches(|seed| Plan::draw(seed, 200), (88, 2_000), &paths);
    }

    #[test]
    fn one_region_recovers_by_force_from_the_loss_of_the_others() {
        let plan = |seed| {
            let mut plan = Plan::draw(seed, 100);
            plan.faults.disaster = 1;
            plan
        };
        reaches(plan, (22, 500), &["record survived a forced recovery"]);
    }
}
