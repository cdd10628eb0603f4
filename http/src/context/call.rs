//! The state of a request in flight.

use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use http::request::Parts;
use tokio::time::Instant;
use torc_client::api::Finding;
use torc_protocol::shard_io::View;
use torc_ring::Quorum;
use torc_ring::auth::Role;
use torc_shell::config::parse_duration;
use torc_shell::memory_budget::Share;
use torc_shell::metrics::BucketCounts;
use torc_shell::service::auth::{Caller, Denial};
use torc_shell::service::keys::{Access, KeyError, OpenBucket, Request, Slot};
use torc_shell::service::{Handle, Keys, Requester};
use torc_shell::trace::otlp::RequestSpan;

use super::conn::Conn;
use super::known_headers::KnownHeaders;

/// A longer deadline has no effect: a config change times out sooner.
const CONFIG_DEADLINE_MAX: Duration = Duration::from_secs(60);

/// The listener on which a request arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    Data,
    Admin,
}

/// A request in flight, from its headers until the last byte of its response is handed to hyper.
#[derive(Debug)]
pub(crate) struct Guard {
    pub(crate) handle: Handle,
    pub(crate) conn: Arc<Conn>,
    pub(crate) caller: Caller,
    /// Its sequence number on the connection.
    pub(crate) number: u32,
    /// Only key requests are admitted to it.
    pub(crate) slot: Slot,
    /// Whether the request's body was read to its end.
    pub(crate) body_read: AtomicBool,
    /// Whether the metrics have counted the response to a key request.
    pub(crate) is_counted: AtomicBool,
    /// Whether a batch that is refused as a whole has a line with an idempotency key.
    pub(crate) has_keyed_line: AtomicBool,
    /// An admin request's JSON body.
    pub(crate) document: OnceLock<Document>,
    /// Set if the request's trace is exported.
    pub(crate) span: OnceLock<Box<RequestSpan>>,
    /// The highest error status among the lines of a streamed response, or 0.
    line_error: OnceLock<Arc<AtomicU16>>,
}

impl Guard {
    pub(crate) fn new(handle: Handle, conn: Arc<Conn>, caller: Caller) -> Self {
        let number = conn.request_begins();
        Self {
            slot: Slot::new(handle.keys().clone()),
            handle,
            conn,
            caller,
            number,
            body_read: AtomicBool::new(false),
            is_counted: AtomicBool::new(false),
            has_keyed_line: AtomicBool::new(false),
            document: OnceLock::new(),
            span: OnceLock::new(),
            line_error: OnceLock::new(),
        }
    }

    pub(crate) fn keys(&self) -> &Keys {
        self.slot.keys()
    }

    /// Charges the request to its caller's use of the named bucket. Call it before the request is admitted.
    pub(crate) fn charge_to(&mut self, bucket: &str) {
        self.slot = Slot::new(self.keys().charged_to(&self.caller, bucket));
    }

    /// Checks that the token is still valid, during a slow upload or a streamed response.
    pub(crate) fn reauthenticate(&self) -> Result<(), Denial> {
        self.caller.reauthenticate(self.keys())
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        // Leaving is the ordinary way to end a watch.
        if !*self.is_counted.get_mut() && self.slot.is_held() && !self.slot.is_watch() {
            self.keys().record_abandoned();
        }
        if let Some(span) = self.span.get().filter(|_| self.slot.is_watch()) {
            span.allow_leaving();
        }
        if let Some(status @ 1..) = self.line_error.get().map(|it| it.load(Ordering::Relaxed)) {
            self.keys().record_failed_line(status);
            if let Some(span) = self.span.get() {
                span.on_failed_line(status);
            }
        }
        self.conn.request_ends();
    }
}

/// An admin body. It and its parsed form count against `limits.bodies` until the request ends.
#[derive(Debug)]
pub(crate) struct Document {
    pub(crate) text: Bytes,
    pub(crate) _share: Option<Share>,
}

/// A request as handlers see it.
pub(crate) struct Call<'a> {
    pub(crate) side: Side,
    pub(crate) guard: &'a Guard,
    pub(crate) parts: &'a Parts,
    pub(crate) heads: KnownHeaders<'a>,
    /// The subject of an admin action, if its path does not name it.
    pub(crate) audit_subject: OnceLock<String>,
    /// Set if fewer replicas count than the request names.
    pub(crate) quorum_warning: OnceLock<String>,
    /// Request id for logs.
    pub(crate) trace: Bytes,
}

impl Call<'_> {
    /// Returns whether a proxy has asked for 502 instead of 503 if it may pass the request to another node. Nginx can tell
    /// responses apart only by their status.
    pub(crate) fn may_decline(&self) -> bool {
        self.parts.headers.contains_key("x-torc-decline")
    }

    pub(crate) fn handle(&self) -> &Handle {
        &self.guard.handle
    }

    pub(crate) fn keys(&self) -> &Keys {
        self.guard.keys()
    }

    /// Returns the access that the request's method implies.
    pub(crate) fn access(&self) -> Access {
        if self.parts.method.is_safe() {
            Access::Read
        } else {
            Access::Write
        }
    }

    /// Makes the response warn if fewer replicas count than this quorum names. The first warning is kept.
    pub(crate) fn warn_of_quorum(
        &self,
        bucket: &OpenBucket,
        access: Access,
        quorum: Option<Quorum>,
    ) {
        if self.quorum_warning.get().is_none()
            && let Some(text) = bucket.quorum_warning(access, quorum)
        {
            self.quorum_warning.get_or_init(|| text);
        }
    }

    /// Returns the origin of a config change. Admin routes ignore an invalid `X-Torc-Deadline`.
    pub(crate) fn requester(&self) -> Requester {
        let header = self.heads.deadline.and_then(|it| it.to_str().ok());
        let timeout = header.and_then(parse_duration).filter(|it| !it.is_zero());
        let timeout = timeout.map(|it| it.min(CONFIG_DEADLINE_MAX));
        Requester {
            credential: Some(self.guard.caller.credential()),
            deadline: timeout.map(|it| Instant::now() + it),
        }
    }

    /// Removes the names of keys from findings, unless the caller is an admin.
    pub(crate) fn hide_keys(&self, findings: &mut [Finding]) {
        if self.guard.caller.require(Role::Admin).is_err() {
            torc_shell::status::hide_keys(findings);
        }
    }

    /// Returns the applied config, or the reason that there is none.
    pub(crate) fn view(&self) -> Result<Arc<View>, KeyError> {
        self.keys().view()
    }

    pub(crate) fn request(&self, timeout: Duration) -> Request<'_> {
        Request {
            caller: &self.guard.caller,
            trace: &self.trace,
            timeout,
        }
    }
}

/// The state with which a streamed response runs operations after its handler has returned.
pub(crate) struct Streamed {
    pub(crate) keys: Keys,
    caller: Caller,
    trace: Bytes,
    pub(crate) bucket: OpenBucket,
    timeout: Duration,
    /// Deadline for all operations together, if the client set one.
    until: Option<Instant>,
    line_error: Arc<AtomicU16>,
}

impl Streamed {
    pub(crate) fn new(
        call: &Call<'_>,
        bucket: OpenBucket,
        timeout: Duration,
        is_total: bool,
    ) -> Self {
        Self {
            keys: call.keys().clone(),
            caller: call.guard.caller.clone(),
            trace: call.trace.clone(),
            bucket,
            timeout,
            until: is_total.then(|| Instant::now() + timeout),
            line_error: Arc::clone(call.guard.line_error.get_or_init(Arc::default)),
        }
    }

    /// Records a line's status for the metrics and the span, because the response's own is 200.
    pub(crate) fn record_line(&self, status: u16) {
        if BucketCounts::is_error(status) {
            self.line_error.fetch_max(status, Ordering::Relaxed);
        }
    }

    pub(crate) fn reauthenticate(&self) -> Result<(), Denial> {
        self.caller.reauthenticate(&self.keys)
    }

    pub(crate) fn is_past_deadline(&self) -> bool {
        self.until.is_some_and(|until| until <= Instant::now())
    }

    /// Returns the request of the next operation. Its timeout is zero after the deadline.
    pub(crate) fn request(&self) -> Request<'_> {
        let left = |until: Instant| until.duration_since(Instant::now());
        Request {
            caller: &self.caller,
            trace: &self.trace,
            timeout: self.until.map_or(self.timeout, left),
        }
    }
}
