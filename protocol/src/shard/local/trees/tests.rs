use super::*;

#[test]
fn many_trees_share_the_memory_equally() {
    // Three nodes of the usual ring, with one bucket and with eight.
    let half = 32 << 20;
    assert_eq!(fair_depth(half, 1), DEPTH_MAX);
    assert_eq!(fair_depth(half, 1_024), 10);
    assert_eq!(fair_depth(half, 8 * 1_024), 7);
    assert_eq!(fair_depth(half, 10_000_000), DEPTH_CRAMPED);
}

#[test]
fn the_memory_of_all_trees_is_known() {
    let id = |partition| (BucketId(1), PartitionId(partition));
    let weight = |depth| Tree::unknown(depth).weight();
    let mut trees = Trees::default();
    trees.put(id(0), Slot::Full(Box::new(Tree::unknown(5))));
    trees.put(id(1), Slot::Full(Box::new(Tree::unknown(7))));
    trees.put(id(2), Slot::Empty);
    assert_eq!(trees.weight, weight(5) + weight(7));
    trees.put(id(1), Slot::Full(Box::new(Tree::unknown(3))));
    assert_eq!(trees.weight, weight(5) + weight(3));
    trees.retain(&Placement::default(), |at| at != id(0));
    assert_eq!(trees.weight, weight(3));
}

#[test]
fn only_a_copy_that_is_filled_without_a_break_need_not_be_read() {
    let id = (BucketId(1), PartitionId(0));
    let mut trees = Trees::default();
    trees.put(id, Slot::Full(Box::new(Tree::blank(1))));
    trees.full(id).expect("it is there").count(0, 5);
    assert!(trees.is_fresh(id));
    trees.stop_counting(id);
    trees.full(id).expect("it is there").count(0, 5);
    assert!(!trees.is_fresh(id), "the same record may have come again");
}

use torc_ring::{BucketId, Secret};

use crate::fixture::{local_cx, outputs, tombstone};
use crate::io::shard::{Output, View};

fn id(partition: u16) -> TreeId {
    (BucketId(1), PartitionId(partition))
}

/// A node that can read trees, whose disk holds so many keys, one for each token, from the beginning of each
/// partition on.
fn reader() -> (LocalCx<'static>, Refresher) {
    let cx = local_cx(3);
    cx.trees.key = Some(TreeKey::new(&Secret([7; 32])));
    (cx, Refresher::default())
}

/// The disk finds these keys in the partition, of which some are dead at floor 5. Answers how many bytes were read.
fn answer(refresher: &mut Refresher, cx: &mut LocalCx<'_>, keys: u64) -> usize {
    let mut answered = 0;
    for output in outputs(cx.fx) {
        let Output::Read(read, Query::Digests { first, last, .. }) = output else {
            continue;
        };
        let entry = |at: u64| crate::io::store::DigestEntry {
            token: Token(first.0 + at * ((last.0 - first.0) / keys.max(1))),
            key: at.to_be_bytes().to_vec().into(),
            digest: tombstone(9).digest(),
            last_expiry: None,
            dead_at: (at % 2 == 1).then_some(Hlc(5)),
        };
        let found = Found::Digests {
            entries: (0..keys).map(entry).collect(),
            reached: None,
            bytes: 100,
        };
        refresher.on_read(cx, read, &Ok(found));
        answered += 1;
    }
    answered
}

#[test]
fn a_tree_is_read_and_gets_the_leaves_that_it_needs() {
    for (keys, depth) in [(0, 0), (10, 0), (400, 4)] {
        let (mut cx, mut refresher) = reader();
        let free = Budget::new(0);
        let round = refresher.refresh(&mut cx, id(0)).expect("nothing is known");
        assert_eq!(
            refresher.refresh(&mut cx, id(0)),
            Some(round),
            "it has not begun"
        );
        refresher.pump(&mut cx, &free);
        let next = refresher
            .refresh(&mut cx, id(0))
            .expect("it may be out of date");
        assert!(next > round);
        assert_eq!(
            refresher.refresh(&mut cx, id(0)),
            Some(next),
            "one more is enough"
        );
        assert_eq!(answer(&mut refresher, &mut cx, keys), 1);
        refresher.pump(&mut cx, &free);
        let ended = refresher.take_ended();
        let rounds: Vec<_> = ended.iter().map(|e| (e.round, e.ok, e.bytes)).collect();
        assert_eq!(rounds, [(round, true, 100), (next, true, 0)]);
        assert_eq!(refresher.refresh(&mut cx, id(0)), None, "it is up to date");
        let root = cx.trees.root(id(0)).expect("it is known");
        assert_eq!((root.keys, root.depth), (keys, depth));
        assert_eq!(
            cx.trees.leaves(id(0)),
            if keys == 0 { 0 } else { 1 << depth }
        );
    }
}

#[test]
fn what_is_dead_by_the_floor_is_no_part_of_a_tree() {
    let (mut cx, mut refresher) = reader();
    cx.floors.restore(
        id(0),
        crate::shard::local::floors::Mark {
            floor: Hlc(5),
            ..Default::default()
        },
    );
    refresher.refresh(&mut cx, id(0));
    refresher.pump(&mut cx, &Budget::new(0));
    answer(&mut refresher, &mut cx, 10);
    refresher.pump(&mut cx, &Budget::new(0));
    assert_eq!(cx.trees.root(id(0)).map(|root| root.keys), Some(5));
}

#[test]
fn so_many_pages_are_read_at_a_time_and_one_where_the_rate_is_limited() {
    for (rate, reads) in [(0, READS_MAX), (1 << 30, 1)] {
        let (mut cx, mut refresher) = reader();
        for partition in 0..READS_MAX as u16 + 2 {
            refresher.refresh(&mut cx, id(partition));
        }
        refresher.pump(&mut cx, &Budget::new(rate));
        assert_eq!(refresher.reads.len(), reads);
    }
}

#[test]
fn what_is_read_of_a_copy_that_goes_ends_without_success() {
    let (mut cx, mut refresher) = reader();
    refresher.refresh(&mut cx, id(0));
    refresher.refresh(&mut cx, id(1));
    cx.trees.retain(&Placement::default(), |tree| tree == id(1));
    refresher.drop_others(cx.trees);
    let ended = refresher.take_ended();
    assert!(matches!(ended[..], [Ended { id: gone, ok: false, .. }] if gone == id(0)));
    assert!(refresher.queue.iter().eq([&id(1)]) && refresher.jobs.len() == 1);
}

#[test]
fn the_first_trees_have_all_the_leaves_that_they_need_and_the_others_share_what_is_left() {
    let mut cx = local_cx(3);
    crate::fixture::edit(&mut cx.topo, |topo| {
        topo.set_view(View::new(crate::fixture::config(3)));
    });
    crate::fixture::edit(&mut cx.topo, |topo| {
        topo.settings.tree_bytes_max = 2 * 4 * Tree::unknown(5).weight();
    });
    assert_eq!(depth_max(&cx), DEPTH_MAX);
    cx.trees.weight = cx.topo.settings.tree_bytes_max / 2;
    assert_eq!(depth_max(&cx), 5);
}

#[test]
fn trees_that_hold_nothing_have_one_sum_and_no_leaves() {
    let mut trees = Trees::default();
    trees.put(id(0), Slot::Full(Box::new(Tree::unknown(0))));
    trees.put(id(1), Slot::Empty);
    trees.put(id(2), Slot::Full(Box::new(Tree::unknown(0))));
    assert_eq!(
        [trees.after(id(0)), trees.after(id(2))],
        [Some(id(2)), None]
    );
    let sums = [(0, 0), (0, 1), (1, 0)].map(|(depth, at)| trees.sum(id(1), depth, at));
    assert_eq!(sums, [Some(0), None, None]);
}
