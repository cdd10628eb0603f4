//! The write queue. Writes are published as persistent messages, and count as accepted only once the broker has
//! confirmed them.
//!
//! Without a broker connection, a write is refused at once instead of waiting.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use lapin::options::{BasicPublishOptions, ConfirmSelectOptions};
use lapin::protocol::AMQPSoftError;
use lapin::{BasicProperties, Channel, Confirmation};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout, timeout_at};

use super::SideError;
use super::broker::{self, Brokers, Line, PERSISTENT, WAITING, WRITES};
use super::envelope::{Envelope, time_after};
use crate::config;
use crate::logs::{info, warn};
use crate::memory_budget::MemoryBudget;
pub use crate::status::QueueState;
use crate::status::{Condition, QueueFault};

/// Interval between polls of the queue depth. It also bounds how long a lost connection goes unnoticed.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Initial and maximum delay between connection attempts.
const RETRY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));
/// Timeout for reading the queue depth.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Bytes of messages that a broker may leave unconfirmed. They are kept in memory until it confirms them.
const UNCONFIRMED_MAX: usize = 64 << 20;
/// Message size that every broker is assumed to accept. With [`UNCONFIRMED_MAX`] it bounds the open channels.
const ALWAYS_ACCEPTED: usize = 256 << 10;

/// A connection that publishes to the queue, and the queue's depths.
pub struct Queue {
    settings: config::Queue,
    brokers: Mutex<Option<Brokers>>,
    link: RwLock<Option<Link>>,
    /// Wakes the reconnect loop.
    lost: Notify,
    /// Wakes the tasks that wait for a connection.
    connected: Notify,
    depth: AtomicU64,
    waiting: AtomicU64,
    dead: AtomicU64,
    /// `None` until a broker has reported it.
    workers: Mutex<Option<u64>>,
}

#[derive(Clone)]
struct Link {
    channel: Channel,
    broker: String,
    // Dropping the last reference closes the connection.
    connection: Arc<Line>,
    /// Memory budget for unconfirmed messages.
    budget: MemoryBudget,
    /// Size of the largest message that this broker is known to accept.
    accepted_size: Arc<AtomicUsize>,
    /// Held while a publish is polled. lapin numbers a message and then queues it, in one poll but not atomically, so
    /// two threads could otherwise get each other's confirmations.
    publish_lock: Arc<Mutex<()>>,
}

impl Link {
    /// Returns the channel for a message of this size.
    ///
    /// A broker does not announce its `max_message_size`, and closes the channel of a message that exceeds it.
    /// A message of untried size therefore gets its own channel, which closes when dropped.
    async fn channel_for(&self, size: usize) -> Result<Channel, lapin::Error> {
        if size <= self.accepted_size.load(Ordering::Relaxed) {
            return Ok(self.channel.clone());
        }
        let channel = self.connection.create_channel().await?;
        channel
            .confirm_select(ConfirmSelectOptions::default())
            .await?;
        Ok(channel)
    }
}

/// An error publishing a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PublishError {
    /// No broker is connected; nothing was sent.
    #[error("no queue broker is reachable")]
    Away,
    /// The broker refused it: the queue is full, or the broker is out of memory or disk space.
    #[error("the queue is full, or its broker is short of memory or disk space")]
    Full,
    /// It was sent and not confirmed: the broker may have it.
    #[error("the broker did not confirm the message in time")]
    Unconfirmed,
    /// The broker rejected the message for its size.
    #[error("the write exceeds the broker's max_message_size")]
    TooLarge,
}

impl std::fmt::Debug for Queue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Queue")
            .field("state", &self.state())
            .finish_non_exhaustive()
    }
}

impl Queue {
    /// A queue that is not connected yet; [`Self::keep`] connects it.
    ///
    /// # Errors
    /// When its password cannot be read.
    pub fn new(settings: config::Queue, name: &str) -> Result<Self, SideError> {
        Ok(Self {
            brokers: Mutex::new(Some(Brokers::new(settings.clone(), name)?)),
            settings,
            link: RwLock::new(None),
            lost: Notify::new(),
            connected: Notify::new(),
            depth: AtomicU64::new(0),
            waiting: AtomicU64::new(0),
            dead: AtomicU64::new(0),
            workers: Mutex::new(None),
        })
    }

    /// Returns the connection state and queue depths.
    #[must_use]
    pub fn state(&self) -> QueueState {
        QueueState {
            connected: self.link.read().is_some(),
            depth: self.depth.load(Ordering::Relaxed) + self.waiting.load(Ordering::Relaxed),
            dead: self.dead.load(Ordering::Relaxed),
        }
    }

    /// Returns the status for health checks.
    #[must_use]
    pub fn condition(&self) -> Condition {
        let Some(fault) = self.faults().into_iter().find(|it| it.affects_writes()) else {
            return Condition::Ok;
        };
        let reason = fault.to_string();
        match fault {
            QueueFault::Unreachable => Condition::Down { reason },
            _ => Condition::Degraded { reason },
        }
    }

    /// Returns the number of workers, as last observed; 0 without a connection.
    pub(crate) fn workers(&self) -> u64 {
        let workers = *self.workers.lock();
        workers.filter(|_| self.state().connected).unwrap_or(0)
    }

    /// Returns what is wrong with the queue, the worst first.
    pub(crate) fn faults(&self) -> Vec<QueueFault> {
        let is_blocked = match &*self.link.read() {
            Some(link) => link.connection.status().blocked(),
            None => return vec![QueueFault::Unreachable],
        };
        let state = self.state();
        // A blocked connection cannot poll, so it would not notice a new worker.
        let has_no_worker = !is_blocked && *self.workers.lock() == Some(0);
        let all = [
            is_blocked.then_some(QueueFault::Blocked),
            (state.depth >= self.settings.length).then_some(QueueFault::Full),
            (has_no_worker && state.depth > 0).then_some(QueueFault::Stalled),
            (has_no_worker && state.depth == 0).then_some(QueueFault::NoWorker),
            (state.dead > 0).then_some(QueueFault::DeadLetters),
        ];
        all.into_iter().flatten().collect()
    }

    /// Returns the age at which a queued write is no longer applied, in milliseconds.
    #[must_use]
    pub fn lifetime_ms(&self) -> u64 {
        self.settings.lifetime.as_millis() as u64
    }

    /// Puts a write into the queue; `Ok` means that the broker has it on disk.
    ///
    /// # Errors
    /// The error tells whether the broker may still have the message.
    pub async fn put(
        &self,
        message: Vec<u8>,
        id: &str,
        time: Duration,
    ) -> Result<(), PublishError> {
        let until = Instant::now() + time;
        let has_other_length = match &*self.link.read() {
            Some(link) => link.connection.has_other_length,
            None => return Err(PublishError::Away),
        };
        if self.state().depth >= self.settings.length {
            return Err(PublishError::Full);
        }
        let envelope = Envelope {
            id: Some(id.to_owned()),
            expires_ms: time_after(self.settings.lifetime),
            ..Envelope::default()
        };
        let message = Bytes::from(message);
        let sent = self.publish("", WRITES, message.clone(), envelope.properties(), time);
        match sent.await {
            // `queue.length` was raised, and the broker still enforces the old value.
            Err(PublishError::Full)
                if has_other_length && self.state().depth < self.settings.length =>
            {
                let left = until.saturating_duration_since(Instant::now());
                self.put_waiting(message, &envelope, left).await
            }
            result => result,
        }
    }

    /// Puts a write into the waiting queue.
    pub(super) async fn put_waiting(
        &self,
        message: Bytes,
        envelope: &Envelope,
        time: Duration,
    ) -> Result<(), PublishError> {
        let properties = envelope.properties();
        self.publish("", WAITING, message, properties, time).await
    }

    /// Publishes a persistent message and waits for the broker's confirmation.
    ///
    /// # Errors
    /// The error tells whether the broker may still have the message.
    pub(super) async fn publish(
        &self,
        exchange: &str,
        key: &str,
        message: Bytes,
        properties: BasicProperties,
        time: Duration,
    ) -> Result<(), PublishError> {
        let until = Instant::now() + time;
        let link = self.link.read().clone().ok_or(PublishError::Away)?;
        let share = link.budget.take(message.len().min(UNCONFIRMED_MAX));
        let share = share.filter(|_| !link.connection.status().blocked());
        let share = share.ok_or(PublishError::Full)?;
        // A write must be routed to its queue, but a change event may have no subscribers.
        let is_to_queue = exchange.is_empty();
        let options = BasicPublishOptions {
            mandatory: is_to_queue,
            ..BasicPublishOptions::default()
        };
        let properties = properties.with_delivery_mode(PERSISTENT);
        let has_length = key == WRITES;
        let (exchange, key) = (exchange.into(), key.into());
        let size = message.len();
        let sender = link.clone();
        // Spawned, so that the message counts against the budget until it is confirmed or fails, even if the caller
        // stops waiting.
        let sent = tokio::spawn(async move {
            let channel = sender.channel_for(size).await?;
            let lock = Arc::clone(&sender.publish_lock);
            // A pending message must not keep an abandoned connection open.
            drop(sender);
            let sent = channel.basic_publish(exchange, key, options, &message, properties);
            let confirmed = async { poll_locked(&lock, sent).await?.await }.await;
            drop(share);
            confirmed
        });
        let Ok(Ok(confirmed)) = timeout(time, sent).await else {
            return Err(PublishError::Unconfirmed);
        };
        match confirmed {
            Ok(Confirmation::Ack(None)) => {
                link.accepted_size.fetch_max(size, Ordering::Relaxed);
                Ok(())
            }
            Ok(Confirmation::Ack(Some(_))) => {
                // The queue was deleted. The next connection declares it again.
                self.give_up(&link, "the queue does not exist");
                Err(PublishError::Away)
            }
            Ok(Confirmation::Nack(_) | Confirmation::NotRequested) => {
                if is_to_queue && !(has_length && self.is_full(&link, until).await) {
                    self.give_up(
                        &link,
                        "the broker refused a message although the queue is not full",
                    );
                    return Err(PublishError::Away);
                }
                Err(PublishError::Full)
            }
            Err(error)
                if size > ALWAYS_ACCEPTED
                    && broker::is_refusal(&error, AMQPSoftError::PRECONDITIONFAILED) =>
            {
                Err(PublishError::TooLarge)
            }
            Err(error) => {
                self.give_up(&link, &error.to_string());
                Err(PublishError::Unconfirmed)
            }
        }
    }

    /// Returns whether a nack means that the queue is full.
    ///
    /// A channel caches the queue's leader from its first message on. If that leader had just died, the channel keeps
    /// using it and nacks everything until that broker is back (RabbitMQ 3.10). A new channel finds the new leader.
    async fn is_full(&self, link: &Link, until: Instant) -> bool {
        // A queue of unknown length may be full unless it is empty.
        let length = if link.connection.has_other_length {
            2
        } else {
            self.settings.length
        };
        if may_be_full(self.depth.load(Ordering::Relaxed), length) {
            return true;
        }
        match timeout_at(until, broker::depth(&link.channel, WRITES)).await {
            Ok(Ok(depth)) => {
                self.depth.store(depth, Ordering::Relaxed);
                may_be_full(depth, length)
            }
            Ok(Err(_)) => false,
            // No time to find out. If the broker is unresponsive, `watch` drops the connection.
            Err(_) => true,
        }
    }

    /// Waits until a broker is connected.
    pub(super) async fn wait_connected(&self) {
        loop {
            let connected = self.connected.notified();
            if self.link.read().is_some() {
                return;
            }
            connected.await;
        }
    }

    fn give_up(&self, link: &Link, reason: &str) {
        let mut present = self.link.write();
        if present
            .as_ref()
            .is_some_and(|present| Arc::ptr_eq(&present.connection, &link.connection))
        {
            *present = None;
            warn!(
                broker = link.broker,
                reason, "queue connection lost; no write can be queued until it is restored"
            );
            self.lost.notify_one();
        }
    }

    /// Stays connected to a broker and polls the queue depth.
    pub async fn keep(self: Arc<Self>, mut stopping: watch::Receiver<bool>) {
        let Some(mut brokers) = self.brokers.lock().take() else {
            return;
        };
        let keeping = async {
            let (mut pause, mut told) = (RETRY.0, false);
            loop {
                match brokers.connect().await {
                    Ok((connection, channel)) => {
                        let link = Link {
                            channel,
                            broker: brokers.last().to_owned(),
                            connection: Arc::new(connection),
                            budget: MemoryBudget::new(UNCONFIRMED_MAX),
                            accepted_size: Arc::new(AtomicUsize::new(ALWAYS_ACCEPTED)),
                            publish_lock: Arc::default(),
                        };
                        info!(broker = link.broker, "queue connected");
                        *self.link.write() = Some(link.clone());
                        self.connected.notify_waiters();
                        told = false;
                        let began = Instant::now();
                        self.watch(&link).await;
                        if began.elapsed() > RETRY.1 {
                            pause = RETRY.0;
                        }
                        brokers.skip();
                    }
                    Err(error) if !std::mem::replace(&mut told, true) => {
                        warn!(%error, "queue unreachable; no write can be queued until it is reachable");
                    }
                    Err(_) => {}
                }
                tokio::time::sleep(pause).await;
                pause = (pause * 2).min(RETRY.1);
            }
        };
        tokio::select! {
            _ = stopping.wait_for(|stop| *stop) => {}
            () = keeping => {}
        }
        *self.link.write() = None;
    }

    /// Polls the queue depths until the connection is lost.
    async fn watch(&self, link: &Link) {
        let mut probe = Some(broker::AlarmProbe::default());
        loop {
            let poll = async {
                let counts = broker::counts(&link.connection, &link.channel).await?;
                self.depth.store(counts.new, Ordering::Relaxed);
                self.waiting.store(counts.waiting, Ordering::Relaxed);
                self.dead
                    .store(counts.dead + counts.failed, Ordering::Relaxed);
                *self.workers.lock() = Some(counts.workers);
                // A user who only publishes changes may lack the permission. The next poll finds a lost connection.
                if let Some(it) = &mut probe
                    && it.send(&link.connection).await.is_err()
                {
                    probe = None;
                }
                Ok::<_, lapin::Error>(())
            };
            match timeout(TIMEOUT, poll).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => self.give_up(link, &error.to_string()),
                // A broker that is low on memory or disk space stops reading from publishers.
                Err(_) if link.connection.status().blocked() => {}
                Err(_) => self.give_up(link, "the broker is not responding"),
            }
            if self.link.read().is_none() {
                return;
            }
            let _ = timeout(POLL_INTERVAL, self.lost.notified()).await;
        }
    }
}

/// Holds a lock during each poll of a future, but not while the future waits.
async fn poll_locked<F: Future>(lock: &Mutex<()>, future: F) -> F::Output {
    let mut future = pin!(future);
    poll_fn(|cx| {
        let _guard = lock.lock();
        future.as_mut().poll(cx)
    })
    .await
}

/// A full queue accepts messages again only once it is well below its maximum length.
fn may_be_full(depth: u64, length: u64) -> bool {
    depth >= length / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn half_empty_queue_is_not_considered_full() {
        assert!(may_be_full(1_000, 1_000));
        // It was full a moment ago, and still refuses messages.
        assert!(may_be_full(801, 1_000));
        assert!(!may_be_full(0, 1_000));
        // A queue of length one may always be full.
        assert!(may_be_full(0, 1));
    }
}
