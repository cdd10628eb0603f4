use super::*;

#[test]
fn many_trees_share_the_memory_equally() {
    // Three nodes with the default ring, with one bucket and with eight.
    let half = 32 << 20;
    assert_eq!(fair_depth(half, 1), DEPTH_MAX);
    assert_eq!(fair_depth(half, 1_024), 10);
    assert_eq!(fair_depth(half, 8 * 1_024), 7);
    assert_eq!(fair_depth(half, 10_000_000), DEPTH_CRAMPED);
}

#[test]
fn weight_tracks_the_memory_of_all_trees() {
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
fn interrupted_transfer_makes_tree_dirty() {
    let id = (BucketId(1), PartitionId(0));
    let mut trees = Trees::default();
    trees.put(id, Slot::Full(Box::new(Tree::blank(1))));
    trees.full(id).expect("the tree exists").count(0, 5);
    assert!(trees.is_fresh(id));
    trees.stop_counting(id);
    trees.full(id).expect("the tree exists").count(0, 5);
    assert!(!trees.is_fresh(id), "the same record may have come again");
}

use torc_ring::{BucketId, Secret};

use crate::fixture::{local_cx, outputs, tombstone};
use crate::io::shard::{Output, View};

fn id(partition: u16) -> TreeId {
    (BucketId(1), PartitionId(partition))
}

/// Returns a context with a tree hash key, and an idle refresher.
fn reader() -> (LocalCx<'static>, Refresher) {
    let cx = local_cx(3);
    cx.trees.key = Some(TreeKey::new(&Secret([7; 32])));
    (cx, Refresher::default())
}

/// Completes each pending read with `keys` keys, half of them dead at floor 5. Returns the number of reads.
fn answer(refresher: &mut Refresher, cx: &mut LocalCx<'_>, keys: u64) -> usize {
    let mut answered = 0;
    for output in outputs(cx.fx) {
        let Output::Read(read, Query::Digests { first, last, .. }) = output else {
            continue;
        };
        let entry = |at: u64| crate::io::store::DigestEntry {
            len: 0,
            token: Token(first.0 + at * ((last.0 - first.0) / keys.max(1))),
            key: at.to_be_bytes().to_vec().into(),
            digest: tombstone(9).digest(),
            last_expiry: None,
            expiry_times: crate::record::ExpiryTimes::default(),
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
fn refresh_sizes_tree_to_its_key_count() {
    for (keys, depth) in [(0, 0), (10, 0), (400, 4)] {
        let (mut cx, mut refresher) = reader();
        let free = Budget::new(0);
        let round = refresher.refresh(&mut cx, id(0)).expect("tree is unknown");
        assert_eq!(
            refresher.refresh(&mut cx, id(0)),
            Some(round),
            "a round that has not started is shared"
        );
        refresher.pump(&mut cx, &free);
        let next = refresher
            .refresh(&mut cx, id(0))
            .expect("a running round may miss new writes");
        assert!(next > round);
        assert_eq!(
            refresher.refresh(&mut cx, id(0)),
            Some(next),
            "only one further round is queued"
        );
        assert_eq!(answer(&mut refresher, &mut cx, keys), 1);
        refresher.pump(&mut cx, &free);
        let ended = refresher.take_ended();
        let rounds: Vec<_> = ended.iter().map(|e| (e.round, e.ok, e.bytes)).collect();
        assert_eq!(rounds, [(round, true, 100), (next, true, 0)]);
        assert_eq!(refresher.refresh(&mut cx, id(0)), None, "it is up to date");
        let root = cx.trees.root(id(0)).expect("the tree was read");
        assert_eq!((root.keys, root.depth), (keys, depth));
        assert_eq!(
            cx.trees.leaves(id(0)),
            if keys == 0 { 0 } else { 1 << depth }
        );
    }
}

#[test]
fn collected_records_are_left_out_of_tree() {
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
fn rate_limit_allows_one_read_at_a_time() {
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
fn dropping_a_tree_fails_its_refresh() {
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
fn depth_is_capped_after_half_the_memory() {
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
fn empty_tree_has_only_a_zero_root() {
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
