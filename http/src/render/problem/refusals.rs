//! Error constructors, each with its status, type, message and fields, ordered by status.

use std::borrow::Cow;
use std::time::Duration;

use http::StatusCode;
use torc_protocol::context::{CONTEXT_TEXT_MAX, ContextError};
use torc_protocol::record::{CONTENT_TYPE_MAX, KEY_LEN_MAX};
use torc_ring::Quorum;
use torc_shell::service::keys::PublishError;
use torc_shell::status::NotReady;

use super::{Problem, Refused, TARGET_MAX, shorten};

#[allow(clippy::unnecessary_box_returns)] // see `Refused`
impl Problem {
    pub(crate) fn no_host() -> Refused {
        Self::bad(
            "host",
            "Missing or repeated Host",
            "an HTTP/1.1 request needs exactly one Host header",
        )
        .boxed()
    }

    pub(crate) fn bad_bucket_name() -> Refused {
        Self::bad(
            "bucket-name",
            "Invalid bucket name",
            "a bucket name must be 1-64 bytes of a-z 0-9 _ -",
        )
        .with("limit", 64)
        .boxed()
    }

    pub(crate) fn bad_escape() -> Refused {
        let detail = "a key, path or query has a `%` that is not followed by two hexadecimal digits; encode a literal `%` as %25";
        Self::bad("percent-encoding", "Malformed percent-encoding", detail).boxed()
    }

    pub(crate) fn empty_key() -> Refused {
        Self::bad(
            "key",
            "Empty key",
            "the key is empty; a key must be 1-1024 bytes",
        )
        .boxed()
    }

    pub(crate) fn key_too_long(len: usize) -> Refused {
        let detail = format!("the key has {len} bytes; the limit is {KEY_LEN_MAX}");
        Self::bad("key", "Key too long", detail)
            .with("received", len)
            .with("limit", KEY_LEN_MAX)
            .boxed()
    }

    pub(crate) fn uri_too_long() -> Refused {
        let limit = TARGET_MAX;
        let detail = format!("the request target exceeds the limit of {limit} bytes");
        Self::new(
            StatusCode::URI_TOO_LONG,
            "uri-too-long",
            "URI too long",
            detail,
        )
        .with("limit", limit)
        .boxed()
    }

    pub(crate) fn unknown_parameter(
        name: &str,
        nearest: Option<&'static str>,
        known: &[&'static str],
    ) -> Refused {
        let name = shorten(name);
        let detail = match (nearest, known) {
            (Some(nearest), _) => {
                format!("unknown query parameter `{name}`; did you mean `{nearest}`?")
            }
            (None, []) => {
                format!("unknown query parameter `{name}`; this request accepts none")
            }
            (None, known) => format!(
                "unknown query parameter `{name}`; accepted parameters: {}",
                known.join(", ")
            ),
        };
        Self::bad("query", "Unknown query parameter", detail)
            .with("parameter", name)
            .boxed()
    }

    pub(crate) fn repeated_parameter(name: &str) -> Refused {
        let detail = format!("query parameter `{}` appears more than once", shorten(name));
        Self::bad("query", "Repeated query parameter", detail)
            .with("parameter", shorten(name))
            .boxed()
    }

    pub(crate) fn missing_parameter(name: &'static str) -> Refused {
        let detail = format!("query parameter `{name}` is missing");
        Self::bad("query", "Missing query parameter", detail)
            .with("parameter", name)
            .boxed()
    }

    pub(crate) fn bad_parameter(
        name: &'static str,
        given: &str,
        expected: &'static str,
    ) -> Refused {
        let detail = format!(
            "invalid value `{}` for `{name}`; expected: {expected}",
            shorten(given)
        );
        Self::bad("query", "Invalid parameter", detail)
            .with("parameter", name)
            .boxed()
    }

    pub(crate) fn deadline_too_long(given: Duration, max: Duration) -> Refused {
        let detail = format!(
            "the requested deadline of {} ms exceeds this node's maximum of {} ms",
            given.as_millis(),
            max.as_millis()
        );
        Self::bad("deadline", "Deadline too long", detail)
            .with("limit_ms", max.as_millis() as u64)
            .boxed()
    }

    pub(crate) fn quorum_too_large(name: &'static str, given: Quorum, n: u8) -> Refused {
        let detail = format!("{name} = {given} exceeds the bucket's replica count, n = {n}");
        Self::bad("quorum-size", "Quorum larger than n", detail)
            .with("limit", n)
            .boxed()
    }

    pub(crate) fn bad_context(error: ContextError) -> Refused {
        let problem = Self::bad("context", "Malformed context", error.to_string());
        match error {
            ContextError::TooLong { len } => problem
                .with("received", len)
                .with("limit", CONTEXT_TEXT_MAX)
                .boxed(),
            _ => problem.boxed(),
        }
    }

    pub(crate) fn repeated_context() -> Refused {
        Self::bad(
            "context",
            "Repeated context",
            "X-Torc-Context appears more than once",
        )
        .boxed()
    }

    pub(crate) fn condition_refused(header: &str, mode: &str) -> Refused {
        let detail = format!(
            "`{header}` is not supported on writes to a bucket with conflict mode `{mode}`: nodes \
             accept writes independently, so two writes could pass the same condition; use \
             X-Torc-Context to order a write after a read, or a `linearizable` bucket for \
             conditional writes"
        );
        Self::bad("condition", "Conditional write not supported", detail)
            .with("conflict", mode)
            .boxed()
    }

    pub(crate) fn partial_put() -> Refused {
        Self::bad(
            "content-range",
            "Partial PUT",
            "Content-Range on PUT is not supported: send the whole value",
        )
        .boxed()
    }

    pub(crate) fn bad_wait() -> Refused {
        let detail = "`wait` requires If-None-Match with exactly one ETag, the current one; to \
            wait for a key that does not exist yet, send any other, such as \"none\"";
        Self::bad("query", "Invalid parameter", detail)
            .with("parameter", "wait")
            .boxed()
    }

    pub(crate) fn bad_cursor() -> Refused {
        let detail =
            "`cursor` does not come from a listing of this bucket; restart the listing without it";
        Self::bad("cursor", "Malformed cursor", detail).boxed()
    }

    pub(crate) fn truncated_body() -> Refused {
        Self::bad(
            "body",
            "Truncated or malformed body",
            "the body is truncated or its framing is invalid",
        )
        .closing()
        .boxed()
    }

    pub(crate) fn bad_json(what: impl Into<Cow<'static, str>>) -> Refused {
        Self::bad("body", "Malformed body", what).boxed()
    }

    pub(crate) fn foreign_page() -> Refused {
        let detail = "a web page of another origin sent this change to a loopback-only listener; \
            use a page served from this machine, `curl` or `torc`";
        Self::new(
            StatusCode::FORBIDDEN,
            "origin",
            "Cross-origin request refused",
            detail,
        )
        .boxed()
    }

    /// The request target has a `#`, which may or may not have been meant as part of the key.
    pub(crate) fn fragment() -> Refused {
        let detail = "the path contains `#`, which starts a fragment; encode it as %23 in a key";
        Self::bad("percent-encoding", "Malformed percent-encoding", detail).boxed()
    }

    pub(crate) fn no_route(path: &str) -> Refused {
        let detail = format!(
            "no route matches `{}`; keys are at /kv/{{bucket}}/{{key}}",
            shorten(path)
        );
        Self::new(StatusCode::NOT_FOUND, "not-found", "Not found", detail).boxed()
    }

    /// The resource exists on the other listener, named `data` or `admin`.
    pub(crate) fn other_listener(path: &str, name: &str) -> Refused {
        let (flag, port) = match name {
            "admin" => ("--admin", 9081),
            _ => ("--http", 8081),
        };
        let detail = format!(
            "`{}` is served by the {name} listener, not this one (the node's `{flag}`, port {port} by default)",
            shorten(path)
        );
        Self::new(StatusCode::NOT_FOUND, "not-found", "Not found", detail).boxed()
    }

    pub(crate) fn no_queue() -> Refused {
        let detail = "this node has no queue configured, so asynchronous writes are disabled";
        Self::new(StatusCode::NOT_FOUND, "not-found", "Not found", detail).boxed()
    }

    pub(crate) fn no_write(why: &str) -> Refused {
        let detail = format!("no write with this id is known: {why}");
        Self::new(
            StatusCode::NOT_FOUND,
            "no-such-write",
            "No such write",
            detail,
        )
        .boxed()
    }

    pub(crate) fn bad_message(why: &str) -> Refused {
        let detail = format!("invalid queued write: {why}");
        Self::bad("body", "Malformed body", detail).boxed()
    }

    pub(crate) fn write_too_old(lifetime_ms: u64) -> Refused {
        let limit = torc_shell::config::format_duration(Duration::from_millis(lifetime_ms));
        let detail = format!(
            "the write was accepted more than {limit} ago (queue.lifetime) and can no longer be applied"
        );
        Self::new(StatusCode::GONE, "write-too-old", "Write too old", detail)
            .with("limit", limit)
            .boxed()
    }

    pub(crate) fn not_asynchronous(name: &'static str) -> Refused {
        let detail =
            format!("`{name}` cannot be combined with Prefer: respond-async; omit one of them");
        Self::bad("parameter", "Invalid parameter", detail).boxed()
    }

    pub(crate) fn queue(error: PublishError) -> Refused {
        let effect = match error {
            PublishError::Away => {
                "nothing was written; try again, or write without Prefer: respond-async"
            }
            PublishError::Full => {
                "nothing was written; try again later, or write without Prefer: respond-async"
            }
            PublishError::Unconfirmed => "the outcome is unknown: the write may still take effect",
            PublishError::TooLarge => "raise that limit, or write without Prefer: respond-async",
        };
        let detail = format!("{error}; {effect}");
        let (kind, outcome, seconds) = match error {
            PublishError::Away => ("queue-away", "not-written", 2),
            PublishError::Full => ("queue-full", "not-written", 5),
            PublishError::Unconfirmed => ("queue-unconfirmed", "unknown", 2),
            PublishError::TooLarge => {
                let status = StatusCode::PAYLOAD_TOO_LARGE;
                return Self::new(status, "queue-message-size", "Too large to queue", detail)
                    .with("outcome", "not-written")
                    .boxed();
            }
        };
        Self::new(
            StatusCode::SERVICE_UNAVAILABLE,
            kind,
            "Queue unavailable",
            detail,
        )
        .with("outcome", outcome)
        .retry(seconds)
        .boxed()
    }

    pub(crate) fn no_bucket(name: &str) -> Refused {
        let detail = format!("bucket `{}` does not exist", shorten(name));
        Self::new(
            StatusCode::NOT_FOUND,
            "no-such-bucket",
            "No such bucket",
            detail,
        )
        .boxed()
    }

    pub(crate) fn no_key() -> Refused {
        Self::new(
            StatusCode::NOT_FOUND,
            "no-such-key",
            "No such key",
            "the key has no value",
        )
        .boxed()
    }

    pub(crate) fn key_not_found() -> Refused {
        Self::new(
            StatusCode::NOT_FOUND,
            "no-such-key",
            "No such key",
            "Key not found",
        )
        .boxed()
    }

    pub(crate) fn method(allow: &str) -> Refused {
        let detail = format!("this resource allows {allow}");
        let mut problem = Self::new(
            StatusCode::METHOD_NOT_ALLOWED,
            "method",
            "Method not allowed",
            detail,
        );
        problem.allow = allow.parse().ok();
        problem.boxed()
    }

    pub(crate) fn not_acceptable(offered: &'static str) -> Refused {
        let detail =
            format!("Accept lists no supported media type; this resource offers {offered}");
        Self::new(
            StatusCode::NOT_ACCEPTABLE,
            "not-acceptable",
            "Not acceptable",
            detail,
        )
        .with("offered", offered)
        .boxed()
    }

    /// `part` names what did not arrive in time.
    pub(crate) fn too_slow(part: &str, limit: Duration) -> Self {
        let detail = format!("the {part} did not arrive within {} ms", limit.as_millis());
        Self::new(
            StatusCode::REQUEST_TIMEOUT,
            "too-slow",
            "Request too slow",
            detail,
        )
        .with("limit_ms", limit.as_millis() as u64)
        .closing()
    }

    pub(crate) fn precondition_failed() -> Refused {
        let detail = "the key's current state does not match the condition";
        Self::new(
            StatusCode::PRECONDITION_FAILED,
            "condition-failed",
            "Condition failed",
            detail,
        )
        .boxed()
    }

    pub(crate) fn body_too_large(limit: usize) -> Refused {
        let detail = format!("the body exceeds the limit of {limit} bytes");
        Self::new(
            StatusCode::PAYLOAD_TOO_LARGE,
            "too-large",
            "Value too large",
            detail,
        )
        .with("limit", limit)
        .closing()
        .boxed()
    }

    pub(crate) fn too_many_lines(received: usize, limit: usize) -> Refused {
        let detail =
            format!("the batch has {received} lines; the limit is {limit}; no operation was run");
        Self::new(
            StatusCode::PAYLOAD_TOO_LARGE,
            "too-large",
            "Batch too large",
            detail,
        )
        .with("received", received)
        .with("limit", limit)
        .boxed()
    }

    pub(crate) fn media_type(expected: &'static str) -> Refused {
        let detail = format!("Content-Type must be {expected}");
        Self::new(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            "media-type",
            "Unsupported media type",
            detail,
        )
        .boxed()
    }

    pub(crate) fn content_encoding() -> Refused {
        let detail = "Content-Encoding is not supported: a body is taken as sent; send it without the header, and any JSON uncompressed";
        Self::new(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            "content-encoding",
            "Unsupported content encoding",
            detail,
        )
        .boxed()
    }

    pub(crate) fn content_type_too_long(len: usize) -> Refused {
        let detail = format!("Content-Type has {len} bytes; the limit is {CONTENT_TYPE_MAX}");
        Self::new(
            StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
            "header-too-large",
            "Header too large",
            detail,
        )
        .with("limit", CONTENT_TYPE_MAX)
        .boxed()
    }

    pub(crate) fn range(len: u64) -> Refused {
        let detail = format!("the range is outside the value, whose length is {len}");
        let mut problem = Self::new(
            StatusCode::RANGE_NOT_SATISFIABLE,
            "range",
            "Range not satisfiable",
            detail,
        );
        problem.content_range = Some(len);
        problem.with("limit", len).boxed()
    }

    pub(crate) fn expectation() -> Refused {
        let detail = "the only supported expectation is 100-continue";
        Self::new(
            StatusCode::EXPECTATION_FAILED,
            "expectation",
            "Expectation failed",
            detail,
        )
        .boxed()
    }

    pub(crate) fn too_many_requests(limit: usize) -> Refused {
        let detail = format!(
            "this node has reached its limit of requests in flight ({limit}); retry, or use another node"
        );
        Self::new(
            StatusCode::TOO_MANY_REQUESTS,
            "too-many-requests",
            "Too many requests",
            detail,
        )
        .with("limit", limit)
        .with("outcome", "not-written")
        .retry(1)
        .boxed()
    }

    pub(crate) fn batch_deadline_passed() -> Refused {
        Self::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "deadline",
            "Deadline exceeded",
            "the batch's deadline expired before this operation started; it was not run",
        )
        .with("outcome", "not-written")
        .retry(1)
        .boxed()
    }

    pub(crate) fn buffers_full() -> Refused {
        let detail = "this node's request and response buffers are full (`limits.bodies`); retry, \
            or use another node";
        Self::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "overloaded",
            "Overloaded",
            detail,
        )
        .with("outcome", "not-written")
        .retry(1)
        .closing()
        .boxed()
    }

    pub(crate) fn not_ready(reason: &NotReady) -> Refused {
        let problem = Self::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "not-ready",
            "Not ready",
            reason.to_string(),
        )
        .retry(1);
        match *reason {
            NotReady::NoMajority { alive, members } => problem
                .with("required", members / 2 + 1)
                .with("received", alive)
                .boxed(),
            _ => problem.boxed(),
        }
    }

    pub(crate) fn internal() -> Refused {
        let detail = "unexpected internal response; please report this with the node's log and the request id";
        Self::new(
            StatusCode::INTERNAL_SERVER_ERROR,
            "internal",
            "Internal error",
            detail,
        )
        .boxed()
    }
}
