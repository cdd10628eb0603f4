//! Fetches listed versions of keys from one node's own store.

mod items;

use std::fmt::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method};

use crate::bulk::{EntryValue, Expiry};
use crate::call::Retry;
use crate::client::{Client, require_found};
use crate::content_type;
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
            // A torc ETag never needs escaping, and any other ETag matches nothing.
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
        let mut operation = self.operation(call, Retry::Always);
        operation.hedge_after = None;
        // An ETag names the same value in every snapshot.
        operation.parameters = None;
        let response = require_found(self.run(&operation, None).await?)?;
        items::decode(response.body, versions.len()).ok_or(Error::Malformed {
            node: response.node,
            what: "one item per key",
        })
    }
}
