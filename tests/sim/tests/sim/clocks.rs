//! Long clock jumps, on top of the faults that each seed draws.

mod aside {
    use torc_sim::plan::CLOCK_SEEDS;
    use torc_sim::{Plan, run};

    #[test]
    fn clusters_recover_from_long_clock_jumps_within_a_fixed_time() {
        let seeds = crate::seeds(CLOCK_SEEDS.start, 60, 1_000);
        let (mut runs, mut raised, mut failures) = (0, 0, Vec::new());
        for seed in seeds {
            if !crate::is_long() && runs >= crate::SEEDS_MIN && raised > runs / 4 {
                break;
            }
            runs += 1;
            let outcome = run(&Plan::draw(seed, 200), false);
            raised += u64::from(outcome.counts.contains_key("clock offset raised"));
            failures.extend(
                outcome
                    .violation
                    .map(|(_, violation)| format!("seed {seed}: {violation}")),
            );
        }
        assert!(failures.is_empty(), "with ops=200: {failures:#?}");
        assert!(raised > runs / 4, "{raised} of {runs}");
    }
}
