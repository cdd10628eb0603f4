//! The channels and patterns that have subscribers on this node.
//!
//! Patterns are indexed by their literal prefix, and by the bucket to which their subscribers' tokens are limited. A
//! message is compared only with those that it could match, and outside the lock of the tables.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;
use tokio::time::Instant;
use torc_redis::Error;
use torc_redis::glob::Glob;
use torc_shell::fair_pool::{Account, Lease};

use super::ENTRY_WORK;
use super::inbox::{Inbox, Message};
use super::leases::{Fingerprint, TOPICS_MAX};

/// A channel or a pattern, and the only bucket whose messages are compared with it. That is empty for all buckets.
type Id = (Bytes, Box<str>);
/// The patterns with the same prefix. A change copies the list if a message is being compared with it.
type Patterns = Arc<Vec<Arc<Topic>>>;

#[derive(Debug, Default)]
pub(super) struct Topics(RwLock<Tables>);

#[derive(Debug, Default)]
struct Tables {
    /// The channels, and the patterns, each with the number of its users.
    by_id: [BTreeMap<Id, (Arc<Topic>, usize)>; 2],
    /// By bucket and prefix.
    patterns: HashMap<Box<str>, BTreeMap<Vec<u8>, Patterns>>,
    /// The number of topics that were ever created.
    created: u64,
}

/// A channel or a pattern, with its subscribers.
#[derive(Debug)]
pub(super) struct Topic {
    id: Id,
    fingerprint: Fingerprint,
    pattern: Option<Box<Pattern>>,
    inboxes: RwLock<HashMap<u64, Arc<Inbox>>>,
}

#[derive(Debug)]
struct Pattern {
    /// Shared with queued messages, which must not keep the table in memory.
    text: Arc<Bytes>,
    glob: Glob,
    /// Charged to the tenant of its first subscriber.
    _lease: Lease,
}

impl Topic {
    pub(super) fn name(&self) -> &Bytes {
        &self.id.0
    }

    /// Returns the memory of its name and its compiled pattern, in bytes.
    pub(super) fn bytes(&self) -> usize {
        let len = self.name().len();
        let compiled = self.pattern.as_ref().map(|it| it.glob.table_bytes());
        len + compiled.map_or(0, |table| size_of::<Pattern>() + 2 * len + table)
    }

    pub(super) fn add(&self, inbox: &Arc<Inbox>) {
        self.inboxes.write().insert(inbox.id, Arc::clone(inbox));
    }

    /// Returns how many of a candidate's subscribers would get a message, and adds the cost of that to `work`.
    pub(super) fn count(&self, bucket: &str, channel: &[u8], work: &mut usize) -> u64 {
        if let Some(pattern) = &self.pattern {
            *work += pattern.glob.work(channel.len());
            if !pattern.glob.matches(channel) {
                return 0;
            }
        }
        let inboxes = self.inboxes.read();
        *work += inboxes.len() * ENTRY_WORK;
        inboxes
            .values()
            .filter(|it| it.may_read(bucket, channel))
            .count() as u64
    }

    /// Disconnects the subscribers that should have got a matching message at that time, and returns the work done.
    pub(super) fn on_dropped(&self, bucket: &str, channel: &[u8], at: Instant) -> usize {
        let inboxes = self.inboxes.read();
        for inbox in inboxes.values().filter(|it| it.may_read(bucket, channel)) {
            inbox.close_if_open_at(at);
        }
        inboxes.len() * ENTRY_WORK
    }

    /// Queues a message that matches, and returns how many subscribers can get it.
    pub(super) fn deliver(&self, message: &Arc<Message>) -> usize {
        let (pattern, mut count) = (self.pattern.as_ref().map(|it| &it.text), 0);
        for inbox in self.inboxes.read().values() {
            if inbox.may_read(&message.bucket, &message.channel) {
                count += usize::from(inbox.push(pattern, message));
            }
        }
        count
    }
}

impl Topics {
    /// Returns a topic, which exists until the matching [`Self::release`]. A new pattern is charged to `account`.
    pub(super) fn acquire(
        &self,
        name: &Bytes,
        is_pattern: bool,
        inbox: &Inbox,
        account: &Arc<Account>,
    ) -> Result<Arc<Topic>, Error> {
        let bucket = inbox.only_bucket().filter(|_| is_pattern);
        let id: Id = (name.clone(), bucket.unwrap_or_default().into());
        let glob = is_pattern
            .then(|| torc_redis::args::glob(name))
            .transpose()?;
        let Tables {
            by_id,
            patterns,
            created,
        } = &mut *self.0.write();
        let entry = match by_id[usize::from(is_pattern)].entry(id.clone()) {
            Entry::Occupied(entry) => {
                let (topic, users) = entry.into_mut();
                *users += 1;
                return Ok(Arc::clone(topic));
            }
            Entry::Vacant(entry) => entry,
        };
        let pattern = match glob {
            None => None,
            Some(glob) => Some(Box::new(Pattern {
                text: Arc::new(name.clone()),
                glob,
                _lease: account.lease(1).ok_or_else(|| {
                    let limit = account.capacity();
                    Error::limit(format!("a node takes at most {limit} distinct patterns"))
                })?,
            })),
        };
        let inboxes = RwLock::default();
        let fingerprint = match &pattern {
            Some(pattern) => Fingerprint::of_prefix(&pattern.glob.prefix()),
            None => Fingerprint::of_channel(name),
        };
        *created += 1;
        let topic = Arc::new(Topic {
            id,
            fingerprint,
            pattern,
            inboxes,
        });
        if let Some(pattern) = &topic.pattern {
            let by_prefix = patterns.entry(topic.id.1.clone()).or_default();
            let list = by_prefix.entry(pattern.glob.prefix()).or_default();
            Arc::make_mut(list).push(Arc::clone(&topic));
        }
        entry.insert((Arc::clone(&topic), 1));
        Ok(topic)
    }

    /// Ends a use of a topic. The inbox gets none of its messages afterwards.
    pub(super) fn release(&self, topic: &Arc<Topic>, inbox: &Inbox) {
        topic.inboxes.write().remove(&inbox.id);
        let Tables {
            by_id, patterns, ..
        } = &mut *self.0.write();
        let table = &mut by_id[usize::from(topic.pattern.is_some())];
        let (_, users) = table.get_mut(&topic.id).expect("it was acquired");
        *users -= 1;
        if *users > 0 {
            return;
        }
        table.remove(&topic.id);
        if let Some(pattern) = &topic.pattern
            && let Some(by_prefix) = patterns.get_mut(&topic.id.1)
            && let Entry::Occupied(mut list) = by_prefix.entry(pattern.glob.prefix())
        {
            Arc::make_mut(list.get_mut()).retain(|it| !Arc::ptr_eq(it, topic));
            if list.get().is_empty() {
                list.remove();
            }
            if by_prefix.is_empty() {
                patterns.remove(&topic.id.1);
            }
        }
    }

    /// Returns the topic of a channel, and the patterns that may match it.
    pub(super) fn candidates(
        &self,
        bucket: &str,
        channel: &Bytes,
        has_patterns: bool,
    ) -> (Option<Arc<Topic>>, Vec<Patterns>) {
        let (tables, mut patterns) = (self.0.read(), Vec::new());
        for bucket in ["", bucket] {
            if has_patterns && let Some(by_prefix) = tables.patterns.get(bucket) {
                collect_prefixes(by_prefix, channel, &mut patterns);
            }
        }
        let exact = tables.by_id[0].get(&(channel.clone(), Box::default()));
        (exact.map(|(topic, _)| Arc::clone(topic)), patterns)
    }

    /// Returns the number of topics that were ever created.
    pub(super) fn created(&self) -> u64 {
        self.0.read().created
    }

    /// Returns the fingerprints of all topics, unless there are too many, and [`Self::created`].
    pub(super) fn summary(&self) -> Option<(Vec<Fingerprint>, u64)> {
        let Tables { by_id, created, .. } = &*self.0.read();
        let all = by_id
            .iter()
            .flat_map(BTreeMap::values)
            .map(|it| it.0.fingerprint);
        (by_id[0].len() + by_id[1].len() <= TOPICS_MAX).then(|| (all.collect(), *created))
    }

    /// Returns the first channel or pattern, or the one that follows `last`.
    pub(super) fn next(&self, is_pattern: bool, last: Option<&Topic>) -> Option<Arc<Topic>> {
        let start = last.map_or(Bound::Unbounded, |it| Bound::Excluded(&it.id));
        let table = &self.0.read().by_id[usize::from(is_pattern)];
        let (_, (topic, _)) = table.range::<Id, _>((start, Bound::Unbounded)).next()?;
        Some(Arc::clone(topic))
    }
}

/// Appends the values whose keys are prefixes of `text`, from the longest key to the shortest.
fn collect_prefixes<T: Clone>(map: &BTreeMap<Vec<u8>, T>, text: &[u8], found: &mut Vec<T>) {
    let mut end = Bound::Included(text);
    while let Some((key, value)) = map.range::<[u8], _>((Bound::Unbounded, end)).next_back() {
        end = if text.starts_with(key) {
            found.push(value.clone());
            Bound::Excluded(&text[..key.len()])
        } else {
            // A longer prefix would lie between this key and the text.
            let common = key.iter().zip(text).take_while(|(a, b)| a == b).count();
            Bound::Included(&text[..common])
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_finds_exactly_the_prefixes() {
        let words = ["", "a", "aa", "aab", "ab", "aba", "abb", "b", "ba", "bb"];
        for subset in 0..1 << words.len() {
            let keys = (0..words.len()).filter(|at| (subset >> at) & 1 == 1);
            let map: BTreeMap<Vec<u8>, _> = keys.map(|at| (words[at].into(), words[at])).collect();
            for text in words {
                let mut found = Vec::new();
                collect_prefixes(&map, text.as_bytes(), &mut found);
                let expected = map.values().rev().filter(|key| text.starts_with(**key));
                assert!(expected.eq(&found), "{text} in {map:?}: {found:?}");
            }
        }
    }
}
