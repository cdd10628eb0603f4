//! The HTTP facade: what clients and people see of a node.
//!
//! Order of a request: `server` accepts, `conn` guards the socket, `router` finds the resource and wraps
//! the answer (request id, metrics, log), one room per resource does the work. Everything refused becomes
//! a document of `problem`. Nothing here decides anything about keys: that is asked of the core through
//! [`Handle::submit`].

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
use crate::metrics::Shed;
use crate::quiet::Quiet;
use crate::room::Room;
use crate::runtime::tokens::limiter;
use crate::service::Handle;
use crate::service::auth::Caller;
use crate::status::NotReady;

/// Which of the two listeners a request came in at.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Side {
    Data,
    Admin,
}

/// Warnings about single requests.
const WARNINGS_A_SECOND: u64 = 10;

/// What all requests of a node share.
#[derive(Debug)]
struct Facade {
    handle: Handle,
    routes: RouteTable,
    ids: Ids,
    in_flight: AtomicUsize,
    watches: AtomicUsize,
    /// For bodies.
    room: Room,
    /// Of warnings about single requests.
    quiet: Quiet,
    /// Limits audit lines about denials.
    denials: Quiet,
    /// Enforces `limits.rate`.
    limiter: Option<governor::DefaultDirectRateLimiter>,
    contexts: OnceLock<ContextKey>,
    queue_keys: OnceLock<QueueKey>,
}

impl Facade {
    fn new(handle: Handle) -> Self {
        Self {
            room: handle.values().room().clone(),
            denials: Quiet::of(audit::DENIALS_PER_SECOND),
            limiter: limiter(handle.settings().security.rate),
            routes: RouteTable::new(&routes::ROUTES, handle.metrics()),
            handle,
            ids: Ids::new(),
            in_flight: AtomicUsize::new(0),
            watches: AtomicUsize::new(0),
            quiet: Quiet::of(WARNINGS_A_SECOND),
            contexts: OnceLock::new(),
            queue_keys: OnceLock::new(),
        }
    }

    /// What makes and checks causal contexts. A cluster draws its secret once, for ever.
    fn contexts(&self, view: &View) -> &ContextKey {
        self.contexts
            .get_or_init(|| ContextKey::new(&view.config.secret))
    }

    /// What makes and checks queued writes and their ids.
    fn queue_keys(&self, view: &View) -> &QueueKey {
        self.queue_keys
            .get_or_init(|| QueueKey::new(&view.config.secret))
    }
}

/// A request in work, from its head until the last byte of its answer is handed over.
#[derive(Debug)]
struct Guard {
    facade: Arc<Facade>,
    conn: Arc<Conn>,
    caller: Caller,
    /// Its number on the connection.
    number: u32,
    /// Whether it holds one of the places for requests in work.
    placed: AtomicBool,
    /// Whether it holds one of the places for watches.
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

    /// Takes one of the places for requests in work; refuses early when there is none.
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

    /// Gives the place back and takes one of the places for watches instead: a watch lasts long and costs
    /// little, so it must not keep others out.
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

    /// Gives the place back; answers whether it had one.
    fn leave(&self) -> bool {
        let was_placed = self.placed.swap(false, Ordering::Relaxed);
        if was_placed {
            self.facade.in_flight.fetch_sub(1, Ordering::Relaxed);
        }
        was_placed
    }

    /// Whether it is about keys, of which any number may be asked for at a time.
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

/// A request as the rooms see it.
struct Call<'a> {
    side: Side,
    facade: &'a Arc<Facade>,
    guard: &'a Guard,
    parts: &'a Parts,
    heads: Heads<'a>,
    /// What an admin action applies to, where its path does not say.
    audit_subject: OnceLock<String>,
    /// Id in logs.
    trace: Bytes,
}

impl Call<'_> {
    fn handle(&self) -> &Handle {
        &self.facade.handle
    }

    /// The config that is applied, or why there is none.
    fn view(&self) -> Result<Arc<View>, Refused> {
        self.handle().view().ok_or_else(|| {
            let reason = self.handle().ready().err().unwrap_or(NotReady::NoConfig);
            Problem::not_ready(&reason)
        })
    }

    /// The config that is applied and has this bucket. One that was made a moment ago may be decided and not yet
    /// applied here: whoever was told that it is there finds it. The wait comes off `time`.
    async fn view_with(&self, bucket: &str, time: &mut Duration) -> Result<Arc<View>, Refused> {
        const PAUSE: Duration = Duration::from_millis(5);
        loop {
            // In this order: what is applied in between is seen.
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

    /// How long the work may take, when the query asks for `asked`.
    fn deadline(&self, asked: Option<Duration>) -> Result<Duration, Refused> {
        let usual = self.handle().settings().deadline;
        Ok(self.wanted(asked)?.unwrap_or(usual))
    }

    /// The same for work that consists of many questions: the time for each, and whether it is one for all of them
    /// together, as it is when the client has set it.
    fn deadlines(&self, asked: Option<Duration>) -> Result<(Duration, bool), Refused> {
        let wanted = self.wanted(asked)?;
        let usual = self.handle().settings().deadline;
        Ok((wanted.unwrap_or(usual), wanted.is_some()))
    }

    fn wanted(&self, asked: Option<Duration>) -> Result<Option<Duration>, Refused> {
        self.heads
            .deadline(asked, self.handle().settings().deadline_max)
    }

    /// The same for a read that the cache may answer; says whether it has.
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

    /// Has the core do it within `time` from now.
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
