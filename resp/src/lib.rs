//! The Redis protocol: a front end that parses commands for [`Keys`] and renders the results.
//! `docs/reference/redis-commands.md` is its specification.
//!
//! `server` accepts connections, `connection` runs each one's loop over a `socket`, and `session` dispatches by the
//! table in `commands`. Commands on keys get their meaning from [`torc_redis`], and run in `execute`, or as part of a `pipeline` or a `transaction`.
//! `state` has the subscriptions, scripts and blocked commands that outlast one command.

mod client;
mod client_list;
mod commands;
mod connection;
mod error;
mod execute;
mod info;
mod key_counts;
mod keyspace;
mod muting;
mod pauses;
mod phpredis;
mod pipeline;
mod pubsub;
mod request;
mod scripts;
mod server;
mod session;
mod socket;
mod stall;
mod state;
mod transaction;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize};

use tokio::time::Instant;
use torc_shell::log_rate_limiter::LogRateLimiter;
use torc_shell::memory_budget::{BATCH_BYTES_MAX, SMALL};
use torc_shell::metrics::{Metrics, RouteCounts};
use torc_shell::service::Keys;
use torc_shell::service::databases::Databases;

pub use self::server::Listener;
pub use self::state::State;

/// State shared by all connections.
struct Shared {
    keys: Keys,
    state: Arc<State>,
    databases: Databases,
    clients: client_list::ClientList,
    /// The number of connections so far, which is also the last id.
    accepted: AtomicU64,
    metrics: Arc<Metrics>,
    route: Arc<RouteCounts>,
    address: SocketAddr,
    started: Instant,
    pauses: pauses::Pauses,
    warnings: LogRateLimiter,
    /// The number of connections that are running several writes of a pipeline.
    pipelines: Arc<AtomicUsize>,
    /// The number of connections that wait in a blocking command.
    blocked: AtomicUsize,
    /// Writes that begin before this many microseconds after `started` follow a blocking pop.
    after_pop_until: AtomicU64,
    /// One for each database.
    counters: Vec<Arc<key_counts::Counter>>,
}

impl Shared {
    /// Returns the maximum size of a command, or of a transaction. `SET` with `IFEQ` has two values.
    fn command_bytes_max(&self) -> usize {
        BATCH_BYTES_MAX.max(2 * self.keys.settings().limits.value_bytes + SMALL)
    }
}
