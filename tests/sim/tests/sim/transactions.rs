//! Worlds whose clients run transactions.

mod aside {
    use torc_sim::Plan;
    use torc_sim::plan::{BUSY_KEY_SEEDS, TRANSACTION_SEEDS};

    #[test]
    fn delegated_programs_take_effect_once_under_all_faults() {
        let seeds = crate::seeds(BUSY_KEY_SEEDS.start, 16, 1_000);
        let states = ["rare: program ran at its home", "rare: program taken back"];
        crate::check_seeds(seeds, |seed| Plan::draw(seed, 500), &states);
    }

    #[test]
    fn histories_are_strictly_serializable_under_all_faults() {
        let seeds = crate::seeds(TRANSACTION_SEEDS.start, 48, 2_000);
        let states = [
            "rare: transfer committed",
            "rare: accounts audited",
            "rare: snapshot without holds",
            "rare: snapshot with holds",
            "rare: programs grouped",
            "rare: program failed",
            "rare: transaction replayed",
            "rare: transaction withdrawn",
            "rare: attempt aborted in a conflict",
            "rare: transaction with an unknown outcome",
            "rare: transaction settled by a replica",
            "rare: range deleted",
        ];
        crate::check_seeds(seeds, |seed| Plan::draw(seed, 500), &states);
    }
}
