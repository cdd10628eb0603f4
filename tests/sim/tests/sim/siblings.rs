//! Worlds with a `siblings` bucket.

mod aside {
    use torc_sim::Plan;
    use torc_sim::plan::SIBLINGS_SEEDS;

    #[test]
    fn writes_replace_exactly_what_was_seen_under_all_faults() {
        let seeds = crate::seeds(SIBLINGS_SEEDS.start, 60, 2_000);
        let states = [
            "rare: siblings read",
            "fault: disk rolled back unnoticed",
            "rare: hint delivered",
            "rare: copy rebuilt",
            "rare: tombstone collected",
            "rare: everything collected",
        ];
        crate::check_seeds(seeds, |seed| Plan::draw(seed, 500), &states);
    }
}
