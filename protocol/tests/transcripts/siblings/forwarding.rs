//! The choice of the replica that mints a write, while others are down, stopping or slow.

use torc_protocol::client::{ClientError, ClientOp, ClientReply};
use torc_protocol::message::{PeerBody, PeerMessage, ReplyKind, RequestKind};
use torc_protocol::mutant::Mutant;
use torc_protocol::shard_io::{Event, Input};
use torc_protocol::siblings::Causal;
use torc_protocol::time::{MS, SECOND};
use torc_ring::NodeId;

use super::{assert_stored, blind, cluster, cluster_with, run};
use crate::nodes::{Cluster, Tune, put, stored};

fn is_mint(message: &PeerMessage) -> bool {
    let request = message.body.request();
    request.is_some_and(|it| matches!(it.kind, RequestKind::Mint { .. }))
}

fn is_refusal(message: &PeerMessage) -> bool {
    matches!(&message.body, PeerBody::Reply(reply) if matches!(reply.kind, ReplyKind::Refused(_)))
}

fn quorum_write() -> ClientOp {
    put(b"k", b"v").replacing(Causal::new())
}

/// Returns the number of sets that the node has minted.
fn minted(cluster: &Cluster, node: NodeId) -> usize {
    let events = cluster.events(node).iter();
    events
        .filter(|it| matches!(it, Event::SiblingsWritten { .. }))
        .count()
}

/// Writes through `coordinator`, and returns the minter unless the write fails or takes longer than `micros`.
fn minter_of_write(cluster: &mut Cluster, coordinator: NodeId, micros: u64) -> Option<NodeId> {
    let nodes = cluster.ids();
    let before: Vec<_> = nodes.iter().map(|&it| minted(cluster, it)).collect();
    let request = cluster.client(coordinator, quorum_write());
    cluster.advance(micros);
    stored(cluster.reply(request))?;
    let mut nodes = nodes.into_iter().zip(before);
    let minter = nodes.find(|&(node, before)| minted(cluster, node) > before);
    minter.map(|(node, _)| node)
}

/// Returns four nodes, the one that is no replica, and its preferred minter.
fn with_outsider(tune: Tune) -> (Cluster, NodeId, NodeId) {
    let mut cluster = cluster_with(4, tune);
    let (_, outsider) = cluster.placement(b"k");
    let minter = minter_of_write(&mut cluster, outsider, MS).expect("a minter");
    (cluster, outsider, minter)
}

#[test]
fn write_avoids_a_dead_replica_before_it_is_detected() {
    let succeeds = |tune: Tune| {
        let (mut cluster, outsider, preferred) = with_outsider(tune);
        cluster.isolate(preferred);
        (0..5).all(|_| minter_of_write(&mut cluster, outsider, 50 * MS).is_some())
    };
    assert!(succeeds(|_, _| {}));
    assert!(!succeeds(|_, it| it.mutant = Some(Mutant::MintWithoutProbe)));
}

#[test]
fn write_fails_over_after_a_refusal() {
    let mut cluster = cluster(4);
    let (replicas, outsider) = cluster.placement(b"k");
    for &replica in &replicas[..2] {
        cluster.fill_disk(replica, true);
    }
    assert!(stored(run(&mut cluster, outsider, blind("v"))).is_some());
    assert_stored(&cluster, &replicas[2..], &["v"]);
}

/// Returns whether a write that has failed may have been applied, and how often it was sent to a minter.
fn failure(cluster: &mut Cluster, coordinator: NodeId) -> (bool, usize) {
    let request = cluster.client(coordinator, blind("v"));
    cluster.advance(10 * SECOND);
    let Some(ClientReply::Failed(ClientError::Quorum { maybe_applied, .. })) =
        cluster.reply(request)
    else {
        panic!("{:?}", cluster.reply(request));
    };
    (maybe_applied, lost_mints(cluster, coordinator))
}

fn lost_mints(cluster: &Cluster, coordinator: NodeId) -> usize {
    let lost = cluster.lost_requests(coordinator).into_iter();
    lost.filter(|(_, it)| matches!(it.kind, RequestKind::Mint { .. }))
        .count()
}

#[test]
fn silent_minter_is_not_replaced() {
    let mut cluster = cluster(4);
    let (_, outsider) = cluster.placement(b"k");
    cluster.lose = Some((outsider, is_mint));
    assert_eq!(failure(&mut cluster, outsider), (true, 1));
}

#[test]
fn write_without_a_response_to_its_probes_is_not_written() {
    let mut cluster = cluster(4);
    let (_, outsider) = cluster.placement(b"k");
    cluster.isolate(outsider);
    assert_eq!(failure(&mut cluster, outsider), (false, 0));
}

#[test]
fn lost_probes_are_resent() {
    let mut cluster = cluster(4);
    let (_, outsider) = cluster.placement(b"k");
    cluster.isolate(outsider);
    let request = cluster.client(outsider, quorum_write());
    cluster.advance(500 * MS);
    cluster.heal();
    cluster.advance(SECOND);
    assert!(stored(cluster.reply(request)).is_some());
}

#[test]
fn stopping_replica_mints_only_if_all_are_stopping() {
    let (mut cluster, outsider, preferred) = with_outsider(|_, _| {});
    cluster.input(preferred, Input::Stop);
    let minter = minter_of_write(&mut cluster, outsider, MS);
    assert!(minter.is_some_and(|it| it != preferred), "{minter:?}");
    for replica in cluster.placement(b"k").0 {
        cluster.input(replica, Input::Stop);
    }
    assert!(minter_of_write(&mut cluster, outsider, MS).is_some());
}

#[test]
fn stopping_replica_serves_the_write_whose_probe_it_has_accepted() {
    let succeeds = |tune: Tune| {
        let (mut cluster, outsider, preferred) = with_outsider(tune);
        cluster.advance(2 * SECOND);
        cluster.lose = Some((outsider, is_mint));
        let request = cluster.client(outsider, quorum_write());
        cluster.settle();
        cluster.input(preferred, Input::Stop);
        cluster.advance(500 * MS);
        if cluster.is_idle(preferred) {
            return false;
        }
        cluster.hold_commits(&[preferred]);
        cluster.deliver_lost(is_mint);
        cluster.advance(SECOND);
        assert!(!cluster.is_idle(preferred), "it is still committing");
        cluster.release_commits(preferred);
        cluster.settle();
        assert!(cluster.is_idle(preferred));
        stored(cluster.reply(request)).is_some()
    };
    assert!(succeeds(|_, _| {}));
    assert!(!succeeds(
        |_, it| it.mutant = Some(Mutant::StopIgnoresProbes)
    ));
}

#[test]
fn late_refusal_of_a_probe_causes_no_second_mint() {
    let mints = |tune: Tune| {
        let mut cluster = cluster_with(4, tune);
        let (replicas, outsider) = cluster.placement(b"k");
        for &replica in &replicas {
            cluster.input(replica, Input::Stop);
        }
        cluster.lose = Some((outsider, is_refusal));
        cluster.client(outsider, quorum_write());
        cluster.advance(500 * MS);
        cluster.lose = Some((outsider, is_mint));
        cluster.deliver_lost(is_refusal);
        lost_mints(&cluster, outsider)
    };
    assert_eq!(mints(|_, _| {}), 1);
    assert!(mints(|_, it| it.mutant = Some(Mutant::MintSharesProbeId)) > 1);
}

/// Slows down the disk of the preferred minter, and returns whether writes avoid it for just that time.
fn avoids_slow_disk(cluster: &mut Cluster, coordinator: NodeId, preferred: NodeId) -> bool {
    let write_on_slow_disk = |cluster: &mut Cluster| {
        cluster.hold_commits(&[preferred]);
        let minter = minter_of_write(cluster, coordinator, 50 * MS);
        cluster.release_commits(preferred);
        cluster.settle();
        minter
    };
    assert_eq!(write_on_slow_disk(cluster), None, "the first one waits");
    let is_avoided = (0..20).all(|_| write_on_slow_disk(cluster).is_some());
    let mut minters = (0..20).map(|_| minter_of_write(cluster, coordinator, MS));
    is_avoided && minters.any(|it| it == Some(preferred))
}

#[test]
fn slow_replica_does_not_mint_until_it_recovers() {
    let is_avoided = |tune: Tune| {
        let (mut cluster, outsider, preferred) = with_outsider(tune);
        avoids_slow_disk(&mut cluster, outsider, preferred)
    };
    assert!(is_avoided(|_, _| {}));
    assert!(!is_avoided(
        |_, it| it.mutant = Some(Mutant::SlowMinterChosen)
    ));
}

#[test]
fn coordinator_with_a_slow_disk_forwards_its_writes() {
    let mut cluster = cluster(3);
    let own = cluster.ids()[0];
    assert_eq!(minter_of_write(&mut cluster, own, MS), Some(own));
    assert!(avoids_slow_disk(&mut cluster, own, own));
}

#[test]
fn hanging_disk_is_avoided_without_a_sample() {
    let (mut cluster, outsider, preferred) = with_outsider(|_, _| {});
    cluster.hold_commits(&[preferred]);
    assert_eq!(minter_of_write(&mut cluster, outsider, 10 * MS), None);
    for _ in 0..5 {
        assert!(minter_of_write(&mut cluster, outsider, SECOND).is_some());
    }
}

#[test]
fn slow_replica_mints_if_the_others_do_not_respond() {
    let mut cluster = cluster(3);
    let own = cluster.ids()[0];
    run(&mut cluster, own, quorum_write());
    cluster.hold_commits(&[own]);
    run(&mut cluster, own, quorum_write());
    cluster.release_commits(own);
    cluster.settle();
    cluster.isolate(own);
    let request = cluster.client(own, blind("v"));
    cluster.advance(500 * MS);
    assert!(stored(cluster.reply(request)).is_some());
}
