//! Sends pub/sub messages and requests to all members, as queries that need [`torc_ring::Feature::Collections`].
//!
//! Invariant: a member gets the items of this node at most once and in order. One batch at a time is in flight to it, none
//! is sent again, and it ignores a batch that a later one has overtaken.
//!
//! A request waits for every member's answer, to count its subscribers. It stops waiting for a member that acknowledges no
//! packets, long before the failure detector would, and waits for it again as soon as a packet arrives.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until};
use torc_ring::NodeId;

use super::Channels;
use crate::transport::{Activity, Query, QueryError, Transport};

/// The first byte of a batch. Other queries are JSON.
const TAG: u8 = 1;
/// A batch takes no further items once it has this many bytes.
const BATCH_BYTES: usize = 256 << 10;
/// Maximum size of the items that wait for one member, in bytes. Further ones are dropped.
const QUEUED_BYTES_MAX: usize = 32 << 20;
/// How long a request waits for a member that has been responding, beyond a round trip.
const WAIT: Duration = Duration::from_secs(1);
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
    /// Differs between the runs of the sender.
    run: u64,
    /// Rises within a run.
    number: u64,
    items: Vec<Arc<Item>>,
}

/// An item, the channel for its answer, and its place in the queue.
type Queued = (Arc<Item>, oneshot::Sender<Answer>, OwnedSemaphorePermit);

#[derive(Debug)]
struct Link {
    /// Bounded by `room`.
    queue: mpsc::UnboundedSender<Queued>,
    room: Arc<Semaphore>,
    health: Arc<Health>,
}

/// The reasons not to wait for a member.
#[derive(Debug, Default)]
struct Health {
    /// It has let a request time out although packets arrive, and has not responded since.
    is_overdue: AtomicBool,
    /// Its activity when it last fell silent.
    silent_at: watch::Sender<Option<Activity>>,
}

/// The answers that a request awaits from one member, each with the position of its item.
struct Awaited {
    member: NodeId,
    health: Arc<Health>,
    answers: Vec<(usize, oneshot::Receiver<Answer>)>,
}

impl Health {
    /// Sends a batch, and watches for silence until the response arrives.
    async fn query(
        &self,
        transport: &Transport,
        to: NodeId,
        request: Bytes,
        patience: Duration,
    ) -> Option<Bytes> {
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
        result.ok()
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

#[derive(Debug)]
pub(super) struct Peers {
    run: u64,
    batches: Arc<AtomicU64>,
    links: Mutex<HashMap<NodeId, Link>>,
    /// The run and the number of each member's last batch.
    received: Mutex<HashMap<NodeId, (u64, u64)>>,
}

impl Default for Peers {
    fn default() -> Self {
        Self {
            run: rand::random(),
            batches: Arc::default(),
            links: Mutex::default(),
            received: Mutex::default(),
        }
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
    fn bytes(&self) -> usize {
        256 + match self {
            Self::Publish {
                channel, payload, ..
            } => channel.0.len() + payload.0.len(),
            Self::Count { channel, .. } => channel.0.len(),
            // Its answer is large, so it ends its batch.
            Self::Names { .. } | Self::FlushScripts => BATCH_BYTES,
        }
    }
}

impl Peers {
    /// Starts the task that sends to a member. It ends with the link.
    fn connect(&self, transport: Transport, from: NodeId, to: NodeId, patience: Duration) -> Link {
        let (queue, mut queued) = mpsc::unbounded_channel::<Queued>();
        let link = Link {
            queue,
            room: Arc::new(Semaphore::new(QUEUED_BYTES_MAX)),
            health: Arc::default(),
        };
        let (run, batches, health) = (
            self.run,
            Arc::clone(&self.batches),
            Arc::clone(&link.health),
        );
        tokio::spawn(async move {
            while let Some(first) = queued.recv().await {
                let (mut bytes, mut taken) = (first.0.bytes(), vec![first]);
                while bytes < BATCH_BYTES
                    && let Ok(next) = queued.try_recv()
                {
                    bytes += next.0.bytes();
                    taken.push(next);
                }
                let number = batches.fetch_add(1, Ordering::Relaxed);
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
                let response = health.query(&transport, to, request.into(), patience).await;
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
    fn answer(&self, item: &Item) -> Answer {
        let mut answer = Answer::default();
        match item {
            Item::Publish {
                bucket,
                channel,
                payload,
            } => answer.count = self.deliver(bucket, &channel.0, &payload.0),
            Item::Count {
                bucket,
                channel,
                has_patterns,
            } => answer.count = self.count(bucket, &channel.0, *has_patterns),
            Item::Names {
                are_patterns,
                filter,
            } => {
                let filter = torc_redis::args::glob(&filter.0).ok();
                match filter.and_then(|filter| self.names(*are_patterns, &filter)) {
                    Some(names) => answer.names.extend(names.into_iter().map(Blob)),
                    None => answer.count = 1,
                }
            }
            Item::FlushScripts => self.scripts.clear(),
        }
        answer
    }

    /// Returns for each item the combined answers of the members that respond in time, this node included.
    pub(super) async fn broadcast(&self, items: Vec<Item>) -> Vec<Answer> {
        let items: Vec<_> = items.into_iter().map(Arc::new).collect();
        let mut answers: Vec<_> = items.iter().map(|item| self.answer(item)).collect();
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
        let mut links = peers.links.lock();
        links.retain(|id, _| view.config.member(*id).is_some());
        for member in view
            .config
            .all_members()
            .filter(|it| it.id != runtime.node())
        {
            let connect = || peers.connect(transport.clone(), runtime.node(), member.id, patience);
            let link = links.entry(member.id).or_insert_with(connect);
            let mut answers = Vec::new();
            for (at, item) in items.iter().enumerate() {
                let Ok(place) = Arc::clone(&link.room).try_acquire_many_owned(item.bytes() as u32)
                else {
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
        while let Some((request, reply)) = queries.recv().await {
            match request.strip_prefix(&[TAG]) {
                // The sender may have timed out.
                Some(batch) => drop(reply.send(self.on_batch(batch).unwrap_or_default())),
                None => drop(others.send((request, reply)).await),
            }
        }
    }

    fn on_batch(&self, text: &[u8]) -> Option<Bytes> {
        let (batch, view): (Batch, _) = (serde_json::from_slice(text).ok()?, self.runtime.view()?);
        let mut received = self.peers.received.lock();
        received.retain(|id, _| view.config.member(*id).is_some());
        if received
            .get(&batch.from)
            .is_some_and(|&(run, last)| run == batch.run && last >= batch.number)
        {
            return None;
        }
        received.insert(batch.from, (batch.run, batch.number));
        let answers: Vec<_> = batch.items.iter().map(|item| self.answer(item)).collect();
        Some(serde_json::to_vec(&answers).ok()?.into())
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
