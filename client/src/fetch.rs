//! Fetches listed versions of keys from one node's own store.

use std::fmt::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Buf as _, Bytes};
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method};

use crate::bulk::{EntryValue, Expiry};
use crate::call::Repeat;
use crate::client::{Client, found};
use crate::error::Error;
use crate::text::encode;
use crate::transport::Call;

impl Client {
    /// Asks one node for up to 1,000 keys of an `lww` bucket, each with the ETag from a listing. Returns, in order,
    /// the values that the node stores with these ETags, up to about 1 MiB. `None` says nothing about a key: read
    /// it with [`Client::read_entries`].
    ///
    /// # Errors
    /// When no node responds, or the request is refused, as it is by a node older than 0.3.0.
    pub async fn fetch_listed(
        &self,
        bucket: &str,
        versions: &[(&[u8], &str)],
    ) -> Result<Vec<Option<EntryValue>>, Error> {
        let mut body = String::with_capacity(versions.len() * 128);
        for (key, etag) in versions {
            body.push_str(r#"{"encoding":"base64","key":""#);
            STANDARD.encode_string(key, &mut body);
            // No ETag of torc's needs escaping, and any other matches nothing.
            let is_plain = |byte: u8| byte.is_ascii_hexdigit() || byte == b'-';
            let etag = etag.trim_matches('"');
            let etag = if etag.bytes().all(is_plain) { etag } else { "" };
            let _ = writeln!(body, r#"","etag":"{etag}"}}"#);
        }
        let mut call = Call {
            method: Method::POST,
            body: body.into(),
            ..Call::get(format!("/kv/{}/_fetch", encode(bucket.as_bytes())))
        };
        let media = HeaderValue::from_static("application/x-ndjson");
        call.headers.insert(CONTENT_TYPE, media);
        let mut operation = self.operation(call, Repeat::Freely);
        operation.hedge_after = None;
        let answer = found(self.run(&operation, None).await?)?;
        decode(answer.body, versions.len()).ok_or(Error::Malformed {
            node: answer.node,
            what: "one item per key",
        })
    }
}

/// Returns `None` unless `body` consists of exactly `count` items.
fn decode(mut body: Bytes, count: usize) -> Option<Vec<Option<EntryValue>>> {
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
    let content_type = String::from_utf8_lossy(&take_bytes(body)?).into_owned();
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
            content_type: "t\u{fffd}".to_owned(),
            expiry: Expiry::At(9),
        };
        assert_eq!(decode(body.clone(), 2), Some(vec![None, Some(value)]));
        for len in 0..body.len() {
            assert_eq!(decode(body.slice(..len), 2), None, "{len}");
        }
        for at in 0..body.len() {
            for byte in 0..=u8::MAX {
                let mut changed = body.to_vec();
                changed[at] = byte;
                assert!(decode(changed.into(), 2).is_none_or(|values| values.len() == 2));
            }
        }
        assert_eq!(decode(body, 1), None);
        assert_eq!(decode(Bytes::from_static(b"\x02"), 1), None);
    }
}
