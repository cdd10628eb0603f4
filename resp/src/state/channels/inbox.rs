//! The messages that subscribers have not been sent yet, and their memory.
//!
//! A message is charged once, to its bucket, until the last subscriber has been sent it. When there is no memory for
//! another, the subscribers with the oldest messages of that bucket are disconnected.
//!
//! Invariant: an inbox that has missed a message is closed, and takes no further ones.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use torc_redis::Output;
use torc_ring::auth::ApiToken;
use torc_shell::memory_budget::{MemoryBudget, SMALL, Share};
use torc_shell::service::keys::turns::Turns;

/// Maximum size of the messages that wait for one subscriber, in bytes.
const INBOX_BYTES_MAX: usize = 32 << 20;
/// The memory of a message besides its strings, in bytes.
const MESSAGE_BYTES: usize = 256;
/// A subscriber is slow once a message has waited this long for it.
const SLOW_AFTER: Duration = Duration::from_millis(500);
/// How long a message waits for memory, and how often it checks.
const MEMORY_WAIT: Duration = Duration::from_millis(900);
const MEMORY_POLL_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Debug)]
pub(crate) struct Message {
    pub(crate) bucket: Arc<str>,
    pub(crate) channel: Bytes,
    pub(crate) payload: Bytes,
    queued_at: Instant,
    /// Without one, it fits only into the first [`SMALL`] bytes of an inbox.
    share: Option<Share>,
}

/// A message, after the pattern that has matched.
type Delivery = (Option<Arc<Bytes>>, Arc<Message>);

/// The messages of one subscriber.
#[derive(Debug)]
pub(crate) struct Inbox {
    pub(super) id: u64,
    opened_at: Instant,
    /// Charged for the queue, without the messages.
    memory: MemoryBudget,
    /// The subscriber's token, if that is limited to a bucket or a prefix.
    scope: Option<ApiToken>,
    queue: Mutex<Queue>,
    change: Notify,
}

#[derive(Debug, Default)]
struct Queue {
    waiting: VecDeque<Delivery>,
    /// The size of `waiting`.
    bytes: usize,
    /// How many of `waiting` must precede the connection's next reply.
    due: usize,
    share: Option<Share>,
    /// The messages in the connection's output.
    sending: Vec<Arc<Message>>,
    is_closed: bool,
}

/// The inboxes of a node.
#[derive(Debug)]
pub(super) struct Inboxes {
    by_id: Mutex<HashMap<u64, Arc<Inbox>>>,
    next_id: AtomicU64,
    memory: MemoryBudget,
    /// The account for the messages of each Redis database's bucket.
    accounts: Mutex<HashMap<Arc<str>, MemoryBudget>>,
    /// For the messages that wait for memory, by bucket.
    turns: Turns<Arc<str>>,
}

impl Message {
    fn bytes(&self) -> usize {
        MESSAGE_BYTES + self.channel.len() + self.payload.len()
    }

    /// Returns whether an empty inbox would take it.
    pub(super) fn fits(&self) -> bool {
        self.share.is_some() || self.bytes() <= SMALL
    }
}

impl Queue {
    fn close(&mut self) {
        *self = Self {
            sending: std::mem::take(&mut self.sending),
            is_closed: true,
            ..Self::default()
        };
    }

    /// Returns when its oldest charged message of this bucket was queued.
    fn oldest(&self, bucket: &str) -> Option<Instant> {
        let mut messages = self
            .sending
            .iter()
            .chain(self.waiting.iter().map(|it| &it.1));
        let oldest = messages.find(|it| it.share.is_some() && *it.bucket == *bucket);
        oldest.map(|it| it.queued_at)
    }
}

impl Inbox {
    pub(super) fn only_bucket(&self) -> Option<&str> {
        self.scope.as_ref()?.bucket.as_deref()
    }

    pub(super) fn may_read(&self, bucket: &str, channel: &[u8]) -> bool {
        self.scope
            .as_ref()
            .is_none_or(|it| it.covers(bucket, Some(channel)))
    }

    /// Returns whether the subscriber can still get the message.
    pub(super) fn push(&self, pattern: Option<&Arc<Bytes>>, message: &Arc<Message>) -> bool {
        let mut queue = self.queue.lock();
        if queue.is_closed {
            return false;
        }
        queue
            .waiting
            .push_back((pattern.cloned(), Arc::clone(message)));
        queue.bytes += message.bytes();
        let bytes_max = if message.share.is_some() {
            INBOX_BYTES_MAX
        } else {
            SMALL
        };
        let excess = (queue.waiting.capacity() * size_of::<Delivery>()).saturating_sub(SMALL);
        if queue.bytes > bytes_max || !self.memory.widen(&mut queue.share, excess) {
            queue.close();
        }
        if queue.waiting.len() <= 1 {
            self.change.notify_one();
        }
        !queue.is_closed
    }

    pub(super) fn close_if_open_at(&self, at: Instant) {
        if self.opened_at <= at {
            self.close();
        }
    }

    fn close(&self) {
        self.queue.lock().close();
        self.change.notify_one();
    }

    /// Waits until [`Self::take`] has a result. It is cancel safe.
    pub(crate) async fn arrival(&self) {
        let is_idle = |queue: &Queue| queue.waiting.is_empty() && !queue.is_closed;
        while is_idle(&self.queue.lock()) {
            self.change.notified().await;
        }
    }

    /// Waits until the subscriber must be disconnected. It is cancel safe.
    pub(crate) async fn closed(&self) {
        while !self.queue.lock().is_closed {
            self.change.notified().await;
        }
    }

    /// Returns the oldest message that is allowed, and drops earlier ones. It stays charged until [`Self::on_sent`].
    ///
    /// # Errors
    /// Once the inbox is closed.
    pub(crate) fn take(
        &self,
        is_allowed: impl Fn(&Message) -> bool,
    ) -> Result<Option<Delivery>, ()> {
        let mut queue = self.queue.lock();
        if queue.is_closed {
            return Err(());
        }
        while let Some((pattern, message)) = queue.waiting.pop_front() {
            queue.bytes -= message.bytes();
            queue.due = queue.due.saturating_sub(1);
            if is_allowed(&message) {
                queue.sending.push(Arc::clone(&message));
                return Ok(Some((pattern, message)));
            }
        }
        (queue.waiting, queue.share) = (VecDeque::new(), None);
        Ok(None)
    }

    /// Releases the messages that were taken.
    pub(crate) fn on_sent(&self) {
        self.queue.lock().sending = Vec::new();
    }

    /// Returns the bytes that the connection's output shares with the messages that were taken.
    pub(crate) fn shared_bytes(&self) -> usize {
        let queue = self.queue.lock();
        let lengths = queue.sending.iter().map(|it| it.payload.len());
        lengths.filter(|len| Output::shares(*len)).sum()
    }

    /// Makes the messages that have arrived precede the connection's next reply.
    pub(crate) fn mark_due(&self) {
        let mut queue = self.queue.lock();
        queue.due = queue.waiting.len();
    }

    pub(crate) fn has_due(&self) -> bool {
        self.queue.lock().due > 0
    }
}

impl Inboxes {
    pub(super) fn new(memory: MemoryBudget) -> Self {
        Self {
            by_id: Mutex::default(),
            next_id: AtomicU64::new(0),
            memory,
            accounts: Mutex::default(),
            turns: Turns::default(),
        }
    }

    pub(super) fn open(&self, memory: MemoryBudget, scope: Option<ApiToken>) -> Arc<Inbox> {
        let inbox = Arc::new(Inbox {
            id: self.next_id.fetch_add(1, Ordering::Relaxed),
            opened_at: Instant::now(),
            memory,
            scope,
            queue: Mutex::default(),
            change: Notify::new(),
        });
        self.by_id.lock().insert(inbox.id, Arc::clone(&inbox));
        inbox
    }

    /// Disconnects the subscribers that could have got any message of a bucket at that time.
    pub(super) fn on_dropped(&self, bucket: &str, at: Instant) {
        for inbox in self.by_id.lock().values() {
            if inbox.only_bucket().is_none_or(|it| it == bucket) {
                inbox.close_if_open_at(at);
            }
        }
    }

    pub(super) fn close_all(&self) {
        self.by_id.lock().values().for_each(|inbox| inbox.close());
    }

    pub(super) fn remove(&self, inbox: &Inbox) {
        self.by_id.lock().remove(&inbox.id);
    }

    /// Creates a message, and charges it if memory is free or becomes free within [`MEMORY_WAIT`].
    pub(super) async fn admit(
        &self,
        bucket: &Arc<str>,
        channel: &Bytes,
        payload: &Bytes,
    ) -> Arc<Message> {
        let mut message = Message {
            bucket: Arc::clone(bucket),
            channel: channel.clone(),
            payload: payload.clone(),
            queued_at: Instant::now(),
            share: None,
        };
        message.share = self.charge(&message);
        if message.share.is_none() {
            let waited = tokio::time::timeout(MEMORY_WAIT, self.await_memory(&message));
            let share = Box::pin(waited).await.ok().flatten();
            (message.share, message.queued_at) = (share, Instant::now());
        }
        Arc::new(message)
    }

    /// A bucket's messages may use half of the budget, so that its requests still fit.
    fn charge(&self, message: &Message) -> Option<Share> {
        let mut accounts = self.accounts.lock();
        let account = accounts.entry(Arc::clone(&message.bucket));
        let account = account.or_insert_with(|| self.memory.sibling());
        let fits = account.used() + message.bytes() <= account.capacity() / 2;
        fits.then(|| account.take(message.bytes()))?
    }

    /// Disconnects slow subscribers until the message fits. A small one does not wait for other users of the memory.
    async fn await_memory(&self, message: &Message) -> Option<Share> {
        let _turn = self.turns.take(Arc::clone(&message.bucket)).await;
        loop {
            let share = self.charge(message);
            if share.is_some() || (!self.close_slowest(&message.bucket) && message.fits()) {
                return share;
            }
            sleep(MEMORY_POLL_INTERVAL).await;
        }
    }

    /// Closes the inboxes with the bucket's oldest message, if they are slow. Returns whether there is such a message.
    fn close_slowest(&self, bucket: &str) -> bool {
        let inboxes: Vec<_> = self.by_id.lock().values().cloned().collect();
        let times: Vec<_> = inboxes
            .iter()
            .map(|it| it.queue.lock().oldest(bucket))
            .collect();
        let Some(oldest) = times.iter().flatten().min().copied() else {
            return false;
        };
        for (inbox, time) in inboxes.iter().zip(times) {
            if time == Some(oldest) && oldest.elapsed() >= SLOW_AFTER {
                inbox.close();
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn message_is_charged_once_and_only_the_slowest_inbox_is_closed() {
        let memory = MemoryBudget::new(1 << 20);
        let inboxes = Inboxes::new(memory.clone());
        let open = || inboxes.open(memory.sibling(), None);
        let (slow, foreign) = (open(), open());
        let healthy: Vec<_> = (0..2_000).map(|_| open()).collect();
        let (channel, payload) = (Bytes::new(), Bytes::from(vec![0; 100_000]));
        assert!(foreign.push(
            None,
            &inboxes.admit(&"other".into(), &channel, &payload).await
        ));
        let one = memory.used_by_all();
        for number in 0..10 {
            let message = inboxes.admit(&"bucket".into(), &channel, &payload).await;
            assert_eq!(slow.push(None, &message), number < 5);
            assert!(healthy.iter().all(|it| it.push(None, &message)));
            drop(message);
            assert!(
                healthy
                    .iter()
                    .all(|it| it.take(|_| true).unwrap().is_some())
            );
            let held = if number < 5 { number + 2 } else { 2 };
            assert_eq!(memory.used_by_all(), held * one);
            for inbox in &healthy {
                inbox.on_sent();
            }
        }
        assert_eq!(memory.used_by_all(), one);
        assert!(slow.take(|_| true).is_err() && foreign.take(|_| true).is_ok());
    }
}
