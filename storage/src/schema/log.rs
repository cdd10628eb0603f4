//! The encoding of change logs. They share the column family of the change feed, after its lanes.

use bytes::{Buf, BufMut};
use torc_protocol::io::change_log::{Appended, LogAppend, LogHead};
use torc_ring::BucketId;

use super::{CHECKSUM_LEN, parse_state_value, state_checksum, state_value};

pub(crate) const ENTRY: u8 = 3;
pub(crate) const HEAD: u8 = 4;
/// Size of an entry's value without the key: checksum, segment bytes, version and record length.
const ENTRY_HEAD: usize = 28;

/// tag u8 ‖ bucket u32.
pub(crate) fn head_key(bucket: BucketId) -> [u8; 5] {
    let mut out = [HEAD; 5];
    out[1..].copy_from_slice(&bucket.0.to_be_bytes());
    out
}

pub(crate) fn parse_head_key(key: &[u8]) -> Option<BucketId> {
    let bucket = key.strip_prefix(&[HEAD])?.try_into().ok()?;
    Some(BucketId(u32::from_be_bytes(bucket)))
}

pub(crate) fn head_value(key: &[u8], head: &LogHead) -> Vec<u8> {
    state_value(key, &head.encode())
}

pub(crate) fn parse_head(key: &[u8], value: &[u8]) -> Option<LogHead> {
    LogHead::decode(&parse_state_value(key, value)?)
}

/// tag u8 ‖ bucket u32 ‖ position u64.
pub(crate) fn entry_key(bucket: BucketId, position: u64) -> [u8; 13] {
    let mut out = [ENTRY; 13];
    out[1..5].copy_from_slice(&bucket.0.to_be_bytes());
    out[5..].copy_from_slice(&position.to_be_bytes());
    out
}

/// checksum u64 ‖ segment bytes u64 ‖ version u64 ‖ record length u32 ‖ key.
pub(crate) fn entry_value(key: &[u8], append: &LogAppend, appended: Appended) -> Vec<u8> {
    let mut out = Vec::with_capacity(ENTRY_HEAD + append.key.len());
    out.put_u64(0);
    out.put_u64(appended.segment_bytes);
    out.put_u64(append.version_micros);
    out.put_u32(append.record_len);
    out.put_slice(&append.key);
    let sum = state_checksum(key, &out[CHECKSUM_LEN..]);
    out[..CHECKSUM_LEN].copy_from_slice(&sum.to_be_bytes());
    out
}

pub(crate) struct StoredEntry<'a> {
    pub(crate) appended: Appended,
    pub(crate) version_micros: u64,
    pub(crate) record_len: u32,
    pub(crate) key: &'a [u8],
}

/// Returns `None` unless this is an intact entry of the bucket's log.
pub(crate) fn parse_entry<'a>(
    bucket: BucketId,
    key: &[u8],
    mut value: &'a [u8],
) -> Option<StoredEntry<'a>> {
    let position = u64::from_be_bytes(*key.last_chunk()?);
    if key != entry_key(bucket, position) || value.len() < ENTRY_HEAD {
        return None;
    }
    let sum = value.get_u64();
    (sum == state_checksum(key, value)).then(|| StoredEntry {
        appended: Appended {
            position,
            segment_bytes: value.get_u64(),
        },
        version_micros: value.get_u64(),
        record_len: value.get_u32(),
        key: value,
    })
}

#[cfg(test)]
mod tests {
    use torc_ring::RingVersion;

    use super::*;

    #[test]
    fn every_flipped_bit_of_an_entry_is_detected() {
        let append = LogAppend {
            bucket: BucketId(1),
            key: "key".into(),
            version_micros: 2,
            record_len: 3,
            now_micros: 4,
            ring: RingVersion(5),
            bytes_max: 4_096,
        };
        let appended = LogHead::default().append(&append);
        let key = entry_key(append.bucket, appended.position);
        let value = entry_value(&key, &append, appended);
        let entry = parse_entry(append.bucket, &key, &value).expect("intact");
        assert_eq!((entry.appended, entry.key), (appended, &b"key"[..]));
        assert!(parse_entry(BucketId(2), &key, &value).is_none());
        for bit in 0..value.len() * 8 {
            let mut bad = value.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(
                parse_entry(append.bucket, &key, &bad).is_none(),
                "bit {bit}"
            );
            assert!(parse_entry(append.bucket, &key, &value[..bit / 8]).is_none());
        }
    }
}
