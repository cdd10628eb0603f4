//! Worlds in which snapshots are taken and read.

mod aside {
    use torc_sim::Plan;
    use torc_sim::plan::SNAPSHOT_SEEDS;

    #[test]
    fn snapshots_are_consistent_under_all_faults() {
        let seeds = crate::seeds(SNAPSHOT_SEEDS.start, 30, 2_000);
        let states = [
            "rare: snapshot audited",
            "rare: snapshot scanned",
            "rare: snapshot changes known",
            "rare: snapshot lost",
            "rare: transfer committed",
        ];
        crate::check_seeds(seeds, |seed| Plan::draw(seed, 500), &states);
    }
}
