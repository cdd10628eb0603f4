//! Ordered scans, range watches, and the index's build and sweep.

use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::prelude::*;
use torc_protocol::client::{ClientError, ClientOp, ClientReply, RangeWatchOp, ScanItem, ScanOp};
use torc_protocol::io::memory_store::QUERY_KEYS_MAX;
use torc_protocol::key_range::KeyRange;
use torc_protocol::message::RequestKind;
use torc_protocol::shard_io::{Event, View};
use torc_protocol::time::{MS, SECOND};
use torc_ring::{BucketId, ClusterVersion, Config, ConflictMode, Feature, NodeId};

use crate::nodes::{A, B, C, Cluster, D, delete, put, stored};

mod dead_keys;
mod shares;
mod votes;

const BUCKET: BucketId = BucketId(1);

/// A key with its value, or a folder.
type Item = (Bytes, Option<Bytes>);

fn reconfigure(cluster: &mut Cluster, edit: impl FnOnce(&mut Config)) {
    let mut config = cluster.view(A).config.finalized(ClusterVersion::LATEST);
    edit(&mut config);
    let view = View::new(config);
    for node in cluster.ids() {
        cluster.apply_view(node, &view);
    }
    cluster.settle();
}

fn ordered(nodes: u64, colocate: u8) -> Cluster {
    let mut cluster = Cluster::new(nodes);
    reconfigure(&mut cluster, |config| {
        config.set_initial_layout(BUCKET, None, colocate);
    });
    cluster
}

fn prefix(prefix: &'static str) -> ScanOp {
    ScanOp {
        range: KeyRange::prefixed(prefix.into()),
        limit: 10_000,
        bytes: None,
        values: true,
        r: None,
    }
}

fn run(cluster: &mut Cluster, node: NodeId, op: ClientOp) -> ClientReply {
    let request = cluster.client(node, op);
    cluster.settle();
    if cluster.reply(request).is_none() {
        cluster.advance(2 * SECOND);
    }
    cluster.reply(request).expect("a reply by the deadline")
}

fn page(
    cluster: &mut Cluster,
    node: NodeId,
    op: &ScanOp,
) -> Result<(Vec<Item>, Option<Bytes>), ClientError> {
    let item = |item: ScanItem| match item {
        ScanItem::Key(key, _, record) => (
            key,
            Some(record.map(|it| it.value_bytes()).unwrap_or_default()),
        ),
        ScanItem::Folder(folder) => (folder, None),
    };
    match run(cluster, node, ClientOp::Scan(Box::new(op.clone()))) {
        ClientReply::Scanned { items, next } => Ok((items.into_iter().map(item).collect(), next)),
        ClientReply::Failed(error) => Err(error),
        other => panic!("{other:?}"),
    }
}

fn all_pages(cluster: &mut Cluster, node: NodeId, mut op: ScanOp) -> Vec<Item> {
    let mut all = Vec::new();
    loop {
        let (items, next) = page(cluster, node, &op).expect("a page");
        assert!(items.len() <= op.limit);
        all.extend(items);
        let Some(next) = next else { return all };
        let before = op.range.clone();
        op.range.advance(&next);
        assert_ne!(op.range, before, "each page makes progress");
    }
}

/// Counts the requests of one kind that each node has served.
fn served(cluster: &Cluster, kind: &str) -> Vec<usize> {
    let count = |node| {
        let is_it = |event: &&Event| matches!(event, Event::Replica { op, .. } if *op == kind);
        cluster.events(node).iter().filter(is_it).count()
    };
    cluster.ids().into_iter().map(count).collect()
}

fn binary(lengths: std::ops::Range<usize>) -> impl Strategy<Value = Bytes> {
    let byte = prop::sample::select(vec![0, b'/', b'a', 255]);
    prop::collection::vec(byte, lengths).prop_map(Bytes::from)
}

fn scan_ops() -> impl Strategy<Value = ScanOp> {
    let bounds = (binary(0..3), binary(0..3), prop::option::of(binary(0..4)));
    let options = (
        binary(0..3),
        any::<bool>(),
        1..6_usize,
        prop::option::of(1..12_usize),
        any::<bool>(),
    );
    (bounds, options).prop_map(
        |((prefix, start, end), (delimiter, reverse, limit, bytes, values))| {
            let mut range = KeyRange {
                delimiter,
                reverse,
                ..KeyRange::prefixed(prefix)
            };
            range.start_at(&start);
            if let Some(end) = &end {
                range.end_at(end);
            }
            ScanOp {
                range,
                limit,
                bytes,
                values,
                r: None,
            }
        },
    )
}

fn expected(model: &BTreeMap<Bytes, Bytes>, op: &ScanOp) -> Vec<Item> {
    let KeyRange {
        prefix,
        start,
        end,
        delimiter,
        reverse,
    } = &op.range;
    let item = |(key, value): (&Bytes, &Bytes)| {
        let mut ends = prefix.len() + delimiter.len()..=key.len();
        match ends.find(|&end| !delimiter.is_empty() && key[..end].ends_with(delimiter)) {
            Some(end) => (key.slice(..end), None),
            None => (
                key.clone(),
                Some(if op.values {
                    value.clone()
                } else {
                    Bytes::new()
                }),
            ),
        }
    };
    let inside = model
        .iter()
        .filter(|(key, _)| key.starts_with(prefix) && start <= key && *key < end);
    let mut items: Vec<Item> = inside.map(item).collect();
    items.dedup();
    if *reverse {
        items.reverse();
    }
    items
}

proptest! {
    #[test]
    fn scans_match_a_model_despite_missed_writes(
        writes in prop::collection::vec((binary(1..5), any::<bool>(), 1..6_u64), 0..80),
        scans in prop::collection::vec((scan_ops(), 1..6_u64), 12),
        colocate in 0..2_u8,
    ) {
        let mut cluster = ordered(5, colocate);
        let mut model = BTreeMap::new();
        for (number, (key, is_delete, missed_by)) in writes.into_iter().enumerate() {
            let value = Bytes::from(number.to_string());
            cluster.isolate(NodeId(missed_by));
            let op = if is_delete { delete(&key) } else { put(&key, &value) };
            let reply = run(&mut cluster, NodeId(missed_by % 5 + 1), op);
            prop_assert!(stored(Some(reply)).is_some());
            cluster.heal();
            cluster.advance(10);
            if is_delete {
                model.remove(&key);
            } else {
                model.insert(key, value);
            }
        }
        for (op, node) in scans {
            prop_assert_eq!(all_pages(&mut cluster, NodeId(node), op.clone()), expected(&model, &op), "{:?}", op);
        }
    }
}

#[test]
fn page_costs_at_most_one_request_per_node() {
    for (nodes, asked) in [(3, 2..=2), (6, 4..=6)] {
        let mut cluster = ordered(nodes, 0);
        for number in 0..50 {
            cluster.write(A, format!("k{number}").as_bytes(), b"v");
        }
        assert_eq!(all_pages(&mut cluster, A, prefix("k")).len(), 50);
        let scans = served(&cluster, "scan");
        assert!(
            scans.iter().all(|count| *count <= 1) && asked.contains(&scans.iter().sum::<usize>()),
            "{scans:?}"
        );
        assert!(served(&cluster, "read").iter().all(|count| *count == 0));
    }
}

#[test]
fn a_colocated_prefix_touches_only_its_replicas() {
    let mut cluster = ordered(6, 1);
    for key in ["user/1", "user/2", "user/3/x", "users"] {
        cluster.write(A, key.as_bytes(), b"v");
    }
    assert_eq!(all_pages(&mut cluster, A, prefix("user/")).len(), 3);
    let ring = &cluster.view(A).ring;
    let owners = ring.owners(3, ring.partition(ring.token(BUCKET, b"user/9")));
    let scans = cluster.ids().into_iter().zip(served(&cluster, "scan"));
    let asked: Vec<NodeId> = scans
        .filter(|(_, count)| *count > 0)
        .map(|(node, _)| node)
        .collect();
    assert!(
        asked.len() == 2 && asked.iter().all(|node| owners.contains(node)),
        "{asked:?}"
    );
    assert_eq!(all_pages(&mut cluster, A, prefix("user")).len(), 4);
}

#[test]
fn scan_fails_over_until_quorum_is_lost() {
    let mut cluster = ordered(3, 0);
    cluster.write(A, b"k", b"v");
    cluster.isolate(B);
    assert_eq!(all_pages(&mut cluster, A, prefix("")).len(), 1);
    cluster.isolate(C);
    let error = page(&mut cluster, A, &prefix("")).unwrap_err();
    assert!(
        matches!(
            error,
            ClientError::Quorum {
                required: 2,
                received: 1,
                ..
            }
        ),
        "{error:?}"
    );
    assert_eq!(cluster.open(A), 0);
}

#[test]
fn scan_hedges_later_while_pages_are_slow() {
    let mut cluster = ordered(3, 0);
    // Returns the requests to other nodes for one page whose replies take 200 ms.
    let slow_page = |cluster: &mut Cluster| {
        let scans = |cluster: &Cluster| {
            let lost = cluster.lost_requests(A).into_iter();
            lost.filter(|(_, it)| matches!(it.kind, RequestKind::ScanShare(_)))
                .count()
        };
        let before = scans(cluster);
        cluster.isolate(A);
        let request = cluster.client(A, ClientOp::Scan(Box::new(prefix(""))));
        cluster.settle();
        cluster.advance(200 * MS);
        cluster.heal();
        cluster.deliver_lost(|message| {
            let request = message.body.request();
            request.is_some_and(|it| matches!(it.kind, RequestKind::ScanShare(_)))
        });
        let reply = cluster.reply(request);
        assert!(matches!(reply, Some(ClientReply::Scanned { .. })));
        scans(cluster) - before
    };
    let requests: Vec<_> = (0..12).map(|_| slow_page(&mut cluster)).collect();
    assert!(requests[0] > 2 && requests[11] == 1, "{requests:?}");
    for _ in 0..12 {
        page(&mut cluster, A, &prefix("")).expect("a page");
    }
    assert_eq!(slow_page(&mut cluster), requests[0]);
    // A pause has the same effect as quick pages.
    assert!((0..12).map(|_| slow_page(&mut cluster)).min() < Some(requests[0]));
    cluster.advance(6_000 * MS);
    assert_eq!(slow_page(&mut cluster), requests[0]);
}

#[test]
fn run_of_expired_keys_ends_page_with_cursor() {
    let mut cluster = ordered(1, 0);
    cluster.write(A, b"last", b"v");
    reconfigure(&mut cluster, |config| config.buckets[0].ttl_ms = Some(1));
    for number in 0..=QUERY_KEYS_MAX {
        cluster.write(A, format!("k{number:05}").as_bytes(), b"v");
    }
    cluster.advance(SECOND);
    let (items, next) = page(&mut cluster, A, &prefix("")).unwrap();
    assert!(items.is_empty() && next.is_some());
    assert_eq!(all_pages(&mut cluster, A, prefix("")).len(), 1);
}

#[test]
fn only_disputed_registers_need_consensus() {
    let mut cluster = ordered(3, 0);
    reconfigure(&mut cluster, |config| {
        config.buckets[0].conflict = ConflictMode::Linearizable;
    });
    for op in [
        put(b"a", b"1"),
        put(b"b", b"1"),
        put(b"c", b"1"),
        delete(b"c"),
    ] {
        assert!(stored(Some(run(&mut cluster, A, op))).is_some());
    }
    let values = |cluster: &mut Cluster, node| {
        let items = all_pages(cluster, node, prefix("")).into_iter();
        items.map(|(_, value)| value.unwrap()).collect::<Vec<_>>()
    };
    let reads = served(&cluster, "read");
    assert_eq!(values(&mut cluster, A), ["1", "1"]);
    assert_eq!(served(&cluster, "read"), reads);
    cluster.isolate(C);
    assert!(stored(Some(run(&mut cluster, A, put(b"b", b"2")))).is_some());
    cluster.heal();
    assert_eq!(values(&mut cluster, C), ["1", "2"]);
    assert_ne!(served(&cluster, "read"), reads);
}

#[test]
fn range_watches_are_exempt_from_ops_max() {
    let mut cluster = Cluster::with(3, |_, settings| settings.ops_max = 4);
    reconfigure(&mut cluster, |config| {
        config.set_initial_layout(BUCKET, None, 0);
    });
    for watcher in 0..8 {
        let op = RangeWatchOp {
            range: KeyRange::prefixed("app/".into()),
            watcher,
            peers: false,
        };
        cluster.client(A, ClientOp::WatchRange(Box::new(op)));
    }
    cluster.write(A, b"k", b"v");
    assert_eq!(all_pages(&mut cluster, A, prefix("")).len(), 1);
}

#[test]
fn page_reads_only_large_values_that_fit() {
    let mut cluster = ordered(3, 0);
    for key in [b"a", b"b", b"c", b"d", b"e", b"f"] {
        cluster.write(A, key, &vec![0; 200_000]);
    }
    let op = ScanOp {
        values: true,
        bytes: Some(400_000),
        ..prefix("")
    };
    let before: usize = served(&cluster, "read").iter().sum();
    assert_eq!(page(&mut cluster, A, &op).expect("a page").0.len(), 2);
    assert_eq!(served(&cluster, "read").iter().sum::<usize>() - before, 2);
}

#[test]
fn range_watch_fires_on_a_write_in_its_range() {
    let mut cluster = ordered(6, 0);
    let (owners, outsider) = cluster.placement(b"app/k");
    let watch = ClientOp::WatchRange(Box::new(RangeWatchOp {
        range: KeyRange::prefixed("app/".into()),
        watcher: 1,
        peers: true,
    }));
    let replaced = cluster.client(outsider, watch.clone());
    let request = cluster.client(outsider, watch);
    assert_eq!(cluster.reply(replaced), Some(ClientReply::Changed));
    cluster.write(owners[0], b"apple", b"v");
    assert_eq!(cluster.reply(request), None);
    cluster.write(owners[0], b"app/k", b"v");
    assert_eq!(cluster.reply(request), Some(ClientReply::Changed));
    assert_eq!(cluster.open(outsider), 0);
}

#[test]
fn online_index_build_resumes_after_a_crash() {
    const KEYS: usize = 3 * QUERY_KEYS_MAX;
    let mut cluster = Cluster::with(1, |_, settings| settings.transfer_rate = 100 << 10);
    for number in 0..KEYS {
        cluster.write(A, format!("k{number}").as_bytes(), b"v");
    }
    assert_eq!(
        page(&mut cluster, A, &prefix("")),
        Err(ClientError::NotOrdered)
    );
    reconfigure(&mut cluster, |config| config.set_ordered(BUCKET, true));
    cluster.repair();
    let progress = |cluster: &mut Cluster| match page(cluster, A, &prefix("")) {
        Err(ClientError::Indexing { permille }) => permille,
        other => panic!("{:?}", other.map(drop)),
    };
    assert_eq!(progress(&mut cluster), 0);
    cluster.advance(300 * MS);
    let before = progress(&mut cluster);
    assert!((200..500).contains(&before), "{before}");
    cluster.write(A, b"during", b"v");
    cluster.restart(A);
    cluster.advance(300 * MS);
    assert!(progress(&mut cluster) > before + 200);
    cluster.advance(5 * SECOND);
    assert_eq!(all_pages(&mut cluster, A, prefix("")).len(), KEYS + 1);

    reconfigure(&mut cluster, |config| config.set_ordered(BUCKET, false));
    cluster.repair();
    cluster.advance(30 * SECOND);
    assert_eq!(cluster.index_len(A), 0);
}

#[test]
fn dropped_partitions_are_swept_from_the_index() {
    let mut cluster = ordered(4, 0);
    cluster.rings(&[A, B, C], None);
    for number in 0..100 {
        cluster.write(A, format!("k{number}").as_bytes(), b"v");
    }
    cluster.repair();
    cluster.rings(&[A, B, C], Some(&[A, B, C, D]));
    cluster.advance(10 * SECOND);
    cluster.rings(&[A, B, C, D], None);
    let view = cluster.view(A);
    let mut dropped = cluster.records(A).clone();
    dropped.retain(|key, _| !view.keeps(A, BUCKET, view.ring.partition(key.token)));
    for key in dropped.keys() {
        cluster.lose(A, &key.key);
    }
    assert!(!dropped.is_empty() && cluster.index_len(A) == 100);
    assert_eq!(all_pages(&mut cluster, A, prefix("k1")).len(), 11);
    cluster.advance(SECOND);
    assert_eq!(cluster.index_len(A), 100 - dropped.len());
    assert_eq!(all_pages(&mut cluster, A, prefix("")).len(), 100);
}

/// Returns four nodes, of which `A` has several pages of index entries and lacks some partitions.
fn with_long_index() -> Cluster {
    let mut cluster = Cluster::with(4, |_, settings| settings.transfer_rate = 1 << 20);
    reconfigure(&mut cluster, |config| {
        config.set_initial_layout(BUCKET, None, 0);
    });
    cluster.rings(&[A, B, C], None);
    cluster.repair();
    for number in 0..4 * QUERY_KEYS_MAX {
        cluster.write(A, format!("k{number}").as_bytes(), b"v");
    }
    cluster.rings(&[A, B, C, D], None);
    let view = cluster.view(A);
    for key in cluster.records(A).clone().keys() {
        if !view.keeps(A, BUCKET, view.ring.partition(key.token)) {
            cluster.lose(A, &key.key);
        }
    }
    assert!(cluster.index_len(A) > cluster.records(A).len());
    cluster
}

#[test]
fn index_sweep_resumes_after_a_crash_and_runs_only_after_a_loss() {
    let mut cluster = with_long_index();
    while cluster.swept(A) < 3 * QUERY_KEYS_MAX {
        cluster.advance(100 * MS);
    }
    cluster.restart(A);
    // A ring version that moves nothing does not restart the sweep either.
    cluster.rings(&[A, B, C, D], None);
    cluster.advance(20 * SECOND);
    assert_eq!(cluster.index_len(A), cluster.records(A).len());
    let swept = cluster.swept(A);
    assert!(swept < QUERY_KEYS_MAX + 10, "{swept} after the restart");

    cluster.rings(&[A, B, C, D], Some(&[A, B, C]));
    cluster.rings(&[A, B, C, D], Some(&[A, B, C]));
    cluster.advance(20 * SECOND);
    assert!(cluster.swept(A) - swept < 10, "it only gains partitions");
    cluster.restart(A);
    cluster.advance(20 * SECOND);
    assert_eq!(cluster.swept(A), 0);
}

#[test]
fn resent_scan_does_not_read_a_slow_disk_again() {
    let mut cluster = ordered(3, 0);
    cluster.write(A, b"k", b"v");
    for node in cluster.ids() {
        cluster.hold_reads(node);
    }
    let request = cluster.client(A, ClientOp::Scan(Box::new(prefix(""))));
    cluster.advance(SECOND);
    for node in cluster.ids() {
        assert_eq!(cluster.waiting_scans(node), 1, "{node}");
        cluster.release_reads(node);
    }
    cluster.settle();
    let reply = cluster.reply(request);
    assert!(
        matches!(&reply, Some(ClientReply::Scanned { items, .. }) if items.len() == 1),
        "{reply:?}"
    );
}
