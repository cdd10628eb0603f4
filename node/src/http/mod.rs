//! The node's HTTP API.
//!
//! `server` accepts connections, `conn` wraps the socket, and `router` finds the route and adds the request id, metrics
//! and log line. Each resource has a handler module. Every error becomes a `problem` document. This layer makes no
//! decisions about keys: it parses requests for `service::Keys` and renders the results.

mod access;
mod admin;
mod audit;
mod backup;
mod batch;
#[path = "render/body.rs"]
mod body;
mod changes;
mod compat;
mod conn;
mod console;
mod cors;
mod fetch;
mod health;
mod json;
mod keys;
mod legacy;
mod lifecycle;
mod list;
mod monitor;
mod openapi;
#[path = "handlers/ring_change.rs"]
mod operate;
pub mod path;
mod problem;
mod query;
mod range;
mod registers;
#[path = "extract/headers.rs"]
mod request;
mod response;
mod route;
mod router;
mod routes;
mod secrets;
mod server;
mod siblings;
mod storage;
pub mod syntax;
mod tags;
#[cfg(test)]
mod tests;
mod tls;
mod tokens;
mod transaction;
mod writes;

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::HeaderValue;
use http::request::Parts;
use torc_protocol::shard_io::View;

pub use self::server::{BoundAddresses, Listeners, Servers};
pub use crate::error::HttpError;

use self::conn::Conn;
use self::problem::Refused;
use self::request::{KnownHeaders, RequestIds};
use self::route::RouteTable;
use crate::log_rate_limiter::LogRateLimiter;
use crate::service::auth::Caller;
use crate::service::keys::{OpenBucket, Request, Slot};
use crate::service::{Handle, Keys};

/// The listener on which a request arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Side {
    Data,
    Admin,
}

/// Rate limit for per-request warnings.
const WARNINGS_PER_SECOND: u64 = 10;

/// State shared by all of a node's requests.
#[derive(Debug)]
struct Facade {
    handle: Handle,
    routes: RouteTable,
    ids: RequestIds,
    /// The value of `X-Torc-Region`, once the cluster has regions.
    region: OnceLock<Option<HeaderValue>>,
    /// Limits per-request warnings.
    warnings: LogRateLimiter,
}

impl Facade {
    fn new(handle: Handle) -> Self {
        Self {
            routes: RouteTable::new(&routes::ROUTES, handle.metrics()),
            handle,
            ids: RequestIds::new(),
            region: OnceLock::new(),
            warnings: LogRateLimiter::new(WARNINGS_PER_SECOND),
        }
    }

    fn region(&self) -> Option<HeaderValue> {
        let name = self.handle.region()?;
        self.region.get_or_init(|| name.parse().ok()).clone()
    }
}

/// A request in flight, from its headers until the last byte of its response is handed to hyper.
#[derive(Debug)]
struct Guard {
    facade: Arc<Facade>,
    conn: Arc<Conn>,
    caller: Caller,
    /// Its sequence number on the connection.
    number: u32,
    /// Only key requests are admitted to it.
    slot: Slot,
    /// Whether the request's body was read to its end.
    body_read: AtomicBool,
    /// An admin request's JSON body.
    document: OnceLock<json::Document>,
}

impl Guard {
    fn new(facade: Arc<Facade>, conn: Arc<Conn>, caller: Caller) -> Self {
        let number = conn.request_begins();
        Self {
            slot: Slot::new(facade.handle.keys()),
            facade,
            conn,
            caller,
            number,
            body_read: AtomicBool::new(false),
            document: OnceLock::new(),
        }
    }

    fn keys(&self) -> &Keys {
        self.facade.handle.keys()
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        self.conn.request_ends();
    }
}

/// A request as handlers see it.
struct Call<'a> {
    side: Side,
    facade: &'a Facade,
    guard: &'a Guard,
    parts: &'a Parts,
    heads: KnownHeaders<'a>,
    /// The subject of an admin action, if its path does not name it.
    audit_subject: OnceLock<String>,
    /// Request id for logs.
    trace: Bytes,
}

impl Call<'_> {
    fn handle(&self) -> &Handle {
        &self.facade.handle
    }

    fn keys(&self) -> &Keys {
        self.facade.handle.keys()
    }

    /// Returns the applied config, or the reason that there is none.
    fn view(&self) -> Result<Arc<View>, Refused> {
        Ok(self.keys().view()?)
    }

    /// Returns the request's timeout, given the query's `deadline` parameter.
    fn timeout(&self, in_query: Option<Duration>) -> Result<Duration, Refused> {
        Ok(self.step_timeout(in_query)?.0)
    }

    /// Like `timeout`, for work with many steps. Also returns whether the timeout covers all steps together, which is
    /// the case if the client set it; otherwise it applies to each.
    fn step_timeout(&self, in_query: Option<Duration>) -> Result<(Duration, bool), Refused> {
        let settings = self.handle().settings();
        let given = self.heads.deadline(in_query, settings.deadline_max)?;
        Ok((given.unwrap_or(settings.deadline), given.is_some()))
    }

    fn request(&self, timeout: Duration) -> Request<'_> {
        Request {
            caller: &self.guard.caller,
            trace: &self.trace,
            timeout,
        }
    }
}

/// The state with which a streamed response runs operations after its handler has returned.
struct Streamed {
    keys: Keys,
    caller: Caller,
    trace: Bytes,
    bucket: OpenBucket,
    timeout: Duration,
    /// Deadline for all operations together, if the client set one.
    until: Option<Instant>,
}

impl Streamed {
    fn new(call: &Call<'_>, bucket: OpenBucket, timeout: Duration, is_total: bool) -> Self {
        Self {
            keys: call.keys().clone(),
            caller: call.guard.caller.clone(),
            trace: call.trace.clone(),
            bucket,
            timeout,
            until: is_total.then(|| Instant::now() + timeout),
        }
    }

    /// Returns the request of the next operation. Its timeout is zero after the deadline.
    fn request(&self) -> Request<'_> {
        let left = |until: Instant| until.duration_since(Instant::now());
        Request {
            caller: &self.caller,
            trace: &self.trace,
            timeout: self.until.map_or(self.timeout, left),
        }
    }
}
