//! Sibling sets: concurrent writes, hints, limits, and floors that cut through a set.

use torc_protocol::client::{ClientError, ClientOp, ClientReply, Value};
use torc_protocol::message::WritePurpose;
use torc_protocol::record::Record;
use torc_protocol::shard_io::View;
use torc_protocol::siblings::{COPIED_SIBLINGS_MAX, Causal, SIBLINGS_BYTES_MAX, SIBLINGS_REFUSE};
use torc_protocol::time::{MS, SECOND};
use torc_ring::{ClusterVersion, ConflictMode, Feature, NodeId, Quorum};

use crate::nodes::{Cluster, Tune, delete, put, put_with, stored};

mod forwarding;

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const C: NodeId = NodeId(3);

fn cluster(nodes: u64) -> Cluster {
    cluster_with(nodes, |_, settings| {
        settings.floor_interval = 4 * SECOND;
        settings.floor_margin = 5 * SECOND;
    })
}

fn cluster_with(nodes: u64, tune: Tune) -> Cluster {
    cluster_at(ClusterVersion::LATEST, nodes, tune)
}

fn cluster_at(version: ClusterVersion, nodes: u64, tune: Tune) -> Cluster {
    let mut cluster = Cluster::build(nodes, 0, tune);
    let mut config = cluster.view(A).config.finalized(version);
    config.buckets[0].conflict = ConflictMode::Siblings;
    let view = View::new(config);
    for node in cluster.ids() {
        cluster.apply_view(node, &view);
    }
    cluster.settle();
    cluster
}

fn run(cluster: &mut Cluster, node: NodeId, op: ClientOp) -> Option<ClientReply> {
    let request = cluster.client(node, op);
    cluster.advance(250 * MS);
    cluster.reply(request)
}

fn blind(value: &str) -> ClientOp {
    put_with(b"k", value.as_bytes(), Quorum::One).replacing(Causal::new())
}

fn read(cluster: &mut Cluster) -> Record {
    match run(
        cluster,
        A,
        ClientOp::Get {
            key: "k".into(),
            r: Some(Quorum::All),
        },
    ) {
        Some(ClientReply::Found {
            record: Some(set), ..
        }) => set,
        other => panic!("{other:?}"),
    }
}

fn texts(set: &Record) -> Vec<String> {
    set.sibling_values(0)
        .iter()
        .map(|value| String::from_utf8_lossy(&value.value_bytes()).into())
        .collect()
}

#[track_caller]
fn assert_stored(cluster: &Cluster, nodes: &[NodeId], expected: &[&str]) {
    for &node in nodes {
        assert_eq!(
            texts(&cluster.stored(node, b"k").expect("a set")),
            expected,
            "{node}"
        );
    }
}

#[test]
fn the_mode_needs_a_finalized_cluster() {
    let mut config = Cluster::new(3).view(A).config.clone();
    config.buckets[0].conflict = ConflictMode::Siblings;
    assert!(
        config
            .validate()
            .is_err_and(|error| error.to_string().contains("siblings"))
    );
    assert!(config.finalized(ClusterVersion::LATEST).validate().is_ok());
}

#[test]
fn hints_merge_writes_across_a_partition() {
    let mut cluster = cluster(3);
    run(&mut cluster, A, blind("base"));
    let seen = read(&mut cluster).sibling_context();
    cluster.isolate(A);
    for (node, value) in [(A, b"a"), (B, b"b")] {
        let op = put_with(b"k", value, Quorum::One).replacing(seen.clone());
        assert!(stored(run(&mut cluster, node, op)).is_some());
    }
    cluster.advance(3 * SECOND);
    assert_eq!([A, B].map(|node| cluster.hints_on_disk(node)), [2, 1]);
    cluster.heal();
    cluster.advance(30 * SECOND);
    assert_stored(&cluster, &[A, B, C], &["a", "b"]);
}

#[test]
fn hint_replaces_only_the_sets_that_it_includes() {
    let mut cluster = cluster(4);
    let (owners, outsider) = cluster.placement(b"k");
    cluster.believe_dead(outsider, &owners[1..]);
    for value in ["a", "b"] {
        assert!(stored(run(&mut cluster, outsider, blind(value))).is_some());
        assert_eq!(cluster.hints_on_disk(outsider), 2);
    }
    // The second replica mints a write before it has the others, because no hint can be read.
    cluster.hold_reads(outsider);
    cluster.believe_dead(outsider, &[owners[0], owners[2]]);
    assert!(stored(run(&mut cluster, outsider, blind("c"))).is_some());
    assert_eq!(cluster.hints_on_disk(outsider), 4);
    cluster.release_reads(outsider);
    cluster.believe_dead(outsider, &[]);
    cluster.advance(2 * SECOND);
    assert_stored(&cluster, &owners, &["a", "b", "c"]);
}

#[test]
fn different_hints_that_merge_into_one_set_are_both_stored() {
    let mut cluster = cluster(3);
    cluster.isolate(A);
    run(&mut cluster, B, blind("earlier"));
    run(&mut cluster, A, blind("later"));
    let [own, earlier] = [A, B].map(|node| cluster.stored(node, b"k").expect("a set"));
    let both = own.merge(earlier.clone()).expect("a set");
    cluster.hold_commits(&[A]);
    for (from, hint) in [(B, earlier), (C, both)] {
        let refusal = cluster.ask_write(A, from, b"k", hint, WritePurpose::Hint);
        assert_eq!(refusal, None);
    }
    cluster.release_commits(A);
    cluster.settle();
    assert_stored(&cluster, &[A], &["earlier", "later"]);
}

#[test]
fn full_set_refuses_writes_that_grow_it() {
    let mut cluster = cluster(3);
    let refused = Some(ClientReply::Failed(ClientError::TooManySiblings));
    for _ in 0..SIBLINGS_REFUSE {
        cluster.client(A, blind("v"));
    }
    assert_eq!(run(&mut cluster, A, blind("v")), refused);
    let full = read(&mut cluster);
    assert_eq!(texts(&full).len(), SIBLINGS_REFUSE);
    run(
        &mut cluster,
        B,
        put(b"k", b"merged").replacing(full.sibling_context()),
    );
    assert_eq!(
        run(&mut cluster, A, blind(&"v".repeat(SIBLINGS_BYTES_MAX))),
        refused
    );
    assert_stored(&cluster, &[A, B, C], &["merged"]);
}

fn copy_of(first: &str, more: &[&'static str], seen: Causal) -> ClientOp {
    let value = |&text: &&'static str| Value {
        bytes: text.into(),
        content_type: "".into(),
        ttl_ms: None,
        expires_ms: None,
    };
    put_with(b"k", first.as_bytes(), Quorum::All).copying(seen, more.iter().map(value).collect())
}

#[test]
fn a_copy_stores_all_of_its_values_or_none() {
    let mut cluster = cluster(3);
    run(&mut cluster, A, blind("replaced"));
    let seen = read(&mut cluster).sibling_context();
    run(&mut cluster, B, blind("kept"));
    run(&mut cluster, C, copy_of("a", &["b", "b"], seen));
    assert_eq!(texts(&read(&mut cluster)), ["kept", "a", "b", "b"]);

    let one_too_many = copy_of("v", &vec!["v"; COPIED_SIBLINGS_MAX - 4], Causal::new());
    let refused = Some(ClientReply::Failed(ClientError::TooManySiblings));
    assert_eq!(run(&mut cluster, A, one_too_many), refused);

    let seen = read(&mut cluster).sibling_context();
    run(&mut cluster, C, blind("later"));
    run(&mut cluster, A, put(b"k", b"merged").replacing(seen));
    assert_eq!(texts(&read(&mut cluster)), ["later", "merged"]);
}

#[test]
fn copies_exceed_the_limits_for_writes_once_the_upgrade_is_finalized() {
    let copy = |value: &str| copy_of(value, &[], Causal::new());
    let mut cluster = cluster(3);
    for _ in 0..SIBLINGS_REFUSE {
        cluster.client(A, blind("v"));
    }
    cluster.settle();
    for value in ["v", &"v".repeat(SIBLINGS_BYTES_MAX)] {
        assert!(stored(run(&mut cluster, A, copy(value))).is_some());
    }
    assert_eq!(texts(&read(&mut cluster)).len(), SIBLINGS_REFUSE + 2);
    let refused = Some(ClientReply::Failed(ClientError::TooManySiblings));
    assert_eq!(run(&mut cluster, B, blind("v")), refused);

    let earlier = ClusterVersion(Feature::SiblingCopies.version().0 - 1);
    let mut cluster = cluster_at(earlier, 3, |_, _| {});
    assert!(matches!(
        run(&mut cluster, A, copy("v")),
        Some(ClientReply::Failed(ClientError::NotFinalized(_)))
    ));
}

#[test]
fn context_stays_short_across_ring_changes() {
    let mut cluster = cluster(3);
    for _ in 0..150 {
        for node in [A, B, C] {
            cluster.raise_ring(node);
        }
        let seen = cluster
            .stored(A, b"k")
            .map(|set| set.sibling_context())
            .unwrap_or_default();
        let of_a = seen.dots().filter(|dot| dot.node == A).collect();
        let (node, value) = if seen.is_empty() {
            (B, b"old")
        } else {
            (A, b"new")
        };
        run(&mut cluster, node, put(b"k", value).replacing(of_a));
    }
    assert_stored(&cluster, &[C], &["old", "new"]);
    let seen = read(&mut cluster).sibling_context();
    assert_eq!(seen.len(), 17);
    run(&mut cluster, C, put(b"k", b"last").replacing(seen));
    assert_stored(&cluster, &[A, B, C], &["last"]);
}

#[test]
fn a_rolled_back_replica_does_not_replace_the_value_that_it_lost() {
    let mut cluster = cluster(3);
    run(&mut cluster, A, blind("milk"));
    assert_stored(&cluster, &[A, B, C], &["milk"]);
    cluster.lose(A, b"k");
    cluster.restart(A);
    cluster.advance(4 * SECOND);
    run(&mut cluster, A, blind("eggs"));
    assert_stored(&cluster, &[B, C], &["milk", "eggs"]);

    let seen = read(&mut cluster).sibling_context();
    run(&mut cluster, A, put(b"k", b"both").replacing(seen));
    assert_stored(&cluster, &[A, B, C], &["both"]);
}

/// Deletes and collects "old". It then reappears on C, which is isolated and adds "new" to it.
fn with_a_stale_value() -> Cluster {
    let mut cluster = cluster(3);
    cluster.repair();
    run(&mut cluster, A, blind("old"));
    let old = read(&mut cluster);
    run(
        &mut cluster,
        B,
        delete(b"k").replacing(old.sibling_context()),
    );
    cluster.advance(30 * SECOND);
    assert_eq!([A, B, C].map(|node| cluster.records(node).len()), [0; 3]);
    cluster.isolate(C);
    cluster.plant(C, b"k", old);
    cluster.lose_floor(C);
    cluster.restart(C);
    cluster.advance(4 * SECOND);
    run(&mut cluster, C, blind("new"));
    assert_stored(&cluster, &[C], &["old", "new"]);
    cluster
}

#[test]
fn a_hint_does_not_bring_back_a_collected_value() {
    let mut cluster = with_a_stale_value();
    let set = cluster.stored(C, b"k").expect("a set");
    cluster.ask_write(A, C, b"k", set, WritePurpose::Hint);
    assert_stored(&cluster, &[A], &["new"]);
}

#[test]
fn a_read_does_not_bring_back_a_collected_value() {
    let mut cluster = with_a_stale_value();
    cluster.heal();
    assert_eq!(texts(&read(&mut cluster)), ["new"]);
    assert_stored(&cluster, &[A, B, C], &["new"]);
}

#[test]
fn anti_entropy_does_not_bring_back_a_collected_value() {
    let mut cluster = with_a_stale_value();
    // The restart makes C forget the write before it stores hints.
    cluster.restart(C);
    cluster.heal();
    for _ in 0..2 {
        cluster.repair();
        cluster.advance(30 * SECOND);
    }
    assert_stored(&cluster, &[A, B, C], &["new"]);
    assert_eq!(cluster.mark(C).floor, cluster.mark(A).floor);
}
