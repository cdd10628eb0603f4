use torc_protocol::hlc::Hlc;
use torc_protocol::message::{OpId, Reply};
use torc_protocol::record::Parts;
use torc_protocol::rng::Rng;
use torc_protocol::version::Version;
use torc_protocol::wire::Blob;
use torc_protocol::wire::scan::ScanPage;
use torc_ring::{NodeId, RingVersion};

use super::*;

/// Returns random bytes out of `symbols` different ones.
fn random(seed: u64, len: usize, symbols: u64) -> Vec<u8> {
    let mut rng = Rng::new(seed);
    (0..len).map(|_| (rng.next_u64() % symbols) as u8).collect()
}

/// Returns a page with these values.
fn message(values: &[&[u8]]) -> PeerMessage {
    let entry = |value: &&[u8]| {
        let record = Record::value(Parts {
            version: Version {
                hlc: Hlc(1),
                node: NodeId(1),
            },
            expiry: None,
            content_type: b"text/plain",
            value,
        });
        ScanEntry {
            key: Blob("key".into()),
            digest: record.digest(),
            is_vote: true,
            live: record.summary(0),
            record: Some(record),
        }
    };
    let entries = values.iter().map(entry).collect();
    let reply = Reply {
        op: OpId(1),
        ring: RingVersion(1),
        floor: Hlc(0),
        kind: ReplyKind::ScannedShare(PackedPage(ScanPage {
            entries,
            next: None,
        })),
    };
    PeerMessage {
        hlc: Hlc(1),
        body: PeerBody::Reply(reply),
    }
}

/// Returns the length of a message's frame, which must decode to the message.
fn frame_len(values: &[&[u8]]) -> usize {
    let (message, mut out) = (message(values), BytesMut::from("earlier"));
    let outgoing = Outgoing::compact(message.clone(), &mut RecentValues::default());
    let expanded_len = outgoing.encode(&mut out).unwrap();
    let (prefix, frame) = out["earlier".len()..].split_at(PREFIX_LEN);
    assert_eq!(prefix, (frame.len() as u32).to_le_bytes());
    let expanded = match segments::expanded_len(frame) {
        Some(_) => segments::expand(frame, expanded_len).unwrap(),
        None => Bytes::copy_from_slice(frame),
    };
    assert!(frame.len() <= expanded_len && expanded.len() == expanded_len);
    assert_eq!(wire::decode(&expanded).unwrap(), message);
    frame.len()
}

#[test]
fn each_value_is_compressed_by_itself() {
    let (secret, other) = (random(1, 4_000, 16), random(2, 4_000, 16));
    let (right_guess, wrong_guess) = (
        frame_len(&[&secret, &secret]),
        frame_len(&[&secret, &other]),
    );
    assert!(
        right_guess.abs_diff(wrong_guess) < 50 && wrong_guess < 5_000,
        "{right_guess} {wrong_guess}"
    );
}

#[test]
fn any_mix_of_values_is_restored() {
    let values = [
        Vec::new(),
        vec![0; VALUE_LEN_MIN - 1],
        vec![0; VALUE_LEN_MIN],
        random(1, 1_000, 256),
        // Its sample is all zeros, but it hardly shrinks.
        random(2, 64 * SAMPLE_LEN, 256)
            .chunks(64)
            .flat_map(|it| [&[0], &it[1..]].concat())
            .collect(),
        random(3, 100_000, 64),
    ];
    for (a, b) in values
        .iter()
        .flat_map(|a| values.iter().map(move |b| (a, b)))
    {
        frame_len(&[a, b, a]);
    }
}

#[test]
fn random_values_are_not_tried() {
    for len in [VALUE_LEN_MIN, 1_000, 100_000] {
        assert!((0..100).all(|seed| !may_shrink(&random(seed, len, 256))));
        assert!((0..100).all(|seed| may_shrink(&random(seed, len, 64))));
    }
}

#[test]
fn replicas_share_one_compression() {
    let (message, mut recent) = (
        message(&[&[1; 500], &random(1, 500, 256), &[2; 500]]),
        RecentValues::default(),
    );
    let [first, second] = [(); 2].map(|()| Outgoing::compact(message.clone(), &mut recent));
    first.compress();
    let values = second.values.unwrap();
    assert!(values.len() == 2 && values.iter().all(|it| it.compressed.get().is_some()));
}
