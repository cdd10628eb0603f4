//! Samples of the messages about snapshots.

use torc_protocol::key_range::KeyRange;
use torc_protocol::message::{OpId, PeerBody, ReplyKind, RequestKind};
use torc_protocol::types::snapshot_id::SnapshotId;
use torc_protocol::wire::scan::ScanRequest;
use torc_protocol::wire::snapshot::{
    Description, Descriptor, ShardAck, SnapshotError, SnapshotReply, SnapshotRequest, TokenRequest,
    Tracking,
};
use torc_ring::{NodeId, Quorum, RingVersion, Token};

use crate::samples::{blob, key, reply, request};

const ID: SnapshotId = SnapshotId {
    micros: 0x70,
    nonce: 0x71,
};

fn descriptor() -> Descriptor {
    Descriptor {
        id: ID,
        ring: RingVersion(2),
        buckets: vec![(key().bucket, Quorum::Quorum)],
        nodes: vec![NodeId(3)],
    }
}

fn requests() -> Vec<(&'static str, SnapshotRequest)> {
    let (id, bucket) = (ID, key().bucket);
    let tracking = Some(Tracking {
        since: Some(ID),
        keep_us: 9,
    });
    let scan = ScanRequest {
        bucket,
        range: KeyRange::prefixed("a".into()),
        limit: 5,
        values: true,
        now_micros: 0x70,
    };
    let list = TokenRequest {
        bucket,
        ranges: vec![(Token(1), Token(2))],
        after: None,
        prefix: blob(b"a"),
        limit: 5,
    };
    vec![
        ("snapshot probe", SnapshotRequest::Probe),
        (
            "snapshot hold",
            SnapshotRequest::Hold {
                id,
                buckets: vec![bucket],
                tracking,
            },
        ),
        (
            "snapshot release",
            SnapshotRequest::Release {
                id,
                tickets: vec![OpId(4)],
            },
        ),
        (
            "snapshot publish",
            SnapshotRequest::Publish(descriptor(), 9),
        ),
        ("snapshot renew", SnapshotRequest::Renew(id, 9)),
        ("snapshot delete", SnapshotRequest::Delete(id)),
        (
            "snapshot changes",
            SnapshotRequest::Changes {
                id,
                bucket,
                first: 6,
            },
        ),
        ("snapshot describe", SnapshotRequest::Describe(Some(id))),
        (
            "snapshot read",
            SnapshotRequest::Read {
                id,
                key: key(),
                digest_only: true,
            },
        ),
        ("snapshot scan", SnapshotRequest::Scan(id, scan)),
        ("snapshot list", SnapshotRequest::List(id, list)),
    ]
}

fn replies() -> Vec<(&'static str, SnapshotReply)> {
    let shard = |ack| SnapshotReply::Shard {
        shard: 1,
        shards: 4,
        ack,
    };
    let description = Description {
        descriptor: descriptor(),
        remaining_us: 9,
        config: Some(blob(b"config")),
    };
    vec![
        ("snapshot done", shard(ShardAck::Done)),
        ("snapshot held", shard(ShardAck::Held(OpId(4)))),
        ("snapshot changed", shard(ShardAck::Changed(vec![6], true))),
        (
            "snapshot refused",
            shard(ShardAck::Refused(SnapshotError::Untracked)),
        ),
        (
            "snapshot described",
            SnapshotReply::Described(vec![description]),
        ),
        ("snapshot gone", SnapshotReply::Gone),
        ("snapshot not indexed", SnapshotReply::NotIndexed),
    ]
}

pub(crate) fn samples() -> Vec<(&'static str, PeerBody)> {
    let requests = requests().into_iter();
    let requests = requests.map(|(name, it)| (name, request(RequestKind::Snapshot(Box::new(it)))));
    let replies = replies().into_iter();
    let replies = replies.map(|(name, it)| (name, reply(ReplyKind::Snapshot(Box::new(it)))));
    requests.chain(replies).collect()
}
