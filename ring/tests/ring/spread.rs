//! A node shares its partitions with all others about equally, so that its failure falls on them evenly.

use std::collections::{BTreeMap, BTreeSet};

use torc_ring::change::stage_around;
use torc_ring::owner_table::OwnerTable;
use torc_ring::{Config, Member, PartitionId, Plan, Ring, RingChange};

use crate::support::{History, id, member};

/// What chance gives two of twelve nodes, each of which has 256 of 1,024 partitions.
const EVEN: usize = 64;

fn twelve(seed: u64, zones: u64) -> Vec<Member> {
    let member = |index| member(id(seed, index), 100, (index % zones) as usize);
    (0..12).map(member).collect()
}

fn most_shared(config: &Config) -> usize {
    let (ring, mut shared) = (Ring::compute(config), BTreeMap::new());
    for partition in 0..ring.partitions() {
        let owners = ring.owners(3, PartitionId(partition as u16));
        for (a, b) in owners
            .iter()
            .flat_map(|a| owners.iter().map(move |b| (a, b)))
        {
            *shared.entry((*a, *b)).or_default() += usize::from(a < b);
        }
    }
    shared.into_values().max().expect("a pair")
}

#[test]
fn nodes_that_start_together_share_evenly() {
    let batches: [&[usize]; 5] = [&[11], &[1, 10], &[2, 9], &[3, 4, 4], &[1; 11]];
    for seed in 0..4 {
        for (zones, batches) in [1, 3].into_iter().flat_map(|it| batches.map(|of| (it, of))) {
            let mut members = twelve(seed, zones).into_iter();
            let mut history = History::of(10, 3, members.by_ref().take(1).collect());
            for &count in batches {
                history.join(&members.by_ref().take(count).collect::<Vec<_>>());
            }
            let most = most_shared(&history.config);
            assert!(most <= EVEN * 3 / 2, "{seed} {zones} {batches:?}: {most}");
        }
    }
}

/// This is how nodes that start together usually join.
#[test]
fn nodes_that_amend_a_running_change_share_evenly() {
    for (seed, zones) in (0..12).flat_map(|seed| [(seed, 1), (seed, 3)]) {
        let mut members = twelve(seed, zones);
        // The ids are random, and so are the order of arrival and the batches.
        members.sort_by_key(|member| member.id);
        let first = members.drain(..=seed as usize % 4).collect();
        let mut joint = History::of(10, 3, first).config;
        while let Some(next) = members.first() {
            let count = members.len().min(1 + (next.id.0 % 5) as usize);
            let batch: BTreeMap<_, _> = members.drain(..count).map(|it| (it.id, it)).collect();
            let joins: Vec<_> = batch
                .keys()
                .map(|&node| RingChange::Join { node })
                .collect();
            joint = stage_around(&joint, &joins, &batch, &BTreeSet::new()).expect("staged");
        }
        let plan = Plan::running(&joint).expect("joint");
        assert!(plan.layouts[0].overhead().expect("moves") <= 1.1);
        let most = most_shared(&joint.completed().expect("joint"));
        assert!(most <= EVEN * 3 / 2 + 4, "{seed} {zones}: {most}");
    }
}

#[test]
fn only_a_rebalance_parts_crowded_nodes() {
    let mut history = History::of(10, 3, twelve(1, 1));
    // Four groups of three nodes, which share all their partitions.
    let owners: Vec<u8> = (0..12).cycle().take(3 * 1_024).collect();
    let packed = owners.chunks(2).map(|it| it[0] << 4 | it[1]);
    history.config.tables = vec![OwnerTable::from_bytes(3, packed.collect())];
    assert_eq!(most_shared(&history.config), 256);

    let joined = History {
        config: history.config.clone(),
        plan: None,
    }
    .join(&[member(id(1, 12), 100, 0)]);
    assert!(joined.overhead().expect("a move") <= 1.1);

    history.change(&[RingChange::Rebalance], &[]);
    let most = most_shared(&history.config);
    assert!(most <= EVEN * 3 / 2 + 4, "{most}");
    history.change(&[RingChange::Rebalance], &[]);
    assert!(history.plan.expect("a plan").is_empty());
}
