//! Watches, lists, and the limit on requests in flight.

use bytes::Bytes;
use torc_protocol::client::{ClientError, ClientOp, ClientReply, ClientRequest, RequestId};
use torc_protocol::hlc::Hlc;
use torc_protocol::message::{PeerBody, PeerMessage, Refusal, Reply, ReplyKind, RequestKind};
use torc_protocol::record::Record;
use torc_protocol::shard_io::{Event, Input};
use torc_protocol::time::{MS, SECOND};

use super::KEY;
use crate::nodes::{A, B, C, Cluster, delete, get};

fn watch(known: Option<torc_protocol::version::Digest>) -> ClientOp {
    ClientOp::Watch {
        key: Bytes::from_static(KEY),
        r: None,
        known,
    }
}

#[test]
fn watch_returns_when_the_key_changes() {
    let mut cluster = Cluster::new(3);
    cluster.write(A, KEY, b"1");
    let known = cluster.stored(A, KEY).map(|record| record.digest());
    let waiting = cluster.client(B, watch(known));
    cluster.settle();
    assert_eq!(cluster.reply(waiting), None);
    cluster.write(C, KEY, b"2");
    assert_eq!(cluster.found(waiting).as_deref(), Some(&b"2"[..]));
    let at_once = cluster.client(B, watch(known));
    cluster.settle();
    assert_eq!(cluster.found(at_once).as_deref(), Some(&b"2"[..]));
}

#[test]
fn watch_for_creation_ignores_a_tombstone() {
    let mut cluster = Cluster::new(3);
    cluster.write(A, KEY, b"1");
    let deletion = cluster.client(A, delete(KEY));
    cluster.settle();
    assert!(cluster.reply(deletion).is_some());
    let waiting = cluster.client(B, watch(None));
    cluster.advance(100 * MS);
    assert_eq!(cluster.reply(waiting), None);
    cluster.write(C, KEY, b"2");
    assert_eq!(cluster.found(waiting).as_deref(), Some(&b"2"[..]));
    let in_vain = cluster.client(B, watch(None));
    cluster.settle();
    assert!(cluster.reply(in_vain).is_some(), "the key exists");
}

#[test]
fn watchers_of_a_key_share_their_reads() {
    let mut cluster = Cluster::new(3);
    cluster.write(A, KEY, &vec![1; 100_000]);
    let known = cluster.stored(A, KEY).map(|record| record.digest());
    let watchers = (1_000..1_100).map(RequestId);
    for id in watchers.clone() {
        let request = ClientRequest {
            deadline: cluster.now.mono.plus(60 * SECOND),
            overtime: 0,
            trace: Bytes::new(),
            bucket: torc_ring::BucketId(1),
            op: watch(known),
        };
        cluster.input(B, Input::Client(id, request));
    }
    let served = |cluster: &Cluster, name: &str| {
        let events = [A, B, C].into_iter().flat_map(|node| cluster.events(node));
        events
            .filter(|event| matches!(event, Event::Replica { op, .. } if *op == name))
            .count()
    };
    cluster.advance(20 * SECOND);
    assert_eq!(
        served(&cluster, "read"),
        2,
        "one read for the first watcher, one for those that arrived meanwhile"
    );

    // No replica reports this change; the next digest check finds it.
    let changed = cluster.record(1, b"2");
    for node in [A, B, C] {
        cluster.plant(node, KEY, changed.clone());
    }
    cluster.advance(3 * SECOND);
    for id in watchers {
        assert_eq!(cluster.found(id).as_deref(), Some(&b"2"[..]));
    }
    assert_eq!((served(&cluster, "read"), cluster.open(B)), (3, 0));
}

#[test]
fn cancelled_watch_is_dropped() {
    let mut cluster = Cluster::new(3);
    cluster.write(A, KEY, b"1");
    let known = cluster.stored(A, KEY).map(|record| record.digest());
    let waiting = cluster.client(B, watch(known));
    cluster.settle();
    assert_eq!(cluster.open(B), 1);
    cluster.input(B, Input::Cancel(waiting));
    cluster.settle();
    assert_eq!(cluster.open(B), 0);
    cluster.write(C, KEY, b"2");
    assert_eq!(
        cluster.reply(waiting),
        None,
        "a cancelled request gets no reply"
    );
}

#[test]
fn shutdown_completes_watches_at_once() {
    let mut cluster = Cluster::new(3);
    cluster.write(A, KEY, b"1");
    let known = cluster.stored(A, KEY).map(|record| record.digest());
    let waiting = cluster.client(B, watch(known));
    cluster.settle();
    cluster.input(B, Input::Stop);
    assert_eq!(cluster.found(waiting).as_deref(), Some(&b"1"[..]));
    assert_eq!(cluster.open(B), 0);
}

#[test]
fn idle_watch_returns_before_its_deadline() {
    let mut cluster = Cluster::new(3);
    cluster.write(A, KEY, b"1");
    let known = cluster.stored(A, KEY).map(|record| record.digest());
    let waiting = cluster.client(B, watch(known));
    cluster.advance(2 * SECOND);
    assert_eq!(cluster.found(waiting).as_deref(), Some(&b"1"[..]));
    cluster.advance(SECOND);
    assert_eq!(cluster.open(B), 0);
}

#[test]
fn list_merges_replicas_and_paginates() {
    let mut cluster = Cluster::with_bits(3, 0);
    for at in 0..10_u8 {
        cluster.write(A, &[b'k', at], b"v");
    }
    let dead = cluster.record(1, b"");
    cluster.plant(B, &[b'k', 4], Record::tombstone(dead.version()));
    let mut after = None;
    let mut keys = Vec::new();
    for _ in 0..10 {
        let op = ClientOp::List {
            partition: torc_ring::PartitionId(0),
            after: after.clone(),
            prefix: Bytes::new(),
            limit: 4,
            r: None,
        };
        let list = cluster.client(B, op);
        cluster.settle();
        let Some(ClientReply::Listed { keys: page, next }) = cluster.reply(list) else {
            panic!("a page")
        };
        assert!(page.len() <= 4);
        keys.extend(page.into_iter().map(|key| key.key[1]));
        after = next;
        if after.is_none() {
            break;
        }
    }
    keys.sort_unstable();
    assert_eq!(keys, [0, 1, 2, 3, 5, 6, 7, 8, 9], "each live key once");
}

#[test]
fn duplicate_refusal_does_not_fail_a_list() {
    let mut cluster = Cluster::with_bits(3, 0);
    cluster.write(A, KEY, b"v");
    cluster.cut(A, B);
    cluster.cut(A, C);
    let op = ClientOp::List {
        partition: torc_ring::PartitionId(0),
        after: None,
        prefix: Bytes::new(),
        limit: 4,
        r: None,
    };
    let list = cluster.client(A, op);
    cluster.settle();
    let (asked, request) = cluster.lost_requests(A).remove(0);
    assert!(matches!(request.kind, RequestKind::List { .. }));
    let refusal = Reply {
        op: request.op,
        ring: request.ring,
        floor: Hlc(0),
        kind: ReplyKind::Refused(Refusal::Storage),
    };
    for _ in 0..2 {
        let message = PeerMessage {
            hlc: Hlc(0),
            body: PeerBody::Reply(refusal.clone()),
        };
        cluster.input(asked, Input::Tick);
        cluster.input(A, Input::Peer(asked, message));
    }
    assert_eq!(
        cluster.reply(list),
        None,
        "two of three replicas may still respond"
    );
    cluster.heal();
    cluster.advance(600 * MS);
    assert!(matches!(
        cluster.reply(list),
        Some(ClientReply::Listed { .. })
    ));
}

#[test]
fn requests_over_ops_max_are_refused_at_once() {
    let mut cluster = Cluster::with(3, |_, settings| settings.ops_max = 2);
    cluster.isolate(A);
    let ids = [
        cluster.client(A, get(KEY)),
        cluster.client(A, get(KEY)),
        cluster.client(A, get(KEY)),
    ];
    assert_eq!(cluster.reply(ids[0]), None);
    assert_eq!(
        cluster.reply(ids[2]),
        Some(ClientReply::Failed(ClientError::Overloaded))
    );
    cluster.advance(3 * SECOND);
    assert!(ids.iter().all(|&id| cluster.reply(id).is_some()));
    assert_eq!(cluster.open(A), 0);
}
