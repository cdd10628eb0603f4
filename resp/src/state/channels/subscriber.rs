//! The subscriptions of one connection.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use torc_redis::Error;
use torc_shell::memory_budget::{SMALL, Share};
use torc_shell::runtime::tenants::Tally;
use torc_shell::service::auth::Caller;
use torc_shell::service::keys::{KeyError, Keys};

use super::Channels;
use super::inbox::Inbox;
use super::leases::Revocation;
use super::topics::Topic;

/// The memory of a subscription besides [`Topic::bytes`], in bytes.
const SUBSCRIPTION_BYTES: usize = 512;
/// More subscriptions than this take too long to end on a thread of the runtime.
const INLINE_MAX: usize = 256;

/// Its subscriptions end when it is dropped.
#[derive(Debug)]
pub(crate) struct Subscriber {
    /// Charged for the subscriptions.
    keys: Keys,
    channels: Arc<Channels>,
    inbox: Arc<Inbox>,
    /// Its channels, and its patterns.
    subscriptions: [HashMap<Bytes, Subscription>; 2],
    bytes: usize,
    share: Option<Share>,
    revocation: Option<Revocation>,
}

#[derive(Debug)]
struct Subscription {
    topic: Arc<Topic>,
    /// Counts it for the status, if it waits for keyspace notifications.
    _counted: Option<Tally>,
}

/// Returns whether a channel or a pattern is one of those on which Redis announces changes of keys.
pub(crate) fn is_keyspace_channel(name: &[u8]) -> bool {
    ["__keyspace", "__keyevent", "__key*"]
        .iter()
        .any(|it| name.starts_with(it.as_bytes()))
}

impl Subscriber {
    /// Returns a subscriber without subscriptions.
    pub(crate) fn new(keys: &Keys, channels: &Arc<Channels>, caller: &Caller) -> Self {
        let scope = caller.token().filter(|_| caller.is_scoped()).cloned();
        Self {
            keys: keys.clone(),
            channels: Arc::clone(channels),
            inbox: channels.inboxes.open(keys.memory().clone(), scope),
            subscriptions: Default::default(),
            bytes: 0,
            share: None,
            revocation: None,
        }
    }

    pub(crate) fn inbox(&self) -> &Arc<Inbox> {
        &self.inbox
    }

    /// Returns the number of its channels and patterns.
    pub(crate) fn len(&self) -> usize {
        self.subscriptions.iter().map(HashMap::len).sum()
    }

    pub(crate) fn names(&self, are_patterns: bool) -> Vec<Bytes> {
        self.subscriptions[usize::from(are_patterns)]
            .keys()
            .cloned()
            .collect()
    }

    /// Adds subscriptions that were authorized, either all or none. Returns [`Self::len`] after each.
    pub(crate) fn add(
        &mut self,
        names: &[Bytes],
        are_patterns: bool,
    ) -> Result<Vec<usize>, KeyError> {
        let (mut added, mut counts) = (Vec::new(), Vec::new());
        let reserved = names.iter().try_for_each(|name| {
            added.extend(self.insert(name, are_patterns)?);
            counts.push(self.len());
            self.reserve()
        });
        for topic in added {
            match reserved {
                Ok(()) => topic.add(&self.inbox),
                Err(_) => self.remove(topic.name(), are_patterns),
            }
        }
        self.revocation = self.channels.revoke_leases();
        reserved.map(|()| counts)
    }

    /// Returns what the confirmations of the last [`Self::add`] must wait for.
    pub(crate) fn take_revocation(&mut self) -> Option<Revocation> {
        self.revocation.take()
    }

    fn reserve(&mut self) -> Result<(), KeyError> {
        let limit = self.keys.memory().capacity() / 2;
        if self.bytes > limit {
            let message = format!(
                "the subscriptions of a connection may take {limit} bytes (half of limits.bodies)"
            );
            return Err(Error::limit(message).into());
        }
        self.keys
            .widen(&mut self.share, self.bytes.saturating_sub(SMALL))
    }

    /// Records a subscription, and returns its topic if it is new. It gets no messages yet.
    fn insert(&mut self, name: &Bytes, is_pattern: bool) -> Result<Option<Arc<Topic>>, KeyError> {
        let own = &mut self.subscriptions[usize::from(is_pattern)];
        if own.contains_key(name) {
            return Ok(None);
        }
        let (topics, tenant) = (&self.channels.topics, self.keys.tenant());
        let topic = topics.acquire(name, is_pattern, &self.inbox, &tenant.patterns)?;
        self.bytes += SUBSCRIPTION_BYTES + topic.bytes();
        let tally = &self.keys.runtime().tenants().keyspace_subscriptions;
        let subscription = Subscription {
            topic: Arc::clone(&topic),
            _counted: is_keyspace_channel(name).then(|| tally.enter()),
        };
        own.insert(topic.name().clone(), subscription);
        Ok(Some(topic))
    }

    pub(crate) fn remove(&mut self, name: &Bytes, is_pattern: bool) {
        let own = &mut self.subscriptions[usize::from(is_pattern)];
        let Some(Subscription { topic, .. }) = own.remove(name) else {
            return;
        };
        if own.len() < own.capacity() / 4 {
            own.shrink_to_fit();
        }
        self.channels.topics.release(&topic, &self.inbox);
        self.bytes -= SUBSCRIPTION_BYTES + topic.bytes();
        if let Some(share) = &mut self.share {
            share.shrink_to(self.bytes.saturating_sub(SMALL));
        }
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        let (channels, inbox) = (Arc::clone(&self.channels), Arc::clone(&self.inbox));
        let (is_large, share) = (self.len() > INLINE_MAX, self.share.take());
        let subscriptions = std::mem::take(&mut self.subscriptions);
        let release = move || {
            for (_, subscription) in subscriptions.into_iter().flatten() {
                channels.topics.release(&subscription.topic, &inbox);
            }
            channels.inboxes.remove(&inbox);
            drop(share);
        };
        match tokio::runtime::Handle::try_current() {
            Ok(runtime) if is_large => drop(runtime.spawn_blocking(release)),
            _ => release(),
        }
    }
}
