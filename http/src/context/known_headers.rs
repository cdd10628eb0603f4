//! Single-pass lookup of the request headers that the server uses.

use http::{HeaderMap, HeaderValue};

/// The request headers that the server uses. For a repeated header, this holds the first value.
#[derive(Debug, Default)]
pub(crate) struct KnownHeaders<'a> {
    pub(crate) accept: Option<&'a HeaderValue>,
    pub(crate) content_encoding: Option<&'a HeaderValue>,
    pub(crate) content_range: Option<&'a HeaderValue>,
    pub(crate) content_type: Option<&'a HeaderValue>,
    pub(crate) context: Option<&'a HeaderValue>,
    pub(crate) deadline: Option<&'a HeaderValue>,
    pub(crate) expect: Option<&'a HeaderValue>,
    pub(crate) idempotency_key: Option<&'a HeaderValue>,
    pub(crate) if_match: Option<&'a HeaderValue>,
    pub(crate) if_modified_since: Option<&'a HeaderValue>,
    pub(crate) if_none_match: Option<&'a HeaderValue>,
    pub(crate) if_range: Option<&'a HeaderValue>,
    pub(crate) if_unmodified_since: Option<&'a HeaderValue>,
    pub(crate) origin: Option<&'a HeaderValue>,
    pub(crate) prefer: Option<&'a HeaderValue>,
    pub(crate) range: Option<&'a HeaderValue>,
    pub(crate) request_id: Option<&'a HeaderValue>,
    pub(crate) traceparent: Option<&'a HeaderValue>,
    /// The number of `Host` headers.
    pub(crate) hosts: u8,
    /// The number of `X-Torc-Context` headers.
    pub(crate) contexts: u8,
}

impl<'a> KnownHeaders<'a> {
    pub(crate) fn scan(headers: &'a HeaderMap) -> Self {
        let mut heads = Self::default();
        for (name, value) in headers {
            let slot = match name.as_str() {
                "host" => {
                    heads.hosts = heads.hosts.saturating_add(1);
                    continue;
                }
                "x-torc-context" => {
                    heads.contexts = heads.contexts.saturating_add(1);
                    &mut heads.context
                }
                "accept" => &mut heads.accept,
                "content-encoding" => &mut heads.content_encoding,
                "content-range" => &mut heads.content_range,
                "content-type" => &mut heads.content_type,
                "x-torc-deadline" => &mut heads.deadline,
                "expect" => &mut heads.expect,
                "idempotency-key" => &mut heads.idempotency_key,
                "if-match" => &mut heads.if_match,
                "if-modified-since" => &mut heads.if_modified_since,
                "if-none-match" => &mut heads.if_none_match,
                "if-range" => &mut heads.if_range,
                "if-unmodified-since" => &mut heads.if_unmodified_since,
                "origin" => &mut heads.origin,
                "prefer" => &mut heads.prefer,
                "range" => &mut heads.range,
                "x-request-id" => &mut heads.request_id,
                "traceparent" => &mut heads.traceparent,
                _ => continue,
            };
            slot.get_or_insert(value);
        }
        heads
    }
}
