//! Writes of registers whose ballot is not cached: promises in memory, and what keeps them.

use torc_protocol::client::ClientReply;
use torc_protocol::floor::Mark;
use torc_protocol::hlc::Hlc;
use torc_protocol::message::ReplyKind;
use torc_protocol::mutant::Mutant;
use torc_protocol::record::Record;
use torc_protocol::register::{AcceptorRequest, RegisterReply, State, first_ballot};
use torc_protocol::shard_io::View;
use torc_protocol::store::{StoreError, Write};
use torc_protocol::time::{MS, SECOND};
use torc_protocol::version::Version;
use torc_ring::{ClusterVersion, ConflictMode, NodeId, PartitionId};

use crate::nodes::{A, B, C, Cluster, D, Tune, put};
use crate::registers::{cluster_with, read, run, steps};

fn cluster() -> (Cluster, [NodeId; 3]) {
    cluster_with(|_, _| {})
}

fn prepares(cluster: &Cluster, node: NodeId) -> [usize; 2] {
    ["quick_prepare", "prepare"].map(|step| steps(cluster, node, step))
}

/// Returns a ballot of node A, this many microseconds after the current time.
fn ballot(cluster: &Cluster, micros: u64) -> Version {
    first_ballot(Hlc::from_micros(cluster.now.wall.0 + micros), A)
}

fn register(ballot: Version) -> Record {
    State::absent(Hlc(0)).to_record(ballot)
}

fn ask(cluster: &mut Cluster, node: NodeId, request: AcceptorRequest) -> RegisterReply {
    let from = if node == A { B } else { A };
    match cluster.ask_acceptor(node, from, request) {
        Some(ReplyKind::Register(reply)) => reply,
        other => panic!("{other:?}"),
    }
}

fn promise_quickly(cluster: &mut Cluster, node: NodeId, ballot: Version) -> RegisterReply {
    let clock = Hlc::from_micros(cluster.now.wall.0);
    ask(
        cluster,
        node,
        AcceptorRequest::QuickPrepare { ballot, clock },
    )
}

fn accepts(cluster: &mut Cluster, node: NodeId, ballot: Version) -> bool {
    let (record, clock) = (register(ballot), Hlc::from_micros(cluster.now.wall.0));
    ask(cluster, node, AcceptorRequest::Accept { record, clock }) == RegisterReply::Accepted
}

#[test]
fn new_key_takes_one_commit_on_each_acceptor() {
    let (mut cluster, owners) = cluster();
    cluster.hold_commits(&owners);
    let request = cluster.client(owners[1], put(b"k", b"v"));
    cluster.settle();
    for node in owners {
        let writes = cluster.waiting_writes(node);
        assert!(matches!(writes[0], Write::Merge { newest: true, .. }));
        cluster.commit(node, Ok(())).expect("the accept");
    }
    cluster.settle();
    let reply = cluster.reply(request);
    assert!(matches!(reply, Some(ClientReply::Stored { .. })));
    assert_eq!(prepares(&cluster, owners[0]), [1, 0]);
    assert_eq!(owners.map(|node| cluster.records(node).len()), [1; 3]);
}

#[test]
fn silent_acceptor_delays_only_some_writes() {
    let (mut cluster, [first, _, third]) = cluster();
    cluster.isolate(third);
    for key in [b"1", b"2"] {
        let request = cluster.client(first, put(key, b"v"));
        cluster.advance(6 * MS);
        let reply = cluster.reply(request);
        assert!(matches!(reply, Some(ClientReply::Stored { .. })));
    }
    assert_eq!(prepares(&cluster, first), [1, 2]);

    cluster.heal();
    cluster.advance(20 * MS);
    cluster.write(first, b"3", b"v");
    assert_eq!(prepares(&cluster, first), [2, 2]);
}

#[test]
fn unfinalized_cluster_prepares_durably() {
    let mut cluster = Cluster::build(3, 0, |_, _| {});
    let before = ClusterVersion(torc_ring::Feature::QuickPrepare.version().0 - 1);
    let mut config = cluster.view(A).config.finalized(before);
    config.buckets[0].conflict = ConflictMode::Linearizable;
    let view = View::new(config);
    for node in cluster.ids() {
        cluster.apply_view(node, &view);
    }
    cluster.write(A, b"k", b"v");
    let first = view.ring.owners(3, PartitionId(0))[0];
    assert_eq!(prepares(&cluster, first), [0, 1]);
}

#[test]
fn evicted_register_is_read_from_the_proposers_replica() {
    let (mut cluster, [first, second, _]) =
        cluster_with(|_, settings| settings.ballot_cache_bytes = 1 << 10);
    for value in [b"1", b"2"] {
        cluster.write(first, b"k", value);
    }
    assert_eq!(prepares(&cluster, first), [1, 0]);

    // The others choose a state that the proposer's replica fails to store.
    cluster.hold_commits(&[first]);
    cluster.write(second, b"k", b"3");
    cluster.commit(first, Err(StoreError::Full));
    cluster.release_commits(first);
    run(&mut cluster, second, put(b"k", b"4"));
    assert_eq!(prepares(&cluster, first), [2, 0]);
    assert_eq!(read(&mut cluster, second), Some("4".into()));
}

#[test]
fn quick_promise_survives_a_restart() {
    let tunes: [(Tune, bool); 2] = [
        (|_, _| {}, false),
        (
            |_, it| it.mutant = Some(Mutant::RestartForgetsPromises),
            true,
        ),
    ];
    for (tune, is_broken) in tunes {
        let (mut cluster, _) = cluster_with(tune);
        let (lower, promised) = (ballot(&cluster, 1), ballot(&cluster, 2));
        let reply = promise_quickly(&mut cluster, B, promised);
        assert_eq!(reply, RegisterReply::Promised(None));
        assert!(!accepts(&mut cluster, B, lower));
        cluster.restart(B);
        assert_eq!(accepts(&mut cluster, B, lower), is_broken);
    }
}

#[test]
fn ballot_beyond_the_clock_bound_gets_no_quick_promise() {
    let (mut cluster, _) = cluster();
    let far = ballot(&cluster, 10 * SECOND);
    assert_eq!(
        promise_quickly(&mut cluster, B, far),
        RegisterReply::NotQuickly
    );
}

#[test]
fn failed_accept_ends_quick_promises_because_it_may_reappear() {
    let (mut cluster, _) = cluster();
    let (record, clock) = (register(ballot(&cluster, 1)), ballot(&cluster, 0).hlc);
    cluster.hold_commits(&[B]);
    cluster.ask_acceptor(B, A, AcceptorRequest::Accept { record, clock });
    cluster
        .commit(B, Err(StoreError::Failed))
        .expect("the accept");
    cluster.release_commits(B);
    let next = ballot(&cluster, 2);
    assert_eq!(
        promise_quickly(&mut cluster, B, next),
        RegisterReply::NotQuickly
    );
}

#[test]
fn new_replica_inherits_quick_promises() {
    let tunes: [(Tune, bool); 2] = [
        (|_, _| {}, false),
        (
            |_, it| it.mutant = Some(Mutant::QuickPromisesNotInherited),
            true,
        ),
    ];
    for (tune, is_broken) in tunes {
        for close in [Hlc(0), Hlc(1)] {
            let (mut cluster, [lower, ..]) = moved_after_a_promise(tune, close);
            assert_eq!(accepts(&mut cluster, D, lower), is_broken);
        }
    }
}

#[test]
fn inherited_promise_refuses_no_proposer_whose_clock_is_behind_it() {
    for close in [Hlc(0), Hlc(1)] {
        let (mut cluster, [lower, _, higher]) = moved_after_a_promise(|_, _| {}, close);
        let (record, clock) = (register(higher), Hlc(lower.hlc.0 - 1));
        let reply = ask(&mut cluster, D, AcceptorRequest::Accept { record, clock });
        assert_eq!(reply, RegisterReply::Accepted);
    }
}

/// Makes D a new replica, after the others have quickly promised the second of the returned ballots.
fn moved_after_a_promise(tune: Tune, close: Hlc) -> (Cluster, [Version; 3]) {
    let mut cluster = Cluster::build(4, 0, tune);
    let mut config = cluster.view(A).config.finalized(ClusterVersion::LATEST);
    config.buckets[0].conflict = ConflictMode::Linearizable;
    let view = View::new(config);
    for node in cluster.ids() {
        cluster.apply_view(node, &view);
    }
    cluster.repair();
    cluster.rings(&[A, B, C], None);
    if close > Hlc(0) {
        for node in [A, B, C] {
            cluster.set_mark(
                node,
                Mark {
                    close,
                    ..Mark::default()
                },
            );
        }
        // Beyond the clock bounds from before the restarts, and then with new ones.
        cluster.advance(5 * SECOND);
        let early = ballot(&cluster, 0);
        for node in [A, B, C] {
            promise_quickly(&mut cluster, node, early);
        }
    }
    let ballots = [1, 2, 3].map(|micros| ballot(&cluster, micros));
    for node in [A, B, C] {
        let reply = promise_quickly(&mut cluster, node, ballots[1]);
        assert_eq!(reply, RegisterReply::Promised(None));
    }
    cluster.rings(&[A, B, C], Some(&[B, C, D]));
    cluster.advance(5 * SECOND);
    (cluster, ballots)
}

#[test]
fn accept_keeps_a_higher_register_that_is_being_copied() {
    let tunes: [(Tune, bool); 2] = [
        (|_, _| {}, false),
        (|_, it| it.mutant = Some(Mutant::AcceptOverwritesCopy), true),
    ];
    for (tune, is_broken) in tunes {
        let (mut cluster, _) = cluster_with(tune);
        let [lower, higher] = [1, 2].map(|micros| register(ballot(&cluster, micros)));
        cluster.hold_commits(&[B]);
        cluster.plant_behind_the_back(B, b"k", higher.clone());
        let (record, clock) = (lower.clone(), ballot(&cluster, 0).hlc);
        cluster.ask_acceptor(B, A, AcceptorRequest::Accept { record, clock });
        cluster.release_commits(B);
        cluster.settle();
        let expected = if is_broken { lower } else { higher };
        assert_eq!(cluster.stored(B, b"k"), Some(expected));
    }
}
