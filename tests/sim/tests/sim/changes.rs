//! Worlds in which consumers keep a mirror from the change stream.

mod aside {
    use torc_sim::Plan;
    use torc_sim::plan::CHANGES_SEEDS;

    #[test]
    fn mirrors_equal_the_bucket_under_all_faults() {
        let seeds = crate::seeds(CHANGES_SEEDS.start, 40, 2_000);
        let states = [
            "rare: mirror compared",
            "rare: changes delivered while the ring changes",
            "rare: gap after trimming",
            "rare: gap after lost logs",
            "rare: stored without an entry",
        ];
        crate::check_seeds(seeds, |seed| Plan::draw(seed, 500), &states);
    }
}
