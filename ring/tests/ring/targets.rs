//! How evenly replicas are spread, and how few of them a change moves, over many clusters.

use std::collections::BTreeMap;

use crate::support::{config, even, id, member};
use torc_ring::change::stage;
use torc_ring::config::{Bucket, BucketId};
use torc_ring::{Member, NodeId, PartitionId, Plan, Ring, RingChange};

/// Joins and leaves of clusters with random ids: the mean of moved / unavoidable, and the worst.
fn movement(
    seeds: u64,
    members: impl Fn(u64, std::ops::Range<u64>) -> Vec<Member>,
    nodes: u64,
) -> (f64, f64) {
    let mut overheads = Vec::new();
    for seed in 0..seeds {
        let all = config(10, 3, members(seed, 0..nodes));
        let without_last = all.with_members(members(seed, 0..nodes - 1));
        let without_first = all.with_members(members(seed, 1..nodes));
        for plan in [
            Plan::between(&without_last, &all),
            Plan::between(&all, &without_first),
        ] {
            match plan.layouts[0].overhead() {
                Some(overhead) => overheads.push(overhead),
                None => assert_eq!(plan.layouts[0].moved, 0, "nothing has to move"),
            }
        }
    }
    let worst = overheads.iter().copied().fold(0.0, f64::max);
    (
        overheads.iter().sum::<f64>() / overheads.len() as f64,
        worst,
    )
}

#[test]
fn a_join_or_leave_moves_little_more_than_it_must() {
    for (nodes, seeds, worst_allowed) in [
        (3, 20, 1.05),
        (10, 20, 1.1),
        (30, 20, 1.25),
        (40, 10, 1.25),
        (60, 10, 1.3),
        (100, 20, 1.6),
        (1000, 5, 2.0),
    ] {
        let (mean, worst) = movement(seeds, even, nodes);
        assert!(mean <= 1.25, "{nodes} nodes: mean {mean:.3}");
        assert!(worst <= worst_allowed, "{nodes} nodes: worst {worst:.3}");
    }
}

#[test]
fn weights_and_zones_add_little_movement() {
    let uneven = |seed, indexes: std::ops::Range<u64>| -> Vec<Member> {
        indexes
            .map(|i| member(id(seed, i), [50, 100, 200, 400][i as usize % 4], 0))
            .collect()
    };
    let zoned = |seed, indexes: std::ops::Range<u64>| -> Vec<Member> {
        indexes
            .map(|i| member(id(seed, i), 100, i as usize % 3))
            .collect()
    };
    assert!(movement(20, uneven, 12).0 <= 1.25);
    assert!(movement(20, zoned, 12).0 <= 1.25);
    assert!(movement(10, zoned, 99).0 <= 1.25);
}

/// Checks the documented load bound: 1.10 times the `fair` share, rounded up to a whole replica if the share is
/// below 80 replicas.
fn is_within_bound(replicas: u32, fair: f64) -> bool {
    let bound = 1.1 * fair + 1e-9;
    f64::from(replicas) <= if fair >= 80.0 { bound } else { bound.ceil() }
}

#[test]
fn fullest_node_is_within_10_percent_of_fair() {
    for (nodes, seeds) in [
        (3, 20),
        (10, 20),
        (30, 20),
        (38, 10),
        (60, 10),
        (100, 20),
        (300, 5),
        (1000, 3),
    ] {
        for seed in 0..seeds {
            let ring = Ring::compute(&config(10, 3, even(seed, 0..nodes)));
            for load in ring.loads(3) {
                let within = is_within_bound(load.replicas, load.fair);
                assert!(within, "{nodes} nodes, seed {seed}: {load:?}");
            }
        }
    }
}

/// With about 123 replicas per node, every change meets both the movement bound and the load bound.
#[test]
fn hundred_nodes_meet_both_bounds() {
    for seed in 0..2 {
        let all = config(12, 3, even(seed, 0..100));
        let before = all.with_members(even(seed, 0..99));
        let after = all.with_members(even(seed, 1..100));
        for plan in [Plan::between(&before, &all), Plan::between(&all, &after)] {
            let layout = &plan.layouts[0];
            let overhead = layout.overhead().expect("something has to move");
            assert!(overhead <= 1.25, "seed {seed}: {overhead:.3}");
            assert!(
                layout.fullest_after <= 1.1,
                "seed {seed}: {:.3}",
                layout.fullest_after
            );
        }
    }
}

#[test]
fn first_owners_are_spread_too() {
    for seed in 0..10 {
        let ring = Ring::compute(&config(10, 3, even(seed, 0..10)));
        for load in ring.loads(3) {
            assert!(
                (72..=133).contains(&load.firsts),
                "seed {seed}: {load:?} of 102.4"
            );
        }
    }
}

#[test]
fn plan_lists_the_moved_replicas() {
    let before = config(10, 3, even(1, 0..9));
    let after = before.with_members(even(1, 0..10));
    let joined = NodeId(id(1, 9));
    let plan = Plan::between(&before, &after);
    let layout = &plan.layouts[0];
    assert_eq!(
        (plan.partitions, layout.buckets.as_slice()),
        (1024, &["default".to_owned()][..])
    );
    assert_eq!(
        (layout.replicas_before, layout.replicas_after),
        (3072, 3072)
    );
    assert!(
        (layout.unavoidable - 307.2).abs() < 0.01,
        "{}",
        layout.unavoidable
    );
    let node = layout
        .nodes
        .iter()
        .find(|node| node.node == joined)
        .expect("the new node");
    assert_eq!((node.before, node.after, node.loses), (0, node.gains, 0));
    let gained: u32 = layout
        .moves
        .iter()
        .map(|part| part.gains.len() as u32)
        .sum();
    assert_eq!(gained, layout.moved);
    assert!((layout.fraction_moved() - f64::from(gained) / 3072.0).abs() < 1e-9);
    let rings = [Ring::compute(&before), Ring::compute(&after)];
    for part in &layout.moves {
        let [old, new] = [0, 1].map(|at: usize| rings[at].owners(3, part.partition));
        assert!(
            part.gains
                .iter()
                .all(|node| new.contains(node) && !old.contains(node))
        );
        assert!(
            part.loses
                .iter()
                .all(|node| old.contains(node) && !new.contains(node))
        );
        assert_eq!(part.gains.len(), part.loses.len());
    }
    let json = serde_json::to_string(&plan).expect("a plan is JSON");
    assert_eq!(
        serde_json::from_str::<Plan>(&json).expect("the JSON round-trips"),
        plan
    );
}

#[test]
fn a_plan_of_no_change_is_empty() {
    let config = config(8, 3, even(1, 0..5));
    let plan = Plan::between(&config, &config);
    assert!(plan.is_empty());
    assert_eq!(plan.layouts[0].overhead(), None);
    assert_eq!(Plan::running(&config), None);
}

#[test]
fn the_running_plan_is_that_of_the_joint_phase() {
    let before = config(8, 3, even(1, 0..5));
    let after = before.with_members(even(1, 0..6));
    let mut joint = before.clone();
    joint.target = Some(after.current.clone());
    assert_eq!(Plan::running(&joint), Some(Plan::between(&before, &after)));
}

#[test]
fn plan_counts_partitions_losing_a_majority() {
    let before = config(8, 3, even(1, 0..5));
    let node = |at: usize| before.current[at].id;
    let lost = |changes: &[RingChange]| {
        let joint = stage(&before, changes, &BTreeMap::new()).expect("staged");
        Plan::running(&joint).expect("joint").layouts[0].majority_abandoned
    };
    let remove = |at| RingChange::Remove { node: node(at) };
    assert_eq!(lost(&[remove(0)]), 0);
    let leaves = RingChange::Leave { node: node(1) };
    assert_eq!(lost(&[remove(0), leaves]), 0, "a leaver hands off its data");
    let ring = Ring::compute(&before);
    let both = |partition: &u16| {
        let owners = ring.owners(3, PartitionId(*partition));
        owners.contains(&node(0)) && owners.contains(&node(1))
    };
    let expected = (0..256).filter(both).count() as u32;
    assert!(expected > 0);
    assert_eq!(lost(&[remove(0), remove(1)]), expected);
}

#[test]
fn changing_n_moves_only_that_bucket() {
    let mut before = config(10, 3, even(1, 0..10));
    before.buckets.push(Bucket {
        n: 2,
        ..Bucket::new(BucketId(2), "logs")
    });
    let mut after = before.clone();
    after.buckets[1].n = 3;
    let plan = Plan::between(&before, &after);
    let kinds: Vec<_> = plan
        .layouts
        .iter()
        .map(|l| (l.n_before, l.n_after, l.buckets[0].as_str()))
        .collect();
    assert_eq!(kinds, [(2, 3, "logs"), (3, 3, "default")]);
    assert!(plan.layouts[1].moves.is_empty());
    assert!((plan.layouts[0].unavoidable - 1024.0).abs() < 0.01);
    let overhead = plan.layouts[0]
        .overhead()
        .expect("one more replica of each");
    assert!(
        overhead <= 1.05,
        "the owners for n = 2 stay owners for n = 3: {overhead:.3}"
    );
}

#[test]
fn growing_to_n_members_copies_everything_once() {
    let alone = config(6, 3, even(1, 0..1));
    let three = alone.with_members(even(1, 0..3));
    let plan = Plan::between(&alone, &three);
    assert_eq!(
        (plan.layouts[0].moved, plan.layouts[0].replicas_before),
        (128, 64)
    );
    assert_eq!(
        plan.layouts[0].overhead().map(|o| (o * 1000.0).round()),
        Some(1000.0)
    );
}
