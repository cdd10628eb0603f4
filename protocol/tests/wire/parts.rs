//! Reads of parts of values, compact frames, and the values that a message offers for compression.

use bytes::Bytes;
use torc_protocol::hlc::Hlc;
use torc_protocol::message::{PeerBody, PeerMessage, ReplyKind, RequestKind};
use torc_protocol::register::{AcceptorRequest, RegisterReply};
use torc_protocol::types::excerpt::{ByteRange, Excerpt, ValuePart};
use torc_protocol::wire;

use crate::samples::{digest, key, reply, request, value};
use crate::{encoded, hex};

fn part(range: ByteRange) -> ValuePart {
    ValuePart {
        range,
        known: Some(digest()),
        slack: 0,
    }
}

fn excerpt() -> Excerpt {
    let excerpt = part(ByteRange::Span(1, 2)).cut(&value());
    excerpt.expect("the value has one byte")
}

pub(crate) fn samples() -> Vec<(&'static str, PeerBody)> {
    let read = RequestKind::ReadPart {
        key: key(),
        part: part(ByteRange::Span(1, 2)).into(),
    };
    let of_acceptor = RequestKind::Acceptor {
        key: key(),
        request: AcceptorRequest::ReadPart(part(ByteRange::Suffix(3)).into()),
    };
    let vote = RegisterReply::ExcerptVote(digest().version, excerpt().into());
    vec![
        ("read part", request(read)),
        ("excerpt", reply(ReplyKind::Excerpt(excerpt().into()))),
        ("acceptor read part", request(of_acceptor)),
        ("excerpt vote", reply(ReplyKind::Register(vote))),
    ]
}

pub(crate) fn compact(message: &PeerMessage) -> Bytes {
    let mut frame = Vec::new();
    wire::encode_compact(message, &mut |piece| frame.extend(piece)).expect("encodes");
    frame.into()
}

#[test]
fn compact_frames_round_trip() {
    let samples = crate::samples::samples();
    for (name, message) in &samples {
        assert_eq!(&wire::decode(&compact(message)).expect(name), message);
    }
    assert_eq!(
        hex(&compact(&samples[0].1)),
        "4360005002fbe803026964000110036b65792601010000000000000102000000000000000358d5824b0f908104000000000000000900017476000160",
        "the wire format has changed"
    );
}

#[test]
fn values_lie_within_the_pieces_of_a_frame_in_order() {
    let mut total = 0;
    for (name, message) in crate::samples::samples() {
        let mut values = Vec::new();
        message.for_each_value(&mut |it| values.extend(Some(it).filter(|it| !it.is_empty())));
        total += values.len();
        let mut rest = values.iter().peekable();
        let mut on_piece = |piece: &[u8]| {
            let is_inside = |it: &&Bytes| piece.as_ptr_range().contains(&it.as_ptr());
            while rest.next_if(is_inside).is_some() {}
        };
        wire::encode_compact(&message, &mut on_piece).expect("encodes");
        assert_eq!(rest.next(), None, "{name}");
    }
    assert!(total >= 15, "{total} values");
}

#[test]
fn excerpt_that_misstates_its_extent_is_refused() {
    let edits: [fn(&mut Excerpt); 4] = [
        |it| it.extent.start -= 1,
        |it| it.extent.start = u64::MAX,
        |it| it.extent.value_len -= 1,
        |it| it.digest.version.hlc = Hlc(1),
    ];
    for edit in edits {
        let mut excerpt = excerpt();
        edit(&mut excerpt);
        let (hlc, body) = (Hlc(0), reply(ReplyKind::Excerpt(excerpt.into())));
        assert!(wire::decode(&encoded(&PeerMessage { hlc, body })).is_err());
    }
}
