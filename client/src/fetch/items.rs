//! The items of a `_fetch` response. The fuzzer compiles this file alone.

use bytes::{Buf as _, Bytes};

use super::{EntryValue, Expiry, content_type};

/// Returns `None` unless `body` consists of exactly `count` items.
pub(crate) fn decode(mut body: Bytes, count: usize) -> Option<Vec<Option<EntryValue>>> {
    let mut values = Vec::with_capacity(count);
    for _ in 0..count {
        values.push(match body.try_get_u8().ok()? {
            0 => None,
            1 => Some(take_value(&mut body)?),
            _ => return None,
        });
    }
    body.is_empty().then_some(values)
}

fn take_value(body: &mut Bytes) -> Option<EntryValue> {
    let expiry = match body.try_get_u64().ok()? {
        0 => Expiry::Never,
        at => Expiry::At(at),
    };
    let content_type = content_type::to_text(&take_bytes(body)?).into_owned();
    Some(EntryValue {
        bytes: take_bytes(body)?,
        content_type,
        expiry,
    })
}

fn take_bytes(body: &mut Bytes) -> Option<Bytes> {
    let len = body.try_get_u32().ok()? as usize;
    (len <= body.len()).then(|| body.split_to(len))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_response_is_accepted() {
        let body = Bytes::from_static(b"\0\x01\0\0\0\0\0\0\0\x09\0\0\0\x02t\xff\0\0\0\x03tea");
        let value = EntryValue {
            bytes: "tea".into(),
            content_type: "t\u{10ffff}".to_owned(),
            expiry: Expiry::At(9),
        };
        assert_eq!(decode(body.clone(), 2), Some(vec![None, Some(value)]));
        for len in 0..body.len() {
            assert_eq!(decode(body.slice(..len), 2), None, "{len}");
        }
        assert_eq!(decode(body, 1), None);
        assert_eq!(decode(Bytes::from_static(b"\x02"), 1), None);
    }
}
