//! A line of a `_fetch` request, and a `_fetch` response. The including module has `syntax` and `items` in scope.

use bytes::Bytes;
use serde_json::Value;

use super::items::decode;
use super::syntax::parse_fetch_line;

/// Checks that an accepted line is an object with the key and the ETag that a JSON parser finds.
pub fn line(data: &[u8]) {
    let Some(line) = parse_fetch_line(data) else {
        return;
    };
    // `Value` cannot represent every valid JSON text, such as 1e999 or deep nesting.
    if let Ok(tree) = serde_json::from_slice::<Value>(data) {
        assert_eq!(tree["key"], *line.key);
        assert_eq!(tree["etag"], *line.etag);
    }
}

/// Checks that a response is accepted only if it is complete and has the expected number of keys. The first byte is
/// that number.
pub fn response(data: &[u8]) {
    let Some((&count, body)) = data.split_first() else {
        return;
    };
    let (count, body) = (usize::from(count), Bytes::copy_from_slice(body));
    let Some(values) = decode(body.clone(), count) else {
        return;
    };
    assert_eq!(values.len(), count);
    let bytes: usize = values.iter().flatten().map(|value| value.bytes.len()).sum();
    assert!(bytes + count <= body.len());
    assert_eq!(decode(body.clone(), count + 1), None);
    if count > 0 {
        assert_eq!(decode(body.slice(..body.len() - 1), count), None);
        assert_eq!(decode(body, count - 1), None);
    }
}
