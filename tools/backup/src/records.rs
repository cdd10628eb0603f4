//! The records of a data file, before compression.

use bytes::{Buf as _, BufMut as _, Bytes};
use torc_client::bulk::{Entry, EntryValue, Expiry};

/// Maximum number of records in a segment.
pub(crate) const RECORDS_MAX: usize = 65_536;

/// Appends a record. `revision` is 0 outside `linearizable` buckets.
pub(crate) fn encode(out: &mut Vec<u8>, entry: &Entry, revision: u64) {
    put_bytes(out, &entry.key);
    out.put_u64(revision);
    out.put_u16(entry.values.len() as u16);
    for value in &entry.values {
        out.put_u64(match value.expiry {
            Expiry::At(at) => at,
            _ => 0,
        });
        put_bytes(out, value.content_type.as_bytes());
        put_bytes(out, &value.bytes);
    }
}

/// Consumes a record and returns it with its revision, or `None` if it is malformed.
pub(crate) fn decode(input: &mut Bytes) -> Option<(Entry, u64)> {
    let key = take_bytes(input)?;
    let revision = input.try_get_u64().ok()?;
    let count = input.try_get_u16().ok()?;
    let mut values = Vec::with_capacity(1);
    for _ in 0..count {
        let expiry = match input.try_get_u64().ok()? {
            0 => Expiry::Never,
            at => Expiry::At(at),
        };
        let content_type = String::from_utf8(take_bytes(input)?.to_vec()).ok()?;
        let bytes = take_bytes(input)?;
        values.push(EntryValue {
            bytes,
            content_type,
            expiry,
        });
    }
    Some((Entry { key, values }, revision))
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    out.put_u32(bytes.len() as u32);
    out.put_slice(bytes);
}

fn take_bytes(input: &mut Bytes) -> Option<Bytes> {
    let len = input.try_get_u32().ok()? as usize;
    (len <= input.len()).then(|| input.split_to(len))
}
