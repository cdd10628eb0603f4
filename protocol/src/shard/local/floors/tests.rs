use proptest::prelude::*;
use torc_ring::{BucketId, ConflictMode, PartitionId};

use super::*;
use crate::io::shard::View;

proptest! {
    #[test]
    fn mark_encoding_round_trips(numbers in any::<(u64, u64, u64)>()) {
        let mark = Mark { floor: Hlc(numbers.0), close: Hlc(numbers.1), promise: Hlc(numbers.2) };
        prop_assert_eq!(Mark::decode(&mark.encode()), Some(mark));
    }

    #[test]
    fn mark_decode_rejects_other_lengths(bytes in prop::collection::vec(any::<u8>(), 0..40)) {
        prop_assert_eq!(Mark::decode(&bytes).is_some(), bytes.len() == MARK_LEN);
    }
}

const TREE: TreeId = (BucketId(1), PartitionId(0));
const OTHER: TreeId = (BucketId(1), PartitionId(1));

fn only(tree: TreeId) -> TreeSet {
    let mut set = TreeSet::default();
    set.insert(tree);
    set
}

#[test]
fn highest_peer_floor_is_kept_until_reached() {
    let mut floors = Floors::default();
    for (node, floor) in [(1, 5), (2, 9), (3, 7)] {
        floors.hear(TREE, NodeId(node), Hlc(floor));
    }
    let ahead = [(TREE, (Hlc(9), NodeId(2)))];
    assert_eq!(floors.behind(), ahead);
    floors.raise(TREE, Hlc(8));
    assert_eq!(floors.behind(), ahead);
    floors.raise(TREE, Hlc(9));
    floors.hear(TREE, NodeId(1), Hlc(9));
    assert_eq!(floors.behind(), []);
    for forget in [Floors::unhear_all, |floors: &mut Floors| {
        floors.unhear(TREE);
    }] {
        floors.hear(TREE, NodeId(1), Hlc(20));
        assert_eq!(floors.behind().len(), 1);
        forget(&mut floors);
        assert_eq!(floors.behind(), []);
    }
}

#[test]
fn floor_reset_keeps_the_close() {
    let mut floors = Floors::default();
    assert!(!floors.fall(TREE));
    floors.raise(TREE, Hlc(1));
    assert!(floors.fall(TREE));
    assert_eq!(floors.mark(TREE).close, Hlc(1), "the close is kept");
    floors.forget(TREE);
    assert_eq!(
        (floors.mark(TREE), floors.places.len()),
        (Mark::default(), 0)
    );
}

#[test]
fn future_fallback_start_is_reset_to_now() {
    let mut floors = Floors::default();
    floors.roles.begin(&only(TREE), Hlc(50));
    floors.roles.begin(&only(OTHER), Hlc(60));
    floors.roles.reset_future_times(Hlc(10), Hlc(50));
    let since = [TREE, OTHER].map(|tree| floors.roles.since(tree));
    assert_eq!(since, [Hlc(50), Hlc(10)]);
}

#[test]
fn rebuild_tracks_concurrent_writes() {
    let mut floors = Floors::default();
    floors.begin_rebuild(TREE, Hlc(9), Watch::all(9));
    assert!(floors.is_rebuilding(TREE));
    let key = crate::fixture::key(0);
    for hlc in [20, 30, 25] {
        floors.touch(TREE, &key, &crate::fixture::tombstone(hlc));
    }
    let at = Cursor {
        token: key.token,
        key: crate::wire::Blob(key.key),
    };
    let watch = floors.watched(TREE).expect("a watch");
    assert_eq!(watch.touched(&at), Touched::Yes(Hlc(30)));
    let earliest = floors.estimate(TREE).and_then(|it| it.counts.dead.first());
    assert_eq!((floors.intake(TREE), earliest), (Hlc(9), Some(Hlc(20))));
    floors.end_rebuild(TREE);
    assert!(!floors.is_rebuilding(TREE) && floors.watched(TREE).is_none());
    assert_eq!(floors.intake(TREE), Hlc(0));
}

#[test]
fn count_is_known_only_after_a_full_scan() {
    let mut floors = Floors::default();
    floors.estimate_mut(TREE).begin_scan(torc_ring::Token(0));
    floors.touch(TREE, &crate::fixture::key(0), &crate::fixture::tombstone(7));
    assert!(floors.known_counts(TREE).is_none());
    floors.estimate_mut(TREE).end_scan(0);
    let counts = floors.known_counts(TREE).expect("scanned");
    assert!(counts.has_dead(Hlc(7)), "it was written during the scan");
    floors.fall(TREE);
    assert!(floors.known_counts(TREE).is_none());
}

#[test]
fn old_versions_need_a_sender_at_the_floor() {
    let cx = crate::fixture::local_cx(3);
    cx.floors.raise(TREE, Hlc(10));
    let version = |hlc| crate::fixture::tombstone(hlc).version();
    let takes = |hlc, floor| cx.takes(TREE, version(hlc), Hlc(floor));
    assert_eq!(
        [takes(10, 9), takes(11, 9), takes(10, 10)],
        [false, true, true]
    );
    cx.floors.roles.begin(&only(TREE), Hlc(20));
    assert!(!cx.may_promise(TREE, version(20)) && cx.may_promise(TREE, version(21)));
    cx.floors.promise(TREE, Hlc(30));
    assert!(!cx.may_promise(TREE, version(30)) && cx.may_promise(TREE, version(31)));
}

#[test]
fn recovering_replica_cannot_raise_a_floor() {
    let mut cx = crate::fixture::local_cx(5);
    let view = cx.topo.view.clone().expect("a config");
    for index in 0..4 {
        let tree = (BucketId(1), PartitionId(index));
        let owners = view.ring.owners(3, tree.1);
        let owns = |node: u64| owners.contains(&NodeId(node));
        assert_eq!(cx.topo.steady_owners(tree).is_some(), owns(2));
        for node in [1, 3, 4, 5] {
            assert_eq!(cx.topo.owns_both(tree, NodeId(node)), owns(2) && owns(node));
        }
    }
    let mine = (0..4).map(|index| (BucketId(1), PartitionId(index)));
    let mine = mine
        .into_iter()
        .find(|&tree| cx.topo.steady_owners(tree).is_some());
    let mine = mine.expect("a partition of its own");
    let lost = view.config.with_recovering(NodeId(2)).expect("a member");
    crate::fixture::edit(&mut cx.topo, |topo| {
        topo.view = Some(View::new(lost));
    });
    assert!(cx.topo.steady_owners(mine).is_none());
    let mut siblings = view.config.clone();
    siblings.buckets[0].conflict = ConflictMode::Siblings;
    crate::fixture::edit(&mut cx.topo, |topo| {
        topo.view = Some(View::new(siblings));
    });
    assert!(cx.topo.steady_owners(mine).is_some());
}

#[test]
fn disk_full_limits_floor_for_two_intervals() {
    use crate::fixture::START;
    let mut cx = crate::fixture::local_cx(3);
    let open = cx.limit(TREE);
    cx.note_full(TREE, Hlc::from_micros(START.wall.0 - 1_000));
    cx.note_full(TREE, Hlc::from_micros(START.wall.0 - 500));
    assert_eq!(cx.limit(TREE).micros(), open.micros() - 1_000);
    cx.now.mono = START.mono.plus(2 * cx.topo.settings.floor_interval);
    assert_eq!(cx.limit(TREE).micros(), open.micros() - 1_000);
    cx.now.mono = cx.now.mono.plus(1);
    assert_eq!(cx.limit(TREE), open);
}
