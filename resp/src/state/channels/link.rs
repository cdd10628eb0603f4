//! The queue of one bucket's pub/sub items for one member, and the task that sends them.
//!
//! Invariant: once a message has been dropped, the member learns of that before it gets any later one.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep};
use torc_ring::{Feature, NodeId};
use torc_shell::fair_pool::{Account, Lease};
use torc_shell::transport::{Activity, QueryError, Transport};

use super::leases::HeldLease;
use super::notices::Losses;
use super::peers::{Answer, BATCH_BYTES, Batch, Item, TAG};

/// Once a member has been unreachable for this long, its items are dropped until it is back.
pub(crate) const RESEND_MAX: Duration = Duration::from_secs(30);
pub(super) const RESEND_PAUSE: Duration = Duration::from_millis(50);
/// The pause between attempts to report dropped messages, while there is nothing else to send.
const REPORT_PAUSE: Duration = Duration::from_millis(500);

/// An item, the channel for its answer, and its place in the queue.
type Queued = (Arc<Item>, oneshot::Sender<Answer>, Lease);

#[derive(Debug)]
pub(super) struct Link {
    /// Bounded by `room`.
    queue: mpsc::UnboundedSender<Queued>,
    pub(super) room: Arc<Account>,
    sender: Arc<Sender>,
}

/// The state that a link shares with its task.
#[derive(Debug)]
struct Sender {
    transport: Transport,
    to: NodeId,
    /// The silence after which requests stop waiting.
    patience: Duration,
    health: Arc<Health>,
    /// Shared by all links to the member.
    lease: Arc<Mutex<HeldLease>>,
    losses: Mutex<Losses>,
    loss: Notify,
}

/// The reasons not to wait for a member.
#[derive(Debug, Default)]
pub(super) struct Health {
    /// It has let a request time out although packets arrive, and has not responded since.
    pub(super) is_overdue: AtomicBool,
    /// Its activity when it last fell silent.
    silent_at: watch::Sender<Option<Activity>>,
    /// Since when no batch has reached it.
    failing_since: watch::Sender<Option<Instant>>,
}

impl Link {
    /// Starts the task that sends to a member. It ends with the link.
    pub(super) fn open(
        transport: Transport,
        (from, to): (NodeId, NodeId),
        patience: Duration,
        room: Account,
        lease: Arc<Mutex<HeldLease>>,
    ) -> Self {
        let (queue, queued) = mpsc::unbounded_channel();
        let sender = Arc::new(Sender {
            transport,
            to,
            patience,
            health: Arc::default(),
            lease,
            losses: Mutex::default(),
            loss: Notify::new(),
        });
        tokio::spawn(Arc::clone(&sender).run(from, queued));
        let room = Arc::new(room);
        Self {
            queue,
            room,
            sender,
        }
    }

    pub(super) fn health(&self) -> &Arc<Health> {
        &self.sender.health
    }

    /// Queues an item, or drops it if the queue is full.
    pub(super) fn push(&self, item: &Arc<Item>) -> Option<oneshot::Receiver<Answer>> {
        let Some(place) = self.room.lease(item.bytes()) else {
            self.sender.on_dropped(item);
            return None;
        };
        let (reply, answer) = oneshot::channel();
        self.queue.send((Arc::clone(item), reply, place)).ok()?;
        Some(answer)
    }
}

impl Sender {
    async fn run(self: Arc<Self>, from: NodeId, mut queued: mpsc::UnboundedReceiver<Queued>) {
        let (run, mut number) = (rand::random(), 0);
        while let Some(first) = self.next(&mut queued).await {
            let (mut bytes, mut taken) = (first.0.bytes(), vec![first]);
            while bytes < BATCH_BYTES
                && let Ok(next) = queued.try_recv()
            {
                bytes += next.0.bytes();
                taken.push(next);
            }
            number += 1;
            let mut items: Vec<_> = taken.iter().map(|it| Arc::clone(&it.0)).collect();
            let wants_lease =
                items[0].channel().is_some() && self.transport.supports(Feature::LargeClusters);
            let lease_request = self
                .lease
                .lock()
                .request(Instant::now())
                .filter(|_| wants_lease);
            items.extend(lease_request.map(|_| Arc::new(Item::Lease(from))));
            let mut answers = self
                .send(&Batch {
                    from,
                    run,
                    number,
                    items,
                })
                .await;
            let summary = answers.last_mut().and_then(|it| it.lease.take());
            if let Some((request, summary)) = lease_request.zip(summary) {
                self.lease.lock().accept(request, summary);
            }
            for ((_, reply, _), answer) in taken.into_iter().zip(answers) {
                // The request may have stopped waiting.
                let _ = reply.send(answer);
            }
        }
    }

    /// Waits for the next item, and reports losses meanwhile.
    async fn next(&self, queued: &mut mpsc::UnboundedReceiver<Queued>) -> Option<Queued> {
        loop {
            let has_losses = !self.losses.lock().is_empty();
            tokio::select! {
                biased;
                next = queued.recv() => return next,
                () = self.loss.notified(), if !has_losses => {}
                () = sleep(REPORT_PAUSE), if has_losses => {
                    // It is repeated after a failure.
                    let _ = self.report_losses().await;
                }
            }
        }
    }

    /// Sends a batch until it arrives. A subscriber of a frozen node stays connected, and so expects all messages.
    async fn send(&self, batch: &Batch) -> Vec<Answer> {
        let mut request = vec![TAG];
        serde_json::to_writer(&mut request, batch).expect("strings and numbers serialize");
        let request = Bytes::from(request);
        loop {
            let result = match self.report_losses().await {
                Ok(()) => self.query(request.clone()).await,
                Err(error) => Err(error),
            };
            let failing_since = *self.health.failing_since.borrow();
            match failing_since {
                None => {
                    let answers = result.ok().and_then(|it| serde_json::from_slice(&it).ok());
                    return answers.unwrap_or_default();
                }
                Some(since) if since.elapsed() < RESEND_MAX => sleep(RESEND_PAUSE).await,
                Some(_) => {
                    batch.items.iter().for_each(|item| self.on_dropped(item));
                    return Vec::new();
                }
            }
        }
    }

    fn on_dropped(&self, item: &Item) {
        if let Item::Publish {
            bucket, channel, ..
        } = item
            && self.transport.supports(Feature::LargeClusters)
        {
            self.losses.lock().add(bucket, &channel.0);
            self.loss.notify_one();
        }
    }

    async fn report_losses(&self) -> Result<(), QueryError> {
        let report = self.losses.lock().report();
        if let Some((notice, count)) = report {
            // It is not encoded in vain for each message to a dead member.
            if !self.transport.is_linked(self.to) {
                self.health.set_failing(true);
                return Err(QueryError::Unreachable);
            }
            self.query(notice.encode()).await?;
            self.losses.lock().on_reported(count);
        }
        Ok(())
    }

    async fn query(&self, request: Bytes) -> Result<Bytes, QueryError> {
        let query = self
            .health
            .query(&self.transport, self.to, request, self.patience);
        let result = query.await;
        let has_failed = matches!(result, Err(QueryError::Unreachable | QueryError::Timeout));
        self.health.set_failing(has_failed);
        result
    }
}

impl Health {
    fn set_failing(&self, is_failing: bool) {
        self.failing_since
            .send_modify(|since| *since = is_failing.then(|| since.unwrap_or_else(Instant::now)));
    }

    /// Resolves once a batch has failed, and there is no connection to the member.
    pub(super) async fn disconnection(&self, transport: &Transport, member: NodeId) {
        let is_away = |since: &Option<Instant>| since.is_some() && !transport.is_linked(member);
        let _ = self.failing_since.subscribe().wait_for(is_away).await;
    }

    /// Sends a batch, and watches for silence until the response arrives.
    async fn query(
        &self,
        transport: &Transport,
        to: NodeId,
        request: Bytes,
        patience: Duration,
    ) -> Result<Bytes, QueryError> {
        let mut query = std::pin::pin!(transport.query(to, request));
        let result = loop {
            tokio::select! {
                biased;
                result = &mut query => break result,
                activity = transport.silence(to, patience) => {
                    self.silent_at.send_replace(Some(activity));
                }
            }
        };
        if result != Err(QueryError::Timeout) {
            self.is_overdue.store(false, Ordering::Relaxed);
            self.silent_at.send_if_modified(|at| at.take().is_some());
        }
        result
    }

    /// Resolves while nothing has arrived from the member since it fell silent.
    pub(super) async fn silence(&self, transport: &Transport, member: NodeId) {
        let is_silent = |at: &Option<Activity>| {
            at.is_some_and(|at| transport.activity(member).is_none_or(|now| now.0 == at))
        };
        // It fails only without a sender, which `self` holds.
        let _ = self.silent_at.subscribe().wait_for(is_silent).await;
    }
}
