//! Worlds with a `linearizable` bucket.

mod aside {
    use torc_sim::Plan;
    use torc_sim::plan::{LINEARIZABLE_SEEDS, RECEIPT_SEEDS};
    use torc_sim::swarm::swarm;

    #[test]
    fn histories_are_linearizable_under_all_faults() {
        let seeds = crate::seeds(LINEARIZABLE_SEEDS.start, 60, 2_000);
        let summary = swarm(
            seeds,
            |seed| Plan::draw(seed, 500),
            (crate::threads(), 1),
            |_, _, _| {},
        );
        assert!(summary.failures.is_empty(), "{:?}", summary.failures);
        for path in [
            "op: register ok",
            "rare: proposers in conflict",
            "rare: read by consensus",
            "rare: retry under an idempotency key",
            "rare: everything collected",
        ] {
            assert!(
                summary.counts.contains_key(path),
                "no world reached `{path}`"
            );
        }
    }

    #[test]
    fn archived_receipts_apply_updates_once_under_all_faults() {
        let seeds = crate::seeds(RECEIPT_SEEDS.start, 40, 2_000);
        let draw = |seed| Plan::draw(seed, 500);
        let summary = swarm(seeds, draw, (crate::threads(), 1), |_, _, _| {});
        assert!(summary.failures.is_empty(), "{:?}", summary.failures);
        for path in [
            "op: replay ok",
            "rare: receipt archive consulted",
            "rare: retry under an idempotency key",
            "rare: everything collected",
        ] {
            assert!(
                summary.counts.contains_key(path),
                "no world reached `{path}`"
            );
        }
    }
}
