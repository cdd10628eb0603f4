//! Pub/sub: the operations that reach the subscribers of all nodes.
//!
//! A message belongs to the bucket of its publisher's database. Any subscriber gets it whose token may read its channel
//! there, as if that were a key.
//!
//! Invariant: matching and delivering run in short slices, and the long operations of a bucket run one at a time. So
//! they keep no thread from other tasks, however many patterns and subscribers there are.

mod inbox;
mod leases;
mod link;
mod notices;
mod peers;
mod subscriber;
mod topics;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use tokio::time::{Instant, timeout};
use torc_redis::Error;
use torc_redis::glob::Glob;
use torc_ring::Feature;
use torc_ring::auth::Role;
use torc_shell::runtime::RuntimeHandle;
use torc_shell::service::auth::Caller;
use torc_shell::service::keys::turns::{Turn, Turns};
use torc_shell::service::keys::{Access, KeyError, authorize_channel};

pub(crate) use self::inbox::Inbox;
use self::inbox::{Inboxes, Message};
use self::leases::Grants;
pub(crate) use self::leases::Revocation;
pub(crate) use self::link::RESEND_MAX;
use self::peers::{Answer, Blob, Item, Peers};
pub(crate) use self::subscriber::{Subscriber, is_keyspace_channel};
use self::topics::{Topic, Topics};
use super::scripts::Scripts;

/// Maximum total length of the names that one node reports, in bytes.
const NAMES_BYTES_MAX: usize = 512 << 10;
/// The work of one slice, in the steps of [`Glob::work`]. It takes about 0.1 ms.
const SLICE_WORK: usize = 1 << 16;
/// The work of looking up a name, or of queueing a message for one subscriber.
const ENTRY_WORK: usize = 64;

#[derive(Debug)]
pub(crate) struct Channels {
    runtime: RuntimeHandle,
    /// `SCRIPT FLUSH` reaches the members in the same way as a message.
    scripts: Arc<Scripts>,
    topics: Topics,
    inboxes: Inboxes,
    /// For the operations that take more than one slice, by bucket.
    turns: Turns<Arc<str>>,
    peers: Peers,
    grants: Grants,
}

/// Divides one operation into slices.
struct Slices<'a> {
    turns: &'a Turns<Arc<str>>,
    bucket: Arc<str>,
    turn: Option<Turn<'a, Arc<str>>>,
    work: usize,
}

impl Slices<'_> {
    /// Counts work, and returns whether the slice is over.
    fn add(&mut self, work: usize) -> bool {
        self.work += work;
        self.work >= SLICE_WORK
    }

    /// Waits for the next slice.
    async fn pause(&mut self) {
        if self.turn.is_none() {
            self.turn = Some(self.turns.take(Arc::clone(&self.bucket)).await);
        }
        self.work = 0;
        tokio::task::yield_now().await;
    }
}

impl Channels {
    pub(super) fn new(runtime: RuntimeHandle, scripts: Arc<Scripts>) -> Self {
        Self {
            inboxes: Inboxes::new(runtime.tenants().common.memory.clone()),
            runtime,
            scripts,
            topics: Topics::default(),
            turns: Turns::default(),
            peers: Peers::default(),
            grants: Grants::new(Instant::now()),
        }
    }

    /// Sends a message that was authorized, and returns the number of subscribers that it has reached.
    ///
    /// # Errors
    /// If this node is overloaded. No subscriber gets the message then.
    pub(crate) async fn try_publish(
        &self,
        bucket: &str,
        channel: &Bytes,
        payload: &Bytes,
    ) -> Result<u64, KeyError> {
        let bucket = Arc::from(bucket);
        let mut slices = self.slices(Arc::clone(&bucket));
        let find = self.find(&bucket, channel, true, &mut slices);
        let (topics, mut count) = self.unless_busy(&bucket, find).await?;
        if count > 0 {
            let message = self.inboxes.admit(&bucket, channel, payload).await;
            if !message.fits() {
                self.runtime.metrics().on_shed_count("pubsub", 1);
                return Err(KeyError::OutOfMemory);
            }
            count = deliver(&topics, &message, &mut slices).await;
        }
        drop(slices);
        let item = Item::publish(&bucket, channel.clone(), payload.clone());
        Ok(self.broadcast(vec![item], vec![count.into()]).await[0].count)
    }

    /// Sends the messages of a commit, which cannot be refused.
    pub(crate) async fn publish(&self, bucket: &str, messages: Vec<(Bytes, Bytes)>) {
        let bucket = Arc::from(bucket);
        let item = |(channel, payload)| Item::publish(&bucket, channel, payload);
        let items: Vec<_> = messages.into_iter().map(item).collect();
        let own = self.answer(&items).await;
        self.broadcast(items, own).await;
    }

    /// Returns the number of subscribers of each channel on all nodes, with or without those of patterns.
    pub(crate) async fn count_subscribers(
        &self,
        caller: &Caller,
        bucket: &str,
        channels: &[Bytes],
        has_patterns: bool,
    ) -> Result<Vec<u64>, KeyError> {
        let (bucket, mut items) = (Arc::from(bucket), Vec::new());
        for channel in channels {
            authorize_channel(caller, Access::Read, &bucket, channel)?;
            items.push(Arc::new(Item::Count {
                bucket: Arc::clone(&bucket),
                channel: channel.clone().into(),
                has_patterns,
            }));
        }
        let own = self.unless_busy(&bucket, self.answer(&items)).await?;
        let answers = self.broadcast(items, own).await;
        Ok(answers.iter().map(|it| it.count).collect())
    }

    /// Returns the channels or the patterns that have subscribers on any node, and match `filter`.
    pub(crate) async fn subscribed_names(
        &self,
        caller: &Caller,
        are_patterns: bool,
        filter: Bytes,
    ) -> Result<BTreeSet<Bytes>, KeyError> {
        // Subscriptions belong to no bucket.
        caller.require_on(Role::Read, "", Some(b""))?;
        let items = vec![Arc::new(Item::Names {
            are_patterns,
            filter: filter.into(),
        })];
        let own = self.unless_busy("", self.answer(&items)).await?;
        let answer = self.broadcast(items, own).await.remove(0);
        if answer.count > 0 {
            return Err(Error::limit("too many names match").into());
        }
        Ok(answer.names.into_iter().map(|name| name.0).collect())
    }

    /// Fails unless a majority of the members has no newer config than this node, which then knows of every bucket in use.
    pub(crate) async fn confirm_config(&self) -> Result<(), Error> {
        let unconfirmed = || Error::try_again(503, "this node may not know of all databases");
        let view = self.runtime.view().ok_or_else(unconfirmed)?;
        if !view.config.supports(Feature::ConsumerGroups) {
            return Ok(());
        }
        let items = vec![Arc::new(Item::ConfirmConfig(view.config.version.0))];
        let own = self.answer(&items).await;
        let confirmed = self.broadcast(items, own).await[0].count as usize;
        (confirmed > view.config.current.len() / 2)
            .then_some(())
            .ok_or_else(unconfirmed)
    }

    /// Tells all subscribers of this node that they may have missed messages.
    pub(crate) fn disconnect_subscribers(&self) {
        self.inboxes.close_all();
    }

    pub(super) async fn broadcast_flush(&self) {
        let items = vec![Arc::new(Item::FlushScripts)];
        let own = self.answer(&items).await;
        self.broadcast(items, own).await;
    }

    /// Returns the number of a channel's subscribers on this node, as far as one slice finds them.
    pub(super) fn estimate_subscribers(&self, bucket: &str, channel: &Bytes) -> u64 {
        let (exact, patterns) = self.topics.candidates(bucket, channel, true);
        let (mut count, mut work) = (0, 0);
        for topic in exact.iter().chain(patterns.iter().flat_map(|it| it.iter())) {
            count += topic.count(bucket, channel, &mut work);
            if work >= SLICE_WORK {
                break;
            }
        }
        count
    }

    fn slices(&self, bucket: Arc<str>) -> Slices<'_> {
        Slices {
            turns: &self.turns,
            bucket,
            turn: None,
            work: 0,
        }
    }

    /// Runs work that has no effect, for up to one `deadline`.
    async fn unless_busy<F: Future>(&self, bucket: &str, work: F) -> Result<F::Output, KeyError> {
        let deadline = self.runtime.settings().deadline;
        timeout(deadline, work).await.map_err(|_| {
            self.runtime.metrics().on_shed_count("computations", 1);
            let tenant = self
                .runtime
                .tenants()
                .get(bucket, None, || !bucket.is_empty());
            tenant.on_overload();
            KeyError::Busy
        })
    }

    /// Handles items on this node.
    async fn answer(&self, items: &[Arc<Item>]) -> Vec<Answer> {
        let slices = &mut self.slices(Item::bucket_of(items));
        let mut answers = Vec::with_capacity(items.len());
        for item in items {
            answers.push(match &**item {
                Item::Publish {
                    bucket,
                    channel,
                    payload,
                } => {
                    let (topics, mut count) = self.find(bucket, &channel.0, true, slices).await;
                    if count > 0 {
                        let message = self.inboxes.admit(bucket, &channel.0, &payload.0).await;
                        count = deliver(&topics, &message, slices).await;
                    }
                    count.into()
                }
                Item::Count {
                    bucket,
                    channel,
                    has_patterns,
                } => self
                    .find(bucket, &channel.0, *has_patterns, slices)
                    .await
                    .1
                    .into(),
                Item::Names {
                    are_patterns,
                    filter,
                } => {
                    let names = self.names(*are_patterns, &filter.0, slices).await;
                    Answer {
                        count: names.is_none().into(),
                        names: names.unwrap_or_default(),
                        lease: None,
                    }
                }
                Item::ConfirmConfig(version) => {
                    let view = self.runtime.view().filter(|_| !self.runtime.is_behind());
                    let confirms = view.is_some_and(|it| {
                        let mut members = it.config.current.iter();
                        it.config.version.0 <= *version
                            && members.any(|it| it.id == self.runtime.node())
                    });
                    u64::from(confirms).into()
                }
                Item::Lease(holder) => {
                    // The next process must know from its config that there may be leases.
                    let view = self
                        .runtime
                        .view()
                        .filter(|it| it.config.supports(Feature::LargeClusters));
                    Answer {
                        lease: view.and_then(|_| {
                            self.grants
                                .grant(*holder, Instant::now(), || self.topics.summary())
                        }),
                        ..Answer::default()
                    }
                }
                Item::FlushScripts => {
                    self.scripts.clear();
                    Answer::default()
                }
            });
        }
        answers
    }

    /// Disconnects the subscribers of channels whose messages another node has dropped until that time.
    async fn on_dropped(&self, bucket: Arc<str>, channels: Option<Vec<Blob>>, at: Instant) {
        let Some(channels) = channels else {
            return self.inboxes.on_dropped(&bucket, at);
        };
        let slices = &mut self.slices(Arc::clone(&bucket));
        for Blob(channel) in channels {
            for topic in self.find(&bucket, &channel, true, slices).await.0 {
                if slices.add(topic.on_dropped(&bucket, &channel, at)) {
                    slices.pause().await;
                }
            }
        }
    }

    /// Returns the topics with subscribers that would get a message, and the number of those.
    async fn find(
        &self,
        bucket: &str,
        channel: &Bytes,
        has_patterns: bool,
        slices: &mut Slices<'_>,
    ) -> (Vec<Arc<Topic>>, u64) {
        let (exact, patterns) = self.topics.candidates(bucket, channel, has_patterns);
        if slices.add(ENTRY_WORK + channel.len()) {
            slices.pause().await;
        }
        let mut lists = vec![exact.as_slice()];
        lists.extend(patterns.iter().map(|it| &it[..]));
        let (mut found, mut total) = (Vec::new(), 0);
        for list in lists {
            for topic in list {
                let mut work = 0;
                let count = topic.count(bucket, channel, &mut work);
                if count > 0 {
                    found.push(Arc::clone(topic));
                    total += count;
                }
                if slices.add(work) {
                    slices.pause().await;
                }
            }
        }
        (found, total)
    }

    /// Returns the channels or patterns that match, unless there are too many.
    async fn names(
        &self,
        are_patterns: bool,
        filter: &[u8],
        slices: &mut Slices<'_>,
    ) -> Option<Vec<Blob>> {
        let (filter, mut names, mut bytes) = (Glob::new(filter)?, Vec::new(), 0);
        let mut last = None;
        while let Some(topic) = self.topics.next(are_patterns, last.as_deref()) {
            let name = topic.name();
            if filter.matches(name) {
                bytes += name.len() + 4;
                names.push(Blob(name.clone()));
            }
            if bytes > NAMES_BYTES_MAX {
                return None;
            }
            if slices.add(ENTRY_WORK + filter.work(name.len())) {
                slices.pause().await;
            }
            last = Some(topic);
        }
        Some(names)
    }
}

/// Queues a message for the subscribers of these topics, and returns how many can get it.
async fn deliver(topics: &[Arc<Topic>], message: &Arc<Message>, slices: &mut Slices<'_>) -> u64 {
    let mut total = 0;
    for topic in topics {
        let count = topic.deliver(message);
        total += count;
        if slices.add(count * ENTRY_WORK) {
            slices.pause().await;
        }
    }
    total as u64
}
