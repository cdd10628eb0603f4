//! The wire format: golden bytes for every kind of message, rejection of invalid frames, and codec properties.
//!
//! `golden` holds a line per message: its name and its bytes in hexadecimal. Changing a line breaks
//! compatibility: append variants under a new cluster version. `PRINT_GOLDEN=1 cargo test -p torc-protocol --test
//! wire -- --nocapture` prints what the lines would be.
#![allow(missing_docs)]

mod absent;
mod config;
mod delegation;
mod fuzz_short;
mod journals;
mod parts;
mod regions;
mod released;
mod samples;
mod shares;
mod size;
mod snapshots;
mod stripes;
mod transactions;

use std::fmt::Write as _;

use bytes::{Bytes, BytesMut};
use proptest::prelude::*;
use torc_protocol::hlc::Hlc;
use torc_protocol::message::{
    Cursor, ListEntry, Listed, PeerBody, PeerMessage, RecordKey, ReplyKind, Request, RequestKind,
    WritePurpose,
};
use torc_protocol::record::{Parts, Record};
use torc_protocol::version::Version;
use torc_protocol::wire::{self, WIRE_VERSION, WireError};
use torc_ring::{BucketId, NodeId, Token};

use samples::{blob, digest, reply, request, samples, siblings};

fn encoded(message: &PeerMessage) -> Bytes {
    let mut out = BytesMut::new();
    wire::encode(message, &mut out).expect("within the limit");
    out.freeze()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}

#[test]
#[allow(clippy::disallowed_methods)] // a test's own setting
fn messages_match_their_golden_bytes() {
    let actual: Vec<String> = samples()
        .iter()
        .map(|(name, message)| format!("{name}: {}", hex(&encoded(message))))
        .collect();
    if std::env::var_os("PRINT_GOLDEN").is_some() {
        println!("{}", actual.join("\n"));
    }
    let golden: Vec<&str> = include_str!("golden").lines().collect();
    for (actual, golden) in actual.iter().zip(&golden) {
        assert_eq!(actual, golden, "the wire format has changed");
    }
    assert_eq!(actual.len(), golden.len(), "a line per message");
}

#[test]
fn messages_round_trip_without_copying() {
    for (name, message) in samples() {
        let frame = encoded(&message);
        assert_eq!(wire::decode(&frame).expect(name), message, "{name}");
    }
    let (_, message) = &samples()[0];
    let frame = encoded(message);
    let decoded = wire::decode(&frame).expect("decodes");
    let PeerBody::Request(Request {
        kind: RequestKind::Write { record, .. },
        ..
    }) = decoded.body
    else {
        panic!("the first sample is a write");
    };
    let inside = frame.as_ptr_range().contains(&record.as_bytes().as_ptr());
    assert!(inside, "a value is not copied");
}

#[test]
fn truncated_or_padded_frame_is_refused() {
    for (name, message) in samples() {
        let frame = encoded(&message);
        for len in 0..frame.len() {
            assert!(
                wire::decode(&frame.slice(..len)).is_err(),
                "{name} cut at {len}"
            );
        }
        let mut longer = frame.to_vec();
        longer.push(0);
        assert!(
            matches!(
                wire::decode(&longer.into()),
                Err(WireError::Trailing { left: 1 })
            ),
            "{name}"
        );
    }
}

#[test]
fn other_wire_version_is_reported_first() {
    let mut frame = encoded(&samples()[0].1).to_vec();
    frame[0] = WIRE_VERSION + 1;
    let refused = wire::decode(&frame.into());
    assert!(matches!(refused, Err(WireError::Version { theirs }) if theirs == WIRE_VERSION + 1));
    assert!(matches!(wire::decode(&Bytes::new()), Err(WireError::Empty)));
}

#[test]
fn hostile_length_fails_without_allocating() {
    // In the `configs` sample, the count occupies the 8 bytes before the first config.
    let (_, message) = samples()
        .into_iter()
        .find(|(name, _)| *name == "configs")
        .expect("a configs sample");
    let frame = encoded(&message);
    let at = 1 + 8 + 4 + 4 + 8 + 8;
    assert_eq!(frame[at..at + 8], 2_u64.to_le_bytes(), "the count");
    for count in [3, 1 << 20, 1 << 40, u64::MAX / 2, u64::MAX] {
        let mut hostile = frame.to_vec();
        hostile[at..at + 8].copy_from_slice(&count.to_le_bytes());
        assert!(wire::decode(&hostile.into()).is_err(), "{count}");
    }
}

#[test]
fn a_damaged_record_or_key_is_refused() {
    let frame = encoded(&samples()[0].1);
    let text = frame
        .windows(3)
        .position(|window| window == b"key")
        .expect("the key");
    let mut damaged = frame.to_vec();
    // The record is followed by its purpose, the fsync flag and a floor.
    let last = damaged.len() - 14;
    damaged[last] ^= 1;
    assert!(
        wire::decode(&damaged.into()).is_err(),
        "the record fails its checksum"
    );
    let mut keyless = frame.to_vec();
    keyless.drain(text..text + 3);
    keyless[text - 8..text].copy_from_slice(&0_u64.to_le_bytes());
    assert!(wire::decode(&keyless.into()).is_err(), "an empty key");
}

fn any_record() -> impl Strategy<Value = Record> {
    let content = prop::collection::vec(any::<u8>(), 0..40);
    (
        any::<u64>(),
        any::<u64>(),
        prop::option::of(1_u64..),
        content,
        0..3_u8,
    )
        .prop_map(|(hlc, node, expiry, content, kind)| {
            let version = Version {
                hlc: Hlc(hlc),
                node: NodeId(node),
            };
            match kind {
                0 => Record::tombstone(version),
                1 => siblings(),
                _ => Record::value(Parts {
                    version,
                    expiry,
                    content_type: b"text/plain",
                    value: &content,
                }),
            }
        })
}

fn any_key() -> impl Strategy<Value = RecordKey> {
    let key = prop::collection::vec(any::<u8>(), 1..64);
    (any::<u32>(), any::<u64>(), key).prop_map(|(bucket, token, key)| RecordKey {
        bucket: BucketId(bucket),
        token: Token(token),
        key: key.into(),
    })
}

fn any_body() -> impl Strategy<Value = PeerBody> {
    let samples: Vec<PeerBody> = samples()
        .into_iter()
        .map(|(_, message)| message.body)
        .collect();
    let write = (any_key(), any_record(), any::<bool>()).prop_map(|(key, record, fsync)| {
        request(RequestKind::Write {
            key,
            record,
            purpose: WritePurpose::Client,
            fsync,
            floor: Hlc(0),
        })
    });
    let full = prop::option::of(any_record()).prop_map(|record| reply(ReplyKind::Full { record }));
    let entries = prop::collection::vec((any::<u64>(), any::<u64>(), any::<bool>()), 0..20);
    let listed = entries.prop_map(|entries| {
        let entries = entries.into_iter().map(|(token, value_len, live)| {
            let at = Cursor {
                token: Token(token),
                key: blob(b"k"),
            };
            ListEntry {
                at,
                digest: digest(),
                live,
                expiry: token / 2,
                value_len,
            }
        });
        reply(ReplyKind::Listed(Listed {
            entries: entries.collect(),
            reached: None,
        }))
    });
    prop_oneof![prop::sample::select(samples), write, full, listed]
}

proptest! {
    #[test]
    fn arbitrary_messages_round_trip(hlc: u64, body in any_body()) {
        let message = PeerMessage { hlc: Hlc(hlc), body };
        let mut out = BytesMut::from(&b"before"[..]);
        let len = wire::encode(&message, &mut out).expect("within the limit");
        prop_assert_eq!(len + 6, out.len(), "encode appends and returns the length");
        let frame = out.freeze().slice(6..);
        prop_assert_eq!(wire::decode(&frame).expect("decodes"), message);
    }

    /// A frame that decodes re-encodes to the same bytes, so each message has only one encoding.
    #[test]
    fn damaged_frame_is_refused_or_canonical(body in any_body(), at: prop::sample::Index, bit in 0..8_u8) {
        let mut frame = encoded(&PeerMessage { hlc: Hlc(1), body }).to_vec();
        let at = at.index(frame.len());
        frame[at] ^= 1 << bit;
        let frame = Bytes::from(frame);
        if let Ok(message) = wire::decode(&frame) {
            prop_assert_eq!(encoded(&message), frame);
        }
    }

    #[test]
    fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        let _ = wire::decode_config(&bytes);
        let mut framed = vec![WIRE_VERSION];
        framed.extend(bytes);
        let _ = wire::decode(&framed.into());
    }
}
