//! The protocol's parsers of outside input: frames, records and client headers.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::{Bytes, BytesMut};
use torc_protocol::agree::Acceptor;
use torc_protocol::context::{
    CONTEXT_DOTS_MAX, Context, ContextKey, etag, etag_matches, parse_etag,
};
use torc_protocol::hlc::Hlc;
use torc_protocol::io::change_log::LogHead;
use torc_protocol::io::stream::ChangeCursor;
use torc_protocol::record::{self, Kind, Record};
use torc_protocol::siblings::{Causal, Dot, Siblings};
use torc_protocol::wire::{self, WIRE_VERSION};
use torc_ring::{BucketId, NodeId, Secret};
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

/// Checks that any peer frame decodes to a message or an error, and that a message encodes to exactly its original
/// bytes. The same holds for a configuration.
pub fn wire_decode(data: &[u8]) {
    // Prepend the version byte, which the fuzzer would waste time guessing.
    let mut frame = BytesMut::with_capacity(1 + data.len());
    frame.extend_from_slice(&[WIRE_VERSION]);
    frame.extend_from_slice(data);
    let frame: Bytes = frame.freeze();
    for bytes in [&frame[..], data] {
        if let Ok(config) = wire::decode_config(bytes) {
            let again = wire::encode_config(&config).expect("a decoded value is within the limit");
            assert_eq!(again, bytes);
        }
    }
    if let Ok(message) = wire::decode(&frame) {
        let mut again = BytesMut::new();
        wire::encode(&message, &mut again).expect("a decoded value is within the limit");
        assert_eq!(again, frame);
    }
    // A compact frame may spell a number in several ways.
    if let Ok(message) = wire::decode(&frame.slice(1..)) {
        let mut again = Vec::new();
        wire::encode_compact(&message, &mut |piece| again.extend(piece)).expect("it encodes");
        assert_eq!(wire::decode(&again.into()).ok(), Some(message));
    }
}

/// Checks that parsing records and stored votes never panics, and that a parsed record can be inspected and merged with
/// itself.
///
/// A fuzzer cannot guess a record's checksum, so the bytes are also tried with the correct one.
pub fn record_parse(data: &[u8]) {
    if let Ok(acceptor) = Acceptor::decode(data) {
        let again = acceptor
            .encode()
            .expect("a decoded value is within the limit");
        assert_eq!(again, data);
    }
    let _ = record::digest_of(data);
    let _ = record::merge_picks_first(data, data);
    check_record(Bytes::copy_from_slice(data));
    check_record(with_checksum(data));
}

fn check_record(bytes: Bytes) {
    let Ok(record) = Record::parse(bytes) else {
        return;
    };
    let _ = (
        record.expiry(),
        record.content_type().len(),
        record.value_bytes().len(),
    );
    if let Some(state) = torc_protocol::register::State::decode(&record) {
        let again = state.to_record(record.version());
        assert_eq!(again.client_view(), record.client_view());
        assert!(!again.is_unsettled() || again.staged() == record.staged());
    }
    let visible = record.is_visible(1_000);
    if record.kind() == Kind::Siblings {
        let set = Siblings::read(&record).expect("a parsed set can be read");
        assert_eq!(set.visible(1_000).next().is_some(), visible);
        let again = set.to_record().expect("a set that was read can be written");
        if record.is_stub() {
            assert_eq!(again.merge(record.clone()).as_ref(), Ok(&record));
        } else {
            assert_eq!(again, record);
        }
    }
    let _ = (record.digest_at(1_000), record.dead_at(), record.summary(0));
    let changed = [record.with_stubs(1_000), record.without_early_stubs(0)];
    for after in changed.into_iter().flatten() {
        assert_eq!(Record::parse(after.as_bytes().clone()).as_ref(), Ok(&after));
        assert!(after.len() <= record.len());
    }
    assert_eq!(record.clone().merge(record.clone()), Ok(record));
}

/// Returns the bytes with the correct record checksum filled in.
fn with_checksum(data: &[u8]) -> Bytes {
    let mut bytes = data.to_vec();
    if matches!(data, [_, 5 | 6, ..]) && bytes.len() >= 10 {
        // A stub ends with its checksum.
        let end = bytes.len() - 8;
        let mut hasher = Xxh3::with_seed(u64::from(bytes[1]));
        hasher.update(&bytes[2..end]);
        bytes[end..].copy_from_slice(&hasher.digest().to_be_bytes());
    } else if bytes.len() >= 26 {
        let mut hasher = Xxh3::with_seed(u64::from(bytes[1]));
        hasher.update(&bytes[2..18]);
        hasher.update(&bytes[26..]);
        bytes[18..26].copy_from_slice(&hasher.digest().to_be_bytes());
    }
    bytes.into()
}

/// Returns the key that signs the contexts in [`context_header`].
pub fn context_key() -> ContextKey {
    ContextKey::new(&Secret([7; 32]))
}

/// Checks client headers: causal contexts, which only the store creates, and entity tags.
pub fn context_header(data: &[u8]) {
    let key = context_key();
    if let Ok(context) = key.decode(BucketId(1), b"key", data) {
        let again = key
            .encode(BucketId(1), b"key", &context)
            .expect("a decoded context fits");
        assert_eq!(again.as_bytes(), data);
    }
    // Build a valid context, as a node would issue it, and then corrupt it.
    let mut seen = Causal::new();
    for chunk in data.chunks_exact(17).take(CONTEXT_DOTS_MAX) {
        let word = |at: usize| {
            (chunk[at..at + 8].iter()).fold(0, |word, byte| word << 8 | u64::from(*byte))
        };
        seen.insert(Dot {
            node: NodeId(word(0)),
            epoch: u64::from(chunk[16]),
            hlc: Hlc(word(8)),
        });
    }
    let context = Context::Dots(seen);
    let mut valid = key
        .encode(BucketId(1), b"key", &context)
        .expect("it fits")
        .into_bytes();
    assert_eq!(key.decode(BucketId(1), b"key", &valid), Ok(context));
    if let Some((&bit, at)) = data.split_first() {
        let at = at.first().map_or(0, |at| usize::from(*at)) % valid.len();
        valid[at] ^= 1 << (bit % 8);
        assert!(key.decode(BucketId(1), b"key", &valid).is_err());
    }
    let text = String::from_utf8_lossy(data);
    if let Some(digest) = parse_etag(&text) {
        assert_eq!(parse_etag(&etag(digest)), Some(digest));
        assert!(etag_matches(&etag(digest), digest));
    }
}

/// Checks that decoding a change stream cursor never panics, and that a cursor has only one encoding. A fuzzer cannot
/// guess the checksum, so the bytes are also tried with the correct one. The same holds for a log's stored head.
pub fn change_cursor(data: &[u8]) {
    let checksummed = URL_SAFE_NO_PAD.encode([data, &xxh3_64(data).to_be_bytes()].concat());
    for text in [&*String::from_utf8_lossy(data), &checksummed] {
        if let Ok(cursor) = ChangeCursor::decode(text) {
            assert_eq!(cursor.encode(), text);
        }
    }
    if let Some(head) = LogHead::decode(data) {
        assert_eq!(head.encode(), data);
    }
}
