//! Worlds whose clients scan an ordered bucket.

mod aside {
    use torc_sim::Plan;
    use torc_sim::plan::SCAN_SEEDS;

    #[test]
    fn scans_return_each_acknowledged_key_once_and_in_order_under_all_faults() {
        let seeds = crate::seeds(SCAN_SEEDS.start, 80, 2_000);
        let states = [
            "op: scan ok",
            "op: index not built",
            "rare: folder listed",
            "rare: scan votes for a register",
            "rare: scan while the ring changes",
            "rare: tombstone collected",
        ];
        crate::check_seeds(seeds, |seed| Plan::draw(seed, 500), &states);
    }
}
