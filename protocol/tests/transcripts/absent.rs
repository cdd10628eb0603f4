//! Shards while a member is down: transfers, sloppy writes during a move, and floors. Each test also runs with the
//! mutant that breaks its rule.

use torc_protocol::client::ClientOp;
use torc_protocol::floor::Mark;
use torc_protocol::hlc::Hlc;
use torc_protocol::message::{Refusal, ReplyKind};
use torc_protocol::mutant::Mutant;
use torc_protocol::shard_io::{Input, View};
use torc_protocol::time::SECOND;
use torc_ring::{ClusterVersion, Config, NodeId, PartitionId, Quorum};

use crate::nodes::{A, B, C, Cluster, D, Tune, delete, put_with, stored};

const KEY: &[u8] = b"k";

/// Returns the settings without and with a mutant, each with whether it is broken.
macro_rules! tunes {
    ($mutant:ident) => {{
        let tunes: [(Tune, bool); 2] = [
            (|_, it| tune(it), false),
            (
                |_, it| {
                    tune(it);
                    it.mutant = Some(Mutant::$mutant);
                },
                true,
            ),
        ];
        tunes
    }};
}

fn tune(settings: &mut torc_protocol::shard::ShardSettings) {
    settings.floor_interval = 4 * SECOND;
    settings.floor_margin = 5 * SECOND;
}

/// Builds a finalized cluster with one partition, whose ring is the first `members` of nine nodes.
fn cluster(members: u64, tune: Tune) -> Cluster {
    let mut cluster = Cluster::build(9, 0, tune);
    cluster.repair();
    let members: Vec<NodeId> = (1..=members).map(NodeId).collect();
    let config = cluster.next_rings(&members, None).config.clone();
    apply(&mut cluster, config.finalized(ClusterVersion::LATEST));
    cluster
}

fn apply(cluster: &mut Cluster, config: Config) {
    config.validate().expect("valid");
    let view = View::new(config);
    for id in cluster.ids() {
        cluster.apply_view(id, &view);
    }
    cluster.settle();
}

fn lose(cluster: &mut Cluster, dead: &[NodeId]) {
    for &id in dead {
        cluster.isolate(id);
    }
    for id in cluster.ids() {
        cluster.believe_dead(id, dead);
    }
}

fn is_covered(cluster: &Cluster, id: NodeId) -> bool {
    cluster.covered.contains(&(id, cluster.ring(id)))
}

/// Returns the partition's replicas and fallback replicas.
fn roles(cluster: &Cluster) -> (Vec<NodeId>, Vec<NodeId>) {
    let (ring, partition) = (&cluster.view(A).ring, PartitionId(0));
    (
        ring.owners(3, partition).to_vec(),
        ring.stand_ins(3, partition).to_vec(),
    )
}

/// Begins a change that takes the `gone` members out of the ring, as dead or gracefully.
fn begin_removal(cluster: &mut Cluster, gone: &[NodeId], as_dead: bool) {
    let mut config = cluster.view(A).config.reissued();
    let stay = config.current.iter().filter(|it| !gone.contains(&it.id));
    config.target = Some(stay.cloned().collect());
    config.abandoned = gone.iter().copied().filter(|_| as_dead).collect();
    config.abandoned.sort_unstable();
    apply(cluster, config);
}

fn write_sloppily(cluster: &mut Cluster, via: NodeId, w: Quorum) -> bool {
    let mut op = put_with(KEY, b"v", w);
    if let ClientOp::Put { sloppy, .. } = &mut op {
        *sloppy = Some(true);
    }
    let request = cluster.client(via, op);
    cluster.advance(3 * SECOND);
    stored(cluster.reply(request)).is_some()
}

#[test]
fn new_replica_merges_from_the_one_that_it_replaces() {
    for (tune, is_broken) in tunes!(LoserUnread) {
        let mut cluster = cluster(3, tune);
        let loser = roles(&cluster).0[2];
        let target: Vec<NodeId> = [A, B, C, D].into_iter().filter(|&it| it != loser).collect();
        cluster.cut(D, loser);
        cluster.rings(&[A, B, C], Some(&target));
        cluster.advance(60 * SECOND);
        assert_eq!(is_covered(&cluster, D), is_broken);
        if !is_broken {
            assert_eq!(cluster.obstacles[&D].nodes, [loser].into());
            cluster.heal();
            cluster.advance(20 * SECOND);
            assert!(is_covered(&cluster, D));
        }
    }
}

#[test]
fn transfer_pauses_when_its_allowance_is_used_up() {
    let mut cluster = cluster(3, |_, _| {});
    cluster.write(A, KEY, &[7; 1_000]);
    cluster.input(D, Input::TransferAllowance(500));
    cluster.rings(&[A, B, C], Some(&[A, B, D]));
    cluster.advance(10 * SECOND);
    assert!(!is_covered(&cluster, D) && cluster.value(D, KEY).is_none());
    assert!(cluster.obstacles[&D].disk_space && cluster.obstacles[&D].nodes.is_empty());
    cluster.write(A, b"client", &[7; 1_000]);
    assert!(
        cluster.value(D, b"client").is_some(),
        "clients are not limited"
    );
    cluster.input(D, Input::TransferAllowance(5_000));
    cluster.advance(10 * SECOND);
    assert!(is_covered(&cluster, D) && cluster.value(D, KEY).is_some());
}

#[test]
fn sloppy_write_succeeds_while_dead_replicas_are_removed() {
    // With five members, both fallback replicas are the new replicas.
    for (members, removed) in [(4, 1), (5, 1), (5, 2), (9, 1), (9, 2)] {
        for (tune, is_broken) in tunes!(NoFallbacksWhileMoving) {
            let mut cluster = cluster(members, tune);
            let owners = roles(&cluster).0;
            lose(&mut cluster, &owners[1..]);
            begin_removal(&mut cluster, &owners[1..=removed], true);
            let is_written = write_sloppily(&mut cluster, owners[0], Quorum::Quorum);
            assert_eq!(is_written, !is_broken, "{removed} of {members}");
        }
    }
}

#[test]
fn new_replica_is_no_fallback_for_one_that_stays() {
    for (tune, is_broken) in tunes!(FallbackCountsTwice) {
        // The only fallback replica replaces the leaver. With the dead replica it would be all of a quorum.
        let mut cluster = cluster(4, tune);
        let owners = roles(&cluster).0;
        lose(&mut cluster, &[owners[1]]);
        begin_removal(&mut cluster, &[owners[2]], false);
        assert_eq!(
            write_sloppily(&mut cluster, owners[0], Quorum::All),
            is_broken
        );
    }
}

#[test]
fn leaver_hands_a_counted_hint_to_a_majority() {
    for (tune, is_broken) in tunes!(HintDeliveredToMinority) {
        let mut cluster = cluster(4, tune);
        let (owners, fallbacks) = roles(&cluster);
        let leaver = fallbacks[0];
        lose(&mut cluster, &owners[1..]);
        assert!(write_sloppily(&mut cluster, owners[0], Quorum::Quorum));
        begin_removal(&mut cluster, &[leaver], false);
        cluster.advance(20 * SECOND);
        assert_eq!(is_covered(&cluster, leaver), is_broken);
        assert!(is_covered(&cluster, owners[0]));
        if !is_broken {
            assert!(!cluster.obstacles[&leaver].nodes.is_empty());
            cluster.heal();
            lose(&mut cluster, &[owners[1]]);
            cluster.advance(20 * SECOND);
            assert!(is_covered(&cluster, leaver), "one replica is still down");
            assert!(cluster.value(owners[2], KEY).is_some());
        }
    }
}

fn delete_and_wait(cluster: &mut Cluster, via: NodeId) {
    let request = cluster.client(via, delete(b"other"));
    cluster.advance(60 * SECOND);
    assert!(stored(cluster.reply(request)).is_some());
}

#[test]
fn floor_needs_only_replicas_and_fallback_replicas() {
    let broken = [tunes!(FloorAwaitsAllMembers), tunes!(FallbacksUnasked)];
    for (is_fallback, tunes) in [false, true].into_iter().zip(broken) {
        for (tune, is_broken) in tunes {
            let mut cluster = cluster(9, tune);
            let (owners, fallbacks) = roles(&cluster);
            let mut others = cluster.ids().into_iter().filter(|it| !owners.contains(it));
            let dead = others.find(|it| fallbacks.contains(it) == is_fallback);
            lose(&mut cluster, &[dead.expect("nine members")]);
            delete_and_wait(&mut cluster, owners[0]);
            assert_eq!(
                cluster.mark(owners[0]).floor > Hlc(0),
                is_fallback == is_broken
            );
        }
    }
}

#[test]
fn former_fallback_replica_blocks_the_floor_until_its_hint_is_delivered() {
    for (tune, is_broken) in tunes!(HolderReleasedWithHints) {
        let mut cluster = cluster(9, tune);
        let (owners, fallbacks) = roles(&cluster);
        let holder = fallbacks[0];
        lose(&mut cluster, &[owners[2]]);
        assert!(write_sloppily(&mut cluster, owners[0], Quorum::All));
        // Its weight moves the holder to the end of the walk, and the stored table keeps the replicas.
        let config = cluster.view(A).config.clone();
        let reweigh = [torc_ring::RingChange::Reweigh {
            node: holder,
            weight: 1,
        }];
        let everyone = cluster.ids().into_iter().collect();
        let joint = torc_ring::change::stage_around(&config, &reweigh, &[].into(), &everyone)
            .expect("staged");
        apply(&mut cluster, joint.clone());
        cluster.advance(5 * SECOND);
        assert!(
            is_covered(&cluster, holder),
            "its hint does not delay the switch"
        );
        apply(&mut cluster, joint.completed().expect("joint"));
        assert!(!roles(&cluster).1.contains(&holder));
        cluster.advance(5 * SECOND);
        assert_eq!(cluster.cleared.contains(&holder), is_broken);

        cluster.heal();
        lose(&mut cluster, &[holder]);
        let leader = roles(&cluster).0[0];
        delete_and_wait(&mut cluster, leader);
        assert_eq!(cluster.mark(leader).floor, Hlc(0));
        cluster.heal();
        lose(&mut cluster, &[]);
        cluster.advance(60 * SECOND);
        assert!(cluster.cleared.contains(&holder) && cluster.mark(leader).floor > Hlc(0));
    }
}

#[test]
fn new_fallback_replica_inherits_the_promise_of_a_half_finished_close() {
    for (tune, is_broken) in tunes!(PromiseNotInherited) {
        let mut cluster = cluster(9, tune);
        let (owners, fallbacks) = roles(&cluster);
        // Only the first replica has closed, by a clock that was ahead. It does not respond.
        let promise = Hlc::from_micros(cluster.now.wall.0 + 5 * SECOND);
        for &id in &owners {
            let close = if id == owners[0] { promise } else { Hlc(0) };
            cluster.set_mark(
                id,
                Mark {
                    floor: Hlc(0),
                    close,
                    promise,
                },
            );
        }
        cluster.isolate(owners[0]);
        cluster.advance(SECOND);
        let late = cluster.record(1, b"late");
        let mut ask =
            || cluster.ask_stand_in(fallbacks[0], owners[1], owners[0], KEY, late.clone());
        assert_eq!(ask(), Some(ReplyKind::Refused(Refusal::Inheriting)));
        let expected = if is_broken {
            ReplyKind::StoodIn
        } else {
            ReplyKind::Refused(Refusal::Closed)
        };
        assert_eq!(ask(), Some(expected));
    }
}
