//! Each node sends only its share of a page.

use super::*;

/// Returns a cluster with these keys, and its contents.
fn filled(
    nodes: u64,
    colocate: u8,
    pairs: impl Iterator<Item = (String, usize)>,
) -> (Cluster, BTreeMap<Bytes, Bytes>) {
    let mut cluster = Cluster::with_bits(nodes, 7);
    reconfigure(&mut cluster, |config| {
        config.set_initial_layout(BUCKET, None, colocate);
    });
    let pairs = pairs.map(|(key, len)| (Bytes::from(key), Bytes::from(vec![b'v'; len])));
    let model: BTreeMap<_, _> = pairs.collect();
    for (key, value) in &model {
        cluster.write(A, key, value);
    }
    (cluster, model)
}

fn uniform(nodes: u64, len: impl Fn(usize) -> usize) -> (Cluster, BTreeMap<Bytes, Bytes>) {
    filled(
        nodes,
        0,
        (0..1_000).map(|it| (format!("key/{it:04}"), len(it))),
    )
}

fn first(limit: usize) -> ScanOp {
    ScanOp {
        limit,
        ..prefix("")
    }
}

/// Checks that one request returns a full page, for at most three peer bytes per byte of it.
#[track_caller]
fn check_cost(cluster: &mut Cluster, op: &ScanOp, of_snapshot: bool) {
    let snapshot = of_snapshot.then(|| crate::snapshots::take(cluster, None));
    cluster.traffic = Some(BTreeMap::new());
    let reply = run(
        cluster,
        A,
        ClientOp::Scan(Box::new(op.clone())).at(snapshot),
    );
    let ClientReply::Scanned { items, .. } = reply else {
        panic!("{reply:?}");
    };
    let scanned: usize = items.iter().map(ScanItem::weight).sum();
    let sent: usize = cluster.traffic.iter().flat_map(BTreeMap::values).sum();
    assert!(
        items
            .iter()
            .all(|it| matches!(it, ScanItem::Key(.., Some(_))))
    );
    assert!(items.len() == op.limit || op.bytes.is_some_and(|it| scanned >= it));
    assert!(sent <= 3 * scanned, "{sent} bytes for {scanned}");
}

#[test]
fn peer_bytes_follow_the_page_at_any_cluster_size() {
    for nodes in [6, 30] {
        let (mut cluster, _) = uniform(nodes, |_| 1_000);
        for limit in [10, 200] {
            check_cost(&mut cluster, &first(limit), false);
        }
        check_cost(&mut cluster, &first(200), true);
        cluster.isolate(B);
        cluster.believe_dead(A, &[B]);
        check_cost(&mut cluster, &first(200), false);
    }
}

#[test]
fn limit_on_bytes_is_shared_despite_skewed_values() {
    let (mut cluster, _) = uniform(15, |it| if it % 20 == 0 { 50_000 } else { 100 });
    let mut op = first(1_000);
    op.bytes = Some(200_000);
    check_cost(&mut cluster, &op, false);
    check_cost(&mut cluster, &op, true);
}

#[test]
fn colocated_keys_and_folders_fill_their_pages() {
    let keys = || (0..600).map(|it| (format!("{:02}/{it:03}", it / 20), 1_000));
    for (colocate, delimiter) in [(1, ""), (0, "/")] {
        let (mut cluster, model) = filled(15, colocate, keys());
        cluster.duplicate = true;
        for reverse in [false, true] {
            let mut op = first(25);
            (op.range.delimiter, op.range.reverse) = (delimiter.into(), reverse);
            let all = expected(&model, &op);
            assert_eq!(page(&mut cluster, A, &op).unwrap().0, all[..25]);
            assert_eq!(all_pages(&mut cluster, A, op), all);
        }
    }
}

#[test]
fn lost_refill_only_shortens_the_page() {
    let (mut cluster, model) = filled(15, 1, (0..60).map(|it| (format!("one/{it:02}"), 1)));
    cluster.lose = Some((A, |message| {
        let kind = message.body.request().map(|it| &it.kind);
        matches!(kind, Some(RequestKind::ScanShare(it)) if !it.scan.range.start.is_empty())
    }));
    let mut op = first(50);
    let (mut items, next) = page(&mut cluster, A, &op).unwrap();
    assert!((1..50).contains(&items.len()));
    cluster.lose = None;
    op.range.advance(&next.unwrap());
    items.extend(all_pages(&mut cluster, A, op));
    assert_eq!(items, expected(&model, &first(50)));
}

#[test]
fn values_of_a_silent_sender_come_from_other_replicas() {
    let (mut cluster, model) = filled(6, 0, (0..60).map(|it| (format!("{it:02}"), 1_000)));
    cluster.isolate(B);
    assert_eq!(
        all_pages(&mut cluster, A, first(20)),
        expected(&model, &first(20))
    );
}

#[test]
fn values_inside_folders_do_not_count_against_a_share() {
    let (mut cluster, _) = filled(3, 0, (0..20).map(|it| (format!("{it}/key"), 1_000)));
    let mut op = first(20);
    (op.range.delimiter, op.bytes) = ("/".into(), Some(2_000));
    assert_eq!(page(&mut cluster, A, &op).unwrap().0.len(), 20);
}
