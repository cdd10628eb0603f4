//! Idempotency keys of a busy register: the receipt archive, its cost and its collection.

use torc_protocol::client::{ClientOp, ClientReply, MultiStepOp};
use torc_protocol::register::{Action, IDEMPOTENCY_KEYS_MAX, Outcome, Update};
use torc_protocol::shard_io::{Input, View};
use torc_protocol::time::{MS, SECOND};
use torc_ring::{BucketId, ClusterVersion, ConflictMode, Feature, NodeId, PartitionId};

use crate::nodes::{Cluster, Tune};
use crate::registers::{cluster_with, read, run, steps};

/// Archives as soon as a register holds three receipts.
const EAGER: Tune = |_, settings| {
    settings.inline_receipts_max = 2;
    (settings.floor_interval, settings.floor_margin) = (4 * SECOND, 5 * SECOND);
};

fn keyed(name: u64, action: Action) -> ClientOp {
    let update = Box::new(Update {
        idempotency_key: Some(name),
        ..Update::new(action)
    });
    let key = "k".into();
    ClientOp::Update { key, update }
}

fn incr(name: u64) -> ClientOp {
    keyed(name, Action::Increment(1))
}

/// Runs an update without letting time pass.
fn outcome(cluster: &mut Cluster, node: NodeId, op: ClientOp) -> Outcome {
    let request = cluster.client(node, op);
    cluster.settle();
    match cluster.reply(request) {
        Some(ClientReply::Updated(outcome)) => outcome,
        other => panic!("unexpected reply: {other:?}"),
    }
}

fn count(cluster: &mut Cluster, node: NodeId, names: std::ops::Range<u64>) -> Vec<Outcome> {
    names
        .map(|name| outcome(cluster, node, incr(name)))
        .collect()
}

#[test]
fn hot_counter_writes_a_bounded_number_of_bytes() {
    let (mut cluster, [first, second, third]) = cluster_with(|_, _| {});
    let (mut outcomes, mut bytes) = (Vec::new(), Vec::new());
    for start in (0..20_000).step_by(1_000) {
        let before = cluster.record_bytes;
        outcomes.extend(count(&mut cluster, first, start..start + 1_000));
        bytes.push(cluster.record_bytes - before);
    }
    println!("bytes for each thousand increments, on three replicas: {bytes:?}");
    assert!(bytes[19] <= 3 * bytes[0], "{bytes:?}");

    for name in [0, 4_096, 19_999] {
        let replayed = outcome(&mut cluster, second, incr(name));
        assert_eq!(replayed, outcomes[name as usize]);
        let other = keyed(name, Action::Increment(2));
        assert_eq!(outcome(&mut cluster, third, other), Outcome::KeyReused);
    }
    assert_eq!(read(&mut cluster, third), Some("20000".into()));
}

#[test]
fn few_receipts_and_plain_updates_skip_the_archive() {
    let (mut cluster, [first, ..]) = cluster_with(|_, _| {});
    count(&mut cluster, first, 0..128);
    assert_eq!(steps(&cluster, first, "archive"), 0);

    count(&mut cluster, first, 128..200);
    let visits = steps(&cluster, first, "archive");
    assert!(visits > 0);
    cluster.write(first, b"k", b"7");
    assert_eq!(read(&mut cluster, first), Some("7".into()));
    assert_eq!(steps(&cluster, first, "archive"), visits);
}

#[test]
fn another_majority_finds_archived_receipts() {
    let (mut cluster, [first, second, third]) = cluster_with(EAGER);
    cluster.isolate(third);
    cluster.believe_dead(first, &[third]);
    let outcomes = count(&mut cluster, first, 0..20);

    cluster.heal();
    cluster.isolate(first);
    cluster.restart(second);
    cluster.believe_dead(third, &[first]);
    cluster.advance(59 * SECOND);
    assert_eq!(count(&mut cluster, third, 0..20), outcomes);
    assert_eq!(read(&mut cluster, third), Some("20".into()));
}

#[test]
fn burst_beyond_the_ledger_takes_several_rounds() {
    let (mut cluster, owners) = cluster_with(EAGER);
    // Each name is sent twice, through different nodes.
    let requests: Vec<_> = (0..200)
        .map(|at| cluster.client(owners[at % 3], incr(at as u64 % 100)))
        .collect();
    cluster.advance(10 * MS);
    let replies: Vec<_> = requests.iter().map(|&it| cluster.reply(it)).collect();
    assert_eq!(replies[..100], replies[100..]);
    assert_eq!(read(&mut cluster, owners[0]), Some("100".into()));
}

#[test]
fn archived_receipts_are_invisible_and_collected() {
    let (mut cluster, owners @ [first, _, third]) = cluster_with(EAGER);
    let mut config = cluster.view(first).config.reissued();
    config.set_initial_layout(BucketId(1), Some(true), 0);
    let view = View::new(config);
    for node in owners {
        cluster.apply_view(node, &view);
    }
    cluster.isolate(third);
    cluster.believe_dead(first, &[third]);
    let outcomes = count(&mut cluster, first, 0..20);
    cluster.heal();
    cluster.believe_dead(first, &[]);
    cluster.repair();
    cluster.input(third, Input::Repair);
    cluster.advance(5 * SECOND);
    assert!(cluster.records(third).len() > 15, "repair copies receipts");

    let list = MultiStepOp::ListLive {
        partition: PartitionId(0),
        after: None,
        prefix: "".into(),
        limit: 100,
        r: None,
    };
    let reads =
        |cluster: &Cluster| steps(cluster, first, "fast_read") + steps(cluster, first, "slow_read");
    let before = reads(&cluster);
    let listed = run(&mut cluster, first, list.into());
    assert!(matches!(listed, Some(ClientReply::Listed { keys, .. }) if keys.len() == 1));
    assert_eq!(reads(&cluster) - before, 1, "receipts are no candidates");
    assert_eq!(owners.map(|node| cluster.index_len(node)), [1; 3]);

    cluster.write(first, b"other", b"");
    run(&mut cluster, first, keyed(20, Action::Delete));
    cluster.advance(30 * SECOND);
    assert_eq!(outcome(&mut cluster, third, incr(0)), outcomes[0]);
    cluster.advance(90 * SECOND);
    let names = |node| {
        let keys = cluster.records(node).keys();
        keys.map(|it| it.key.clone()).collect::<Vec<_>>()
    };
    assert_eq!(owners.map(names), [["other"]; 3]);
}

#[test]
fn name_is_new_again_after_its_window() {
    let (mut cluster, [first, ..]) = cluster_with(|_, settings| settings.inline_receipts_max = 2);
    count(&mut cluster, first, 0..10);
    cluster.advance(170 * SECOND);
    count(&mut cluster, first, 10..20);
    cluster.advance(20 * SECOND);
    let again = outcome(&mut cluster, first, incr(0));
    assert!(matches!(again, Outcome::Counted(_, 21)));
    count(&mut cluster, first, 20..30);
    assert_eq!(outcome(&mut cluster, first, incr(0)), again);
}

#[test]
fn finalizing_lifts_the_limit_of_a_full_ledger() {
    let mut cluster = Cluster::build(1, 0, |_, _| {});
    let node = NodeId(1);
    let apply = |cluster: &mut Cluster, version| {
        let mut config = cluster.view(node).config.finalized(version);
        config.buckets[0].conflict = ConflictMode::Linearizable;
        cluster.apply_view(node, &View::new(config));
    };
    apply(
        &mut cluster,
        ClusterVersion(Feature::ReceiptArchive.version().0 - 1),
    );
    let first = outcome(&mut cluster, node, incr(0));
    let limit = IDEMPOTENCY_KEYS_MAX as u64;
    for name in 1..limit {
        cluster.client(node, incr(name));
    }
    cluster.settle();
    assert_eq!(
        outcome(&mut cluster, node, incr(limit)),
        Outcome::TooManyKeys
    );
    assert_eq!(
        cluster.records(node).len(),
        2,
        "the register and its promise"
    );

    apply(&mut cluster, ClusterVersion::LATEST);
    let next = outcome(&mut cluster, node, incr(limit));
    assert!(matches!(next, Outcome::Counted(_, 4_097)));
    assert!(cluster.stored(node, b"k").expect("stored").len() < 1_000);
    assert_eq!(outcome(&mut cluster, node, incr(0)), first);
}
