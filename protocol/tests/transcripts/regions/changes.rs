//! A cursor depends only on the logs of the replicas that it has read, and a region keeps no log of a bucket that
//! has left it.

use torc_protocol::client::ClientError;
use torc_protocol::io::stream::{ChangeCursor, ChangePage};
use torc_ring::change::stage;
use torc_ring::{BucketId, Feature, RingChange};

use super::*;
use crate::changes::{items, op, run};
use crate::nodes::member;

/// The only member in `ap`, and its replacement.
const G: NodeId = NodeId(7);
const H: NodeId = NodeId(8);
const GAP: Option<ClientError> = Some(ClientError::CursorGap);

fn seven(replicas: &str) -> Cluster {
    let mut cluster = regions(7, replicas, ConflictMode::Lww);
    cluster.repair();
    cluster
}

fn decide(cluster: &mut Cluster, config: Config) {
    let view = View::new(config);
    let members = view.config.all_members().map(|it| it.id);
    for node in members.chain(cluster.ids()) {
        cluster.apply(node, &view);
    }
    cluster.advance(SECOND);
}

fn begin(cluster: &mut Cluster, changes: &[RingChange]) {
    let mut joiner = member(H.0);
    joiner.region = region(H).into();
    let joint = stage(&cluster.view(A).config, changes, &[(H, joiner)].into());
    decide(cluster, joint.unwrap());
    cluster.advance(5 * SECOND);
}

fn change(cluster: &mut Cluster, changes: &[RingChange]) {
    begin(cluster, changes);
    let switched = cluster.view(A).config.switched();
    decide(cluster, switched.unwrap());
}

fn spread(replicas: &str) -> [RingChange; 1] {
    [RingChange::Regions {
        bucket: "default".into(),
        replicas: replicas.parse().unwrap(),
        r: None,
        w: None,
    }]
}

fn recover(cluster: &mut Cluster, nodes: &[NodeId]) {
    for &node in nodes {
        let recovering = cluster.view(A).config.with_recovering(node).unwrap();
        decide(cluster, recovering.clone());
        decide(cluster, recovering.recovered(node).unwrap());
    }
}

fn first(cluster: &mut Cluster, node: NodeId) -> ChangeCursor {
    run(cluster, node, op(None)).expect("a cursor").cursor
}

fn next(
    cluster: &mut Cluster,
    node: NodeId,
    cursor: &ChangeCursor,
) -> Result<ChangePage, ClientError> {
    let cursor = ChangeCursor::decode(&cursor.encode()).unwrap();
    run(cluster, node, op(Some(&cursor)))
}

#[track_caller]
fn assert_delivers(cluster: &mut Cluster, node: NodeId, cursor: &ChangeCursor) -> ChangeCursor {
    let page = next(cluster, node, cursor).expect("no gap");
    assert_eq!(items(&page), ["k=v"]);
    page.cursor
}

#[test]
fn lost_logs_end_only_the_cursors_that_read_their_region() {
    let mut cluster = seven("eu=3,us=3,ap=1");
    let [eu, us, ap] = [A, D, G].map(|node| first(&mut cluster, node));
    let moved = next(&mut cluster, G, &eu).unwrap().cursor;
    cluster.write(A, b"k", b"v");
    recover(&mut cluster, &[B]);
    assert_delivers(&mut cluster, G, &ap);

    change(&mut cluster, &[RingChange::Replace { dead: G, by: H }]);
    for cursor in [&ap, &moved] {
        assert_eq!(next(&mut cluster, A, cursor).err(), GAP);
    }
    assert_delivers(&mut cluster, D, &us);
    assert_delivers(&mut cluster, H, &eu);

    recover(&mut cluster, &[E, F]);
    assert_eq!(next(&mut cluster, A, &us).err(), GAP);
    assert_delivers(&mut cluster, A, &eu);
    recover(&mut cluster, &[C]);
    assert_eq!(next(&mut cluster, A, &eu).err(), GAP);
}

#[test]
fn nodes_that_never_held_the_bucket_end_no_cursor() {
    let mut cluster = seven("eu=3");
    let cursors = [A, G].map(|node| first(&mut cluster, node));
    cut_off(&mut cluster, &US);
    let partial = first(&mut cluster, A);
    assert_eq!(partial.position(D), None);
    cluster.heal();
    let partial = next(&mut cluster, A, &partial).expect("no gap").cursor;
    cluster.write(A, b"k", b"v");
    recover(&mut cluster, &[B, G]);
    change(&mut cluster, &US.map(|node| RingChange::Remove { node }));
    for cursor in cursors.iter().chain([&partial]) {
        assert_delivers(&mut cluster, A, cursor);
    }
}

#[test]
fn quorum_cursor_survives_a_minority_of_all_logs() {
    let mut cluster = seven("eu=3,us=3,ap=1");
    let mut config = cluster.view(A).config.reissued();
    config.buckets[0].r = Quorum::Quorum;
    decide(&mut cluster, config);
    let cursor = first(&mut cluster, G);
    cluster.write(A, b"k", b"v");
    recover(&mut cluster, &[B, C, G]);
    assert_delivers(&mut cluster, G, &cursor);
    recover(&mut cluster, &[D]);
    assert_eq!(next(&mut cluster, G, &cursor).err(), GAP);
}

#[test]
fn cursor_outlives_a_cut_and_the_trimming_of_other_regions_logs() {
    let mut cluster = seven("eu=3,us=3");
    let complete = first(&mut cluster, A);
    cut_off(&mut cluster, &US);
    let partial = first(&mut cluster, A);
    cluster.write(D, b"k", b"v");
    cluster.heal();
    for node in US {
        let log = cluster.logs(node).get_mut(&BucketId(1)).unwrap();
        log.head.trim(0);
        log.entries.clear();
    }
    cluster.advance(20 * SECOND);
    // Polls wait for members that were silent only once these have responded again.
    first(&mut cluster, A);
    for cursor in [&complete, &partial] {
        let cursor = assert_delivers(&mut cluster, A, cursor);
        let cursor = next(&mut cluster, A, &cursor).expect("no gap").cursor;
        assert!(cursor.position(D).is_some());
    }
    assert_eq!(next(&mut cluster, D, &complete).err(), GAP);
}

#[test]
fn region_that_is_taken_out_removes_its_logs_and_ends_its_cursors() {
    let mut cluster = seven("eu=3,us=3");
    let [eu, us] = [A, D].map(|node| first(&mut cluster, node));
    cluster.write(D, b"k", b"v");
    let crashed = cluster.logs(F).clone();
    begin(&mut cluster, &spread("eu=3"));
    let us = assert_delivers(&mut cluster, D, &us);
    let switched = cluster.view(A).config.switched().unwrap();
    decide(&mut cluster, switched);
    assert_eq!(US.map(|node| cluster.log_len(node)), [0; 3]);

    // A crash has lost the removal.
    *cluster.logs(F) = crashed;
    cluster.restart(F);
    cluster.repair();
    cluster.advance(SECOND);
    assert_eq!(cluster.log_len(F), 0);
    assert_eq!(next(&mut cluster, D, &us).err(), GAP);
    let eu = assert_delivers(&mut cluster, D, &eu);

    begin(&mut cluster, &spread("eu=3,us=3"));
    assert_eq!(next(&mut cluster, D, &us).err(), GAP);
    let both = next(&mut cluster, D, &eu).expect("no gap").cursor;
    let switched = cluster.view(A).config.switched().unwrap();
    decide(&mut cluster, switched);
    assert_eq!(next(&mut cluster, D, &us).err(), GAP);
    cluster.write(D, b"k", b"v");
    assert_delivers(&mut cluster, D, &both);
}

#[test]
fn cursor_from_before_the_log_history_counts_every_loss_until_it_catches_up() {
    let mut cluster = seven("eu=3,us=3,ap=1");
    let mut config = cluster.view(A).config.reissued();
    config.cluster_version = Feature::Regions.version();
    decide(&mut cluster, config);
    let old = first(&mut cluster, A);
    let old = next(&mut cluster, A, &old).unwrap().cursor;
    assert!(old.encode().starts_with("AQ"), "0.3.0 reads only format 1");

    let finalized = cluster.view(A).config.finalized(ClusterVersion::LATEST);
    decide(&mut cluster, finalized);
    cluster.write(A, b"k", b"v");
    let converted = assert_delivers(&mut cluster, A, &old);
    recover(&mut cluster, &[B, E]);
    assert_eq!(next(&mut cluster, A, &old).err(), GAP);
    assert!(next(&mut cluster, A, &converted).is_ok());
    // It may have been used in `ap`.
    recover(&mut cluster, &[G]);
    assert_eq!(next(&mut cluster, A, &converted).err(), GAP);
}
