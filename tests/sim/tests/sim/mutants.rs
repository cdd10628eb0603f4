//! Every deliberate bug is found, and by the invariant that it breaks.
//!
//! Each mutant replays its seed from `mutant_seeds.txt`. Protocol changes shift what a seed does. A stale
//! seed fails the test, and `make mutant-seeds` searches for a new one. The long run always searches, and checks how
//! many seeds that takes.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use torc_protocol::mutant::Mutant;
use torc_ring::{ConflictMode, ReadRepair};
use torc_sim::mutants::{TRANSCRIPT_ONLY, broken, first_seed};
use torc_sim::{Plan, run};

/// Every mutant must be found within `SEEDS_MAX` seeds, and half of them within `MEDIAN_MAX`.
const SEEDS_MAX: u64 = 1_000;
const MEDIAN_MAX: u64 = 50;
const OPS: u64 = 500;
/// One line for each mutant: its name and a seed that exposes it.
const TABLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/sim/mutant_seeds.txt");

/// Returns whether a world meets the bug's preconditions. Other worlds are skipped, so that they do not count as
/// searched seeds.
fn may_show(mutant: Mutant, plan: &Plan) -> bool {
    match mutant {
        Mutant::RecoveryIgnoresRegion => {
            plan.faults.power > 0 && plan.faults.changes == 0 && plan.conflict == ConflictMode::Lww
        }
        // The replicas of a region must have missed writes before the ring changes.
        Mutant::TransferIgnoresRegion => {
            let faults = &plan.faults;
            faults.write_loss > 0 && faults.changes > 0 && plan.conflict == ConflictMode::Lww
        }
        Mutant::RecoveringCounts | Mutant::NumberReused => plan.faults.power > 0,
        Mutant::HoleCounts | Mutant::HoleKeepsCursors => plan.conflict == ConflictMode::Lww,
        Mutant::EpochSurvivesRestart => plan.rolls_back_unnoticed() && plan.faults.images > 0,
        Mutant::RoleWithoutCloses => plan.sloppy && plan.floor_interval > 0,
        Mutant::PromiseMissesCopy
        | Mutant::UnchosenDelivered
        | Mutant::LocalAcceptors
        | Mutant::UndecidedDeletionUnindexed => plan.conflict == ConflictMode::Linearizable,
        Mutant::ScanVotesUnsynced | Mutant::CopyVotesUnsynced => {
            plan.conflict == ConflictMode::Linearizable && !plan.fsync
        }
        Mutant::StaleRegisterContinued => plan.seed % 3 == 2,
        // With floors, tombstones that are never collected may show first.
        Mutant::SurveySkipped => plan.antientropy && plan.floor_interval == 0,
        // Odd seeds have the latest cluster version, and only the largest rings have stripes of two partitions.
        Mutant::OccupiedPartitionSkipped => {
            plan.seed % 2 == 1 && plan.bits > 5 && plan.antientropy && plan.keys >= 20
        }
        Mutant::StripeMarksIgnored => {
            plan.seed % 2 == 1 && plan.floor_interval > 0 && plan.faults.changes > 0
        }
        Mutant::TransferOverwrites => plan.faults.changes > 0 && plan.conflict == ConflictMode::Lww,
        Mutant::StripeConfirmedEarly => {
            let faults = &plan.faults;
            let loses_writes = faults.crashes > 0 && faults.loss > 0 && faults.changes == 0;
            plan.seed % 2 == 1 && plan.antientropy && plan.n > 2 && plan.keys >= 20 && loses_writes
        }
        // Only worlds at the first cluster version have Merkle trees.
        Mutant::LeafForgotten | Mutant::BlankAfterCrash => plan.seed.is_multiple_of(2),
        Mutant::TreesSavedEarly => {
            plan.seed.is_multiple_of(2) && plan.antientropy && plan.faults.stops > 0
        }
        Mutant::RemoteStandIn => plan.sloppy,
        Mutant::DigestOfVersion => plan.faults.twins > 0,
        Mutant::FloorSkipsRegion | Mutant::ReadIgnoresFloor => plan.floor_interval > 0,
        Mutant::StubByOwnClock
        | Mutant::EarlyStubKept
        | Mutant::StubLogged
        | Mutant::ExpiryNeedsAllReplicas => plan.ttl && plan.floor_interval > 0,
        Mutant::ShardsShareIds => plan.is_contended(),
        Mutant::WithdrawalIgnoresDecide => plan.withdraws(),
        Mutant::LockAppliedTwice => plan.faults.late_steps > 0,
        Mutant::ReadPassesValidation => plan.races_validation(),
        Mutant::StreamReadUnrepaired => {
            plan.conflict == ConflictMode::Lww && plan.repair != ReadRepair::Blocking
        }
        Mutant::FailedReadSkipped => plan.faults.read_errors > 0,
        Mutant::LostLogsUncounted | Mutant::OldCopiesLogged => {
            plan.floor_interval > 0 && plan.faults.changes > 0
        }
        // Only these scans have folders. Two replicas must each miss a deletion, so many keys must be deleted at once.
        Mutant::FolderEndsAtDeletedKey => {
            let deletes_much = plan.keys >= 20 && plan.clients >= 6 && plan.mix[2] >= 2;
            plan.conflict == ConflictMode::Lww && plan.n > 2 && deletes_much
        }
        Mutant::SwitchSkipsGainer | Mutant::SwitchSkipsLoser | Mutant::AmendmentKeepsReports => {
            changes_often_around_absent(plan)
        }
        Mutant::FallbackCountsTwice
        | Mutant::HintDeliveredToMinority
        | Mutant::HoldersNotRecorded
        | Mutant::HolderReleasedWithHints => changes_often_around_absent(plan) && plan.sloppy,
        _ => true,
    }
}

fn changes_often_around_absent(plan: &Plan) -> bool {
    plan.faults.absences > 0 && plan.faults.changes >= 3
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Found {
    seed: u64,
    /// The number of seeds searched; 0 if the known seed found the bug.
    searched: u64,
}

fn known_seed(table: &str, mutant: Mutant) -> Option<u64> {
    let prefix = format!("{mutant:?} ");
    table
        .lines()
        .find_map(|line| line.strip_prefix(&prefix)?.parse().ok())
}

fn find(mutant: Mutant, known: Option<u64>, may_search: bool) -> Result<Found, String> {
    let plan = |seed| Plan {
        mutant: Some(mutant),
        ..Plan::draw(seed, OPS)
    };
    if let Some(seed) = known
        && let Some((_, violation)) = run(&plan(seed), false).violation
        && broken(mutant).contains(&violation.invariant)
    {
        return Ok(Found { seed, searched: 0 });
    }
    if !may_search {
        return Err("its seed is stale or missing; run `make mutant-seeds`".to_owned());
    }
    let plans = (first_seed(mutant)..)
        .map(|seed| (seed, plan(seed)))
        .filter(|(_, plan)| may_show(mutant, plan));
    for ((seed, plan), searched) in plans.zip(1..=SEEDS_MAX) {
        if let Some((_, violation)) = run(&plan, false).violation {
            eprintln!("{mutant:?}: seed {seed}, after {searched} seeds: {violation}");
            return if broken(mutant).contains(&violation.invariant) {
                Ok(Found { seed, searched })
            } else {
                Err(format!("seed {seed} broke another invariant: {violation}"))
            };
        }
    }
    Err(format!("not found within {SEEDS_MAX} seeds"))
}

fn simulated() -> Vec<Mutant> {
    let all = Mutant::ALL.iter().copied();
    all.filter(|it| !TRANSCRIPT_ONLY.contains(it)).collect()
}

/// Returns the results in the order of [`simulated`].
#[allow(clippy::disallowed_methods)] // each thread runs whole worlds of its own
fn find_all(table: &str, may_search: bool) -> Vec<Result<Found, String>> {
    let mutants = simulated();
    let results: Vec<_> = mutants.iter().map(|_| OnceLock::new()).collect();
    let next = AtomicUsize::new(0);
    let work = || loop {
        let index = next.fetch_add(1, Ordering::Relaxed);
        let Some(&mutant) = mutants.get(index) else {
            return;
        };
        results[index].get_or_init(|| find(mutant, known_seed(table, mutant), may_search));
    };
    std::thread::scope(|scope| {
        for _ in 0..crate::threads() {
            scope.spawn(work);
        }
    });
    results
        .into_iter()
        .map(|result| result.into_inner().expect("every mutant ran"))
        .collect()
}

/// Not part of `make check`.
mod aside {
    use super::*;

    #[test]
    #[allow(clippy::disallowed_methods)] // the table is the test's file; no world sees it
    fn every_deliberate_bug_is_found() {
        let table = std::fs::read_to_string(TABLE).expect("the seed table");
        let is_update = crate::setting("UPDATE_MUTANT_SEEDS") == Some(1);
        let table = if crate::is_long() { "" } else { &table };
        let results = find_all(table, is_update || crate::is_long());
        let (mut rows, mut searches, mut failures) = (Vec::new(), Vec::new(), Vec::new());
        for (mutant, result) in simulated().iter().zip(results) {
            match result {
                Ok(found) => {
                    rows.push(format!("{mutant:?} {}\n", found.seed));
                    searches.push(found.searched);
                }
                Err(reason) => failures.push(format!("{mutant:?}: {reason}")),
            }
        }
        if is_update {
            std::fs::write(TABLE, rows.concat()).expect("a writable seed table");
        }
        assert!(failures.is_empty(), "{failures:#?}");
        if crate::is_long() {
            searches.sort_unstable();
            let median = searches[searches.len() / 2];
            assert!(median <= MEDIAN_MAX, "half of them need {median} seeds");
        }
    }

    #[test]
    fn a_known_seed_is_replayed_and_a_stale_one_fails_or_starts_a_search() {
        let mutant = Mutant::SupersededUntold;
        let first = find(mutant, None, true).unwrap();
        let table = format!("{mutant:?}Twice 9999\n{mutant:?} {}\n", first.seed);
        let replayed = find(mutant, known_seed(&table, mutant), false).unwrap();
        assert_eq!((replayed.seed, replayed.searched), (first.seed, 0));
        let stale = (0..100).find(|&seed| find(mutant, Some(seed), false).is_err());
        assert!(stale.is_some());
        assert_eq!(find(mutant, stale, true), Ok(first));
    }
}
