//! A copy of a bucket's keys in memory, which a background task keeps current.
//!
//! Invariant: readers never see part of a scan. Its result replaces the previous keys at once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use bytes::Bytes;
use parking_lot::RwLock;
use tokio::task::JoinHandle;

use super::{FollowEvent, FollowOptions, Follower, KeyChange};
use crate::client::{Client, Value};
use crate::error::Error;

/// How often expired values are removed from memory. Readers skip them in between.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

type Entries = BTreeMap<Bytes, Vec<Value>>;

/// The keys of a bucket in memory; see [`Client::mirror`]. Dropping it stops its task.
#[derive(Debug)]
pub struct Mirror {
    shared: Arc<RwLock<Shared>>,
    task: JoinHandle<()>,
}

#[derive(Debug)]
struct Shared {
    entries: Entries,
    current_at: Instant,
    error: Option<Arc<Error>>,
}

struct Updater {
    follower: Follower,
    shared: Arc<RwLock<Shared>>,
    /// The start and the keys of a scan in progress.
    scan: Option<(Instant, Entries)>,
    swept_at: Instant,
}

impl Client {
    /// Loads the keys with this prefix, and keeps them current until the mirror is dropped. The bucket needs the
    /// setting `changes`. During an outage the mirror serves its last state; see [`Mirror::age`].
    ///
    /// # Errors
    /// Like [`Follower::next`].
    pub async fn mirror(&self, bucket: &str, prefix: impl Into<Bytes>) -> Result<Mirror, Error> {
        let shared = Arc::new(RwLock::new(Shared {
            entries: Entries::new(),
            current_at: Instant::now(),
            error: None,
        }));
        let mut updater = Updater {
            follower: self.follow(bucket, FollowOptions::prefix(prefix)),
            shared: Arc::clone(&shared),
            scan: None,
            swept_at: Instant::now(),
        };
        updater.step().await?;
        while updater.scan.is_some() {
            updater.step().await?;
        }
        let task = tokio::spawn(async move {
            loop {
                if let Err(error) = updater.step().await {
                    updater.shared.write().error = Some(Arc::new(error));
                    return;
                }
            }
        });
        Ok(Mirror { shared, task })
    }
}

impl Mirror {
    /// Returns a key's values: none if it is absent or has expired by this machine's clock, and several only in a
    /// `siblings` bucket.
    ///
    /// # Errors
    /// The refusal that has stopped the mirror, such as a revoked token or a deleted bucket.
    pub fn get(&self, key: &[u8]) -> Result<Vec<Value>, Arc<Error>> {
        self.read(|entries| live(entries.get(key).map_or(&[], Vec::as_slice), now_ms()))
    }

    /// Returns all keys that have a value.
    ///
    /// # Errors
    /// Like [`Mirror::get`].
    pub fn snapshot(&self) -> Result<BTreeMap<Bytes, Vec<Value>>, Arc<Error>> {
        let now_ms = now_ms();
        self.read(|entries| {
            let all = entries.iter();
            all.map(|(key, values)| (key.clone(), live(values, now_ms)))
                .filter(|(_, values)| !values.is_empty())
                .collect()
        })
    }

    /// Returns the time since the mirror last had all changes. It reaches 10 s while the bucket is idle, and
    /// keeps growing during an outage.
    #[must_use]
    pub fn age(&self) -> Duration {
        self.shared.read().current_at.elapsed()
    }

    fn read<T>(&self, read: impl FnOnce(&Entries) -> T) -> Result<T, Arc<Error>> {
        let shared = self.shared.read();
        match &shared.error {
            Some(error) => Err(Arc::clone(error)),
            None => Ok(read(&shared.entries)),
        }
    }
}

impl Drop for Mirror {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Updater {
    async fn step(&mut self) -> Result<(), Error> {
        match self.follower.next().await? {
            FollowEvent::ScanStart => self.scan = Some((Instant::now(), Entries::new())),
            FollowEvent::Change(change) => match &mut self.scan {
                Some((_, entries)) => apply(entries, change),
                None => apply(&mut self.shared.write().entries, change),
            },
            FollowEvent::ScanEnd => {
                if let Some((started_at, mut entries)) = self.scan.take() {
                    let mut shared = self.shared.write();
                    std::mem::swap(&mut shared.entries, &mut entries);
                    shared.current_at = started_at;
                }
            }
            FollowEvent::Checkpoint { is_caught_up, .. } => {
                if is_caught_up {
                    self.shared.write().current_at = Instant::now();
                }
                self.sweep();
            }
            FollowEvent::Reconnecting(_) => {}
        }
        Ok(())
    }

    fn sweep(&mut self) {
        if self.swept_at.elapsed() < SWEEP_INTERVAL {
            return;
        }
        self.swept_at = Instant::now();
        let now_ms = now_ms();
        self.shared.write().entries.retain(|_, values| {
            values.retain(|value| is_live(value, now_ms));
            !values.is_empty()
        });
    }
}

fn apply(entries: &mut Entries, change: KeyChange) {
    match change {
        KeyChange::Put(state) => entries.insert(state.key, state.values),
        KeyChange::Delete(key) => entries.remove(&key),
    };
}

fn live(values: &[Value], now_ms: u64) -> Vec<Value> {
    let live = values.iter().filter(|value| is_live(value, now_ms));
    live.cloned().collect()
}

fn is_live(value: &Value, now_ms: u64) -> bool {
    value.meta.expires_ms.is_none_or(|at| at > now_ms)
}

fn now_ms() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}
