//! Worlds whose bucket is made read-only and writable again.

mod aside {
    use torc_sim::Plan;
    use torc_sim::plan::READ_ONLY_SEEDS;
    use torc_sim::swarm::swarm;

    #[test]
    fn read_only_bucket_takes_no_write_under_all_faults() {
        let seeds = crate::seeds(READ_ONLY_SEEDS.start, 30, 2_000);
        let draw = |seed| Plan::draw(seed, 500);
        let summary = swarm(seeds, draw, (crate::threads(), 1), |_, _, _| {});
        assert!(summary.failures.is_empty(), "{:?}", summary.failures);
        for path in ["op: read-only", "rare: read-only confirmed"] {
            assert!(
                summary.counts.contains_key(path),
                "no world reached `{path}`"
            );
        }
    }
}
