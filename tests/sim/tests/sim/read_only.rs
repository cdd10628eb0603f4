//! Worlds whose bucket is made read-only and writable again.

mod aside {
    use torc_sim::Plan;
    use torc_sim::plan::READ_ONLY_SEEDS;

    #[test]
    fn read_only_bucket_takes_no_write_under_all_faults() {
        let seeds = crate::seeds(READ_ONLY_SEEDS.start, 30, 2_000);
        let states = ["op: read-only", "rare: read-only confirmed"];
        crate::check_seeds(seeds, |seed| Plan::draw(seed, 500), &states);
    }
}
