//! Consensus registers: round trips, failover, copied states, expiry and collection.

use bytes::Bytes;
use torc_protocol::client::{ClientError, ClientOp, ClientReply};
use torc_protocol::message::{PeerBody, RequestKind};
use torc_protocol::register::{Action, Expiry, Outcome, Tags, Update, revision};
use torc_protocol::shard_io::{Event, Input, View};
use torc_protocol::time::{MS, SECOND};
use torc_ring::{ClusterVersion, ConflictMode, NodeId, PartitionId};

use crate::nodes::{Cluster, Tune, delete, get, put, stored};

/// Returns a cluster with one partition, and its owners in order of preference.
fn cluster() -> (Cluster, [NodeId; 3]) {
    cluster_with(|_, settings| {
        settings.floor_interval = 4 * SECOND;
        settings.floor_margin = 5 * SECOND;
    })
}

pub(crate) fn cluster_with(tune: Tune) -> (Cluster, [NodeId; 3]) {
    let mut cluster = Cluster::build(3, 0, tune);
    let mut config = cluster
        .view(NodeId(1))
        .config
        .finalized(ClusterVersion::LATEST);
    config.buckets[0].conflict = ConflictMode::Linearizable;
    let view = View::new(config);
    for node in cluster.ids() {
        cluster.apply_view(node, &view);
    }
    cluster.settle();
    (
        cluster,
        view.ring
            .owners(3, PartitionId(0))
            .try_into()
            .expect("three owners"),
    )
}

fn update(key: &'static str, action: Action, edit: fn(&mut Update)) -> ClientOp {
    let mut update = Box::new(Update::new(action));
    edit(&mut update);
    ClientOp::Update {
        key: key.into(),
        update,
    }
}

fn incr() -> ClientOp {
    update("k", Action::Increment(1), |_| {})
}

pub(crate) fn run(cluster: &mut Cluster, node: NodeId, op: ClientOp) -> Option<ClientReply> {
    let request = cluster.client(node, op);
    cluster.advance(250 * MS);
    cluster.reply(request)
}

pub(crate) fn read(cluster: &mut Cluster, node: NodeId) -> Option<Bytes> {
    let request = cluster.client(node, get(b"k"));
    cluster.advance(SECOND);
    cluster.found(request)
}

pub(crate) fn steps(cluster: &Cluster, node: NodeId, step: &'static str) -> usize {
    cluster
        .events(node)
        .iter()
        .filter(|event| **event == Event::Consensus { step })
        .count()
}

#[test]
fn agreed_read_takes_one_round_trip() {
    let (mut cluster, owners) = cluster();
    cluster.write(owners[0], b"k", b"v");
    for node in owners {
        cluster.raise_ring(node);
    }
    cluster.settle();
    cluster.hold_commits(&owners);
    for (key, value) in [(b"k", Some("v".into())), (b"x", None)] {
        let before = cluster.sent;
        let request = cluster.client(owners[2], get(key));
        cluster.settle();
        assert_eq!((cluster.found(request), cluster.sent - before), (value, 2));
    }
    assert_eq!(owners.map(|node| cluster.waiting_commits(node)), [0; 3]);
}

#[test]
fn updates_share_rounds_and_skip_prepare() {
    let (mut cluster, owners) = cluster();
    run(&mut cluster, owners[1], incr());
    for at in 0..30 {
        cluster.client(owners[at % 3], incr());
    }
    cluster.settle();
    assert_eq!(read(&mut cluster, owners[2]), Some("31".into()));
    assert_eq!(
        owners.map(|node| steps(&cluster, node, "quick_prepare")),
        [1, 0, 0]
    );
    assert_eq!(
        owners.map(|node| steps(&cluster, node, "accept")),
        [3, 0, 0]
    );
}

#[test]
fn rival_completes_a_half_accepted_update() {
    let (mut cluster, [first, second, third]) = cluster();
    run(&mut cluster, first, delete(b"k"));
    cluster.cut(first, second);
    cluster.hold_commits(&[first]);
    let create = update("k", Action::Increment(1), |update| {
        update.condition.if_none_match = Some(Tags::Any);
    });
    let request = cluster.client(third, create);
    cluster.settle();
    assert_eq!(cluster.reply(request), None);
    assert_ne!(cluster.stored(third, b"k"), cluster.stored(second, b"k"));

    cluster.isolate(first);
    // The failover, and the wait for the third quick promise.
    cluster.advance(150 * MS + 5 * MS);
    assert!(matches!(
        cluster.reply(request),
        Some(ClientReply::Updated(Outcome::Counted(_, 1)))
    ));
    assert_eq!(read(&mut cluster, second), Some("1".into()));
}

#[test]
fn replaced_proposer_does_not_compete_with_its_successor() {
    let (mut cluster, [first, second, third]) = cluster();
    run(&mut cluster, third, incr());
    cluster.timeout = 5 * SECOND;
    cluster.lose = Some((
        first,
        |message| matches!(&message.body, PeerBody::Request(it) if matches!(it.kind, RequestKind::Acceptor { .. })),
    ));
    let request = cluster.client(third, incr());
    cluster.advance(1_200 * MS);
    assert!(matches!(
        cluster.reply(request),
        Some(ClientReply::Updated(Outcome::Counted(_, 2)))
    ));
    assert_eq!(steps(&cluster, second, "accept"), 1);

    let rounds = |cluster: &Cluster| {
        ["quick_prepare", "prepare", "accept"].map(|it| steps(cluster, first, it))
    };
    let before = rounds(&cluster);
    cluster.lose = None;
    cluster.advance(SECOND);
    assert_eq!(steps(&cluster, first, "conflict"), 1);
    assert_eq!(rounds(&cluster), before);
    assert_eq!(read(&mut cluster, first), Some("2".into()));
}

#[test]
fn repaired_state_below_a_promise_is_not_chosen() {
    let (mut cluster, [first, second, third]) = cluster();
    cluster.write(first, b"k", b"old");
    cluster.isolate(first);
    cluster.client(first, put(b"k", b"lower"));
    cluster.advance(3 * SECOND);

    // The second replica promises a higher ballot, and only the third accepts it.
    run(&mut cluster, third, put(b"other", b""));
    for node in [second, third] {
        cluster.believe_dead(node, &[first]);
    }
    cluster.hold_commits(&[second]);
    cluster.client(third, put(b"k", b"higher"));
    cluster.settle();
    while cluster.stored(third, b"k") == cluster.stored(second, b"k") {
        cluster.commit(second, Ok(())).expect("the promise");
        cluster.settle();
    }
    cluster.isolate(third);
    cluster.restart(second);
    cluster.advance(3 * SECOND);
    let lower = cluster.stored(first, b"k").expect("accepted by one");
    cluster.plant_behind_the_back(second, b"k", lower);

    cluster.heal();
    cluster.isolate(third);
    assert_eq!(read(&mut cluster, second), Some("lower".into()));
    cluster.heal();
    cluster.isolate(first);
    assert_eq!(read(&mut cluster, third), Some("lower".into()));
}

#[test]
fn expired_value_stays_gone_if_clocks_go_back() {
    let (mut cluster, [first, second, third]) = cluster();
    run(
        &mut cluster,
        first,
        update("k", Action::Increment(1), |update| {
            update.expiry = Expiry::After(1_000);
        }),
    );
    assert_eq!(read(&mut cluster, second), Some("1".into()));
    assert_eq!(read(&mut cluster, second), None);
    cluster.now.wall.0 -= 5 * SECOND;
    assert_eq!(read(&mut cluster, third), None);
}

#[test]
fn full_disks_leave_the_register_readable() {
    let (mut cluster, owners) = cluster();
    cluster.write(owners[0], b"k", b"v");
    for node in owners {
        cluster.fill_disk(node, true);
    }
    let refused = run(&mut cluster, owners[1], put(b"k", b"w"));
    assert!(matches!(
        refused,
        Some(ClientReply::Failed(ClientError::DiskFull {
            maybe_applied: false,
            ..
        }))
    ));
    assert_eq!(read(&mut cluster, owners[2]), Some("v".into()));
}

#[test]
fn full_disks_take_a_write_that_removes_data() {
    let (mut cluster, owners) = cluster();
    cluster.write(owners[0], b"k", b"long");
    for node in owners {
        cluster.fill_disk(node, true);
    }
    let reply = run(
        &mut cluster,
        owners[1],
        update("k", Action::Shrink, |it| it.value = "s".into()),
    );
    assert!(
        matches!(reply, Some(ClientReply::Stored { .. })),
        "{reply:?}"
    );
    assert_eq!(read(&mut cluster, owners[2]), Some("s".into()));
}

#[test]
fn idempotency_key_survives_a_clock_offset_raise() {
    let (mut cluster, owners @ [first, ..]) = cluster();
    cluster.repair();
    let keyed = || update("k", Action::Increment(1), |it| it.idempotency_key = Some(7));
    let outcome = run(&mut cluster, first, keyed());
    assert!(matches!(
        outcome,
        Some(ClientReply::Updated(Outcome::Counted(_, 1)))
    ));
    run(&mut cluster, first, delete(b"k"));

    let (config, now) = (cluster.view(first).config.clone(), cluster.now.wall.0);
    let view = View::new(config.with_ordering_time(now + 3_600 * SECOND, now));
    for node in owners {
        cluster.apply_view(node, &view);
    }
    cluster.advance(55 * SECOND);
    assert_eq!(run(&mut cluster, first, keyed()), outcome);
    cluster.advance(240 * SECOND);
    assert_eq!(
        cluster.records(first).len(),
        0,
        "collected after the window"
    );
}

#[test]
fn unconfirmed_clock_updates_no_register() {
    let (mut cluster, [first, second, _]) = cluster();
    cluster.input(first, Input::ClockConfirmed(false));
    let refused = Some(ClientReply::Failed(ClientError::ClockDrift));
    assert_eq!(run(&mut cluster, first, incr()), refused);
    assert!(matches!(
        run(&mut cluster, second, incr()),
        Some(ClientReply::Updated(_))
    ));
    for step in ["quick_prepare", "prepare"] {
        assert_eq!(steps(&cluster, first, step), 0);
    }
}

#[test]
fn deleted_registers_and_stray_promises_leave_the_disk_and_revisions_keep_rising() {
    let (mut cluster, owners @ [first, second, _]) = cluster();
    cluster.write(first, b"k", b"v");
    let deleted = stored(run(&mut cluster, second, delete(b"k"))).expect("deleted");
    run(
        &mut cluster,
        second,
        update("expires", Action::Put, |update| {
            update.expiry = Expiry::After(1);
        }),
    );
    let failed = run(
        &mut cluster,
        second,
        update("absent", Action::Put, |update| {
            update.condition.if_match = Some(Tags::Any);
        }),
    );
    assert_eq!(
        failed,
        Some(ClientReply::Updated(Outcome::ConditionFailed(None)))
    );
    cluster.isolate(first);
    cluster.client(first, put(b"only promised", b"v"));
    cluster.advance(3 * SECOND);
    assert_eq!(owners.map(|node| cluster.records(node).len()), [4, 3, 3]);

    cluster.heal();
    cluster.repair();
    cluster.advance(60 * SECOND);
    assert_eq!(owners.map(|node| cluster.records(node).len()), [0; 3]);
    let recreated = stored(run(&mut cluster, second, put(b"k", b"w"))).expect("written");
    assert!(revision(recreated) > revision(deleted).max(cluster.mark(first).floor.micros()));
}
