//! A scan of a `linearizable` bucket returns only chosen values.

use torc_protocol::record::Record;
use torc_protocol::register::{Action, Tags, Update};
use torc_protocol::store::Sync;
use torc_ring::PartitionId;

use super::*;
use crate::nodes::{Tune, get};

/// Returns a cluster with one partition, and its owners in order of preference.
fn registers(tune: Tune) -> (Cluster, [NodeId; 3]) {
    let mut cluster = Cluster::build(3, 0, tune);
    reconfigure(&mut cluster, |config| {
        config.set_initial_layout(BUCKET, None, 0);
        config.buckets[0].conflict = ConflictMode::Linearizable;
    });
    let owners = cluster.view(A).ring.owners(3, PartitionId(0)).try_into();
    (cluster, owners.expect("three owners"))
}

/// Makes only `node`, the last proposer, accept a write. Returns its register.
fn half_accept(cluster: &mut Cluster, node: NodeId, op: ClientOp) -> Record {
    let before = cluster.stored(node, b"k");
    cluster.isolate(node);
    cluster.client(node, op);
    cluster.advance(3 * SECOND);
    cluster.heal();
    let accepted = cluster.stored(node, b"k");
    assert_ne!(accepted, before);
    accepted.expect("a register")
}

fn scanned(cluster: &mut Cluster, node: NodeId) -> Option<Bytes> {
    let mut items = all_pages(cluster, node, prefix(""));
    items.pop().and_then(|(_, value)| value)
}

fn read(cluster: &mut Cluster, node: NodeId) -> Option<Bytes> {
    let request = cluster.client(node, get(b"k"));
    cluster.advance(SECOND);
    cluster.found(request)
}

#[test]
fn a_copy_that_overtakes_a_promise_is_not_undone() {
    for (op, shown) in [
        (put(b"k", b"new"), Some("new".into())),
        (delete(b"k"), None),
    ] {
        let (mut cluster, [rival, lone, slow]) = registers(|_, _| {});
        cluster.believe_dead(lone, &[rival]);
        cluster.believe_dead(rival, &[lone]);
        cluster.write(lone, b"k", b"old");
        let undecided = half_accept(&mut cluster, lone, op);

        // The slow replica loads "old" for a prepare while the commit of the repaired register is pending.
        cluster.hold_commits(&[slow]);
        cluster.plant_behind_the_back(slow, b"k", undecided.clone());
        let mut update = Box::new(Update::new(Action::Delete));
        update.condition.if_match = Some(Tags::OneOf(Vec::new()));
        let key = "k".into();
        cluster.client(rival, ClientOp::Update { key, update });
        cluster.settle();
        while cluster.stored(slow, b"k").as_ref() != Some(&undecided) {
            cluster.commit(slow, Ok(())).expect("the repair commit");
        }
        assert_eq!(cluster.waiting_commits(slow), 1, "the promise");

        assert_eq!(scanned(&mut cluster, lone), shown);
        cluster.release_commits(slow);
        cluster.settle();
        assert_eq!(read(&mut cluster, rival), shown);
    }
}

#[test]
fn an_undecided_deletion_does_not_hide_a_live_key() {
    let (mut cluster, [first, second, third]) = registers(|_, _| {});
    cluster.isolate(second);
    cluster.believe_dead(first, &[second]);
    cluster.write(first, b"k", b"v");
    cluster.believe_dead(first, &[]);
    half_accept(&mut cluster, first, delete(b"k"));

    // One replica of this quorum has no record, and the other a deletion.
    cluster.isolate(third);
    cluster.believe_dead(first, &[third]);
    let shown = scanned(&mut cluster, first);
    cluster.heal();
    cluster.isolate(first);
    assert_eq!(read(&mut cluster, third), shown);
}

#[test]
fn votes_wait_for_an_fsync_unless_every_commit_has_one() {
    let tunes: [(Tune, bool); 2] = [
        (|_, settings| settings.always_fsyncs = true, false),
        (|_, settings| settings.always_fsyncs = false, true),
    ];
    for (tune, waits) in tunes {
        for op in [get(b"k"), ClientOp::Scan(Box::new(prefix("")))] {
            let (mut cluster, [first, second, third]) = registers(tune);
            cluster.write(first, b"k", b"old");
            let undecided = half_accept(&mut cluster, first, put(b"k", b"new"));
            cluster.plant_behind_the_back(second, b"k", undecided);
            cluster.believe_dead(first, &[third]);
            cluster.hold_commits(&[second]);

            let request = cluster.client(first, op);
            cluster.settle();
            assert_eq!(cluster.reply(request).is_none(), waits);
            assert_eq!(cluster.commit(second, Ok(())), waits.then_some(Sync::Fsync));
            cluster.settle();
            assert!(matches!(
                cluster.reply(request),
                Some(ClientReply::Found { .. } | ClientReply::Scanned { .. })
            ));
        }
    }
}
