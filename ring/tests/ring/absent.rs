//! Plans with members down, amendments, and rebalancing afterwards.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use torc_ring::change::{Participants, StageError, follows, stage_around};
use torc_ring::plan::{LayoutPlan, NodePlan};
use torc_ring::{
    ChangeEnd, ClusterVersion, Config, Feature, Member, NodeId, PartitionId, Plan, Ring, RingChange,
};

use crate::support::{History, id, member};

/// A finalized cluster of `count` members in `zones` zones.
fn cluster(seed: u64, count: u64, zones: u64, bits: u8) -> Config {
    let members = (0..count).map(|index| node(seed, index, zones)).collect();
    let mut config = History::of(bits, 3, members).config;
    config.cluster_version = ClusterVersion::LATEST;
    config
}

fn node(seed: u64, index: u64, zones: u64) -> Member {
    member(id(seed, index), 100, (index % zones) as usize)
}

fn try_next(
    config: &Config,
    changes: &[RingChange],
    joiners: &[&Member],
    absent: &[NodeId],
) -> Result<Config, StageError> {
    let waiting: BTreeMap<_, _> = joiners.iter().map(|&it| (it.id, it.clone())).collect();
    let next = stage_around(config, changes, &waiting, &absent.iter().copied().collect())?;
    assert!(follows(config, &next), "acceptors take it");
    next.validate().expect("valid");
    Ok(next)
}

fn next(config: &Config, changes: &[RingChange], joiners: &[&Member], absent: &[NodeId]) -> Config {
    try_next(config, changes, joiners, absent).expect("staged")
}

fn join(config: &Config, joiner: &Member, absent: &[NodeId]) -> Config {
    next(
        config,
        &[RingChange::Join { node: joiner.id }],
        &[joiner],
        absent,
    )
}

fn replace(config: &Config, dead: NodeId, by: &Member, absent: &[NodeId]) -> Config {
    next(
        config,
        &[RingChange::Replace { dead, by: by.id }],
        &[by],
        absent,
    )
}

fn complete(joint: &Config) -> Config {
    let next = joint.completed().expect("joint");
    assert!(follows(joint, &next));
    next.validate().expect("valid");
    next
}

fn layout(joint: &Config) -> LayoutPlan {
    Plan::running(joint).expect("joint").layouts.remove(0)
}

fn plan_of(joint: &Config, node: NodeId) -> NodePlan {
    let mut nodes = layout(joint).nodes.into_iter();
    nodes.find(|it| it.node == node).expect("in the plan")
}

fn awaited(joint: &Config, absent: &[NodeId]) -> Vec<NodeId> {
    let awaited = Participants::of(joint).awaited(&absent.iter().copied().collect());
    awaited.into_iter().collect()
}

fn gains(joint: &Config, node: NodeId) -> BTreeSet<PartitionId> {
    let moves = layout(joint).moves.into_iter();
    moves
        .filter(|it| it.gains.contains(&node))
        .map(|it| it.partition)
        .collect()
}

fn is_uneven(config: &Config) -> bool {
    config
        .most_uneven(&Ring::compute(config), &BTreeSet::new())
        .is_some()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn changes_do_without_absent_members(seed: u64, count in 9..30_u64, zones in 1..=3_u64, two: bool) {
        let config = cluster(seed, count, zones, 8);
        let absent: Vec<NodeId> = (0..=u64::from(two)).map(|index| NodeId(id(seed, index))).collect();
        let (joiner, other) = (node(seed, count, zones), NodeId(id(seed, 2)));
        let mut plans = vec![
            join(&config, &joiner, &absent),
            next(&config, &[RingChange::Reweigh { node: other, weight: 300 }], &[], &absent),
            next(&config, &[RingChange::Reweigh { node: absent[0], weight: 10 }], &[], &absent),
        ];
        if !two {
            plans.push(next(&config, &[RingChange::Leave { node: other }], &[], &absent));
        }
        for joint in plans {
            prop_assert_eq!(awaited(&joint, &absent), []);
            let ring = Ring::compute(&complete(&joint));
            for index in 0..256 {
                let owners = ring.owners(3, PartitionId(index));
                let spanned: BTreeSet<_> = owners.iter().map(|&it| &joint.member(it).expect("known").zone).collect();
                prop_assert_eq!(spanned.len() as u64, zones);
            }
        }
    }

    #[test]
    fn fewer_replicas_leave_out_a_zone_that_is_down(seed: u64, count in 3..16_u64) {
        let config = cluster(seed, count, 3, 6);
        let absent: Vec<NodeId> = config.current.iter().filter(|it| it.zone == "z0").map(|it| it.id).collect();
        let joint = next(&config, &[RingChange::Replicas { bucket: "default".into(), n: 2 }], &[], &absent);
        let ring = Ring::compute(&complete(&joint));
        for index in 0..64 {
            prop_assert!(ring.owners(2, PartitionId(index)).iter().all(|it| !absent.contains(it)));
        }
    }

    #[test]
    fn new_region_gets_no_partition_on_an_absent_member(seed: u64, count in 4..10_u64) {
        let config = cluster(seed, 3, 1, 6);
        let remote: Vec<Member> = (3..3 + count).map(|it| Member { region: "us".to_owned(), ..node(seed, it, 1) }).collect();
        let (absent, config) = ([remote[0].id], config.regrouped([&config.current[..], &remote].concat()));
        let replicas = format!("{}=3,us=3", torc_ring::DEFAULT_REGION).parse().expect("valid");
        let joint = next(&config, &[RingChange::Regions { bucket: "default".into(), replicas, r: None, w: None }], &[], &absent);
        let done = complete(&joint);
        let ring = Ring::compute(&done);
        for index in 0..64 {
            let owners = ring.owners_of(&done.buckets[0], PartitionId(index));
            prop_assert!(owners.current.len() == 6 && !owners.contains(absent[0]));
        }
    }

    #[test]
    fn joins_that_amend_a_change_move_the_minimum(seed: u64, count in 4..16_u64, zones in prop::sample::select(vec![1, 3])) {
        let mut joint = cluster(seed, count, zones, 8);
        let first = node(seed, count, zones);
        joint = join(&joint, &first, &[]);
        let (begun, copied) = (joint.ring_version, gains(&joint, first.id));
        for index in 1..6 {
            joint = join(&joint, &node(seed, count + index, zones), &[]);
        }
        prop_assert!(layout(&joint).overhead().expect("moves") <= 1.1);
        let kept = gains(&joint, first.id);
        prop_assert!(10 * kept.intersection(&copied).count() >= 9 * kept.len());
        let done = complete(&joint);
        prop_assert_eq!(done.last_change.expect("ended").ring, begun);
        prop_assert!(!is_uneven(&done));
    }

    #[test]
    fn ordinary_changes_leave_the_ring_even(seed: u64, zones in 1..=4_u64, bits in 6..=10_u8) {
        let mut config = cluster(seed, 1, zones, bits);
        for index in 1..14 {
            config = complete(&join(&config, &node(seed, index, zones), &[]));
            prop_assert!(!is_uneven(&config), "{} members", index + 1);
        }
        for index in 0..4 {
            let node = NodeId(id(seed, index));
            config = complete(&next(&config, &[RingChange::Leave { node }], &[], &[]));
            prop_assert!(!is_uneven(&config), "{} left", index + 1);
        }
    }
}

#[test]
fn amendment_spares_a_donor_and_keeps_the_other_copies() {
    let (config, joiner) = (cluster(1, 7, 1, 8), node(1, 7, 1));
    let donor = NodeId(id(1, 3));
    let joint = join(&config, &joiner, &[]);
    assert_eq!(awaited(&joint, &[donor]), [donor]);
    let amended = next(&joint, &[], &[], &[donor]);
    assert_eq!(awaited(&amended, &[donor]), []);
    let (before, after) = (gains(&joint, joiner.id), gains(&amended, joiner.id));
    let lost = before.difference(&after).count() as u32;
    assert!(lost <= plan_of(&joint, donor).loses, "{lost}");
}

#[test]
fn joiner_avoids_the_partitions_of_an_absent_member() {
    let (config, dead, joiner) = (cluster(3, 12, 3, 10), NodeId(id(3, 0)), node(3, 13, 3));
    let ring = Ring::compute(&config);
    let gained = gains(&join(&config, &joiner, &[dead]), joiner.id);
    assert!(gained.len() > 200, "a fifth of its zone's partitions");
    for partition in gained {
        assert!(!ring.owners_of(&config.buckets[0], partition).contains(dead));
    }
}

#[test]
fn rebalance_evens_what_an_absence_left_uneven() {
    let absent = NodeId(id(2, 0));
    let config = complete(&join(&cluster(2, 7, 1, 8), &node(2, 7, 1), &[absent]));
    let ring = Ring::compute(&config);
    assert_eq!(
        config
            .most_uneven(&ring, &BTreeSet::new())
            .map(|it| it.node),
        Some(absent)
    );
    assert_eq!(
        config.most_uneven(&ring, &[absent].into()),
        None,
        "nothing helps yet"
    );
    let even = complete(&next(&config, &[RingChange::Rebalance], &[], &[]));
    for load in Ring::compute(&even).loads(3) {
        assert!(
            (f64::from(load.replicas) - load.fair).abs() <= 1.0,
            "{load:?}"
        );
    }
    assert!(
        layout(&next(&even, &[RingChange::Rebalance], &[], &[]))
            .moves
            .is_empty()
    );
}

#[test]
fn join_takes_over_what_a_decommission_would_copy() {
    let (config, leaver) = (cluster(3, 4, 1, 8), NodeId(id(3, 0)));
    let joint = next(&config, &[RingChange::Leave { node: leaver }], &[], &[]);
    let joiner = node(3, 4, 1);
    let amended = join(&joint, &joiner, &[]);
    assert_eq!(plan_of(&amended, joiner.id).gains, layout(&amended).moved);
}

#[test]
fn second_replacement_amends_the_first() {
    let config = cluster(4, 6, 1, 6);
    let dead = [0, 1].map(|index| NodeId(id(4, index)));
    let (first, second) = (node(4, 6, 1), node(4, 7, 1));
    let joint = replace(&config, dead[0], &first, &dead);
    assert_eq!(
        awaited(&joint, &dead[1..]),
        [dead[1]],
        "silence is not removal"
    );
    let amended = replace(&joint, dead[1], &second, &dead);
    assert_eq!(awaited(&amended, &dead), []);
    assert!(layout(&amended).majority_abandoned > 0);
    assert!(
        dead.iter()
            .all(|&it| complete(&amended).member(it).is_none())
    );
}

#[test]
fn joiner_can_become_a_replacement() {
    let (dead, joiner) = (NodeId(id(9, 0)), node(9, 6, 3));
    let joint = join(&cluster(9, 6, 3, 6), &joiner, &[dead]);
    let amended = next(
        &joint,
        &[RingChange::Replace {
            dead,
            by: joiner.id,
        }],
        &[],
        &[dead],
    );
    assert_eq!(amended.replacement_of(dead), Some(joiner.id));
    assert_eq!(plan_of(&amended, joiner.id).gains, layout(&amended).moved);
}

#[test]
fn dead_replacement_is_replaced_or_cancelled() {
    let (config, dead) = (cluster(5, 6, 3, 6), NodeId(id(5, 0)));
    let (first, second) = (node(5, 6, 3), node(5, 9, 3));
    let joint = replace(&config, dead, &first, &[dead]);
    let again = [RingChange::Replace {
        dead,
        by: second.id,
    }];
    assert_eq!(
        try_next(&joint, &again, &[&second], &[dead]),
        Err(StageError::Running)
    );
    for named in [dead, first.id] {
        let amended = replace(&joint, named, &second, &[dead, first.id]);
        assert_eq!(amended.replacement_of(dead), Some(second.id));
        assert!(amended.member(first.id).is_none());
    }
    let cancel = [RingChange::Remove { node: first.id }];
    let back = next(&joint, &cancel, &[], &[dead, first.id]);
    assert_eq!(
        back.last_change.map(|it| it.end),
        Some(ChangeEnd::NoTargetQuorum)
    );
    assert_eq!(back.current, config.current);
}

#[test]
fn cancelled_replacement_restores_the_earlier_plan() {
    let (config, dead) = (cluster(5, 6, 3, 6), NodeId(id(5, 0)));
    let (first, second) = (node(5, 6, 3), node(5, 9, 3));
    for change in [
        RingChange::Remove { node: dead },
        RingChange::Leave { node: dead },
        RingChange::Reweigh {
            node: dead,
            weight: 50,
        },
    ] {
        let planned = next(&config, &[change], &[], &[dead]);
        let joint = replace(&planned, dead, &first, &[dead]);
        let joint = replace(&joint, dead, &second, &[dead, first.id]);
        let cancel = [RingChange::Remove { node: second.id }];
        let back = next(&joint, &cancel, &[], &[dead, second.id]);
        assert_eq!(
            (back.target, back.abandoned),
            (planned.target, planned.abandoned)
        );
    }
}

#[test]
fn only_joins_and_removals_amend_and_only_once_finalized() {
    let mut config = cluster(6, 6, 3, 6);
    let (node_a, joiners) = (NodeId(id(6, 0)), [node(6, 6, 3), node(6, 7, 3)]);
    let joint = join(&config, &joiners[0], &[]);
    for change in [RingChange::Leave { node: node_a }, RingChange::Rebalance] {
        assert_eq!(
            try_next(&joint, &[change], &[], &[]),
            Err(StageError::Running)
        );
    }
    config.cluster_version = Feature::LostBuckets.version();
    let old = join(&config, &joiners[0], &[node_a]);
    assert_eq!(
        old,
        join(&config, &joiners[0], &[]),
        "the old rules pin nobody"
    );
    assert_eq!(old.extensions, config.extensions);
    assert_eq!(old.completed(), old.switched());
    let second = [RingChange::Join {
        node: joiners[1].id,
    }];
    assert_eq!(
        try_next(&old, &second, &[&joiners[1]], &[]),
        Err(StageError::Running)
    );
    let rebalance = try_next(&config, &[RingChange::Rebalance], &[], &[]);
    assert!(matches!(rebalance, Err(StageError::NotFinalized(_))));
}

#[test]
fn former_fallback_replicas_are_listed_until_released() {
    for bits in [6, 14] {
        let config = cluster(7, 8, 1, bits);
        let mut joint = config.clone();
        for index in 8..12 {
            joint = join(&joint, &node(7, index, 1), &[]);
        }
        let done = complete(&joint);
        let (before, after) = (Ring::compute(&config), Ring::compute(&done));
        let holders = &done.extensions.hint_holders;
        for partition in (0..1_u32 << bits).map(|index| PartitionId(index as u16)) {
            for node in before.stand_ins(3, partition) {
                assert!(
                    after.stand_ins(3, partition).contains(node) || holders.holds(*node, partition)
                );
            }
        }
        let released = done.without_hint_holders(&holders.nodes().collect());
        assert!(follows(&done, &released) && done.differs_only_in_hint_holders(&released));
        assert_eq!(released.ring_version, done.ring_version);
        assert_eq!(released.extensions.hint_holders.nodes().count(), 0);
    }
}

#[test]
fn upgrade_lists_every_member_as_a_holder() {
    let mut old = cluster(8, 6, 1, 6);
    old.cluster_version = Feature::LostBuckets.version();
    let new = old.finalized(ClusterVersion::LATEST);
    assert!(follows(&old, &new));
    assert_eq!(new.extensions.hint_holders.of(PartitionId(9)).count(), 6);
}
