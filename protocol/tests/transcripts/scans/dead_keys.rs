//! Deleted and expired keys neither slow a scan nor reappear in it.

use torc_protocol::client::Value;
use torc_protocol::siblings::{Causal, Siblings};

use super::*;
use crate::nodes::get;

const MODES: [ConflictMode; 3] = [
    ConflictMode::Lww,
    ConflictMode::Siblings,
    ConflictMode::Linearizable,
];

fn bucket(mode: ConflictMode) -> Cluster {
    let mut cluster = ordered(3, 0);
    reconfigure(&mut cluster, |config| config.buckets[0].conflict = mode);
    cluster
}

/// Applies a put or delete, with the context of A's record in a `siblings` bucket.
fn apply(cluster: &mut Cluster, key: &str, mut op: ClientOp) {
    if cluster.view(A).config.buckets[0].conflict == ConflictMode::Siblings {
        let context = |record| Siblings::read(&record).unwrap().context().clone();
        op = op.replacing(
            cluster
                .stored(A, key.as_bytes())
                .map_or_else(Causal::new, context),
        );
    }
    assert!(stored(Some(run(cluster, A, op))).is_some());
}

fn add(cluster: &mut Cluster, key: &str, ttl_ms: Option<u64>) {
    let mut op = put(key.as_bytes(), b"v");
    if let ClientOp::Put {
        value: Some(value), ..
    } = &mut op
    {
        *value = Value {
            ttl_ms,
            ..value.clone()
        };
    }
    apply(cluster, key, op);
}

fn remove(cluster: &mut Cluster, key: &str) {
    apply(cluster, key, delete(key.as_bytes()));
}

fn job(number: usize) -> String {
    format!("job/{number:05}")
}

/// Returns the first key, and the number of messages and the bytes of pages that finding it took.
fn head(cluster: &mut Cluster, node: NodeId) -> (String, usize, usize) {
    let (sent, bytes) = (cluster.sent, cluster.scan_bytes);
    let mut op = ScanOp {
        limit: 1,
        ..prefix("job/")
    };
    loop {
        let (items, next) = page(cluster, node, &op).unwrap();
        if let [(key, _)] = &items[..] {
            let key = String::from_utf8_lossy(key).into();
            return (key, cluster.sent - sent, cluster.scan_bytes - bytes);
        }
        op.range.advance(&next.expect("a live key"));
    }
}

#[test]
fn first_page_cost_is_independent_of_deletes() {
    let deletes = if crate::is_long() { 20_000 } else { 3_000 };
    for mode in MODES {
        let mut cluster = bucket(mode);
        for number in 0..=deletes {
            add(&mut cluster, &job(number), None);
        }
        let (_, messages, bytes) = head(&mut cluster, A);
        for number in 0..deletes {
            remove(&mut cluster, &job(number));
        }
        for node in [A, B, C] {
            // A scan reads records only for index entries.
            assert_eq!(cluster.index_len(node), 1, "{mode:?}");
        }
        assert_eq!(head(&mut cluster, A), (job(deletes), messages, bytes));
    }
}

#[test]
fn stale_replica_does_not_mislead_a_scan() {
    for mode in MODES {
        for (node, excluded) in [(C, A), (C, B), (A, B), (B, A)] {
            let mut cluster = bucket(mode);
            for number in 0..3 {
                add(&mut cluster, &job(number), None);
            }
            remove(&mut cluster, &job(1));
            cluster.isolate(C);
            cluster.believe_dead(A, &[C]);
            remove(&mut cluster, &job(0));
            add(&mut cluster, &job(1), None);
            cluster.heal();
            cluster.believe_dead(node, &[excluded]);
            assert_eq!(head(&mut cluster, node).0, job(1), "{mode:?}");
        }
    }
}

#[test]
fn scan_removes_index_entries_of_deleted_keys() {
    for mode in MODES {
        let mut cluster = Cluster::new(3);
        reconfigure(&mut cluster, |config| config.buckets[0].conflict = mode);
        for number in 0..=100 {
            add(&mut cluster, &job(number), None);
        }
        for number in 0..100 {
            remove(&mut cluster, &job(number));
        }
        reconfigure(&mut cluster, |config| config.set_ordered(BUCKET, true));
        cluster.repair();
        cluster.advance(SECOND);
        assert_eq!(cluster.index_len(A), 101);
        assert_eq!(head(&mut cluster, A).0, job(100));
        assert_eq!(cluster.index_len(A), 1, "{mode:?}");

        // The third replica may still have the entries that the others have removed.
        for node in [B, C] {
            assert_eq!(head(&mut cluster, node).0, job(100));
            assert_eq!(cluster.index_len(node), 1, "{mode:?}");
        }
    }
}

#[test]
fn scan_marks_a_repaired_deletion_as_chosen() {
    let mut cluster = bucket(ConflictMode::Linearizable);
    add(&mut cluster, &job(0), None);
    add(&mut cluster, &job(1), None);
    cluster.isolate(C);
    cluster.believe_dead(A, &[C]);
    remove(&mut cluster, &job(0));
    cluster.heal();
    let deleted = cluster.stored(A, job(0).as_bytes()).unwrap();
    cluster.plant_behind_the_back(C, job(0).as_bytes(), deleted);
    assert_eq!(cluster.index_len(C), 2);
    assert_eq!(head(&mut cluster, C).0, job(1));
    assert_eq!(cluster.index_len(C), 1);
}

#[test]
fn deleted_registers_stay_indexed_until_finalize() {
    let mut cluster = bucket(ConflictMode::Linearizable);
    reconfigure(&mut cluster, |config| {
        config.cluster_version = ClusterVersion(Feature::ChosenDeletions.version().0 - 1);
    });
    add(&mut cluster, &job(0), None);
    add(&mut cluster, &job(1), None);
    remove(&mut cluster, &job(0));
    assert_eq!(head(&mut cluster, A).0, job(1));
    assert_eq!([A, B, C].map(|node| cluster.index_len(node)), [2; 3]);
}

#[test]
fn expired_values_are_not_sent() {
    for mode in [ConflictMode::Lww, ConflictMode::Siblings] {
        let mut cluster = bucket(mode);
        add(&mut cluster, &job(100), None);
        let before = head(&mut cluster, A);
        for number in 0..100 {
            add(&mut cluster, &job(number), Some(1_000));
        }
        assert_eq!(head(&mut cluster, A).0, job(0));
        cluster.advance(2 * SECOND);
        assert_eq!(head(&mut cluster, A), before);
    }
}

#[test]
fn expired_registers_are_deleted_in_batches() {
    const EXPIRED: usize = 10_000;
    let mut cluster = bucket(ConflictMode::Linearizable);
    add(&mut cluster, &job(EXPIRED), None);
    let before = head(&mut cluster, A);
    for number in 0..EXPIRED {
        add(&mut cluster, &job(number), Some(10_000));
    }
    cluster.advance(20 * SECOND);

    cluster.delay = MS;
    let (started, votes) = (cluster.now.mono, served(&cluster, "read"));
    let mut op = ScanOp {
        limit: 1,
        ..prefix("job/")
    };
    loop {
        let request = cluster.client(A, ClientOp::Scan(Box::new(op.clone())));
        while cluster.reply(request).is_none() {
            cluster.advance(MS);
        }
        match cluster.reply(request) {
            Some(ClientReply::Scanned { items, next }) if items.is_empty() => {
                op.range.advance(&next.unwrap());
            }
            Some(ClientReply::Scanned { items, .. }) => {
                break assert_eq!(*items[0].key(), before.0);
            }
            other => panic!("{other:?}"),
        }
    }
    let round_trips = cluster.now.mono.since(started) / (2 * MS);
    assert!(round_trips <= 150, "{round_trips} round trips");
    assert_eq!(served(&cluster, "read"), votes);

    cluster.advance(10 * MS);
    cluster.delay = 0;
    assert_eq!(head(&mut cluster, A), before);
    cluster.now.wall.0 -= 20 * SECOND;
    let request = cluster.client(B, get(job(0).as_bytes()));
    cluster.settle();
    assert_eq!(cluster.found(request), None, "after the clocks went back");
}
