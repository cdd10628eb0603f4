//! Runs that failed in the past. A seed's draws change with every new kind of fault, so these say little about the
//! original bugs, which have their own transcripts or mutants.

use torc_sim::{Plan, run};

/// Each entry has a seed, the number of operations, and the bug that the run exposed.
const SEEDS: [(u64, u64, &str); 41] = [
    (
        90_002_701_160_052,
        500,
        "a member that could not read its disk reported its sound sources as obstacles",
    ),
    (
        2_369,
        500,
        "the simulator judged a leaving node's queued hint removal by the config that aborted the change",
    ),
    (
        70_000_000_910_092,
        500,
        "without a margin, the floor collected a deletion's receipt during a slow read",
    ),
    (
        20_000_000_000_004,
        500,
        "a promise was sent after the higher ballot that followed it had been collected",
    ),
    (
        3_000_004_500_059,
        500,
        "the simulator stalled a shard's mailbox after the faults had ended",
    ),
    (
        50_000_000_024_647,
        500,
        "an orderly world made members of nodes that had not started",
    ),
    (
        2_000_008_200_195,
        1_000,
        "each replica took another one of many equal counted hints",
    ),
    (
        2_000_007_100_298,
        1_000,
        "a hint went to the other replicas when its target had just died",
    ),
    (
        3_000_007_100_405,
        1_000,
        "a corrected clock was trusted when it went back to its wrong time",
    ),
    (
        50_000_007_100_167,
        1_000,
        "the checker took an absent replica for a new one when a region left",
    ),
    (3, 500, "a late promise was blamed on its sender"),
    (
        64,
        500,
        "a joiner lost its data while a decision about it was in flight",
    ),
    (
        217,
        500,
        "an image restored without fsync was assumed to be complete",
    ),
    (
        313,
        500,
        "a new node could not join while a member's data was lost",
    ),
    (
        541,
        500,
        "ballots of clocks that had been far ahead were waited for",
    ),
    (
        1192,
        500,
        "the newest config was lost with the only member that knew it",
    ),
    (
        43,
        500,
        "a change waited for a bucket that was deleted meanwhile",
    ),
    (
        469,
        2_000,
        "a config that could not be stored, and arrived again meanwhile, was never requested again",
    ),
    (815, 500, "an unrecorded bug existed"),
    (2_663, 500, "an unrecorded bug existed"),
    (
        900,
        2_000,
        "a read used the floor of a response that it had discarded",
    ),
    (
        1_716,
        2_000,
        "a floor in flight to disk was overwritten by the previous one",
    ),
    (
        100_709,
        1_000,
        "a write that lost to one from a clock far ahead was not reported as superseded",
    ),
    (
        6_031,
        5_000,
        "the checkers rejected a read that reflected a just superseded deletion",
    ),
    (
        448,
        1_000,
        "a hash tree was checked while its shard had not heard that a tombstone was gone",
    ),
    (
        101_241,
        5_000,
        "a write whose bucket was deleted meanwhile was reported to have no effect, and was read",
    ),
    (13_140, 5_000, "a simulated disk tore batches apart"),
    (
        19_356,
        5_000,
        "the accounting treated a hint as dropped when its record was collected right after delivery",
    ),
    (
        26_064,
        5_000,
        "a member that recovered once more was blamed for a tombstone that all had collected",
    ),
    (
        27_938,
        5_000,
        "the checkers missed a decision that the only member had stored but not announced",
    ),
    (
        36_268,
        5_000,
        "of two replicas one lost a file and the other its disk",
    ),
    (
        37_008,
        5_000,
        "a replica that had lost a file after it had responded was counted as if it never had",
    ),
    (
        39_582,
        5_000,
        "a replica that had lost a file was blamed for it when a floor rose",
    ),
    (
        39_585,
        5_000,
        "a member that had lost its power since it was complete was blamed at the end of a change",
    ),
    (
        67_418,
        5_000,
        "a replica that had lost a file was blamed at the end of a change for the values that had reappeared",
    ),
    (
        69_497,
        5_000,
        "a leaving node was named as a new member, though it had not asked",
    ),
    (
        70_320,
        5_000,
        "no operator wiped a node that lacked configs that no other node still kept",
    ),
    (
        83_916,
        5_000,
        "no operator wiped a node whose known members were all gone",
    ),
    (
        30_000_003_004_937,
        200,
        "a page that was read with `r=one` was judged by the quorum of the list's last page",
    ),
    (
        40_000_000_201_341,
        120,
        "local reads waited for two joiners, which waited for a region that was cut off",
    ),
    (
        40_000_000_201_756,
        120,
        "local writes waited for a joiner, which waited for a region that was cut off one way",
    ),
];

/// Regressions in worlds whose partitions move. Their seeds may now raise floors, which the original runs did not, so
/// they run without floors.
const WITHOUT_FLOORS: [(u64, u64, &str); 4] = [
    (
        513,
        500,
        "the only member could not start again while a joiner was gone",
    ),
    (
        565,
        2_000,
        "a member could not catch up: those that remained had joined after what it lacked",
    ),
    (
        2_689,
        1_000,
        "a node did not believe the only nodes that knew the versions that it lacked",
    ),
    (
        0,
        500,
        "unsynced data on a new replica counted as transferred",
    ),
];

/// Not part of `make check`.
mod aside {
    use super::*;

    #[test]
    fn regression_seeds_pass() {
        let drawn = SEEDS.map(|(seed, ops, bug)| (Plan::draw(seed, ops), bug));
        let moving =
            WITHOUT_FLOORS.map(|(seed, ops, bug)| (Plan::draw_without_floors(seed, ops), bug));
        for (plan, bug) in drawn.into_iter().chain(moving) {
            let found = run(&plan, false).violation;
            assert!(
                found.is_none(),
                "seed {}, which once showed that {bug}: {found:?}",
                plan.seed
            );
        }
    }
}
