use super::*;

#[test]
fn metrics_have_these_labels() {
    use WritePurpose as P;
    let purposes = [P::Client, P::Hint, P::Repair].map(purpose_name);
    assert_eq!(purposes, ["write", "hint", "repair"]);
    let config = torc_ring::ConfigVersion(1);
    let refusals = [
        (Refusal::RingVersion { config }, "ring_version"),
        (Refusal::NotOwner, "not_owner"),
        (Refusal::Expired, "expired"),
        (Refusal::DiskFull, "disk_full"),
        (Refusal::Overloaded, "overloaded"),
        (Refusal::ClockDrift, "clock"),
        (Refusal::Storage, "storage"),
        (Refusal::Closed, "closed"),
        (Refusal::Inheriting, "inheriting"),
    ];
    for (refusal, label) in refusals {
        assert_eq!(outcome_of(refusal), label);
    }
}

#[test]
fn watches_are_bounded_fire_once_and_expire() {
    use crate::fixture::{START, key, local_cx, tombstone};
    let (mut cx, mut replica) = (
        local_cx(3),
        Replica::new(&ShardSettings::new(NodeId(1), 0, 1)),
    );
    crate::fixture::edit(&mut cx.topo, |topo| {
        topo.settings.watchers_max = 4;
    });
    let known = Some(tombstone(1).digest());
    let watch = |replica: &mut Replica, cx: &mut LocalCx<'_>, op: u64, partition: u64| {
        let from = Requester {
            node: NodeId(1),
            op: OpId::new(0, op),
            ring: cx.topo.ring_version(),
            deadline: START.mono.plus(op),
            trace: Bytes::new(),
        };
        replica.watch(cx, &from, &key(partition), known);
        replica.watch_count
    };
    let counts = [(1, 0), (1, 0), (2, 0), (3, 1), (4, 1), (5, 1)];
    let counts = counts.map(|(op, partition)| watch(&mut replica, &mut cx, op, partition));
    assert_eq!(
        counts,
        [1, 1, 2, 3, 4, 4],
        "one was a renewal, one exceeded the limit"
    );
    replica.fire(&mut cx, &key(0), known);
    assert_eq!(replica.watch_count, 4, "an unchanged digest fires no watch");
    replica.fire(&mut cx, &key(0), None);
    assert_eq!((replica.watch_count, replica.watches.len()), (2, 1));
    cx.now.mono = START.mono.plus(3);
    replica.expire_watches(cx.now.mono);
    assert_eq!(replica.watch_count, 1);
    cx.now.mono = START.mono.plus(4);
    replica.expire_watches(cx.now.mono);
    assert_eq!((replica.watch_count, replica.watches.len()), (0, 0));
}

#[test]
fn write_is_in_flight_from_read_to_commit() {
    use crate::fixture::{START, key, tombstone};
    let from = Requester {
        node: NodeId(1),
        op: OpId::new(0, 1),
        ring: RingVersion(3),
        deadline: START.mono,
        trace: Bytes::new(),
    };
    let mut replica = Replica::new(&ShardSettings::new(NodeId(1), 0, 1));
    assert!(!replica.has_writes());
    let commit = Commit {
        from: from.clone(),
        key: key(0),
        digest: tombstone(1).digest(),
        stored: tombstone(1).version(),
        purpose: WritePurpose::Client,
    };
    replica.commits.insert(CommitId(1), commit);
    assert!(replica.has_writes());
    let below = [3, 4].map(|ring| replica.has_commits_below(RingVersion(ring)));
    assert_eq!(below, [false, true]);
    replica.commits.clear();
    let why = ReadPurpose::BeforeWrite(IncomingWrite {
        key: key(0),
        record: tombstone(1),
        purpose: WritePurpose::Client,
        fsync: false,
        floor: Hlc(0),
    });
    let read = Read {
        from,
        why,
        tree: (key(0).bucket, torc_ring::PartitionId(0)),
        query: Query::Record(key(0)),
        floor: Hlc(0),
    };
    replica.reads.insert(ReadId(1), read);
    assert!(replica.has_writes());
}
