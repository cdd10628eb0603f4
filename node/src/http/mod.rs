//! The node's HTTP API.
//!
//! `server` accepts connections, `conn` wraps the socket, and `router` finds the route and adds the request id, metrics
//! and log line. Each resource has a handler module. Every error becomes a `problem` document. This layer makes no
//! decisions about keys: it passes them to the core through [`Handle::submit`].

mod access;
mod admin;
mod audit;
mod backup;
mod batch;
mod body;
mod compat;
mod conn;
mod console;
mod cors;
mod health;
mod json;
mod keys;
mod legacy;
mod lifecycle;
mod list;
mod openapi;
mod operate;
pub mod path;
mod problem;
mod query;
mod range;
mod registers;
mod request;
mod response;
mod route;
mod router;
mod routes;
mod secrets;
mod server;
mod siblings;
mod storage;
mod tags;
#[cfg(test)]
mod tests;
mod tls;
mod tokens;
mod writes;

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::request::Parts;
use torc_protocol::client::{ClientOp, ClientReply, ClientRequest};
use torc_protocol::context::ContextKey;
use torc_protocol::queued::QueueKey;
use torc_protocol::shard_io::View;
use torc_ring::BucketId;

pub use self::server::{BoundAddresses, Listeners, Servers};
pub use crate::error::HttpError;

use self::conn::Conn;
use self::problem::{Problem, Refused};
use self::request::{Heads, Ids};
use self::route::RouteTable;
use crate::log_rate_limiter::LogRateLimiter;
use crate::memory_budget::MemoryBudget;
use crate::metrics::Shed;
use crate::runtime::tokens::limiter;
use crate::service::Handle;
use crate::service::auth::Caller;
use crate::status::NotReady;

/// The listener on which a request arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Side {
    Data,
    Admin,
}

/// Rate limit for per-request warnings.
const WARNINGS_A_SECOND: u64 = 10;

/// State shared by all of a node's requests.
#[derive(Debug)]
struct Facade {
    handle: Handle,
    routes: RouteTable,
    ids: Ids,
    in_flight: AtomicUsize,
    watches: AtomicUsize,
    /// Memory budget for bodies.
    room: MemoryBudget,
    /// Limits per-request warnings.
    quiet: LogRateLimiter,
    /// Limits audit lines about denials.
    denials: LogRateLimiter,
    /// Enforces `limits.rate`.
    limiter: Option<governor::DefaultDirectRateLimiter>,
    contexts: OnceLock<ContextKey>,
    queue_keys: OnceLock<QueueKey>,
}

impl Facade {
    fn new(handle: Handle) -> Self {
        Self {
            room: handle.values().room().clone(),
            denials: LogRateLimiter::of(audit::DENIALS_PER_SECOND),
            limiter: limiter(handle.settings().security.rate),
            routes: RouteTable::new(&routes::ROUTES, handle.metrics()),
            handle,
            ids: Ids::new(),
            in_flight: AtomicUsize::new(0),
            watches: AtomicUsize::new(0),
            quiet: LogRateLimiter::of(WARNINGS_A_SECOND),
            contexts: OnceLock::new(),
            queue_keys: OnceLock::new(),
        }
    }

    /// Returns the key that signs and verifies causal contexts. The cluster secret never changes, so it is cached.
    fn contexts(&self, view: &View) -> &ContextKey {
        self.contexts
            .get_or_init(|| ContextKey::new(&view.config.secret))
    }

    /// Returns the key that signs and verifies queued writes and their ids.
    fn queue_keys(&self, view: &View) -> &QueueKey {
        self.queue_keys
            .get_or_init(|| QueueKey::new(&view.config.secret))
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
    /// Whether it holds a request slot.
    placed: AtomicBool,
    /// Whether it holds a watch slot.
    watching: AtomicBool,
    /// Whether the request's body was read to its end.
    body_read: AtomicBool,
    /// An admin request's JSON body.
    document: OnceLock<json::Document>,
}

impl Guard {
    fn new(facade: Arc<Facade>, conn: Arc<Conn>, caller: Caller) -> Self {
        let number = conn.request_begins();
        Self {
            facade,
            conn,
            caller,
            number,
            placed: AtomicBool::new(false),
            watching: AtomicBool::new(false),
            body_read: AtomicBool::new(false),
            document: OnceLock::new(),
        }
    }

    /// Acquires a request slot, or fails immediately if none is free.
    fn place(&self) -> Result<(), Refused> {
        let limit = self.facade.handle.settings().limits.requests;
        if self.facade.in_flight.fetch_add(1, Ordering::Relaxed) >= limit {
            self.facade.in_flight.fetch_sub(1, Ordering::Relaxed);
            self.facade.handle.metrics().on_shed(Shed::Requests);
            return Err(Problem::too_many_requests(limit));
        }
        self.placed.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Exchanges the request slot for a watch slot. A watch is long-lived and cheap, so it must not block other
    /// requests.
    fn watch(&self) -> Result<(), Refused> {
        let limit = self.facade.handle.settings().limits.requests;
        if self.facade.watches.fetch_add(1, Ordering::Relaxed) >= limit {
            self.facade.watches.fetch_sub(1, Ordering::Relaxed);
            self.facade.handle.metrics().on_shed(Shed::Watches);
            return Err(Problem::too_many_requests(limit));
        }
        self.watching.store(true, Ordering::Relaxed);
        self.leave();
        Ok(())
    }

    /// Releases the request slot, and returns whether it held one.
    fn leave(&self) -> bool {
        let was_placed = self.placed.swap(false, Ordering::Relaxed);
        if was_placed {
            self.facade.in_flight.fetch_sub(1, Ordering::Relaxed);
        }
        was_placed
    }

    /// Returns whether this is a key request or a watch, which hold slots because their number is otherwise unbounded.
    fn is_counted(&self) -> bool {
        self.placed.load(Ordering::Relaxed) || self.watching.load(Ordering::Relaxed)
    }

    #[allow(clippy::unnecessary_box_returns)] // see `Refused`
    fn no_room(&self) -> Refused {
        self.facade.handle.metrics().on_shed(Shed::Bodies);
        Problem::no_room_for_body()
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        self.leave();
        if self.watching.load(Ordering::Relaxed) {
            self.facade.watches.fetch_sub(1, Ordering::Relaxed);
        }
        self.conn.request_ends();
    }
}

/// A request as handlers see it.
struct Call<'a> {
    side: Side,
    facade: &'a Arc<Facade>,
    guard: &'a Guard,
    parts: &'a Parts,
    heads: Heads<'a>,
    /// The subject of an admin action, if its path does not name it.
    audit_subject: OnceLock<String>,
    /// Request id for logs.
    trace: Bytes,
}

impl Call<'_> {
    fn handle(&self) -> &Handle {
        &self.facade.handle
    }

    /// Returns the applied config, or the reason that there is none.
    fn view(&self) -> Result<Arc<View>, Refused> {
        self.handle().view().ok_or_else(|| {
            let reason = self.handle().ready().err().unwrap_or(NotReady::NoConfig);
            Problem::not_ready(&reason)
        })
    }

    /// Returns the applied config once it has this bucket. A new bucket may be decided but not yet applied here, and a
    /// client that saw its creation succeed must find it. The wait is subtracted from `time`.
    async fn view_with(&self, bucket: &str, time: &mut Duration) -> Result<Arc<View>, Refused> {
        const PAUSE: Duration = Duration::from_millis(5);
        loop {
            // Read `is_behind` first, so that a config applied in between is not missed.
            let is_behind = self.handle().is_behind();
            let view = self.view()?;
            if view.config.bucket(bucket).is_some() {
                return Ok(view);
            }
            if !is_behind || time.is_zero() {
                return Err(Problem::no_bucket(bucket));
            }
            let began = Instant::now();
            tokio::time::sleep(PAUSE).await;
            *time = time.saturating_sub(began.elapsed());
        }
    }

    /// Returns the request's timeout, given the query's `deadline` parameter in `asked`.
    fn deadline(&self, asked: Option<Duration>) -> Result<Duration, Refused> {
        let usual = self.handle().settings().deadline;
        Ok(self.wanted(asked)?.unwrap_or(usual))
    }

    /// Like `deadline`, for work with many steps. Also returns whether the timeout covers all steps together, which is
    /// the case if the client set it; otherwise it applies to each.
    fn deadlines(&self, asked: Option<Duration>) -> Result<(Duration, bool), Refused> {
        let wanted = self.wanted(asked)?;
        let usual = self.handle().settings().deadline;
        Ok((wanted.unwrap_or(usual), wanted.is_some()))
    }

    fn wanted(&self, asked: Option<Duration>) -> Result<Option<Duration>, Refused> {
        self.heads
            .deadline(asked, self.handle().settings().deadline_max)
    }

    /// Like `submit`, for a read that may be served from the cache. Also returns whether it was.
    async fn submit_to_cache(
        &self,
        bucket: BucketId,
        op: ClientOp,
        time: Duration,
    ) -> (ClientReply, bool) {
        self.handle()
            .submit_to_cache(self.request(bucket, op, time))
            .await
    }

    fn request(&self, bucket: BucketId, op: ClientOp, time: Duration) -> ClientRequest {
        ClientRequest {
            deadline: self.handle().now().mono.plus(time.as_micros() as u64),
            trace: self.trace.clone(),
            bucket,
            op,
        }
    }

    /// Submits an operation to the core with a deadline of `time` from now.
    async fn submit(&self, bucket: BucketId, op: ClientOp, time: Duration) -> ClientReply {
        submit(self.handle(), self.trace.clone(), bucket, op, time).await
    }
}

async fn submit(
    handle: &Handle,
    trace: Bytes,
    bucket: BucketId,
    op: ClientOp,
    time: Duration,
) -> ClientReply {
    let deadline = handle.now().mono.plus(time.as_micros() as u64);
    handle
        .submit(ClientRequest {
            deadline,
            trace,
            bucket,
            op,
        })
        .await
}
