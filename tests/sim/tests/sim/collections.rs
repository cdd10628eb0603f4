//! Worlds whose clients run Redis commands and scripts on collections.

mod aside {
    use torc_protocol::mutant::Mutant;
    use torc_protocol::time::SECOND;
    use torc_sim::check::Invariant;
    use torc_sim::plan::{COLLECTION_SEEDS, LINEARIZABLE_SEEDS};
    use torc_sim::{Plan, run};

    #[test]
    fn collections_match_their_model_under_all_faults() {
        let states = [
            "rare: collections checked",
            "rare: dead page deleted",
            "rare: removed items erased",
            "rare: program met a changed page",
            "rare: program became long",
            "rare: programs grouped",
            "rare: transaction with an unknown outcome",
            "rare: covered",
        ];
        let seeds = crate::seeds(COLLECTION_SEEDS.start, 48, 1_000);
        crate::check_seeds(seeds, |seed| Plan::draw(seed, 300), &states);
    }

    #[test]
    fn outcomes_found_in_overtime_are_true() {
        let plan = |seed| Plan {
            overtime: 20 * SECOND,
            ..Plan::draw(seed, 300)
        };
        let states = [
            "rare: applied, in overtime",
            "rare: not applied, in overtime",
        ];
        for family in [COLLECTION_SEEDS, LINEARIZABLE_SEEDS] {
            crate::check_seeds(crate::seeds(family.start, 48, 500), plan, &states);
        }
    }

    #[test]
    fn the_model_finds_wrong_commits() {
        for mutant in [
            Mutant::IncompleteEvaluationCommits,
            Mutant::GroupCommitsUnchecked,
        ] {
            let plan = |seed| Plan {
                mutant: Some(mutant),
                ..Plan::draw(seed, 300)
            };
            let found = COLLECTION_SEEDS
                .take(100)
                .find_map(|seed| run(&plan(seed), false).violation);
            assert_eq!(
                found.map(|it| it.1.invariant),
                Some(Invariant::Collections),
                "{mutant:?}"
            );
        }
    }

    #[test]
    fn scripts_keep_a_run_deterministic() {
        let plan = Plan::draw(COLLECTION_SEEDS.start, 100);
        assert_eq!(run(&plan, false).hash, run(&plan, false).hash);
    }
}
