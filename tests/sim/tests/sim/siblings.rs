//! Worlds with a `siblings` bucket.

mod aside {
    use torc_sim::Plan;
    use torc_sim::plan::SIBLINGS_SEEDS;
    use torc_sim::swarm::swarm;

    #[test]
    fn writes_replace_exactly_what_was_seen_under_all_faults() {
        let seeds = crate::seeds(SIBLINGS_SEEDS.start, 60, 2_000);
        let summary = swarm(
            seeds,
            |seed| Plan::draw(seed, 500),
            (crate::threads(), 1),
            |_, _, _| {},
        );
        assert!(summary.failures.is_empty(), "{:?}", summary.failures);
        for path in [
            "rare: siblings read",
            "fault: disk rolled back unnoticed",
            "rare: hint delivered",
            "rare: copy rebuilt",
            "rare: tombstone collected",
            "rare: everything collected",
        ] {
            assert!(
                summary.counts.contains_key(path),
                "no world reached `{path}`"
            );
        }
    }
}
