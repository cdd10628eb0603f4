//! Pub/sub: this node's subscribers, and the operations that reach those of all nodes.
//!
//! A message belongs to the bucket of its publisher's database. Any subscriber gets it whose token may read its channel
//! there, as if that were a key.

mod peers;

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;
use torc_protocol::record::KEY_LEN_MAX;
use torc_redis::Error;
use torc_redis::glob::Glob;
use torc_ring::auth::{ApiToken, Role};

use self::peers::{Item, Peers};
use super::scripts::Scripts;
use super::{Access, KeyError, Keys};
use crate::memory_budget::{SMALL, Share};
use crate::runtime::RuntimeHandle;
use crate::service::auth::Caller;

/// Maximum memory of the messages that wait for one subscriber, in bytes.
const INBOX_BYTES_MAX: usize = 32 << 20;
/// Maximum number of distinct patterns on a node. Every message is compared with each.
const PATTERNS_MAX: usize = 4_096;
/// The memory of a message or a subscription besides its strings, in bytes.
const ENTRY_BYTES: usize = 256;
/// Maximum total length of the names that one node reports, in bytes.
const NAMES_BYTES_MAX: usize = 512 << 10;

#[derive(Debug)]
pub(crate) struct Channels {
    runtime: RuntimeHandle,
    /// `SCRIPT FLUSH` reaches the members in the same way as a message.
    scripts: Arc<Scripts>,
    /// By channel, and by pattern.
    tables: RwLock<[HashMap<Bytes, Topic>; 2]>,
    peers: Peers,
}

#[derive(Debug)]
struct Topic {
    glob: Option<Glob>,
    inboxes: HashMap<u64, Arc<Inbox>>,
}

/// A message for one subscriber.
#[derive(Debug)]
pub(crate) struct Message {
    /// The pattern that has matched.
    pub(crate) pattern: Option<Bytes>,
    pub(crate) bucket: Arc<str>,
    pub(crate) channel: Bytes,
    pub(crate) payload: Bytes,
}

#[derive(Debug)]
struct Inbox {
    /// Charged for the messages.
    keys: Keys,
    /// The subscriber's token, if that is limited to a bucket or a prefix.
    scope: Option<ApiToken>,
    queue: Mutex<Queue>,
    arrival: Notify,
}

#[derive(Debug, Default)]
struct Queue {
    messages: VecDeque<Message>,
    bytes: usize,
    share: Option<Share>,
    has_overflowed: bool,
}

/// The subscriptions of one connection. They end when this is dropped.
#[derive(Debug)]
pub(crate) struct Subscriber {
    id: u64,
    inbox: Arc<Inbox>,
    /// Its channels, and its patterns, each with its memory in bytes.
    names: [HashMap<Bytes, usize>; 2],
    bytes: usize,
    share: Option<Share>,
}

/// Checks a channel's length, and the caller's permission for it.
pub(crate) fn authorize(
    caller: &Caller,
    access: Access,
    bucket: &str,
    channel: &[u8],
) -> Result<(), KeyError> {
    if channel.len() > KEY_LEN_MAX {
        let message = format!("a channel or pattern may have at most {KEY_LEN_MAX} bytes");
        return Err(Error::invalid(message).into());
    }
    Ok(caller.require_on(access.role(), bucket, Some(channel))?)
}

impl Message {
    fn bytes(&self) -> usize {
        ENTRY_BYTES + self.channel.len() + self.payload.len()
    }
}

impl Inbox {
    /// Returns whether the subscriber can still get the message.
    fn push(&self, message: Message) -> bool {
        let mut queue = self.queue.lock();
        queue.bytes += message.bytes();
        let bytes = queue.bytes;
        if queue.has_overflowed
            || bytes > INBOX_BYTES_MAX
            || (bytes > SMALL && !self.keys.memory().widen(&mut queue.share, bytes))
        {
            *queue = Queue::default();
            queue.has_overflowed = true;
        } else {
            queue.messages.push_back(message);
        }
        self.arrival.notify_one();
        !queue.has_overflowed
    }
}

impl Channels {
    pub(super) fn new(runtime: RuntimeHandle, scripts: Arc<Scripts>) -> Self {
        Self {
            runtime,
            scripts,
            tables: RwLock::default(),
            peers: Peers::default(),
        }
    }

    /// Sends messages that were authorized, and returns for each the number of subscribers that it has reached.
    pub(crate) async fn publish(&self, bucket: &str, messages: Vec<(Bytes, Bytes)>) -> Vec<u64> {
        let bucket = Arc::from(bucket);
        let items = messages
            .into_iter()
            .map(|(channel, payload)| Item::Publish {
                bucket: Arc::clone(&bucket),
                channel: channel.into(),
                payload: payload.into(),
            });
        let answers = self.broadcast(items.collect()).await;
        answers.iter().map(|it| it.count).collect()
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
            authorize(caller, Access::Read, &bucket, channel)?;
            items.push(Item::Count {
                bucket: Arc::clone(&bucket),
                channel: channel.clone().into(),
                has_patterns,
            });
        }
        Ok(self
            .broadcast(items)
            .await
            .iter()
            .map(|it| it.count)
            .collect())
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
        let filter = filter.into();
        let answer = self
            .broadcast(vec![Item::Names {
                are_patterns,
                filter,
            }])
            .await
            .remove(0);
        if answer.count > 0 {
            return Err(Error::invalid("too many names match").into());
        }
        Ok(answer.names.into_iter().map(|name| name.0).collect())
    }

    pub(super) async fn broadcast_flush(&self) {
        self.broadcast(vec![Item::FlushScripts]).await;
    }

    /// Passes the subscribers of a channel to `visit`, with the pattern that has matched.
    fn visit(
        &self,
        bucket: &str,
        channel: &Bytes,
        has_patterns: bool,
        mut visit: impl FnMut(Option<&Bytes>, &Inbox),
    ) {
        let [channels, patterns] = &*self.tables.read();
        let is_match = |topic: &Topic| topic.glob.as_ref().is_some_and(|it| it.matches(channel));
        let matched = patterns
            .iter()
            .filter(|(_, topic)| has_patterns && is_match(topic));
        let exact = channels.get(channel).map(|topic| (None, topic));
        for (pattern, topic) in exact
            .into_iter()
            .chain(matched.map(|(name, it)| (Some(name), it)))
        {
            for inbox in topic.inboxes.values() {
                if inbox
                    .scope
                    .as_ref()
                    .is_none_or(|it| it.covers(bucket, Some(channel)))
                {
                    visit(pattern, inbox);
                }
            }
        }
    }

    /// Returns the number of a channel's subscribers on this node.
    pub(super) fn count(&self, bucket: &str, channel: &Bytes, has_patterns: bool) -> u64 {
        let mut count = 0;
        self.visit(bucket, channel, has_patterns, |_, _| count += 1);
        count
    }

    fn deliver(&self, bucket: &Arc<str>, channel: &Bytes, payload: &Bytes) -> u64 {
        let mut count = 0;
        self.visit(bucket, channel, true, |pattern, inbox| {
            count += u64::from(inbox.push(Message {
                pattern: pattern.cloned(),
                bucket: Arc::clone(bucket),
                channel: channel.clone(),
                payload: payload.clone(),
            }));
        });
        count
    }

    /// Returns the channels or patterns that match, unless there are too many.
    fn names(&self, are_patterns: bool, filter: &Glob) -> Option<Vec<Bytes>> {
        let (tables, mut bytes) = (self.tables.read(), 0);
        let names = tables[usize::from(are_patterns)].keys();
        let bounded = names.filter(|name| filter.matches(name)).map(|name| {
            bytes += name.len() + 4;
            (bytes <= NAMES_BYTES_MAX).then(|| name.clone())
        });
        bounded.collect()
    }
}

impl Subscriber {
    /// Returns a subscriber without subscriptions. `id` is that of its connection.
    pub(crate) fn new(keys: &Keys, id: u64, caller: &Caller) -> Self {
        let inbox = Inbox {
            keys: keys.clone(),
            scope: caller.token().filter(|_| caller.is_scoped()).cloned(),
            queue: Mutex::default(),
            arrival: Notify::new(),
        };
        Self {
            id,
            inbox: Arc::new(inbox),
            names: Default::default(),
            bytes: 0,
            share: None,
        }
    }

    /// Returns the number of its channels and patterns.
    pub(crate) fn len(&self) -> usize {
        self.names.iter().map(HashMap::len).sum()
    }

    pub(crate) fn names(&self, are_patterns: bool) -> Vec<Bytes> {
        self.names[usize::from(are_patterns)]
            .keys()
            .cloned()
            .collect()
    }

    /// Adds a subscription that was authorized.
    pub(crate) fn add(&mut self, name: &Bytes, is_pattern: bool) -> Result<(), KeyError> {
        let (keys, own) = (&self.inbox.keys, &mut self.names[usize::from(is_pattern)]);
        if own.contains_key(name) {
            return Ok(());
        }
        let glob = is_pattern
            .then(|| torc_redis::args::glob(name))
            .transpose()?;
        let bytes = ENTRY_BYTES + name.len() + glob.as_ref().map_or(0, Glob::table_bytes);
        if self.bytes + bytes > SMALL {
            keys.widen(&mut self.share, self.bytes + bytes)?;
        }
        let table = &mut keys.channels().tables.write()[usize::from(is_pattern)];
        if is_pattern && table.len() >= PATTERNS_MAX && !table.contains_key(name) {
            let message = format!("a node takes at most {PATTERNS_MAX} distinct patterns");
            return Err(Error::invalid(message).into());
        }
        let inboxes = HashMap::new();
        let topic = table.entry(name.clone()).or_insert(Topic { glob, inboxes });
        topic.inboxes.insert(self.id, Arc::clone(&self.inbox));
        own.insert(name.clone(), bytes);
        self.bytes += bytes;
        Ok(())
    }

    pub(crate) fn remove(&mut self, name: &Bytes, is_pattern: bool) {
        self.bytes -= self.names[usize::from(is_pattern)]
            .remove(name)
            .unwrap_or(0);
        let table = &mut self.inbox.keys.channels().tables.write()[usize::from(is_pattern)];
        if let Some(topic) = table.get_mut(name) {
            topic.inboxes.remove(&self.id);
            if topic.inboxes.is_empty() {
                table.remove(name);
            }
        }
    }

    /// Waits until [`Self::take`] has a result. It is cancel safe.
    pub(crate) async fn arrival(&self) {
        let is_idle = |queue: &Queue| queue.messages.is_empty() && !queue.has_overflowed;
        while is_idle(&self.inbox.queue.lock()) {
            self.inbox.arrival.notified().await;
        }
    }

    /// Removes and returns its oldest message.
    ///
    /// # Errors
    /// Once messages were dropped, because too many had been waiting.
    pub(crate) fn take(&self) -> Result<Option<Message>, ()> {
        let mut queue = self.inbox.queue.lock();
        if queue.has_overflowed {
            return Err(());
        }
        let message = queue.messages.pop_front();
        match &message {
            Some(message) => queue.bytes -= message.bytes(),
            None => *queue = Queue::default(),
        }
        Ok(message)
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        for is_pattern in [false, true] {
            for name in self.names(is_pattern) {
                self.remove(&name, is_pattern);
            }
        }
    }
}
