//! The queue consumer: sends each queued write to the nodes until one has stored it.
//!
//! Messages are opaque to the worker; the node validates and stores them and reports the result. A message is
//! acknowledged only after that, so it is redelivered if a worker is killed. Storing it twice is harmless, because it
//! carries its version.
//!
//! A response means one of: stored; retry indefinitely, because the cluster is unavailable through no fault of the
//! message; retry a few times; or fail at once. A failed write is recorded by a node, so that `/writes/{id}` reports
//! it, and moves to the dead-letter queue.

mod face;
mod link;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use http::{StatusCode, header};
use lapin::message::Delivery;
use lapin::options::{
    BasicAckOptions, BasicCancelOptions, BasicConsumeOptions, BasicGetOptions, BasicNackOptions,
    BasicPublishOptions, BasicQosOptions,
};
use lapin::types::FieldTable;
use lapin::{BasicProperties, Channel, Confirmation, Connection};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};
use torc_client::Credentials;
use tracing::{info, warn};

use self::link::{Answer, Nodes};
use super::SideError;
use super::broker::{self, Brokers, WRITES};
use crate::config;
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
    /// Maximum messages in flight.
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

/// Moves the current dead letters back into the queue with their original versions, and returns their number.
///
/// # Errors
/// When no broker responds, or the queue refuses a write. Writes that were already moved stay in the queue.
pub async fn redrive(queue: config::Queue) -> Result<u64, WorkerError> {
    let count = queue.brokers.len();
    let mut brokers = Brokers::new(queue, "redrive")?;
    let mut attempt = 0;
    let (connection, channel) = loop {
        attempt += 1;
        match brokers.connect().await {
            Ok(open) => break open,
            Err(error) if attempt >= count => return Err(WorkerError::Broker(error.to_string())),
            Err(_) => {}
        }
    };
    // Messages that workers dead-letter again meanwhile are not moved a second time.
    let there = answered(broker::depth(&channel, broker::DEAD)).await?;
    let mut moved = 0;
    while moved < there
        && let Some(dead) =
            answered(channel.basic_get(broker::DEAD.into(), BasicGetOptions::default())).await?
    {
        let properties = BasicProperties::default()
            .with_delivery_mode(2)
            .with_content_type(MEDIA_TYPE.into());
        let options = BasicPublishOptions {
            mandatory: true,
            ..BasicPublishOptions::default()
        };
        let sent = channel.basic_publish("".into(), WRITES.into(), options, &dead.data, properties);
        let confirmed = answered(async { sent.await?.await }).await?;
        if confirmed != Confirmation::Ack(None) {
            return Err(WorkerError::Broker(format!(
                "the queue refuses further writes; moved back so far: {moved}"
            )));
        }
        // Acknowledge only now: a write in both queues is harmless, but one in neither is lost.
        answered(dead.ack(BasicAckOptions::default())).await?;
        moved += 1;
    }
    let _ = timeout(TIMEOUT, connection.close(200, "done".into())).await;
    Ok(moved)
}

/// Awaits a broker's response with a timeout: a broker that is low on memory or disk space does not respond.
async fn answered<T>(
    answer: impl Future<Output = Result<T, lapin::Error>>,
) -> Result<T, WorkerError> {
    match timeout(TIMEOUT, answer).await {
        Ok(answer) => answer.map_err(|error| WorkerError::Broker(error.to_string())),
        Err(_) => Err(WorkerError::Broker(format!(
            "no response within {TIMEOUT:?}"
        ))),
    }
}

/// Initial and maximum delay between attempts to store a message.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));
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
    in_work: AtomicUsize,
    depth: AtomicU64,
    dead: AtomicU64,
    applied: Counter,
    superseded: Counter,
    failed: Counter,
    poison: Counter,
    retried: Counter,
    waited: Counter,
    redelivered: Counter,
}

/// The disposition of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    /// Acknowledge it.
    Acknowledge,
    /// Move it to the dead-letter queue.
    DeadLetter,
    /// Leave it in the queue, because the worker is stopping.
    Leave,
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
    let stats = Arc::new(WorkerStats::default());
    let (stop_all, stopping) = watch::channel(false);
    let address = torc_face::serve(settings.http, Arc::clone(&stats), stopping.clone())
        .await
        .map_err(|source| WorkerError::Listen {
            address: settings.http,
            source,
        })?;
    info!(http = %address, nodes = settings.nodes.join(","), "worker started");
    let worker = Arc::new(Worker {
        nodes: Nodes::new(&settings.nodes, credentials),
        tries: settings.tries,
        stats,
        stopping,
    });
    let working = worker.clone().work(&mut brokers, settings.prefetch);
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
                        Ok(()) => return,
                        Err(error) => warn!(broker, %error, "broker connection lost"),
                    }
                    self.stats.connected.store(false, Ordering::Relaxed);
                    // The broker redelivers the messages that were in flight.
                    self.stats.in_work.store(0, Ordering::Relaxed);
                    brokers.skip();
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

    /// Consumes messages until the connection is lost (an error) or the worker stops.
    async fn consume(
        self: &Arc<Self>,
        connection: &Connection,
        channel: &Channel,
        prefetch: u16,
    ) -> Result<(), lapin::Error> {
        let tag = "torc-worker";
        // A broker that has just started may accept the connection and then never respond.
        let begin = async {
            channel
                .basic_qos(prefetch, BasicQosOptions::default())
                .await?;
            let stats_channel = connection.create_channel().await?;
            let options = BasicConsumeOptions::default();
            let deliveries = channel
                .basic_consume(WRITES.into(), tag.into(), options, FieldTable::default())
                .await?;
            Ok::<_, lapin::Error>((stats_channel, deliveries))
        };
        let silent = lapin::ErrorKind::MissingHeartbeatError;
        let (stats_channel, mut deliveries) = timeout(TIMEOUT, begin)
            .await
            .unwrap_or(Err(silent.into()))?;
        info!("consuming queued writes");
        self.stats.connected.store(true, Ordering::Relaxed);
        let mut stopping = self.stopping.clone();
        let mut work = JoinSet::new();
        let mut poll = tokio::time::interval(POLL_INTERVAL);
        loop {
            tokio::select! {
                _ = stopping.wait_for(|stop| *stop) => break,
                // At most `prefetch` of them: the broker sends no more before one is acknowledged.
                delivery = deliveries.next() => match delivery {
                    Some(delivery) => {
                        let (worker, delivery) = (Arc::clone(self), delivery?);
                        work.spawn(async move { worker.handle(delivery).await });
                    }
                    None => return Err(lapin::ErrorKind::MissingHeartbeatError.into()),
                },
                Some(_) = work.join_next(), if !work.is_empty() => {}
                _ = poll.tick() => self.poll(&stats_channel).await?,
            }
            self.stats.in_work.store(work.len(), Ordering::Relaxed);
        }
        let _ = timeout(
            TIMEOUT,
            channel.basic_cancel(tag.into(), BasicCancelOptions::default()),
        )
        .await;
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

    async fn poll(&self, channel: &Channel) -> Result<(), lapin::Error> {
        let silent = lapin::ErrorKind::MissingHeartbeatError;
        let both = async {
            let depth = broker::depth(channel, WRITES).await?;
            Ok::<_, lapin::Error>((depth, broker::depth(channel, broker::DEAD).await?))
        };
        let (depth, dead) = timeout(TIMEOUT, both).await.unwrap_or(Err(silent.into()))?;
        self.stats.depth.store(depth, Ordering::Relaxed);
        self.stats.dead.store(dead, Ordering::Relaxed);
        Ok(())
    }

    async fn handle(&self, delivery: Delivery) {
        if delivery.redelivered {
            self.stats.redelivered.add(1);
        }
        let Delivery { data, acker, .. } = delivery;
        let outcome = match self.store(&data.into()).await {
            End::Acknowledge => acker.ack(BasicAckOptions::default()).await,
            End::DeadLetter => {
                let options = BasicNackOptions {
                    requeue: false,
                    ..BasicNackOptions::default()
                };
                acker.nack(options).await
            }
            End::Leave => Ok(true),
        };
        if let Err(error) = outcome {
            // The message will be redelivered, which is harmless.
            warn!(%error, "failed to acknowledge a message");
        }
    }

    /// Sends a message to the nodes until one has stored it or it fails permanently.
    async fn store(&self, message: &Bytes) -> End {
        let (mut refused, mut waits) = (0, 0);
        loop {
            let reason = match self.nodes.store(message).await {
                Answer::Stored { superseded } => {
                    let counter = if superseded {
                        &self.stats.superseded
                    } else {
                        &self.stats.applied
                    };
                    counter.add(1);
                    return End::Acknowledge;
                }
                Answer::Unavailable => {
                    self.stats.waited.add(1);
                    waits += 1;
                    if self.pause(waits).await {
                        return End::Leave;
                    }
                    continue;
                }
                Answer::Poison(reason) => {
                    self.stats.poison.add(1);
                    warn!(
                        reason,
                        "message is not a queued write of this cluster; moving it to the dead-letter queue"
                    );
                    return End::DeadLetter;
                }
                Answer::Refused(reason) => {
                    refused += 1;
                    if refused < self.tries {
                        self.stats.retried.add(1);
                        if self.pause(refused).await {
                            return End::Leave;
                        }
                        continue;
                    }
                    reason
                }
                Answer::Never(reason) => reason,
            };
            return self.give_up(message, &reason).await;
        }
    }

    /// Has a node record the write as failed. The message is not dead-lettered until a node has responded.
    async fn give_up(&self, message: &Bytes, reason: &str) -> End {
        let mut waits = 0;
        loop {
            if self.nodes.give_up(message, reason).await == Answer::Unavailable {
                waits += 1;
                if self.pause(waits).await {
                    return End::Leave;
                }
            } else {
                // Any other response is final: nothing more can be done.
                self.stats.failed.add(1);
                warn!(
                    reason,
                    "queued write failed permanently; moving it to the dead-letter queue"
                );
                return End::DeadLetter;
            }
        }
    }

    /// Sleeps with exponential backoff and jitter. Returns whether the worker is stopping.
    async fn pause(&self, attempt: u32) -> bool {
        let longest = (BACKOFF.0 * 2_u32.saturating_pow(attempt.min(10))).min(BACKOFF.1);
        let time = longest.mul_f64(0.5 + 0.5 * rand::random::<f64>());
        let mut stopping = self.stopping.clone();
        let stopped = timeout(time, stopping.wait_for(|stop| *stop)).await;
        stopped.is_ok()
    }
}

/// Classifies a node's response to a message.
fn classify(status: StatusCode, superseded: bool, detail: impl FnOnce() -> String) -> Answer {
    match status {
        StatusCode::NO_CONTENT | StatusCode::OK => Answer::Stored { superseded },
        // Overloaded, no quorum, not ready, disk full, or a bad worker token: retry later.
        StatusCode::UNAUTHORIZED
        | StatusCode::FORBIDDEN
        | StatusCode::TOO_MANY_REQUESTS
        | StatusCode::BAD_GATEWAY
        | StatusCode::SERVICE_UNAVAILABLE
        | StatusCode::GATEWAY_TIMEOUT
        | StatusCode::INSUFFICIENT_STORAGE
        | StatusCode::REQUEST_TIMEOUT => Answer::Unavailable,
        StatusCode::BAD_REQUEST => Answer::Poison(detail()),
        StatusCode::GONE => Answer::Never(detail()),
        _ => Answer::Refused(detail()),
    }
}

/// Media type of a queued write.
pub(crate) const MEDIA_TYPE: &str = "application/vnd.torc.write";

fn content_type() -> (header::HeaderName, header::HeaderValue) {
    let value = header::HeaderValue::from_static(MEDIA_TYPE);
    (header::CONTENT_TYPE, value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transient_errors_never_fail_a_message() {
        let of = |status| classify(status, false, || "why".to_owned());
        for status in [401, 403, 429, 502, 503, 504, 507, 408] {
            let status = StatusCode::from_u16(status).expect("a status");
            assert_eq!(of(status), Answer::Unavailable, "{status}");
        }
        let why = || "why".to_owned();
        assert_eq!(of(StatusCode::GONE), Answer::Never(why()));
        assert_eq!(of(StatusCode::BAD_REQUEST), Answer::Poison(why()));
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
