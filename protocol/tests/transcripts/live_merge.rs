//! Merges from the live replicas during a ring change.

use std::collections::BTreeSet;

use torc_protocol::io::lag::Lag;
use torc_protocol::shard_io::{Input, Merge, MergeProgress, View};
use torc_protocol::store::Write;
use torc_protocol::time::SECOND;
use torc_ring::{BucketId, ClusterVersion, ConflictMode, NodeId, PartitionId, Token};

use crate::nodes::{A, B, C, Cluster, D, put, stored};
use crate::registers;

const DONE: MergeProgress = MergeProgress {
    left: 0,
    transfers: 0,
    has_long_session: false,
    lacks_space: false,
};

/// Returns a synced ring of three nodes, beside a fourth.
fn ring() -> Cluster {
    let mut cluster = Cluster::with(4, |id, settings| settings.is_first_run = id == D);
    let view = View::new(cluster.view(A).config.finalized(ClusterVersion::LATEST));
    for node in cluster.ids() {
        cluster.apply_view(node, &view);
    }
    cluster.rings(&[A, B, C], None);
    cluster.repair();
    cluster.advance(20 * SECOND);
    cluster
}

fn replace_a_with_d(cluster: &mut Cluster) {
    cluster.rings(&[A, B, C], Some(&[B, C, D]));
    cluster.advance(SECOND);
}

fn plant(cluster: &mut Cluster, nodes: &[NodeId], value: &[u8]) {
    let record = cluster.record(B.0, value);
    for &node in nodes {
        cluster.plant_behind_the_back(node, b"k", record.clone());
    }
}

fn from_now(cluster: &Cluster, silent: &[NodeId]) -> Merge {
    Merge {
        bucket: BucketId(1),
        after: cluster.now.mono,
        silent: silent.to_vec(),
        only: None,
    }
}

fn run(cluster: &mut Cluster, node: NodeId, merge: &Merge) -> MergeProgress {
    cluster.input(node, Input::MergeFromLive(merge.clone()));
    cluster.advance(SECOND);
    cluster.shard(node).merge_progress(merge)
}

#[test]
fn replicas_of_a_moving_partition_merge_from_the_current_ones() {
    for node in [A, C, D] {
        let mut cluster = ring();
        replace_a_with_d(&mut cluster);
        for value in [b"1", b"2"] {
            plant(&mut cluster, &[B], value);
            cluster.advance(20 * SECOND);
            assert_ne!(cluster.value(node, b"k").as_deref(), Some(&value[..]));
            let merge = from_now(&cluster, &[]);
            assert_eq!(run(&mut cluster, node, &merge), DONE, "{node}");
            assert_eq!(cluster.value(node, b"k").as_deref(), Some(&value[..]));
        }
    }
}

#[test]
fn merge_needs_a_majority_in_both_rings() {
    for (silent, ends) in [([B, C], false), ([B, D], false), ([B, B], true)] {
        let mut cluster = ring();
        replace_a_with_d(&mut cluster);
        let merge = from_now(&cluster, &silent);
        assert_eq!(run(&mut cluster, A, &merge) == DONE, ends, "{silent:?}");
    }
}

#[test]
fn gaining_node_leaves_the_copying_to_the_transfer() {
    let mut cluster = ring();
    plant(&mut cluster, &[A, B, C], b"v");
    cluster.input(D, Input::TransferAllowance(0));
    replace_a_with_d(&mut cluster);
    let merge = from_now(&cluster, &[]);
    let progress = run(&mut cluster, D, &merge);
    assert!(
        progress.transfers > 0 && progress.lacks_space,
        "{progress:?}"
    );

    cluster.input(D, Input::TransferAllowance(1 << 20));
    cluster.advance(20 * SECOND);
    assert_eq!(run(&mut cluster, D, &merge), DONE);
    assert!(cluster.stored(D, b"k").is_some());
}

#[test]
fn lag_of_a_source_lasts_while_its_partition_moves() {
    let mut cluster = ring();
    let mut config = cluster.view(A).config.reissued();
    config.buckets[0].conflict = ConflictMode::Linearizable;
    let view = View::new(config);
    for node in cluster.ids() {
        cluster.apply_view(node, &view);
    }
    cluster.advance(20 * SECOND);
    let is_behind = |cluster: &Cluster| cluster.lag(B).unwrap().behind.iter().any(|it| it.0 == C);
    assert!(!is_behind(&cluster));
    cluster.isolate(C);
    assert!(stored(registers::run(&mut cluster, B, put(b"k", b"v"))).is_some());
    replace_a_with_d(&mut cluster);
    cluster.heal();
    cluster.advance(60 * SECOND);
    assert!(cluster.stored(C, b"k").is_some() && is_behind(&cluster));
    let places = cluster.lag(B).unwrap().places.unwrap();
    assert_eq!(places.elsewhere, Lag::NONE);
    assert_eq!(places.partitions, [partition_of(b"k")].into());
}

fn partition_of(key: &[u8]) -> PartitionId {
    Token::of(7, BucketId(1), key).partition(4)
}

#[test]
fn partitions_with_lag_are_transferred_first() {
    let mut cluster = ring();
    let keys: Vec<[u8; 1]> = (0..=u8::MAX).map(|it| [it]).collect();
    for key in &keys {
        cluster.write(B, key, b"v");
    }
    let last = keys.iter().max_by_key(|it| partition_of(&it[..])).unwrap();
    cluster.input(D, Input::TransferAllowance(0));
    replace_a_with_d(&mut cluster);
    let mut merge = from_now(&cluster, &[]);
    merge.only = Some([partition_of(last)].into());
    assert_eq!(run(&mut cluster, D, &merge).transfers, 1);

    // Each session of the transfer now stops at its first page.
    cluster.hold_commits(&[D]);
    cluster.input(D, Input::TransferAllowance(1 << 20));
    cluster.advance(SECOND);
    let partitions = cluster
        .waiting_writes(D)
        .into_iter()
        .filter_map(|it| match it {
            Write::Merge { key, .. } => Some(key.token.partition(4)),
            _ => None,
        });
    let partitions: BTreeSet<_> = partitions.collect();
    assert!(
        partitions.len() < 16 && partitions.contains(&partition_of(last)),
        "{partitions:?}"
    );
}

#[test]
fn gaining_node_merges_while_its_transfer_waits_for_a_dead_source() {
    let mut cluster = ring();
    cluster.isolate(A);
    cluster.believe_dead(D, &[A]);
    replace_a_with_d(&mut cluster);
    plant(&mut cluster, &[B, C], b"v");
    let merge = from_now(&cluster, &[A]);
    assert_eq!(run(&mut cluster, D, &merge), DONE);
    assert!(cluster.stored(D, b"k").is_some());
    assert!(!cluster.covered.contains(&(D, cluster.ring(D))));
}

#[test]
fn only_a_node_that_has_run_before_doubts_the_replicas_at_its_start() {
    let mut cluster = ring();
    replace_a_with_d(&mut cluster);
    for (node, doubted) in [(D, 0), (B, 3)] {
        cluster.restart(node);
        cluster.advance(SECOND);
        assert_eq!(cluster.lag(node).unwrap().behind.len(), doubted, "{node}");
    }
}
