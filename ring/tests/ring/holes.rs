//! Where a member with holes counts, and when records are lost.

use std::collections::BTreeMap;

use torc_ring::change::{follows, stage};
use torc_ring::spans::{Span, Spans};
use torc_ring::{BucketId, ClusterVersion, Config, NodeId, PartitionId, Ring, RingChange, Token};

use crate::support::{History, member};

const BUCKET: BucketId = BucketId(1);
const FIRST: PartitionId = PartitionId(0);

fn cluster() -> Config {
    let mut config = History::of(2, 3, (1..=3).map(|id| member(id, 100, 0)).collect()).config;
    config.cluster_version = ClusterVersion::LATEST;
    config
}

fn tokens(first: u64, last: u64) -> Spans {
    let (first, last) = ((BUCKET, Token(first)), (BUCKET, Token(last)));
    Spans::from_iter([Span { first, last }])
}

fn damage(config: &Config, node: u64, holes: &Spans) -> Config {
    let next = config.with_holes(NodeId(node), holes).expect("a member");
    assert!(follows(config, &next));
    next.validate().expect("valid");
    next
}

#[test]
fn member_counts_outside_its_holes_unless_it_has_also_lost_power() {
    let (node, config) = (NodeId(1), damage(&cluster(), 1, &tokens(5, 9)));
    assert!(config.lacks(node, BUCKET, FIRST));
    assert!(!config.lacks(node, BUCKET, PartitionId(1)) && !config.lacks(node, BucketId(2), FIRST));
    let powerless = config.with_recovering(node).expect("a member");
    assert!(damage(&powerless, 1, &tokens(5, 9)).lacks(node, BUCKET, PartitionId(1)));
}

#[test]
fn only_what_every_replica_lacks_is_lost_and_it_stays_so() {
    let two = damage(&damage(&cluster(), 1, &tokens(0, 20)), 2, &tokens(10, 30));
    assert!(!damage(&two, 3, &tokens(21, 40)).is_lost(BUCKET, FIRST));
    let mut config = damage(&two, 3, &tokens(15, 40));
    for node in (1..=3).map(NodeId) {
        config = config.recovered(node).expect("recovering");
        assert_eq!(config.extensions.holes.lost, tokens(15, 20));
    }
    assert!(config.is_lost(BUCKET, FIRST) && !config.is_lost(BUCKET, PartitionId(1)));
}

#[test]
fn removing_the_last_sound_replica_loses_the_common_holes() {
    let two = damage(&damage(&cluster(), 1, &tokens(0, 20)), 2, &tokens(10, 30));
    let joiner = member(4, 100, 0);
    let change = RingChange::Replace {
        dead: NodeId(3),
        by: joiner.id,
    };
    let joint = stage(&two, &[change], &BTreeMap::from([(joiner.id, joiner)])).expect("staged");
    assert_eq!(
        joint.completed().expect("joint").extensions.holes.lost,
        tokens(10, 20)
    );
}

#[test]
fn holes_are_shared_only_with_other_replicas() {
    let shared =
        |config: &Config| config.shared_holes(&Ring::compute(config), NodeId(1), &tokens(5, 15));
    let one = damage(&cluster(), 1, &tokens(0, 20));
    assert!(shared(&one).is_empty());
    assert!(shared(&damage(&one, 2, &tokens(16, 30))).is_empty());
    assert_eq!(shared(&damage(&one, 2, &tokens(10, 30))), tokens(10, 15));
}
