//! Long clock jumps, on top of the faults that each seed draws.

mod aside {
    use torc_sim::plan::CLOCK_SEEDS;
    use torc_sim::{Plan, run};

    #[test]
    fn clusters_recover_from_long_clock_jumps_within_a_fixed_time() {
        let seeds = crate::seeds(CLOCK_SEEDS.start, 60, 1_000);
        let (mut raised, mut failures) = (0, Vec::new());
        for seed in seeds.clone() {
            let outcome = run(&Plan::draw(seed, 200), false);
            raised += usize::from(outcome.counts.contains_key("clock offset raised"));
            failures.extend(
                outcome
                    .violation
                    .map(|(_, violation)| format!("seed {seed}: {violation}")),
            );
        }
        assert!(failures.is_empty(), "with ops=200: {failures:#?}");
        assert!(raised > seeds.count() / 4, "{raised}");
    }
}
