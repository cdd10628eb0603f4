//! Worlds with a `linearizable` bucket.

mod aside {
    use torc_sim::Plan;
    use torc_sim::plan::{LINEARIZABLE_SEEDS, RECEIPT_SEEDS};

    #[test]
    fn histories_are_linearizable_under_all_faults() {
        let seeds = crate::seeds(LINEARIZABLE_SEEDS.start, 60, 2_000);
        let states = [
            "op: register ok",
            "rare: proposers in conflict",
            "rare: read by consensus",
            "rare: retry under an idempotency key",
            "rare: everything collected",
        ];
        crate::check_seeds(seeds, |seed| Plan::draw(seed, 500), &states);
    }

    #[test]
    fn archived_receipts_apply_updates_once_under_all_faults() {
        let seeds = crate::seeds(RECEIPT_SEEDS.start, 40, 2_000);
        let states = [
            "op: replay ok",
            "rare: receipt archive consulted",
            "rare: retry under an idempotency key",
            "rare: everything collected",
        ];
        crate::check_seeds(seeds, |seed| Plan::draw(seed, 500), &states);
    }
}
