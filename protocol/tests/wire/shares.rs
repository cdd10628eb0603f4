//! The packed messages of scans.

use bytes::Bytes;
use proptest::prelude::*;
use torc_protocol::hlc::Hlc;
use torc_protocol::key_range::{BOUND_LEN_MAX, KeyRange};
use torc_protocol::message::{PeerBody, PeerMessage, ReplyKind, RequestKind};
use torc_protocol::types::snapshot_id::SnapshotId;
use torc_protocol::wire::scan::{
    PackedPage, ScanEntry, ScanPage, ScanRequest, Share, ShareRequest,
};
use torc_protocol::wire::snapshot::SnapshotRequest;
use torc_protocol::wire::{self, Blob};
use torc_ring::{BucketId, NodeId};

use crate::encoded;
use crate::samples::{blob, digest, reply, request, siblings};

/// The bits of `shape` choose the optional fields.
fn entry(key: Vec<u8>, shape: u8, number: u64) -> ScanEntry {
    let has = |bit: u8| shape & (1 << bit) != 0;
    let mut other = digest();
    other.version.node = NodeId(number);
    let digest = |bit| if has(bit) { other } else { siblings().digest() };
    ScanEntry {
        key: Blob(key.into()),
        digest: digest(0),
        is_vote: has(1),
        live: siblings().summary(0).filter(|_| has(2)).map(|mut summary| {
            (summary.digest, summary.value_len) = (digest(3), number);
            summary.expiry = has(4).then_some(number);
            summary
        }),
        record: has(5).then(siblings),
    }
}

fn page(entries: Vec<ScanEntry>, next: Option<Blob>) -> PeerBody {
    reply(ReplyKind::ScannedShare(PackedPage(ScanPage {
        entries,
        next,
    })))
}

fn message(body: PeerBody) -> PeerMessage {
    PeerMessage { hlc: Hlc(1), body }
}

pub(crate) fn samples() -> Vec<(&'static str, PeerBody)> {
    let share = |range| ShareRequest {
        scan: ScanRequest {
            bucket: BucketId(1),
            range,
            limit: 300,
            values: true,
            now_micros: 9,
        },
        share: Share {
            bytes: u32::MAX,
            likely_keys: 7,
            senders: Bytes::from_static(&[5, 1]),
        },
    };
    let bounded = KeyRange {
        prefix: "a/".into(),
        start: "a/b".into(),
        end: "a/c".into(),
        delimiter: "/".into(),
        reverse: true,
    };
    let id = SnapshotId {
        micros: 1,
        nonce: 2,
    };
    let of_snapshot = SnapshotRequest::ScanShare(id, share(KeyRange::prefixed(Bytes::new())));
    let entries = [0, 0b111, 0b1_1100, 0b10_0110].map(|it| entry(vec![b'a', it], it, 200));
    vec![
        (
            "scan share",
            request(RequestKind::ScanShare(Box::new(share(bounded)))),
        ),
        (
            "snapshot scan share",
            request(RequestKind::Snapshot(Box::new(of_snapshot))),
        ),
        ("scanned share", page(entries.into(), Some(blob(b"az")))),
    ]
}

#[test]
fn any_flipped_bit_is_refused_or_encodes_the_same_again() {
    for (_, body) in samples() {
        let frame = encoded(&message(body));
        for (at, mask) in (0..frame.len()).flat_map(|at| (0..8).map(move |bit| (at, 1 << bit))) {
            let mut changed = frame.to_vec();
            changed[at] ^= mask;
            if let Ok(decoded) = wire::decode(&changed.clone().into()) {
                assert_eq!(encoded(&decoded), changed);
            }
        }
    }
}

#[test]
fn page_cannot_expand_without_limit() {
    let decodes = |count, key_len| {
        let entries = vec![entry(vec![0; key_len], 0, 0); count];
        wire::decode(&encoded(&message(page(entries, None)))).is_ok()
    };
    assert!(decodes(4_096, 1) && !decodes(4_097, 1));
    assert!(decodes(1, BOUND_LEN_MAX) && !decodes(1, BOUND_LEN_MAX + 1));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]
    #[test]
    fn page_round_trips(
        fields in prop::collection::vec((prop::collection::vec(0..2_u8, 0..5), any::<u8>(), any::<u64>(), 0..64_u32), 0..400),
    ) {
        let entries = fields.into_iter().map(|(key, shape, number, shift)| entry(key, shape, number >> shift));
        let sent = message(page(entries.collect(), None));
        prop_assert_eq!(wire::decode(&encoded(&sent)).unwrap(), sent);
    }
}
