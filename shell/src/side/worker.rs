//! The queue consumer: sends each queued write to the nodes until one has stored it.
//!
//! The node validates and stores a message and reports the result. A message is acknowledged only after that, so it is
//! redelivered if a worker is killed. Storing it twice is harmless, because it carries its version.
//!
//! A write that cannot be stored now moves to the waiting queue. That has its own consumer and prefetch window, so its
//! retries do not delay new writes (ADR 0030).

mod dead_letters;
mod delivery;
mod face;
mod link;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::StreamExt as _;
use http::{StatusCode, header};
use lapin::Channel;
use lapin::options::{BasicCancelOptions, BasicConsumeOptions, BasicQosOptions};
use lapin::types::FieldTable;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};
use torc_client::Credentials;

pub use self::dead_letters::redrive;
use self::delivery::{SlowBuckets, Source};
use self::link::{Answer, Nodes};
use super::SideError;
use super::broker::{self, Brokers, Line, WAITING, WRITES};
use super::queue::Queue;
use crate::config;
use crate::logs::{info, warn};
use crate::metrics::Counter;

/// A worker's settings.
#[derive(Clone, Debug)]
pub struct WorkerSettings {
    /// The brokers.
    pub queue: config::Queue,
    /// Data addresses of the nodes, `host:port`; at least one.
    pub nodes: Vec<String>,
    /// Where health and metrics are served.
    pub http: SocketAddr,
    /// Maximum new messages in flight. As many retries can be in flight besides.
    pub prefetch: u16,
    /// Attempts after which a message that nodes refuse is dead-lettered.
    pub tries: u32,
}

/// A fatal worker error.
#[derive(Debug, thiserror::Error)]
pub enum WorkerError {
    /// Its password cannot be read.
    #[error(transparent)]
    Side(#[from] SideError),
    /// No broker is usable.
    #[error("no usable broker: {0}")]
    Broker(String),
    /// The health and metrics listener cannot be bound.
    #[error("cannot listen on {address} for health and metrics: {source}")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The OS error.
        source: std::io::Error,
    },
}

/// Initial and maximum delay between connection attempts.
const RECONNECT: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));
/// Time for messages in flight to finish at shutdown; the rest are redelivered to another worker.
const STOP_MAX: Duration = Duration::from_secs(8);
/// Interval between polls of the queue depth.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(5);

/// A worker's status and counters.
#[derive(Debug, Default)]
pub(super) struct WorkerStats {
    connected: AtomicBool,
    stopping: AtomicBool,
    reaches_no_node: AtomicBool,
    in_work: AtomicUsize,
    depth: AtomicU64,
    dead: AtomicU64,
    /// The dead letters that are still in the dead-letter queue itself.
    unswept: AtomicU64,
    applied: Counter,
    superseded: Counter,
    failed: Counter,
    poison: Counter,
    retried: Counter,
    waited: Counter,
    redelivered: Counter,
}

/// Runs until `stop` resolves, then finishes the messages in flight.
///
/// # Errors
/// When the worker cannot start. Unreachable brokers or nodes are not errors.
pub async fn run(
    settings: WorkerSettings,
    stop: impl Future<Output = ()>,
) -> Result<(), WorkerError> {
    run_with_credentials(settings, Credentials::default(), stop).await
}

/// Like [`run`], with a token and TLS towards the nodes.
///
/// # Errors
/// As [`run`].
pub async fn run_with_credentials(
    settings: WorkerSettings,
    credentials: Credentials,
    stop: impl Future<Output = ()>,
) -> Result<(), WorkerError> {
    let mut brokers = Brokers::new(settings.queue.clone(), "worker")?;
    let sweeper = Brokers::new(settings.queue.clone(), "sweeper")?;
    let queue = Arc::new(Queue::new(settings.queue.clone(), "worker retries")?);
    let stats = Arc::new(WorkerStats::default());
    let (stop_all, stopping) = watch::channel(false);
    let address = torc_face::serve(settings.http, Arc::clone(&stats), stopping.clone())
        .await
        .map_err(|source| WorkerError::Listen {
            address: settings.http,
            source,
        })?;
    info!(http = %address, nodes = settings.nodes.join(","), "worker started");
    tokio::spawn(Arc::clone(&queue).keep(stopping.clone()));
    let worker = Arc::new(Worker {
        queue,
        slow_buckets: SlowBuckets::default(),
        nodes: Nodes::new(&settings.nodes, credentials),
        tries: settings.tries,
        stats,
        stopping,
    });
    let working = async {
        let consuming = worker.clone().work(&mut brokers, settings.prefetch);
        tokio::join!(consuming, dead_letters::sweep(sweeper, &worker));
    };
    tokio::pin!(working, stop);
    tokio::select! {
        () = &mut working => {}
        () = stop => {
            info!("stopping");
            worker.stats.stopping.store(true, Ordering::Relaxed);
            let _ = stop_all.send(true);
            // The worker stops by itself; the margin is for an unresponsive broker.
            if timeout(STOP_MAX + TIMEOUT, working).await.is_err() {
                warn!("broker not responding; messages in flight will be redelivered");
            }
        }
    }
    info!("stopped");
    Ok(())
}

struct Worker {
    /// Publishes on its own connection: a broker that is short of memory stops reading from a publisher, and would
    /// then miss the acknowledgements that free its memory.
    queue: Arc<Queue>,
    slow_buckets: SlowBuckets,
    nodes: Nodes,
    tries: u32,
    stats: Arc<WorkerStats>,
    stopping: watch::Receiver<bool>,
}

impl Worker {
    async fn work(self: Arc<Self>, brokers: &mut Brokers, prefetch: u16) {
        let mut stopping = self.stopping.clone();
        let (mut pause, mut told) = (RECONNECT.0, false);
        while !*stopping.borrow() {
            match brokers.connect().await {
                Ok((connection, channel)) => {
                    (pause, told) = (RECONNECT.0, false);
                    let broker = brokers.last().to_owned();
                    match self.consume(&connection, &channel, prefetch).await {
                        Ok(()) if *stopping.borrow() => return,
                        Ok(()) => {}
                        Err(error) => warn!(broker, %error, "broker connection lost"),
                    }
                    self.stats.connected.store(false, Ordering::Relaxed);
                    // The broker redelivers the messages that were in flight.
                    self.stats.in_work.store(0, Ordering::Relaxed);
                    brokers.skip();
                    drop((channel, connection));
                    tokio::select! {
                        _ = stopping.wait_for(|stop| *stop) => {}
                        () = self.wait_for_a_node() => {}
                    }
                }
                Err(error) if !std::mem::replace(&mut told, true) => {
                    warn!(%error, "no broker reachable yet");
                }
                Err(_) => {}
            }
            let _ = timeout(pause, stopping.wait_for(|stop| *stop)).await;
            pause = (pause * 2).min(RECONNECT.1);
        }
    }

    /// Meanwhile other workers get the messages, and the nodes do not count this one.
    async fn wait_for_a_node(&self) {
        while self.nodes.are_unreachable() {
            if !self.stats.reaches_no_node.swap(true, Ordering::Relaxed) {
                warn!("no node responds or accepts the token; not consuming until one does");
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            self.nodes.probe().await;
        }
        self.stats.reaches_no_node.store(false, Ordering::Relaxed);
    }

    /// Consumes messages until the connection is lost (an error), no node is reachable, or the worker stops.
    async fn consume(
        self: &Arc<Self>,
        connection: &Line,
        channel: &Channel,
        prefetch: u16,
    ) -> Result<(), lapin::Error> {
        let tags = ["torc-worker", "torc-worker-retries"];
        // A broker that has just started may accept the connection and then never respond.
        let begin = async {
            channel
                .basic_qos(prefetch, BasicQosOptions::default())
                .await?;
            let stats_channel = connection.create_channel().await?;
            let consume = |queue: &str, tag: &str| {
                let (options, none) = (BasicConsumeOptions::default(), FieldTable::default());
                channel.basic_consume(queue.into(), tag.into(), options, none)
            };
            let new = consume(WRITES, tags[0]).await?;
            Ok::<_, lapin::Error>((stats_channel, new, consume(WAITING, tags[1]).await?))
        };
        let silent = lapin::ErrorKind::MissingHeartbeatError;
        let (stats_channel, mut new, mut waiting) = timeout(TIMEOUT, begin)
            .await
            .unwrap_or(Err(silent.into()))?;
        info!("consuming queued writes");
        self.stats.connected.store(true, Ordering::Relaxed);
        let mut stopping = self.stopping.clone();
        let mut work = JoinSet::new();
        let mut poll = tokio::time::interval(POLL_INTERVAL);
        while !self.nodes.are_unreachable() {
            // At most `prefetch` from each queue: the broker sends no more before one is acknowledged.
            let delivered = tokio::select! {
                _ = stopping.wait_for(|stop| *stop) => break,
                delivery = new.next() => Some((delivery, Source::New)),
                delivery = waiting.next() => Some((delivery, Source::Waiting)),
                Some(_) = work.join_next(), if !work.is_empty() => None,
                _ = poll.tick() => self.poll(connection, &stats_channel).await.map(|()| None)?,
            };
            if let Some((delivery, source)) = delivered {
                let delivery = delivery.ok_or(lapin::ErrorKind::MissingHeartbeatError)??;
                let worker = Arc::clone(self);
                work.spawn(async move { worker.handle(delivery, source).await });
            }
            self.stats.in_work.store(work.len(), Ordering::Relaxed);
        }
        let cancel =
            tags.map(|tag| channel.basic_cancel(tag.into(), BasicCancelOptions::default()));
        let _ = timeout(TIMEOUT, futures_util::future::join_all(cancel)).await;
        let until = Instant::now() + STOP_MAX;
        while let Ok(Some(_)) = timeout_at(until, work.join_next()).await {}
        // Closing the connection requeues the messages still in flight.
        let _ = timeout(
            TIMEOUT,
            connection.close(200, "worker shutting down".into()),
        )
        .await;
        Ok(())
    }

    async fn poll(&self, connection: &Line, channel: &Channel) -> Result<(), lapin::Error> {
        let silent = lapin::ErrorKind::MissingHeartbeatError;
        let counts = timeout(TIMEOUT, broker::counts(connection, channel)).await;
        let counts = counts.unwrap_or(Err(silent.into()))?;
        self.stats
            .depth
            .store(counts.new + counts.waiting, Ordering::Relaxed);
        self.stats
            .dead
            .store(counts.dead + counts.failed, Ordering::Relaxed);
        self.stats.unswept.store(counts.dead, Ordering::Relaxed);
        Ok(())
    }
}

/// Classifies a node's response to a message. `kind` is the last part of its problem type.
fn classify(status: StatusCode, superseded: bool, kind: &str, detail: String) -> Answer {
    match status {
        StatusCode::NO_CONTENT | StatusCode::OK => Answer::Stored { superseded },
        _ if matches!(kind, "read-only" | "unavailable" | "disk-full") => Answer::Blocked,
        // Overloaded, timed out, not ready, or a bad worker token.
        StatusCode::UNAUTHORIZED
        | StatusCode::FORBIDDEN
        | StatusCode::TOO_MANY_REQUESTS
        | StatusCode::BAD_GATEWAY
        | StatusCode::SERVICE_UNAVAILABLE
        | StatusCode::GATEWAY_TIMEOUT
        | StatusCode::INSUFFICIENT_STORAGE
        | StatusCode::REQUEST_TIMEOUT => Answer::Unavailable,
        StatusCode::BAD_REQUEST if kind == "body" => Answer::Poison(detail),
        StatusCode::GONE => Answer::Never(detail),
        _ => Answer::Refused(detail),
    }
}

/// Media type of a queued write.
#[doc(hidden)]
pub const MEDIA_TYPE: &str = "application/vnd.torc.write";

fn content_type() -> (header::HeaderName, header::HeaderValue) {
    let value = header::HeaderValue::from_static(MEDIA_TYPE);
    (header::CONTENT_TYPE, value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transient_errors_never_fail_a_message() {
        let why = || "why".to_owned();
        let of_kind = |status, kind| classify(status, false, kind, why());
        let of = |status| of_kind(status, "other");
        for status in [401, 403, 429, 502, 503, 504, 507, 408] {
            let status = StatusCode::from_u16(status).expect("a status");
            assert_eq!(of(status), Answer::Unavailable, "{status}");
        }
        assert_eq!(
            of_kind(StatusCode::SERVICE_UNAVAILABLE, "read-only"),
            Answer::Blocked
        );
        assert_eq!(of(StatusCode::GONE), Answer::Never(why()));
        assert_eq!(
            of_kind(StatusCode::BAD_REQUEST, "body"),
            Answer::Poison(why())
        );
        assert_eq!(of(StatusCode::BAD_REQUEST), Answer::Refused(why()));
        assert_eq!(of(StatusCode::NOT_FOUND), Answer::Refused(why()));
        assert_eq!(
            of(StatusCode::INTERNAL_SERVER_ERROR),
            Answer::Refused(why())
        );
        assert_eq!(
            of(StatusCode::NO_CONTENT),
            Answer::Stored { superseded: false }
        );
    }
}
