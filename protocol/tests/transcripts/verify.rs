//! Transcripts of `Verify`, which asks every replica for its version of a key.

use torc_protocol::client::{ClientOp, ClientReply, Held, Holding};
use torc_protocol::shard_io::Input;
use torc_protocol::time::SECOND;
use torc_ring::NodeId;

use crate::nodes::{A, B, C, Cluster, D, E};

const KEY: &[u8] = b"k";

fn verify() -> ClientOp {
    ClientOp::Verify { key: KEY.into() }
}

fn held(reply: Option<ClientReply>) -> Option<Vec<Held>> {
    match reply? {
        ClientReply::Verified { held } => Some(held),
        other => panic!("unexpected reply: {other:?}"),
    }
}

fn of(held: &[Held], node: NodeId) -> Holding {
    let mut held = held.iter().filter(|held| held.node == node);
    held.next().expect("a replica").holding
}

#[test]
fn reports_each_replica_without_repairing() {
    let mut cluster = Cluster::new(3);
    cluster.write(A, KEY, b"old");
    let newer = cluster.record(1, b"new");
    cluster.plant(B, KEY, newer.clone());
    cluster.lose(C, KEY);
    let asked = cluster.client(A, verify());
    cluster.settle();
    let held = held(cluster.reply(asked)).expect("all replicas responded");
    assert_eq!(held.len(), 3);
    let old = cluster.stored(A, KEY).expect("stored").digest();
    assert_eq!(of(&held, A), Holding::State(Some(old)));
    assert_eq!(of(&held, B), Holding::State(Some(newer.digest())));
    assert_eq!(of(&held, C), Holding::State(None));
    assert_eq!(cluster.stored(C, KEY), None, "verify does not repair");
    assert_eq!(cluster.open(A), 0);
}

#[test]
fn waits_for_silent_but_not_dead_replicas() {
    let mut cluster = Cluster::new(3);
    cluster.write(A, KEY, b"v");
    cluster.isolate(C);
    let asked = cluster.client(A, verify());
    cluster.settle();
    assert_eq!(cluster.reply(asked), None, "C may still respond");
    cluster.advance(3 * SECOND);
    let late = held(cluster.reply(asked)).expect("a reply at the deadline");
    assert_eq!(of(&late, C), Holding::Silent);
    assert!(matches!(of(&late, B), Holding::State(Some(_))));

    cluster.believe_dead(A, &[C]);
    let asked = cluster.client(A, verify());
    cluster.settle();
    let soon = held(cluster.reply(asked)).expect("an immediate reply");
    assert_eq!(of(&soon, C), Holding::Silent);
}

#[test]
fn lost_request_is_resent() {
    let mut cluster = Cluster::new(3);
    cluster.write(A, KEY, b"v");
    cluster.cut(A, B);
    let asked = cluster.client(A, verify());
    cluster.settle();
    assert_eq!(cluster.reply(asked), None);
    cluster.heal();
    cluster.input(A, Input::Tick);
    cluster.advance(SECOND);
    let held = held(cluster.reply(asked)).expect("a reply after the resend");
    assert!(matches!(of(&held, B), Holding::State(Some(_))));
}

#[test]
fn includes_target_replicas_during_a_move() {
    let mut cluster = Cluster::ring_of(5, &[A, B, C]);
    cluster.write(A, KEY, b"v");
    cluster.rings(&[A, B, C], Some(&[A, D, E]));
    let asked = cluster.client(A, verify());
    cluster.settle();
    let held = held(cluster.reply(asked)).expect("all replicas responded");
    let mut nodes: Vec<NodeId> = held.iter().map(|held| held.node).collect();
    nodes.sort_unstable();
    assert_eq!(nodes, [A, B, C, D, E]);
    assert!(matches!(of(&held, C), Holding::State(Some(_))));
}
