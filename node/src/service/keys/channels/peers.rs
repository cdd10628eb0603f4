//! Sends pub/sub messages and requests to all members, as queries that need [`torc_ring::Feature::Collections`].
//!
//! Invariant: a member gets this node's items of one bucket at most once and in order. One batch of them at a time is in
//! flight to it. A batch is sent again while the member is briefly unreachable, and it ignores one that is not new. Each bucket has its own link
//! to the member, so that its costly messages delay no others.
//!
//! A request waits for every member's answer, to count its subscribers. It stops waiting for a member that acknowledges no
//! packets, long before the failure detector would, and waits for it again as soon as a packet arrives.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use torc_ring::{Feature, NodeId};

use super::Channels;
use crate::fair_pool::{Account, Lease};
use crate::transport::{Activity, Query, QueryError, Transport};

/// The first byte of a batch. Other queries are JSON.
const TAG: u8 = 1;
/// A batch takes no further items once it has this many bytes.
const BATCH_BYTES: usize = 256 << 10;
/// Maximum size of the items that wait for one member, in bytes. Its links share that fairly, and drop further ones.
const QUEUED_BYTES_MAX: usize = 32 << 20;
/// How long a request waits for a member that has been responding, beyond a round trip.
const WAIT: Duration = Duration::from_secs(1);
/// Once a member has been unreachable for this long, its items are dropped until it is back.
pub(crate) const RESEND_MAX: Duration = Duration::from_secs(30);
const RESEND_PAUSE: Duration = Duration::from_millis(50);
/// How long a received batch waits for the previous one of its link, before it is dropped.
const RECEIVED_WAIT: Duration = Duration::from_secs(5);
/// How long the number of a link's last batch is kept. No query is delayed for that long.
const RECEIVED_KEPT: Duration = Duration::from_secs(600);
/// Gossip intervals without a packet after which a member is taken for dead or frozen.
const SILENT_INTERVALS: u32 = 2;
/// Bounds of that time. The lower one allows for a few lost packets.
const SILENCE_MIN: Duration = Duration::from_millis(100);
const SILENCE_MAX: Duration = Duration::from_millis(500);

/// Bytes, as base64 in JSON.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub(super) struct Blob(pub(super) Bytes);

/// A request to a member. Variants and fields may only be added.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Item {
    Publish {
        bucket: Arc<str>,
        channel: Blob,
        payload: Blob,
    },
    Count {
        bucket: Arc<str>,
        channel: Blob,
        has_patterns: bool,
    },
    /// The count is 1 if there are too many names.
    Names {
        are_patterns: bool,
        filter: Blob,
    },
    FlushScripts,
    /// The count is 1 if a current member has no config above this version. Needs [`Feature::ConsumerGroups`].
    ConfirmConfig(u64),
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Answer {
    pub(super) count: u64,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) names: Vec<Blob>,
}

#[derive(Serialize, Deserialize)]
struct Batch {
    from: NodeId,
    /// Differs between the runs of the sender, and between its links.
    run: u64,
    /// Rises within a run.
    number: u64,
    items: Vec<Arc<Item>>,
}

/// An item, the channel for its answer, and its place in the queue.
type Queued = (Arc<Item>, oneshot::Sender<Answer>, Lease);
/// When a link's last batch arrived, and its number. That is locked while the batch is handled.
type Received = (Instant, Arc<tokio::sync::Mutex<Option<u64>>>);

#[derive(Debug)]
struct Link {
    /// Bounded by `room`.
    queue: mpsc::UnboundedSender<Queued>,
    room: Arc<Account>,
    health: Arc<Health>,
}

/// The reasons not to wait for a member.
#[derive(Debug, Default)]
struct Health {
    /// It has let a request time out although packets arrive, and has not responded since.
    is_overdue: AtomicBool,
    /// Its activity when it last fell silent.
    silent_at: watch::Sender<Option<Activity>>,
    /// Since when no batch has reached it.
    failing_since: watch::Sender<Option<Instant>>,
}

/// The answers that a request awaits from one member, each with the position of its item.
struct Awaited {
    member: NodeId,
    health: Arc<Health>,
    answers: Vec<(usize, oneshot::Receiver<Answer>)>,
}

impl Health {
    /// Sends a batch until it arrives. A subscriber of a frozen node stays connected, and so expects all messages.
    async fn send(
        &self,
        transport: &Transport,
        to: NodeId,
        request: Bytes,
        patience: Duration,
    ) -> Option<Bytes> {
        loop {
            let result = self.query(transport, to, request.clone(), patience).await;
            let has_failed = matches!(result, Err(QueryError::Unreachable | QueryError::Timeout));
            let since =
                has_failed.then(|| self.failing_since.borrow().unwrap_or_else(Instant::now));
            self.failing_since.send_replace(since);
            if since.is_none_or(|it| it.elapsed() >= RESEND_MAX) {
                return result.ok();
            }
            sleep(RESEND_PAUSE).await;
        }
    }

    /// Resolves once a batch has failed, and there is no connection to the member.
    async fn disconnection(&self, transport: &Transport, member: NodeId) {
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
    async fn silence(&self, transport: &Transport, member: NodeId) {
        let is_silent = |at: &Option<Activity>| {
            at.is_some_and(|at| transport.activity(member).is_none_or(|now| now.0 == at))
        };
        // It fails only without a sender, which `self` holds.
        let _ = self.silent_at.subscribe().wait_for(is_silent).await;
    }
}

#[derive(Debug, Default)]
pub(super) struct Peers {
    /// By member and bucket. Only the buckets of Redis databases have one.
    links: Mutex<HashMap<NodeId, HashMap<Arc<str>, Link>>>,
    /// By sender and run.
    received: Mutex<HashMap<(NodeId, u64), Received>>,
}

impl From<u64> for Answer {
    fn from(count: u64) -> Self {
        let names = Vec::new();
        Self { count, names }
    }
}

impl From<Bytes> for Blob {
    fn from(bytes: Bytes) -> Self {
        Self(bytes)
    }
}

impl From<Blob> for String {
    fn from(blob: Blob) -> Self {
        STANDARD.encode(blob.0)
    }
}

impl TryFrom<String> for Blob {
    type Error = base64::DecodeError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        Ok(Self(STANDARD.decode(text)?.into()))
    }
}

impl Item {
    pub(super) fn publish(bucket: &Arc<str>, channel: Bytes, payload: Bytes) -> Arc<Self> {
        Arc::new(Self::Publish {
            bucket: Arc::clone(bucket),
            channel: channel.into(),
            payload: payload.into(),
        })
    }

    /// Returns the bucket of a request's items, or the empty name.
    pub(super) fn bucket_of(items: &[Arc<Self>]) -> Arc<str> {
        match items.first().map(|it| &**it) {
            Some(Self::Publish { bucket, .. } | Self::Count { bucket, .. }) => Arc::clone(bucket),
            _ => Arc::default(),
        }
    }

    fn bytes(&self) -> usize {
        256 + match self {
            Self::Publish {
                channel, payload, ..
            } => channel.0.len() + payload.0.len(),
            Self::Count { channel, .. } => channel.0.len(),
            Self::ConfirmConfig(_) => 0,
            // Its answer is large, so it ends its batch.
            Self::Names { .. } | Self::FlushScripts => BATCH_BYTES,
        }
    }
}

impl Link {
    /// Starts the task that sends to a member. It ends with the link.
    fn open(
        transport: Transport,
        from: NodeId,
        to: NodeId,
        patience: Duration,
        room: Account,
    ) -> Self {
        let (queue, mut queued) = mpsc::unbounded_channel::<Queued>();
        let link = Self {
            queue,
            room: Arc::new(room),
            health: Arc::default(),
        };
        let (run, mut number, health) = (rand::random(), 0, Arc::clone(&link.health));
        tokio::spawn(async move {
            while let Some(first) = queued.recv().await {
                let (mut bytes, mut taken) = (first.0.bytes(), vec![first]);
                while bytes < BATCH_BYTES
                    && let Ok(next) = queued.try_recv()
                {
                    bytes += next.0.bytes();
                    taken.push(next);
                }
                number += 1;
                let items = taken.iter().map(|it| Arc::clone(&it.0)).collect();
                let mut request = vec![TAG];
                serde_json::to_writer(
                    &mut request,
                    &Batch {
                        from,
                        run,
                        number,
                        items,
                    },
                )
                .expect("strings and numbers serialize");
                let response = health.send(&transport, to, request.into(), patience).await;
                let answers: Option<Vec<Answer>> =
                    response.and_then(|it| serde_json::from_slice(&it).ok());
                for ((_, reply, _), answer) in taken.into_iter().zip(answers.unwrap_or_default()) {
                    // The request may have stopped waiting.
                    let _ = reply.send(answer);
                }
            }
        });
        link
    }
}

impl Channels {
    /// Adds the answers of the members that respond in time to this node's `answers`.
    pub(super) async fn broadcast(
        &self,
        items: Vec<Arc<Item>>,
        mut answers: Vec<Answer>,
    ) -> Vec<Answer> {
        let Some(transport) = self.runtime.parts().map(|it| &it.transport) else {
            return answers;
        };
        let deadline = Instant::now() + WAIT + self.runtime.wan_round_trip();
        for awaited in self.enqueue_items(transport, &items) {
            let collect = async {
                for (at, reply) in awaited.answers {
                    if let Ok(mut answer) = reply.await {
                        answers[at].count += answer.count;
                        answers[at].names.append(&mut answer.names);
                    }
                }
            };
            tokio::select! {
                biased;
                () = collect => {}
                () = awaited.health.silence(transport, awaited.member) => {}
                () = awaited.health.disconnection(transport, awaited.member) => {}
                () = sleep_until(deadline) => awaited.health.is_overdue.store(true, Ordering::Relaxed),
            }
        }
        answers
    }

    /// Queues items for the other members, and returns the answers to wait for.
    fn enqueue_items(&self, transport: &Transport, items: &[Arc<Item>]) -> Vec<Awaited> {
        let (runtime, peers, mut awaited) = (&self.runtime, &self.peers, Vec::new());
        let Some(view) = runtime.view() else {
            return awaited;
        };
        let patience = runtime.settings().gossip_interval * SILENT_INTERVALS;
        let patience = patience.clamp(SILENCE_MIN, SILENCE_MAX);
        // Nodes from before this feature remember only one run of each sender.
        let bucket = match view.config.require(Feature::CollectionUpkeep) {
            Ok(()) => Item::bucket_of(items),
            Err(_) => Arc::default(),
        };
        let mut links = peers.links.lock();
        links.retain(|id, _| view.config.member(*id).is_some());
        for member in view
            .config
            .all_members()
            .filter(|it| it.id != runtime.node())
        {
            let links = links.entry(member.id).or_default();
            if !links.contains_key(&bucket) {
                let room = match links.values().next() {
                    Some(other) => other.room.sibling(),
                    None => Account::in_new_pool(QUEUED_BYTES_MAX, QUEUED_BYTES_MAX / 4),
                };
                let link = Link::open(transport.clone(), runtime.node(), member.id, patience, room);
                links.insert(Arc::clone(&bucket), link);
            }
            let link = &links[&bucket];
            let mut answers = Vec::new();
            for (at, item) in items.iter().enumerate() {
                let Some(place) = link.room.lease(item.bytes()) else {
                    runtime.metrics().on_shed_count("pubsub", 1);
                    continue;
                };
                let (reply, answer) = oneshot::channel();
                if link.queue.send((Arc::clone(item), reply, place)).is_ok() {
                    answers.push((at, answer));
                }
            }
            if !link.health.is_overdue.load(Ordering::Relaxed) {
                awaited.push(Awaited {
                    member: member.id,
                    health: Arc::clone(&link.health),
                    answers,
                });
            }
        }
        awaited
    }

    /// Answers the members' batches, and passes other queries on. Runs until it is aborted.
    pub(crate) async fn serve_queries(
        self: Arc<Self>,
        mut queries: mpsc::Receiver<Query>,
        others: mpsc::Sender<Query>,
    ) {
        let mut batches = tokio::task::JoinSet::new();
        while let Some((request, reply)) = queries.recv().await {
            if request.first() != Some(&TAG) {
                drop(others.send((request, reply)).await);
                continue;
            }
            while batches.try_join_next().is_some() {}
            let channels = Arc::clone(&self);
            batches.spawn(async move {
                // The sender may have timed out.
                let _ = reply.send(channels.on_batch(request).await.unwrap_or_default());
            });
        }
    }

    async fn on_batch(&self, request: Bytes) -> Option<Bytes> {
        let batch: Batch = serde_json::from_slice(&request[1..]).ok()?;
        drop(request);
        let last = self.peers.last_number(&batch);
        let last = timeout(RECEIVED_WAIT, last.lock()).await.ok();
        if last.as_deref() == Some(&Some(batch.number)) {
            // Only the response was lost.
            return None;
        }
        let Some(mut last) = last.filter(|last| **last < Some(batch.number)) else {
            self.runtime
                .metrics()
                .on_shed_count("pubsub", batch.items.len() as u64);
            return None;
        };
        *last = Some(batch.number);
        let answers = self.answer(&batch.items).await;
        Some(serde_json::to_vec(&answers).ok()?.into())
    }
}

impl Peers {
    /// Returns the number of the previous batch of the same link.
    fn last_number(&self, batch: &Batch) -> Arc<tokio::sync::Mutex<Option<u64>>> {
        let (mut received, link, now) = (
            self.received.lock(),
            (batch.from, batch.run),
            Instant::now(),
        );
        if !received.contains_key(&link) {
            received.retain(|_, (at, _)| now - *at < RECEIVED_KEPT);
        }
        let (at, number) = received
            .entry(link)
            .or_insert_with(|| (now, Arc::default()));
        *at = now;
        Arc::clone(number)
    }
}

#[cfg(test)]
mod tests {
    use super::{Answer, Batch, TAG};

    /// These texts are frozen: nodes of 0.4.0 send and expect them.
    #[test]
    fn released_batches_are_unchanged() {
        let request = concat!(
            r#"{"from":1,"run":2,"number":3,"items":["#,
            r#"{"publish":{"bucket":"b","channel":"Yw==","payload":"+/8="}},"#,
            r#"{"count":{"bucket":"b","channel":"Yw==","has_patterns":true}},"#,
            r#"{"names":{"are_patterns":false,"filter":"Kg=="}},"flush_scripts"]}"#,
        );
        let batch: Batch = serde_json::from_str(request).unwrap();
        assert_eq!(TAG, 1);
        assert_eq!(serde_json::to_string(&batch).unwrap(), request);

        let response = r#"[{"count":1},{"count":0,"names":["Yw=="]}]"#;
        let answers: Vec<Answer> = serde_json::from_str(response).unwrap();
        assert_eq!(serde_json::to_string(&answers).unwrap(), response);
    }
}
