//! Worlds in which some member is always down.

mod aside {
    use torc_sim::Plan;
    use torc_sim::plan::LARGE_SEEDS;

    #[test]
    fn large_clusters_are_safe_and_make_progress_with_a_member_down() {
        let seeds = crate::seeds(LARGE_SEEDS.start, 100, 400);
        let states = [
            "rare: maintenance with a member down",
            "rare: switch with a member absent",
            "rare: change amended for an absent member",
            "rare: two members replaced",
            "rare: tombstone collected",
        ];
        crate::check_seeds(seeds, |seed| Plan::draw(seed, 500), &states);
    }
}
