//! Errors as the client sees them: `application/problem+json` (RFC 9457).
//!
//! Every HTTP error is built by a constructor here, so the same cause always has the same type, title and fields.
//! `detail` says what failed, on what, and what to do.

mod access;
mod changes;
mod keys;
mod operator;
mod refusals;
mod registers;
mod scans;
mod snapshots;
mod storage;
mod transactions;

use std::borrow::Cow;
use std::time::Duration;

use bytes::Bytes;
use http::header::{ALLOW, CONNECTION, CONTENT_RANGE, CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE};
use http::{HeaderValue, Response, StatusCode};
use serde_json::{Map, Value, json};
use torc_protocol::client::ClientError;
use torc_shell::service::keys::Access;
use torc_shell::status::NotReady;

/// Media type of the documents.
pub(crate) const PROBLEM_JSON: &str = "application/problem+json";

/// Maximum length of path and query in bytes: enough for a fully percent-encoded key and a prefix of the same length.
pub(crate) const TARGET_MAX: usize = 8 << 10;

/// An error response. Boxed because it is rare and large, and would otherwise inflate every handler's result.
pub(crate) type Refused = Box<Problem>;

/// One error document.
#[derive(Debug)]
pub(crate) struct Problem {
    pub(crate) status: StatusCode,
    /// Last part of the type, `urn:torc:problem:<kind>`.
    pub(crate) kind: &'static str,
    title: &'static str,
    pub(crate) detail: Cow<'static, str>,
    members: Vec<(&'static str, Value)>,
    allow: Option<HeaderValue>,
    challenge: Option<&'static str>,
    content_range: Option<u64>,
    retry_after: Option<u32>,
    /// The connection must be closed, because unread bytes of this request may still arrive.
    close: bool,
    earlier: EarlierAttempt,
}

/// What an error says about earlier requests with the same idempotency key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum EarlierAttempt {
    Unchecked,
    /// None has taken effect.
    Excluded,
    /// One may have taken effect, although this request had none.
    Possible,
}

#[allow(clippy::unnecessary_box_returns)] // see `Refused`
impl Problem {
    fn new(
        status: StatusCode,
        kind: &'static str,
        title: &'static str,
        detail: impl Into<Cow<'static, str>>,
    ) -> Self {
        Self {
            status,
            kind,
            title,
            detail: detail.into(),
            members: Vec::new(),
            allow: None,
            challenge: None,
            content_range: None,
            retry_after: None,
            close: false,
            earlier: EarlierAttempt::Unchecked,
        }
    }

    fn with(mut self, name: &'static str, value: impl Into<Value>) -> Self {
        self.members.push((name, value.into()));
        self
    }

    fn retry(mut self, seconds: u32) -> Self {
        self.retry_after = Some(seconds);
        self
    }

    /// Returns the seconds of `Retry-After`. HTTP libraries take that header as permission to repeat a request, so a
    /// request that may itself still take effect never has it.
    fn retry_after(&self) -> Option<u32> {
        self.retry_after
            .filter(|_| !self.is_unknown() || self.earlier == EarlierAttempt::Possible)
    }

    /// Returns whether the request was refused because there are too many.
    pub(crate) fn is_overload(&self) -> bool {
        self.status == StatusCode::TOO_MANY_REQUESTS || self.kind == "overloaded"
    }

    /// Returns whether this request has written nothing, and may succeed through another node.
    pub(crate) fn is_declined(&self) -> bool {
        matches!(self.kind, "not-ready" | "unavailable" | "clock-drift") && !self.is_unknown()
    }

    fn is_unknown(&self) -> bool {
        let mut members = self.members.iter();
        members.any(|(name, value)| *name == "outcome" && value == "unknown")
    }

    /// Marks an error that also holds for all earlier requests with the same idempotency key.
    pub(crate) fn excluding_earlier_attempts(mut self) -> Self {
        self.earlier = EarlierAttempt::Excluded;
        self
    }

    /// Adds the `outcome` of a failed write with an idempotency key. It is `not-written` only if the key's register was
    /// asked, or if the request is invalid, so that no attempt can have succeeded.
    pub(crate) fn ensure_keyed_outcome(&mut self) {
        self.ensure_outcome();
        let is_invalid = matches!(self.status.as_u16(), 400 | 405 | 413..=417 | 431);
        if is_invalid || self.is_unknown() || self.earlier == EarlierAttempt::Excluded {
            return;
        }
        self.earlier = EarlierAttempt::Possible;
        self.members.retain(|(name, _)| *name != "outcome");
        self.members.push(("outcome", "unknown".into()));
        let cause = self
            .detail
            .replace("nothing was written", "this request wrote nothing");
        self.detail = format!(
            "{cause}; the outcome is unknown, because an earlier request with this idempotency key may have taken effect: retry with the same key"
        )
        .into();
    }

    /// Adds the `outcome` of a failed write, if it has none. An error that can follow a write's first message to a
    /// replica sets its own, so the others are refusals. Only a bug leaves the outcome open.
    pub(crate) fn ensure_outcome(&mut self) {
        if self.members.iter().all(|(name, _)| *name != "outcome") {
            let outcome = match self.status {
                StatusCode::INTERNAL_SERVER_ERROR => "unknown",
                _ => "not-written",
            };
            self.members.push(("outcome", outcome.into()));
        }
    }

    /// Removes secrets from the parts that repeat the request.
    pub(crate) fn redact(&mut self, redact: impl Fn(&str) -> String) {
        let Cow::Owned(detail) = &mut self.detail else {
            return;
        };
        *detail = redact(detail);
        for (_, value) in &mut self.members {
            if let Value::String(text) = value {
                *text = redact(text);
            }
        }
    }

    fn closing(mut self) -> Self {
        self.close = true;
        self
    }

    fn boxed(self) -> Refused {
        Box::new(self)
    }

    fn bad(kind: &'static str, title: &'static str, detail: impl Into<Cow<'static, str>>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, kind, title, detail)
    }

    fn read_only(status: StatusCode) -> Self {
        let detail = "the bucket is read-only, and nothing was written; an operator can change that with `torc bucket update NAME --read-only false`";
        Self::new(status, "read-only", "Bucket is read-only", detail).with("outcome", "not-written")
    }

    /// Converts an error from the core.
    fn client(error: ClientError, access: Access, now_ready: Result<(), NotReady>) -> Refused {
        let unavailable = StatusCode::SERVICE_UNAVAILABLE;
        let text = error.to_string();
        let outcome = |maybe: bool| if maybe { "unknown" } else { "not-written" };
        let told = |problem: Self, maybe: bool| match access {
            Access::Read => problem,
            Access::Write => problem.with("outcome", outcome(maybe)),
        };
        let problem = match error {
            ClientError::Quorum {
                required,
                received,
                maybe_applied,
            }
            | ClientError::Refused {
                required,
                received,
                maybe_applied,
                ..
            } => {
                let detail = match (access, maybe_applied) {
                    (Access::Write, true) => {
                        format!("{text}; the outcome is unknown: the write may still take effect")
                    }
                    (Access::Write, false) => format!("{text}; nothing was written"),
                    (Access::Read, _) => text,
                };
                let mut problem = Self::new(unavailable, "quorum", "Quorum not reached", detail);
                if let ClientError::Refused { reasons, .. } = error {
                    problem = problem.with("refusals", reasons.names());
                }
                told(
                    problem
                        .with("required", required)
                        .with("received", received)
                        .retry(1),
                    maybe_applied,
                )
            }
            ClientError::Unavailable { required, alive } => {
                let problem = Self::new(unavailable, "unavailable", "Too few live replicas", text);
                told(
                    problem
                        .with("required", required)
                        .with("received", alive)
                        .retry(1),
                    false,
                )
            }
            ClientError::QuorumTooLarge { n, .. } => {
                Self::bad("quorum-size", "Quorum larger than n", text).with("limit", n)
            }
            ClientError::Mode => Self::bad("conflict-mode", "Conflict mode not supported", text),
            ClientError::NoBucket => Self::new(
                StatusCode::NOT_FOUND,
                "no-such-bucket",
                "No such bucket",
                text,
            ),
            ClientError::DiskFull {
                required,
                received,
                maybe_applied,
            } => {
                let detail = format!("{text}; reads are still served; free or add disk space");
                let problem = Self::new(
                    StatusCode::INSUFFICIENT_STORAGE,
                    "disk-full",
                    "Disk full",
                    detail,
                );
                told(
                    problem
                        .with("required", required)
                        .with("received", received),
                    maybe_applied,
                )
            }
            ClientError::ClockDrift => {
                let detail = "this node refuses writes because its clock has jumped or exceeds \
                    the allowed drift from its peers, or no majority has confirmed it yet; try \
                    another node, and correct this node's clock";
                told(
                    Self::new(unavailable, "clock-drift", "Clock not trusted", detail).retry(5),
                    false,
                )
            }
            ClientError::ReadOnly => Self::read_only(StatusCode::LOCKED),
            ClientError::DataLost => told(Self::data_lost(text), false),
            ClientError::NoChangeLog => Self::no_change_log("NAME"),
            ClientError::ForeignCursor => Self::foreign_cursor(),
            ClientError::CursorGap => Self::cursor_gap(),
            ClientError::Snapshot(error) => Self::snapshot(error),
            ClientError::NotOrdered => *Self::not_ordered("NAME"),
            ClientError::Indexing { permille } => told(Self::index_building(permille), false),
            ClientError::NotFinalized(error) => told(*Self::operator(error.into()), false),
            ClientError::InvalidTransaction(error) => *Self::invalid_transaction(error),
            ClientError::Contended { maybe_applied } => {
                told(Self::contended(maybe_applied), maybe_applied)
            }
            ClientError::TooManySiblings => Self::too_many_siblings(),
            ClientError::ContextFromFuture => Self::bad("context", "Context from the future", text),
            ClientError::Overloaded => {
                let problem = Self::new(unavailable, "overloaded", "Overloaded", text).retry(1);
                told(problem.with("required", 1).with("received", 0), false)
            }
            ClientError::NotReady => {
                let detail = now_ready.err().map_or(text, |reason| reason.to_string());
                told(
                    Self::new(unavailable, "not-ready", "Not ready", detail).retry(1),
                    false,
                )
            }
        };
        if error.excludes_earlier_commit() {
            return problem.excluding_earlier_attempts().boxed();
        }
        problem.boxed()
    }

    /// The document as one JSON object.
    pub(crate) fn to_json(&self) -> Value {
        let mut map = Map::new();
        map.insert(
            "type".to_owned(),
            json!(format!("urn:torc:problem:{}", self.kind)),
        );
        map.insert("title".to_owned(), json!(self.title));
        map.insert("status".to_owned(), json!(self.status.as_u16()));
        map.insert("detail".to_owned(), json!(self.detail));
        for (name, value) in &self.members {
            map.insert((*name).to_owned(), value.clone());
        }
        Value::Object(map)
    }

    /// The document as a response.
    pub(crate) fn into_response(self) -> Response<String> {
        self.respond(PROBLEM_JSON, self.to_json().to_string())
    }

    /// Renders the error in the legacy service's format.
    pub(crate) fn into_compatible_response(self) -> Response<String> {
        self.respond(
            "application/json",
            json!({ "detail": self.detail }).to_string(),
        )
    }

    fn respond(&self, media_type: &'static str, text: String) -> Response<String> {
        let mut response = Response::new(text);
        *response.status_mut() = self.status;
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(media_type));
        if let Some(allow) = &self.allow {
            headers.insert(ALLOW, allow.clone());
        }
        if let Some(seconds) = self.retry_after() {
            headers.insert(RETRY_AFTER, HeaderValue::from(seconds));
        }
        if let Some(len) = self.content_range
            && let Ok(value) = HeaderValue::try_from(format!("bytes */{len}"))
        {
            headers.insert(CONTENT_RANGE, value);
        }
        if let Some(challenge) = self.challenge {
            headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static(challenge));
        }
        if self.close {
            headers.insert(CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }

    /// The whole HTTP/1.1 response, for where hyper is not in between.
    fn into_wire(mut self) -> Bytes {
        // The request was not parsed, so it may be a write.
        self.ensure_outcome();
        let text = self.to_json().to_string();
        let reason = self.status.canonical_reason().unwrap_or("Error");
        let retry = self
            .retry_after()
            .map_or_else(String::new, |s| format!("retry-after: {s}\r\n"));
        let head = format!(
            "HTTP/1.1 {} {reason}\r\ncontent-type: {PROBLEM_JSON}\r\ncontent-length: {}\r\n{retry}connection: close\r\ndate: {}\r\n\r\n",
            self.status.as_u16(),
            text.len(),
            httpdate::fmt_http_date(std::time::SystemTime::now()),
        );
        Bytes::from(head + &text)
    }
}

/// Returns the response to request headers that hyper rejected. `line` is the length of the request line.
pub(crate) fn for_refused_head(status: u16, line: usize, header_bytes: usize) -> Bytes {
    let problem = match status {
        431 if line <= TARGET_MAX => {
            let detail = format!("the request headers exceed {header_bytes} bytes or 100 fields");
            Problem::new(
                StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
                "header-too-large",
                "Headers too large",
                detail,
            )
            .with("limit", header_bytes)
        }
        414 | 431 => *Problem::uri_too_long(),
        _ => {
            let detail = "invalid HTTP/1.1 request: the request line, a header or the body length is malformed";
            Problem::bad("malformed", "Malformed request", detail)
        }
    };
    problem.into_wire()
}

/// Returns the response to a header timeout.
pub(crate) fn for_slow_head(limit: Duration) -> Bytes {
    Problem::too_slow("request headers", limit).into_wire()
}

/// The response to plain HTTP on a TLS listener.
pub(crate) fn for_plain_http() -> Bytes {
    let detail = "this port serves TLS only: use https://";
    Problem::bad("tls-required", "TLS required", detail).into_wire()
}

/// Returns the response to a connection over the limit. `is_keyed` says that its request has an idempotency key.
pub(crate) fn for_connection_limit(limit: usize, is_keyed: bool) -> Bytes {
    let detail = format!("this node has reached its connection limit of {limit}; try another node");
    let mut problem = Problem::new(
        StatusCode::SERVICE_UNAVAILABLE,
        "too-many-connections",
        "Too many connections",
        detail,
    )
    .with("limit", limit)
    .retry(1);
    if is_keyed {
        problem.ensure_keyed_outcome();
    }
    problem.into_wire()
}

/// Truncates client input for quoting in an error.
fn shorten(given: &str) -> String {
    const SHOWN_MAX: usize = 64;
    let mut shown: String = given.chars().take(SHOWN_MAX).collect();
    if shown.len() < given.len() {
        shown.push('…');
    }
    shown
}
