//! Tells a blocked Redis command when to try again.
//!
//! A node has one watch for each key that commands wait for. Commands that compete for its elements form a queue, and a
//! change wakes only the oldest. A command whose keys do not fit into its tenant's share polls instead.
//!
//! Invariant: while a key has what a queue waits for, its oldest command is woken after the key's last change.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, Stream, StreamExt as _};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use torc_protocol::record::Record;
use torc_protocol::version::Digest;
use torc_redis::{Blocked, Kind};
use torc_ring::BucketId;
use torc_shell::fair_pool::Lease;
use torc_shell::memory_budget::Share;
use torc_shell::metrics::Shed;
use torc_shell::owned_task::OwnedTask;
use torc_shell::service::keys::{Access, KeyError, Keys, OpenBucket, Request, Slot, WatchUntil};

/// The length of one watch. Another follows.
const WATCH_TIME: Duration = Duration::from_secs(60);
/// The pause after a watch has failed, and the shortest between two polls.
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// The polling commands of a tenant together read one key in this time.
const POLL_TIME_PER_KEY: Duration = Duration::from_micros(500);
/// If a watch has not found a consumer group's stream in this time, the stream may have been deleted before.
const MISSING_AFTER: Duration = Duration::from_secs(1);
/// The memory of a watch in its task, the coordinator and a replica, in bytes.
const WATCH_BYTES: usize = 6 << 10;
/// The memory of a command's place in one queue, in bytes.
const PLACE_BYTES: usize = 48;
/// The memory of a queue, in bytes. Each consumer group has its own.
const QUEUE_BYTES: usize = 384;

/// A key's state, and the task that keeps it current.
type Watch = (Arc<WatchedKey>, OwnedTask<()>);

/// The commands that wait for each key.
#[derive(Debug, Default)]
pub(crate) struct Waiters {
    watches: Mutex<HashMap<(BucketId, Bytes), Watch>>,
    next_id: AtomicU64,
}

/// What a command waits for.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Interest {
    Pop(Kind),
    /// A stream's entries for the consumer group with this name, or the stream's removal.
    Group(Bytes),
    /// A stream's entries. These commands do not compete.
    Read,
}

#[derive(Debug)]
struct WatchedKey {
    bucket: BucketId,
    key: Bytes,
    state: Mutex<State>,
    /// Makes the watch report the key again, even if it has not changed.
    reread: Notify,
    /// Charged to the tenant of its first command.
    _charge: (Lease, Share),
}

#[derive(Debug, Default)]
struct State {
    /// The type of the collection that the watch has last found.
    kind: Option<Kind>,
    /// None is empty. Older commands have lower ids.
    queues: HashMap<Interest, BTreeMap<u64, Arc<Notify>>>,
}

/// One blocked command. It leaves its queues when it is dropped.
struct Waiter<'a> {
    waiters: &'a Waiters,
    node: &'a Keys,
    id: u64,
    bucket: BucketId,
    interest: Interest,
    wake: Arc<Notify>,
    /// Its keys, for as long as it polls. Afterwards they are in `watched`.
    polled: Vec<Bytes>,
    watched: Vec<Arc<WatchedKey>>,
    share: Option<Share>,
}

impl Waiters {
    /// Yields whenever one of the keys may have what the command waits for. The slot becomes a watch slot.
    pub(crate) fn wakes<'a>(
        &'a self,
        node: &'a Keys,
        request: Request<'a>,
        slot: &'a Slot,
        bucket: &'a OpenBucket,
        blocked: &Blocked,
    ) -> Result<impl Stream<Item = ()> + Send + Unpin + use<'a>, KeyError> {
        slot.start_watch()?;
        let mut keys = blocked.keys.clone();
        keys.sort_unstable();
        keys.dedup();
        for key in &keys {
            bucket.authorize_key(request.caller, Access::Read, key)?;
        }
        let mut waiter = Waiter {
            waiters: self,
            node,
            id: self.next_id.fetch_add(1, Ordering::Relaxed),
            bucket: bucket.id(),
            interest: match (blocked.group(), blocked.kind) {
                (Some(group), _) => Interest::Group(group.clone()),
                (None, Kind::Stream) => Interest::Read,
                (None, kind) => Interest::Pop(kind),
            },
            wake: Arc::default(),
            polled: keys,
            watched: Vec::new(),
            share: None,
        };
        waiter.start_watching();
        let step = |mut waiter: Waiter<'a>| async move {
            waiter.wait().await;
            Some(((), waiter))
        };
        Ok(stream::unfold(waiter, step).boxed())
    }
}

impl Interest {
    fn kind(&self) -> Kind {
        match self {
            Self::Pop(kind) => *kind,
            Self::Group(_) | Self::Read => Kind::Stream,
        }
    }

    fn is_group(&self) -> bool {
        matches!(self, Self::Group(_))
    }
}

impl State {
    /// Wakes the selected queues: all readers, and the oldest command of any other.
    fn wake(&self, is_selected: impl Fn(&Interest) -> bool) {
        for (interest, queue) in self.queues.iter().filter(|it| is_selected(it.0)) {
            let count = if *interest == Interest::Read {
                queue.len()
            } else {
                1
            };
            for wake in queue.values().take(count) {
                wake.notify_one();
            }
        }
    }
}

impl WatchedKey {
    fn join(&self, waiter: &Waiter<'_>) {
        let mut state = self.state.lock();
        // The watch may have reported a change between the command's attempt and now.
        let exists = state.kind == Some(waiter.interest.kind());
        let queue = state.queues.entry(waiter.interest.clone()).or_default();
        queue.insert(waiter.id, Arc::clone(&waiter.wake));
        if exists && (waiter.interest == Interest::Read || queue.keys().next() == Some(&waiter.id))
        {
            waiter.wake.notify_one();
        }
    }

    /// Returns whether other commands still wait for the key.
    fn leave(&self, id: u64, interest: &Interest) -> bool {
        let State { kind, queues } = &mut *self.state.lock();
        let queue = queues.get_mut(interest).expect("the command has joined");
        queue.remove(&id);
        match (queue.first_key_value(), interest) {
            (None, _) => drop(queues.remove(interest)),
            (Some((&next, wake)), Interest::Group(_)) if id < next => wake.notify_one(),
            // The last element has probably been taken, and a read costs less than a failed pop.
            (Some((&next, _)), Interest::Pop(own)) if id < next && *kind == Some(*own) => {
                self.reread.notify_one();
            }
            _ => {}
        }
        !queues.is_empty()
    }

    /// Reports the key's changes until it is aborted.
    async fn run(self: Arc<Self>, node: Keys) {
        let mut known = None;
        loop {
            let change = tokio::select! {
                biased;
                () = self.reread.notified() => Ok((None, None)),
                change = self.next_state(&node, known) => change.map_err(drop),
            };
            match change {
                Ok((digest, _)) if digest == known => {}
                Ok((digest, kind)) => {
                    let mut state = self.state.lock();
                    (known, state.kind) = (digest, kind);
                    state.wake(|it| kind == Some(it.kind()) || it.is_group());
                }
                // An attempt tells its client the cause, or succeeds without the watch.
                Err(()) => {
                    sleep(RETRY_PAUSE).await;
                    self.state.lock().wake(|_| true);
                }
            }
        }
    }

    /// Returns the key's digest and type once the digest is not `known`, or after [`WATCH_TIME`].
    async fn next_state(
        &self,
        node: &Keys,
        known: Option<Digest>,
    ) -> Result<(Option<Digest>, Option<Kind>), KeyError> {
        let until = WatchUntil {
            known,
            wait: WATCH_TIME,
        };
        let found = node
            .watch_shared(self.bucket, self.key.clone(), until)
            .await?;
        let kind = found.entry().as_ref().and_then(Kind::of);
        Ok((found.live().map(Record::digest), kind))
    }
}

impl Waiter<'_> {
    async fn wait(&mut self) {
        if !self.polled.is_empty() {
            let pollers = &self.node.tenant().pollers;
            let _counted = pollers.enter();
            // Its share of the rate changes as others come and go.
            let mut left = POLL_TIME_PER_KEY * self.polled.len() as u32;
            while !left.is_zero() {
                sleep(RETRY_PAUSE).await;
                left = left.saturating_sub(RETRY_PAUSE / pollers.count() as u32);
            }
            return self.start_watching();
        }
        if self.interest.is_group() {
            let is_missing = |key: &Arc<WatchedKey>| key.state.lock().kind != Some(Kind::Stream);
            let is_woken = timeout(MISSING_AFTER, self.wake.notified()).await.is_ok();
            if is_woken || self.watched.iter().any(is_missing) {
                return;
            }
        }
        self.wake.notified().await;
    }

    fn start_watching(&mut self) {
        if self.join_queues().is_none() {
            self.node.runtime().metrics().on_shed(Shed::Watches);
            self.node.tenant().on_overload();
        }
    }

    /// Joins the queues of all its keys, or of none if they exceed the tenant's share.
    fn join_queues(&mut self) -> Option<()> {
        let (tenant, bucket) = (self.node.tenant(), self.bucket);
        let mut watches = self.waiters.watches.lock();
        let is_new = |key: &&Bytes| !watches.contains_key(&(bucket, Bytes::clone(key)));
        let new_keys = self.polled.iter().filter(is_new).count();
        let place_bytes = PLACE_BYTES + usize::from(self.interest.is_group()) * QUEUE_BYTES;
        let bytes = self.polled.len() * place_bytes;
        // The commands that end a wait need memory too.
        if tenant.memory.used() + bytes + new_keys * WATCH_BYTES > tenant.memory.capacity() / 8 * 7
        {
            return None;
        }
        let charge = |_| {
            Some((
                tenant.watched_keys.lease(1)?,
                tenant.memory.take(WATCH_BYTES)?,
            ))
        };
        let mut charges = (0..new_keys).map(charge).collect::<Option<Vec<_>>>()?;
        self.share = Some(tenant.memory.take(bytes)?);
        self.watched.reserve_exact(self.polled.len());
        for key in std::mem::take(&mut self.polled) {
            let (watched, _) = match watches.entry((bucket, key.clone())) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => {
                    let watched = Arc::new(WatchedKey {
                        bucket,
                        key,
                        state: Mutex::default(),
                        reread: Notify::new(),
                        _charge: charges.pop().expect("one for each new key"),
                    });
                    let task = OwnedTask::spawn(Arc::clone(&watched).run(self.node.clone()));
                    entry.insert((watched, task))
                }
            };
            watched.join(self);
            self.watched.push(Arc::clone(watched));
        }
        Some(())
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let mut watches = self.waiters.watches.lock();
        for watched in &self.watched {
            if !watched.leave(self.id, &self.interest) {
                watches.remove(&(self.bucket, watched.key.clone()));
            }
        }
    }
}
