//! Worlds in which consumers keep a mirror from the change stream.

mod aside {
    use torc_sim::Plan;
    use torc_sim::plan::CHANGES_SEEDS;
    use torc_sim::swarm::swarm;

    #[test]
    fn mirrors_equal_the_bucket_under_all_faults() {
        let seeds = crate::seeds(CHANGES_SEEDS.start, 40, 2_000);
        let plan = |seed| Plan::draw(seed, 500);
        let summary = swarm(seeds, plan, (crate::threads(), 1), |_, _, _| {});
        assert!(summary.failures.is_empty(), "{:?}", summary.failures);
        for path in [
            "rare: mirror compared",
            "rare: changes delivered while the ring changes",
            "rare: gap after trimming",
            "rare: gap after lost logs",
            "rare: stored without an entry",
        ] {
            assert!(
                summary.counts.contains_key(path),
                "no world reached `{path}`"
            );
        }
    }
}
