//! Worlds that start at a released cluster version, and finalize under faults.

mod aside {
    use std::collections::BTreeSet;

    use torc_sim::Plan;
    use torc_sim::plan::{RELEASED_VERSIONS, UPGRADE_SEEDS};
    use torc_sim::swarm::swarm;

    /// The first seed of each family of worlds, in units of 10^12.
    const FAMILIES: [u64; 13] = [0, 1, 2, 3, 4, 5, 10, 11, 20, 30, 40, 50, 70];

    #[test]
    fn every_release_is_upgraded_while_clients_run() {
        let upgraded = std::sync::Mutex::new(BTreeSet::new());
        let of_families = FAMILIES.map(|family| {
            let first = UPGRADE_SEEDS.start + family * 1_000_000_000_000;
            crate::seeds(first, if family == 0 { 12 } else { 2 }, 150)
        });
        // So few seeds need not draw every release.
        let of_releases = RELEASED_VERSIONS.map(|release| {
            let draws_it = |seed: &u64| Plan::draw(*seed, 300).upgrade.unwrap().from == release;
            let first = UPGRADE_SEEDS.take(1_000).find(draws_it).unwrap();
            first..first + 1
        });
        for seeds in of_families.into_iter().chain(of_releases) {
            let summary = swarm(
                seeds,
                |seed| Plan::draw(seed, 300),
                (crate::threads(), 1),
                |_, plan, outcome| {
                    if outcome
                        .counts
                        .contains_key("rare: request after finalizing")
                    {
                        upgraded.lock().unwrap().insert(plan.upgrade.unwrap().from);
                    }
                },
            );
            assert!(summary.failures.is_empty(), "{:?}", summary.failures);
        }
        assert_eq!(upgraded.into_inner().unwrap(), RELEASED_VERSIONS.into());
    }
}
