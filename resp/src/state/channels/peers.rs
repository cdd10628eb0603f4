//! Sends pub/sub messages and requests to the members, as queries that need [`torc_ring::Feature::Collections`].
//!
//! Invariant: a member gets this node's items of one bucket at most once and in order. One batch of them at a time is in
//! flight to it. A batch is sent again while the member is briefly unreachable, and it ignores one that is not new. Each bucket has its own link
//! to the member, so that its costly messages delay no others.
//!
//! A member is skipped if its lease excludes the channel.
//! A request waits for each other member's answer, to count its subscribers. It stops waiting for a member that acknowledges no
//! packets, long before the failure detector would, and waits for it again as soon as a packet arrives.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use torc_ring::{ConfigVersion, Feature, NodeId};
use torc_shell::fair_pool::Account;
use torc_shell::transport::{Query, Transport};

use super::Channels;
use super::leases::{Fingerprint, HeldLease, Revocation};
use super::link::{Health, Link, RESEND_PAUSE};
use super::notices::{self, Notice};

/// The first byte of a batch. Queries for monitoring are JSON.
pub(super) const TAG: u8 = 1;
/// A batch takes no further items once it has this many bytes.
pub(super) const BATCH_BYTES: usize = 256 << 10;
/// Maximum size of the items that wait for one member, in bytes. Its links share that fairly, and drop further ones.
const QUEUED_BYTES_MAX: usize = 32 << 20;
/// How long a request waits for a member that has been responding, beyond a round trip.
const WAIT: Duration = Duration::from_secs(1);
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
    /// Requests a lease for this member. Needs [`Feature::LargeClusters`].
    Lease(NodeId),
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Answer {
    pub(super) count: u64,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) names: Vec<Blob>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) lease: Option<Vec<Fingerprint>>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Batch {
    pub(super) from: NodeId,
    /// Differs between the runs of the sender, and between its links.
    pub(super) run: u64,
    /// Rises within a run.
    pub(super) number: u64,
    pub(super) items: Vec<Arc<Item>>,
}

/// When a link's last batch arrived, and its number. That is locked while the batch is handled.
type Received = (Instant, Arc<tokio::sync::Mutex<Option<u64>>>);

/// The answers that a request awaits from one member, each with the position of its item.
struct Awaited {
    member: NodeId,
    health: Arc<Health>,
    answers: Vec<(usize, oneshot::Receiver<Answer>)>,
}

#[derive(Debug, Default)]
struct Member {
    /// By bucket. Only the buckets of Redis databases have one.
    links: HashMap<Arc<str>, Link>,
    lease: Arc<Mutex<HeldLease>>,
}

#[derive(Debug, Default)]
pub(super) struct Peers {
    /// The other members, as of this config.
    members: Mutex<(ConfigVersion, HashMap<NodeId, Member>)>,
    /// By sender and run.
    received: Mutex<HashMap<(NodeId, u64), Received>>,
}

impl From<u64> for Answer {
    fn from(count: u64) -> Self {
        Self {
            count,
            ..Self::default()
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

    /// Returns the channel whose subscribers it is for.
    pub(super) fn channel(&self) -> Option<&Bytes> {
        match self {
            Self::Publish { channel, .. } | Self::Count { channel, .. } => Some(&channel.0),
            _ => None,
        }
    }

    pub(super) fn bytes(&self) -> usize {
        256 + match self {
            Self::Publish {
                channel, payload, ..
            } => channel.0.len() + payload.0.len(),
            Self::Count { channel, .. } => channel.0.len(),
            Self::ConfirmConfig(_) | Self::Lease(_) => 0,
            // Its answer is large, so it ends its batch.
            Self::Names { .. } | Self::FlushScripts => BATCH_BYTES,
        }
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
        let ((version, members), now) = (&mut *peers.members.lock(), Instant::now());
        if *version < view.config.version {
            let ids = view.config.all_members().map(|it| it.id);
            let others = ids.filter(|id| *id != runtime.node());
            *members = others
                .map(|id| (id, members.remove(&id).unwrap_or_default()))
                .collect();
            *version = view.config.version;
        }
        for (&member, Member { links, lease }) in members {
            let is_wanted = |item: &Item| {
                item.channel()
                    .is_none_or(|it| !lease.lock().excludes(it, now))
            };
            let mut wanted = items
                .iter()
                .enumerate()
                .filter(|it| is_wanted(it.1))
                .peekable();
            if wanted.peek().is_none() {
                continue;
            }
            if !links.contains_key(&bucket) {
                let room = match links.values().next() {
                    Some(other) => other.room.sibling(),
                    None => Account::in_new_pool(QUEUED_BYTES_MAX, QUEUED_BYTES_MAX / 4),
                };
                let ends = (runtime.node(), member);
                let link = Link::open(transport.clone(), ends, patience, room, Arc::clone(lease));
                links.insert(Arc::clone(&bucket), link);
            }
            let (link, mut answers) = (&links[&bucket], Vec::new());
            for (at, item) in wanted {
                match link.push(item) {
                    Some(answer) => answers.push((at, answer)),
                    None => runtime.metrics().on_shed_count("pubsub", 1),
                }
            }
            let health = Arc::clone(link.health());
            if !health.is_overdue.load(Ordering::Relaxed) {
                awaited.push(Awaited {
                    member,
                    health,
                    answers,
                });
            }
        }
        awaited
    }

    /// Call it after adding subscriptions. Returns what their confirmations must wait for.
    pub(super) fn revoke_leases(&self) -> Option<Revocation> {
        let (transport, own) = (&self.runtime.parts()?.transport, self.runtime.node());
        let view = self
            .runtime
            .view()
            .filter(|it| it.config.supports(Feature::LargeClusters));
        let members = view.iter().flat_map(|it| it.config.all_members());
        let others = members.map(|it| it.id).filter(|id| *id != own);
        let revoke = |holder| {
            let (transport, notice) = (transport.clone(), Notice::Revoke(own).encode());
            async move {
                while transport.query(holder, notice.clone()).await.is_err() {
                    sleep(RESEND_PAUSE).await;
                }
            }
        };
        self.grants
            .on_subscription(self.topics.created(), Instant::now(), others, revoke)
    }

    /// Answers the members' batches and notices, and passes other queries on. Runs until it is aborted.
    pub(crate) async fn serve_queries(
        self: Arc<Self>,
        mut queries: mpsc::Receiver<Query>,
        others: mpsc::Sender<Query>,
    ) {
        let mut batches = tokio::task::JoinSet::new();
        while let Some((request, reply)) = queries.recv().await {
            if !matches!(request.first(), Some(&(TAG | notices::TAG))) {
                drop(others.send((request, reply)).await);
                continue;
            }
            while batches.try_join_next().is_some() {}
            let channels = Arc::clone(&self);
            batches.spawn(async move {
                let response = match request[0] {
                    TAG => channels.on_batch(request).await,
                    _ => channels.on_notice(&request[1..]).await,
                };
                // The sender may have timed out.
                let _ = reply.send(response.unwrap_or_default());
            });
        }
    }

    async fn on_notice(&self, notice: &[u8]) -> Option<Bytes> {
        match serde_json::from_slice(notice).ok()? {
            Notice::Revoke(from) => {
                if let Some(member) = self.peers.members.lock().1.get(&from) {
                    member.lease.lock().revoke();
                }
            }
            Notice::Dropped {
                bucket,
                channels,
                age_ms,
            } => {
                if let Some(at) = Instant::now().checked_sub(Duration::from_millis(age_ms)) {
                    self.on_dropped(bucket, channels, at).await;
                }
            }
        }
        Some(Bytes::from_static(b"{}"))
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
    use super::super::notices::Notice;
    use super::{Answer, Batch, Fingerprint, TAG};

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

    /// These texts and hashes are frozen: nodes of 0.5.0 send and expect them.
    #[test]
    fn released_leases_and_notices_are_unchanged() {
        let request = r#"{"from":1,"run":2,"number":3,"items":[{"confirm_config":4},{"lease":5}]}"#;
        let batch: Batch = serde_json::from_str(request).unwrap();
        assert_eq!(serde_json::to_string(&batch).unwrap(), request);

        let response = r#"{"count":0,"lease":[[null,1186592795],[2,617968476]]}"#;
        let answer: Answer = serde_json::from_str(response).unwrap();
        assert_eq!(serde_json::to_string(&answer).unwrap(), response);
        let fingerprints = [Fingerprint::of_channel(b"c"), Fingerprint::of_prefix(b"ab")];
        assert_eq!(answer.lease.unwrap(), fingerprints);

        for text in [
            r#"{"revoke":1}"#,
            r#"{"dropped":{"bucket":"b","channels":["Yw=="],"age_ms":2}}"#,
            r#"{"dropped":{"bucket":"b","channels":null,"age_ms":2}}"#,
        ] {
            let notice: Notice = serde_json::from_str(text).unwrap();
            assert_eq!(notice.encode(), format!("\x02{text}"));
        }
    }
}
