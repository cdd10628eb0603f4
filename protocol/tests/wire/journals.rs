//! The messages of repair from journals.

use torc_protocol::floor_message::{FloorAnswer, FloorAsk, FloorBody, FloorMessage};
use torc_protocol::hlc::Hlc;
use torc_protocol::message::{Cursor, OpId, PeerBody};
use torc_protocol::sync_message::{SyncAnswer, SyncAsk, SyncBody};
use torc_protocol::wire::journal::{Head, Page, PageRequest, Position, RangeSum};
use torc_ring::{BucketId, PartitionId, RingVersion, Token};

use super::samples::{blob, digest, sync};

pub(crate) fn samples() -> Vec<(&'static str, PeerBody)> {
    let (bucket, remaining_us) = (BucketId(1), 9);
    let request = |ask| sync(SyncBody::Ask { remaining_us, ask });
    let response = |answer| sync(SyncBody::Answer(answer));
    let floor = |body| {
        PeerBody::Floor(FloorMessage {
            op: OpId(0x70),
            ring: RingVersion(2),
            bucket,
            partition: PartitionId(6),
            floor: Hlc(0),
            body,
        })
    };
    let (number, epoch) = (3, 5);
    let position = Position { number, epoch };
    let (token, key) = (Token(8), blob(b"k"));
    let after = Cursor { token, key };
    let head = Head {
        position: Some(position),
        cursor: Some(Position::ORIGIN),
        floor: Hlc(4),
        whole: true,
    };
    let names = PageRequest {
        bucket,
        after: position,
        fingerprints: vec![1, 2],
    };
    let page = Page {
        fingerprints: vec![2, 1],
        newest: Hlc(7),
        reached: position,
    };
    let sums = [Some(after.clone()), None].map(|last| RangeSum { last, sum: 6 });
    let (entries, reached) = (vec![(after.clone(), digest())], position);
    let keys = vec![after.clone()];
    let vote = SyncAnswer::Vote {
        entries: Vec::new(),
        reached: Some(after.clone()),
        is_copy: true,
    };
    let (buckets, to) = (vec![bucket], Hlc(9));
    vec![
        ("sync heads", request(SyncAsk::Heads { buckets })),
        (
            "sync heads response",
            response(SyncAnswer::Heads(vec![head])),
        ),
        ("sync journal", request(SyncAsk::Journal(names))),
        (
            "sync journal page",
            response(SyncAnswer::Journal(Some(page))),
        ),
        (
            "sync ranges",
            request(SyncAsk::Ranges {
                bucket,
                after,
                is_audit: true,
            }),
        ),
        ("sync range sums", response(SyncAnswer::Ranges(sums.into()))),
        ("floor fetch", floor(FloorBody::Ask(FloorAsk::Fetch { to }))),
        (
            "floor fetching",
            floor(FloorBody::Answer(FloorAnswer::Fetching)),
        ),
        (
            "sync journal names",
            response(SyncAnswer::Names { entries, reached }),
        ),
        ("sync vote", request(SyncAsk::Vote { bucket, keys })),
        ("sync vote response", response(vote)),
    ]
}
