//! Worlds whose clients scan an ordered bucket.

mod aside {
    use torc_sim::Plan;
    use torc_sim::plan::SCAN_SEEDS;
    use torc_sim::swarm::swarm;

    #[test]
    fn scans_return_each_acknowledged_key_once_and_in_order_under_all_faults() {
        let seeds = crate::seeds(SCAN_SEEDS.start, 80, 2_000);
        let plan = |seed| Plan::draw(seed, 500);
        let summary = swarm(seeds, plan, (crate::threads(), 1), |_, _, _| {});
        assert!(summary.failures.is_empty(), "{:?}", summary.failures);
        for path in [
            "op: scan ok",
            "op: index not built",
            "rare: folder listed",
            "rare: scan votes for a register",
            "rare: scan while the ring changes",
            "rare: tombstone collected",
        ] {
            assert!(
                summary.counts.contains_key(path),
                "no world reached `{path}`"
            );
        }
    }
}
