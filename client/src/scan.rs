//! Scans in byte order, watches of a range, and prefix deletes.

use std::time::Duration;

use bytes::Bytes;
use http::header::ETAG;
use http::{Method, StatusCode};
use torc_ring::Quorum;

use crate::api;
use crate::call::{Operation, Retry};
use crate::client::{Client, require_found};
use crate::error::Error;
use crate::options::WriteOptions;
use crate::text::{Text, encode};
use crate::transport::{Call, Response};

/// The options of [`Client::scan`]. Start from [`ScanOptions::prefix`] or the default.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ScanOptions {
    /// Only keys with this prefix.
    pub prefix: Bytes,
    /// Only keys from this one on. Empty for no bound.
    pub start: Bytes,
    /// Only keys below this one. Empty for no bound.
    pub end: Bytes,
    /// Descending order.
    pub reverse: bool,
    /// Groups the keys that contain this after the prefix into [`Scanned::prefixes`].
    pub delimiter: Bytes,
    /// Includes values. A page then also ends at about 4 MiB.
    pub values: bool,
    /// Keys and prefixes per page, up to 10,000; 1,000 otherwise.
    pub limit: Option<usize>,
    /// The cursor of the previous page.
    pub cursor: Option<String>,
    /// Replicas to read; the bucket's default otherwise.
    pub r: Option<Quorum>,
    /// The timeout of a page; the client's default otherwise.
    pub deadline: Option<Duration>,
    /// Sends `etag=content`: the page's ETag covers only its keys and, with [`Self::values`], their
    /// values, so [`Client::watch_scan`] ignores TTL renewals.
    pub content_etag: bool,
}

impl ScanOptions {
    /// Returns the options for all keys with this prefix.
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        Self {
            prefix: prefix.into(),
            ..Self::default()
        }
    }
}

/// A page of a scan. It may be short or empty although [`Self::cursor`] is set.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Scanned {
    /// The keys.
    pub keys: Vec<ScannedKey>,
    /// The common prefixes, if there is a delimiter.
    pub prefixes: Vec<Bytes>,
    /// The cursor of the next page; `None` on the last.
    pub cursor: Option<String>,
    /// Identifies the page for [`Client::watch_scan`]; `None` if the bucket is not ordered.
    pub etag: Option<String>,
}

/// A key in a [`Scanned`] page.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ScannedKey {
    /// The key.
    pub key: Bytes,
    /// With [`ScanOptions::values`]: the value, or all concurrent values in a `siblings` bucket.
    pub values: Vec<Bytes>,
    /// The entry as the node sent it, with ETag, size, expiry, content type, context and revision.
    pub entry: api::ScanKey,
}

impl Client {
    /// Returns one page of keys in byte order. A bucket that is not ordered supports only `prefix`,
    /// `limit`, `cursor` and `r`, and returns its keys in token order.
    ///
    /// # Errors
    /// When no node responds, or the request is refused.
    pub async fn scan(&self, bucket: &str, options: &ScanOptions) -> Result<Scanned, Error> {
        let operation = self.scan_operation(bucket, options);
        scanned(self.run(&operation, None).await?)
    }

    /// Waits until the page differs from the one with this ETag and returns it, or `None` after `wait`.
    ///
    /// # Errors
    /// Like [`Client::scan`].
    pub async fn watch_scan(
        &self,
        bucket: &str,
        options: &ScanOptions,
        etag: &str,
        wait: Duration,
    ) -> Result<Option<Scanned>, Error> {
        let mut operation = self.scan_operation(bucket, options);
        operation.wait_for_change(etag, wait)?;
        let response = self.run(&operation, None).await?;
        if response.status == StatusCode::NOT_MODIFIED {
            return Ok(None);
        }
        scanned(response).map(Some)
    }

    /// Deletes one bounded step of the keys with this prefix, which must not be empty. Call it again with
    /// the returned cursor until there is none. Of `options`, `w` and `deadline` apply.
    ///
    /// # Errors
    /// Like [`Client::put`]. If the outcome is unknown, this step may have deleted some keys.
    pub async fn delete_prefix(
        &self,
        bucket: &str,
        prefix: &[u8],
        cursor: Option<&str>,
        options: &WriteOptions,
    ) -> Result<api::PrefixDeleted, Error> {
        let call = Call {
            method: Method::DELETE,
            ..Call::get(format!("/kv/{}", encode(bucket.as_bytes())))
        };
        let mut operation = self.operation(call, Retry::IfNotWritten);
        operation.hedge_after = None;
        operation.deadline = options.deadline.unwrap_or(operation.deadline);
        operation.query.push_bytes("prefix", prefix);
        operation.query.push_some("cursor", cursor);
        operation.query.push_some("w", options.w);
        require_found(self.run(&operation, None).await?)?.json("the result of a prefix delete")
    }

    fn scan_operation(&self, bucket: &str, options: &ScanOptions) -> Operation {
        let call = Call::get(format!("/kv/{}", encode(bucket.as_bytes())));
        let mut operation = self.operation(call, Retry::Always);
        // A large page is slow on any node.
        operation.hedge_after = None;
        operation.deadline = options.deadline.unwrap_or(operation.deadline);
        let query = &mut operation.query;
        query.push_bytes("prefix", &options.prefix);
        query.push_bytes("start", &options.start);
        query.push_bytes("end", &options.end);
        query.push_bytes("delimiter", &options.delimiter);
        query.push_some("reverse", options.reverse.then_some(true));
        query.push_some("values", options.values.then_some(true));
        query.push_some("etag", options.content_etag.then_some("content"));
        query.push_some("limit", options.limit);
        query.push_some("cursor", options.cursor.as_ref());
        query.push_some("r", options.r);
        operation
    }
}

fn scanned(response: Response) -> Result<Scanned, Error> {
    let response = require_found(response)?;
    let page: api::ScanPage = response.json("a list of keys")?;
    let decode =
        |text: &str, encoding: Option<&str>| Text::from_json(text.to_owned(), encoding).bytes();
    let key = |entry: api::ScanKey| {
        let encoding = entry.listed.encoding.as_deref();
        let siblings = entry.siblings.iter().flatten();
        let values = entry.value.iter().map(|value| decode(value, encoding));
        let values = values.chain(siblings.map(|it| decode(&it.value, Some(&it.encoding))));
        Some(ScannedKey {
            key: decode(&entry.listed.key, encoding)?,
            values: values.collect::<Option<_>>()?,
            entry,
        })
    };
    let prefixes = page.prefixes.iter().flatten();
    let prefixes = prefixes.map(|prefix| decode(prefix, page.prefixes_encoding.as_deref()));
    match (page.keys.into_iter().map(key).collect(), prefixes.collect()) {
        (Some(keys), Some(prefixes)) => Ok(Scanned {
            keys,
            prefixes,
            cursor: page.cursor,
            etag: response.header(ETAG.as_str()),
        }),
        _ => Err(Error::Malformed {
            node: response.node,
            what: "a list of keys in base64",
        }),
    }
}
