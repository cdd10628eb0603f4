//! Transcripts of floors during ring changes: the state that new replicas and fallback replicas must inherit.

use crate::nodes::{A, B, C, Cluster, D, E, get};
use bytes::Bytes;
use torc_protocol::client::{ClientOp, ClientReply};
use torc_protocol::floor::Mark;
use torc_protocol::floor_message::FloorAsk;
use torc_protocol::hlc::Hlc;
use torc_protocol::message::{OpId, Refusal, ReplyKind, RequestKind};
use torc_protocol::record::{Parts, Record};
use torc_protocol::time::{MS, SECOND};
use torc_protocol::version::Version;
use torc_ring::{NodeId, PartitionId, RingVersion};

/// Five nodes, of which A, B and C own the one partition.
fn cluster() -> Cluster {
    let mut cluster = Cluster::build(5, 0, |_, settings| {
        settings.antientropy_age_target = 20 * SECOND;
    });
    cluster.repair();
    cluster.rings(&[A, B, C], None);
    cluster
}

fn record(micros: u64, value: &[u8]) -> Record {
    Record::value(Parts {
        version: Version {
            hlc: Hlc::from_micros(micros),
            node: A,
        },
        expiry: None,
        content_type: b"",
        value,
    })
}

/// Returns the mark of a replica that has completed a raise to `floor`.
fn raised(floor: Hlc) -> Mark {
    Mark {
        floor,
        close: floor,
        promise: floor,
    }
}

/// Returns the mark of a replica that has persisted `close` but missed the final step of the raise.
fn closed(close: Hlc) -> Mark {
    Mark {
        floor: Hlc(0),
        close,
        promise: close,
    }
}

fn covered(cluster: &Cluster, ring: RingVersion) -> Vec<NodeId> {
    let said = cluster.covered.iter().filter(|(_, of)| *of == ring);
    let mut nodes: Vec<NodeId> = said.map(|(node, _)| *node).collect();
    nodes.sort();
    nodes
}

#[test]
fn new_replicas_inherit_the_floor() {
    // A value was deleted and its tombstone collected. C then lost a file, so the value reappeared there and its
    // floor was reset.
    let mut cluster = cluster();
    let floor = Hlc::from_micros(1_000_000);
    cluster.set_mark(A, raised(floor));
    cluster.set_mark(B, raised(floor));
    cluster.plant(C, b"gone", record(1_000, b"back"));
    cluster.set_mark(C, closed(floor));
    for id in [A, B, C] {
        cluster.plant(id, b"kept", record(2_000, b"v"));
    }
    cluster.rings(&[A, B, C], Some(&[C, D, E]));
    cluster.advance(30 * SECOND);
    let ring = cluster.ring(A);
    assert_eq!(covered(&cluster, ring), cluster.ids());
    for id in [C, D, E] {
        assert_eq!(cluster.mark(id).floor, floor, "{id}");
        assert_eq!(cluster.value(id, b"gone"), None, "{id}");
        assert_eq!(
            cluster.value(id, b"kept").as_deref(),
            Some(&b"v"[..]),
            "{id}"
        );
    }
}

#[test]
fn floor_is_inherited_despite_high_latency() {
    // At this latency, two comparisons take as long as the backoff for an unusable source.
    let mut cluster = cluster();
    let floor = Hlc::from_micros(1_000_000);
    for id in [A, B, C] {
        cluster.set_mark(id, raised(floor));
        cluster.plant(id, b"kept", record(2_000, b"v"));
    }
    cluster.delay = 150 * MS;
    cluster.rings(&[A, B, C], Some(&[C, D, E]));
    cluster.advance(30 * SECOND);
    assert_eq!(covered(&cluster, cluster.ring(A)), cluster.ids());
    for id in [D, E] {
        assert_eq!(cluster.mark(id).floor, floor, "{id}");
    }
}

#[test]
fn unreachable_floor_does_not_block_transfer() {
    // All three replicas finished the compare step of a raise. Only A raised its floor, and A is dead.
    let mut cluster = cluster();
    let floor = Hlc::from_micros(1_000_000);
    cluster.set_mark(A, raised(floor));
    for id in [B, C] {
        cluster.set_mark(id, closed(floor));
    }
    for id in [A, B, C] {
        cluster.plant(id, b"kept", record(2_000, b"v"));
    }
    cluster.rings(&[A, B, C], Some(&[B, D, E]));
    cluster.isolate(A);
    cluster.advance(60 * SECOND);
    let ring = cluster.ring(B);
    for id in [B, D, E] {
        assert!(covered(&cluster, ring).contains(&id), "{id}");
        assert_eq!(
            cluster.value(id, b"kept").as_deref(),
            Some(&b"v"[..]),
            "{id}"
        );
        assert_eq!(cluster.mark(id).close, floor, "{id}");
    }
}

#[test]
fn transfer_waits_for_the_sources_closes() {
    let mut cluster = cluster();
    let floor = Hlc::from_micros(1_000_000);
    cluster.set_mark(A, raised(floor));
    for id in [B, C] {
        cluster.set_mark(id, closed(floor));
    }
    cluster.lose_floor_messages = true;
    cluster.rings(&[A, B, C], Some(&[A, D, E]));
    cluster.advance(30 * SECOND);
    let ring = cluster.ring(A);
    for id in [D, E] {
        assert!(!covered(&cluster, ring).contains(&id), "{id}");
    }
    cluster.lose_floor_messages = false;
    cluster.advance(10 * SECOND);
    assert_eq!(covered(&cluster, ring), cluster.ids());
    for id in [D, E] {
        assert_eq!(cluster.mark(id).close, floor, "{id}");
    }
}

#[test]
fn new_fallback_replica_inherits_the_close() {
    // The replicas' clocks were ahead when they closed, so the fallback replica cannot infer the close from its clock.
    let mut cluster = cluster();
    cluster.rings(&[A, B, C, D, E], None);
    let (owners, stand_in) = cluster.placement(b"k");
    let micros = cluster.now.wall.0 + 5 * SECOND;
    for &id in &owners {
        cluster.set_mark(id, closed(Hlc::from_micros(micros)));
    }
    let late = record(micros - SECOND, b"late");
    let (from, target) = (owners[0], owners[2]);
    let mut ask =
        |record: &Record| cluster.ask_stand_in(stand_in, from, target, b"k", record.clone());
    assert_eq!(ask(&late), Some(ReplyKind::Refused(Refusal::Inheriting)));
    assert_eq!(ask(&late), Some(ReplyKind::Refused(Refusal::Closed)));
    let later = record(micros + SECOND, b"later");
    assert_eq!(ask(&later), Some(ReplyKind::StoodIn));
    assert_eq!(cluster.mark(stand_in).promise, Hlc::from_micros(micros));
}

#[test]
fn read_ignores_floor_of_discarded_response() {
    // A raised its floor past a live value; B and C missed the final step of the raise. D has no data yet.
    let mut cluster = cluster();
    let floor = Hlc::from_micros(1_000_000);
    cluster.set_mark(A, raised(floor));
    for id in [B, C] {
        cluster.set_mark(id, closed(floor));
    }
    for id in [A, B, C] {
        cluster.plant(id, b"k", record(2_000, b"v"));
    }
    cluster.hold_commits(&[D]);
    cluster.rings(&[A, B, C], Some(&[A, B, D]));
    cluster.believe_dead(D, &[C]);
    cluster.hold_reads(A);
    let request = cluster.client(D, get(b"k"));
    cluster.settle();
    while cluster.answer_read(A) {}
    // A's digest causes a mismatch, and the full read that follows is slow on A's disk.
    cluster.settle();
    cluster.release_commits(D);
    cluster.advance(SECOND);
    assert!(cluster.reply(request).is_some());
    assert_eq!(cluster.found(request).as_deref(), Some(&b"v"[..]));
}

#[test]
fn read_repair_keeps_the_floor_it_merged_at() {
    let mut cluster = cluster();
    let floor = Hlc::from_micros(1_000_000);
    cluster.plant(A, b"k", record(2_000, b"v"));
    cluster.set_mark(C, raised(floor));
    for id in [B, C] {
        cluster.hold_reads(id);
    }
    let request = cluster.client(A, get(b"k"));
    cluster.settle();
    // B is slow, so the read hedges to C. B then reports no value, and C responds during the read repair.
    cluster.advance(600 * MS);
    cluster.hold_commits(&[B]);
    while cluster.answer_read(B) {}
    cluster.settle();
    while cluster.answer_read(C) {}
    cluster.settle();
    cluster.cut(A, B);
    cluster.advance(SECOND);
    let floors: Vec<Hlc> = cluster
        .lost_requests(A)
        .into_iter()
        .filter_map(|(_, request)| match request.kind {
            RequestKind::Write { floor, .. } => Some(floor),
            _ => None,
        })
        .collect();
    assert!(!floors.is_empty(), "it is sent again");
    assert!(floors.iter().all(|&floor| floor == Hlc(0)), "{floors:?}");
    assert!(cluster.reply(request).is_none());
}

#[test]
fn list_omits_collected_keys_but_not_newer() {
    // B and C missed the final step of a raise. Their later write has not reached A.
    let mut cluster = cluster();
    let floor = Hlc::from_micros(1_000_000);
    cluster.set_mark(A, raised(floor));
    for id in [B, C] {
        cluster.set_mark(id, closed(floor));
        cluster.plant(id, b"gone", record(2_000, b"v"));
        cluster.plant(id, b"new", record(2_000_000, b"v"));
    }
    let op = ClientOp::List {
        partition: PartitionId(0),
        after: None,
        prefix: Bytes::new(),
        limit: 4,
        r: None,
    };
    let list = cluster.client(A, op);
    cluster.settle();
    let Some(ClientReply::Listed { keys, .. }) = cluster.reply(list) else {
        panic!("a page")
    };
    let keys: Vec<Bytes> = keys.into_iter().map(|key| key.key).collect();
    assert_eq!(keys, ["new"]);
}

#[test]
fn raise_refuses_a_close_from_before_restart() {
    // The disk may have been rolled back to before the comparison, which brought records below the new floor.
    let mut cluster = cluster();
    let to = Hlc::from_micros(1_000_000);
    cluster.ask_floor(A, B, OpId::new(0, 1), FloorAsk::Close { to });
    cluster.restart(A);
    cluster.repair();
    cluster.ask_floor(A, B, OpId::new(0, 2), FloorAsk::Raise { to });
    assert_eq!((cluster.mark(A).close, cluster.mark(A).floor), (to, Hlc(0)));

    cluster.ask_floor(A, B, OpId::new(0, 3), FloorAsk::Close { to });
    cluster.ask_floor(A, B, OpId::new(0, 4), FloorAsk::Raise { to });
    assert_eq!(cluster.mark(A).floor, to);
}
