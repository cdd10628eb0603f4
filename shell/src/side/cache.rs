//! The read cache: Redis, standalone or with Sentinel.
//!
//! Only reads that one replica could serve use it, so it weakens no guarantee. A write's coordinator writes through to
//! it. Each access is limited by a timeout and never fails a request: a cache that is down or slow is bypassed.
//!
//! Invariants: an entry is only replaced by the same or a newer version of its key (the script compares them), so a
//! slow reader cannot restore an overwritten value. Nothing read or written more than `ttl` ago is served: each entry
//! carries its own expiry, by the clock of the node that created it, and Redis expires it too. If a write by this node
//! may not have reached Redis, its key is marked doubtful: this node bypasses Redis for it until the entry is removed.

mod doubts;
mod finder;

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use bytes::{BufMut, Bytes};
use parking_lot::{Mutex, RwLock};
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, RedisError, Script};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, timeout};
use torc_protocol::client::{
    ClientError, ClientOp, ClientReply, ClientRequest, record_with_offset,
};
use torc_protocol::record::{Kind, Record};
use torc_protocol::shard_io::View;
use torc_ring::{Bucket, BucketId, Quorum};

use self::doubts::StaleKeys;
use self::finder::MasterLookup;
use super::SideError;
use crate::config;
use crate::logs::{info, warn};
use crate::metrics::{CacheResult, Metrics};
pub use crate::status::CacheState;
use crate::status::Condition;

/// Interval between polls of the sentinels and of Redis's statistics.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for connecting and for reading statistics.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Consecutive failures after which Redis is bypassed for [`BYPASS_TIME`].
const FAILURES_MAX: u32 = 5;
/// How long a failing Redis is bypassed, so that requests do not each wait for its timeout.
const BYPASS_TIME: Duration = Duration::from_millis(250);
/// Maximum read results queued for insertion into the cache; further ones are dropped.
const FILLS_MAX: usize = 1024;
/// Doubtful entries removed from Redis per command.
const STALE_KEYS_PAGE: usize = 512;
/// Length of an entry's header: its expiry in microseconds since 1970. An odd value marks a result read from fewer
/// replicas than the bucket's default `r`, which may already have been stale.
const HEAD: usize = 8;

/// Stores an entry unless a newer version of the key is cached, and evicts entries when there are too many keys.
/// Keys of other applications are never evicted.
///
/// Compares bytes 2..26 of the records, which order versions (`protocol/src/types/record.rs`), one by one, because
/// Lua's string comparison depends on the locale. KEYS: the entry. ARGV: the entry's bytes, its expiry in milliseconds
/// since 1970, the maximum number of keys, and the number of keys to evict to free memory.
const PUT: &str = r"
local old = redis.call('GETRANGE', KEYS[1], 10, 33)
local new = ARGV[1]
if #old == 24 then
  for i = 1, 24 do
    local a, b = string.byte(old, i), string.byte(new, 10 + i)
    if a > b then return 0 end
    if a < b then break end
  end
end
local go = tonumber(ARGV[4])
if #old == 0 and redis.call('DBSIZE') >= tonumber(ARGV[3]) then go = go + 1 end
while go > 0 do
  local victim, idlest = nil, -1
  for _ = 1, 5 do
    local key = redis.call('RANDOMKEY')
    if not key then break end
    local idle = redis.pcall('OBJECT', 'IDLETIME', key)
    if type(idle) ~= 'number' then idle = 0 end
    local is_own = string.find(key, '^torc:%x+:%d+:')
    if is_own and idle > idlest and key ~= KEYS[1] then victim, idlest = key, idle end
  end
  if victim then redis.call('UNLINK', victim) end
  go = go - 1
end
redis.call('SET', KEYS[1], ARGV[1], 'PXAT', ARGV[2])
return 1
";

/// The cache of a node.
pub struct Cache {
    settings: config::Cache,
    finder: MasterLookup,
    metrics: Arc<Metrics>,
    connection: RwLock<Option<Connected>>,
    /// Failures in a row.
    failures: AtomicU32,
    bypassed_until: Mutex<Option<Instant>>,
    /// Wakes the reconnect loop.
    lost: Notify,
    doubts: StaleKeys,
    put: Script,
    fills: mpsc::Sender<(Bytes, Bytes, u64)>,
    waiting: Mutex<Option<mpsc::Receiver<(Bytes, Bytes, u64)>>>,
    keys_now: AtomicU64,
    bytes_now: AtomicU64,
    hits: AtomicU64,
    misses: AtomicU64,
}

/// A write in flight; see [`Cache::write_guard`].
pub(crate) struct WriteGuard<'a> {
    cache: &'a Cache,
    name: Option<Bytes>,
}

impl WriteGuard<'_> {
    /// Disarms the guard once the cache has been updated.
    pub(crate) fn disarm(mut self) {
        self.name = None;
    }
}

impl Drop for WriteGuard<'_> {
    fn drop(&mut self) {
        if let Some(name) = self.name.take() {
            self.cache.doubts.add(name, self.cache.settings.ttl);
        }
    }
}

#[derive(Clone)]
struct Connected {
    connection: MultiplexedConnection,
    address: String,
    generation: u64,
}

impl std::fmt::Debug for Cache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cache")
            .field("state", &self.state())
            .finish_non_exhaustive()
    }
}

impl Cache {
    /// A cache that is not connected yet; [`Self::keep`] connects it.
    ///
    /// # Errors
    /// When its password cannot be read or the client library refuses the settings.
    pub fn new(settings: config::Cache, metrics: Arc<Metrics>) -> Result<Self, SideError> {
        let password = settings
            .password_file
            .as_deref()
            .map(super::password)
            .transpose()?;
        let of_sentinels = settings
            .sentinel_password_file
            .as_deref()
            .map(super::password)
            .transpose()?;
        let finder = MasterLookup::new(&settings, password.as_deref(), of_sentinels.as_deref())?;
        let (fills, waiting) = mpsc::channel(FILLS_MAX);
        Ok(Self {
            settings,
            finder,
            metrics,
            connection: RwLock::new(None),
            failures: AtomicU32::new(0),
            bypassed_until: Mutex::new(None),
            lost: Notify::new(),
            doubts: StaleKeys::default(),
            put: Script::new(PUT),
            fills,
            waiting: Mutex::new(Some(waiting)),
            keys_now: AtomicU64::new(0),
            bytes_now: AtomicU64::new(0),
            hits: AtomicU64::new(0),
            misses: AtomicU64::new(0),
        })
    }

    /// Returns the connection state and statistics.
    #[must_use]
    pub fn state(&self) -> CacheState {
        CacheState {
            server: self
                .connection
                .read()
                .as_ref()
                .map(|connected| connected.address.clone()),
            keys: self.keys_now.load(Ordering::Relaxed),
            keys_max: self.settings.keys,
            bytes: self.bytes_now.load(Ordering::Relaxed),
            hits: self.hits.load(Ordering::Relaxed),
            misses: self.misses.load(Ordering::Relaxed),
        }
    }

    /// Returns the status for health checks.
    #[must_use]
    pub fn condition(&self) -> Condition {
        if self.connection.read().is_some() {
            return Condition::Ok;
        }
        let reason = "Redis is unreachable: reads bypass the cache".to_owned();
        Condition::Down { reason }
    }

    /// Returns whether this read may be served from the cache.
    #[must_use]
    pub fn allows(&self, bucket: &Bucket, r: Option<Quorum>) -> bool {
        match r.unwrap_or(bucket.r) {
            Quorum::One | Quorum::Count(1) => true,
            Quorum::Quorum | Quorum::All | Quorum::Count(_) => {
                r.is_none() && self.settings.buckets.contains(&bucket.name)
            }
        }
    }

    /// Returns a key's record as a read found it at most `ttl` ago; `None` on a miss or bypass. A result from fewer
    /// replicas than the bucket's default `r` is returned only if `below_default` is set.
    pub async fn find(
        &self,
        (view, bucket): (&View, BucketId),
        key: &[u8],
        (now_micros, below_default): (u64, bool),
    ) -> Option<Record> {
        let name = name_of(view, bucket, key);
        let found = if self.doubts.contains(&name) {
            None
        } else {
            self.within_budget(|mut connection| async move {
                redis::cmd("GET")
                    .arg(&name[..])
                    .query_async::<Option<Bytes>>(&mut connection)
                    .await
            })
            .await
        };
        let result = match found {
            None => Err(CacheResult::Bypassed),
            Some(entry) => entry
                .and_then(|entry| fresh(&entry, now_micros, below_default))
                .ok_or(CacheResult::Miss),
        };
        match result {
            Ok(record) => {
                self.hits.fetch_add(1, Ordering::Relaxed);
                self.metrics.on_cache(CacheResult::Hit);
                Some(record)
            }
            Err(why) => {
                self.misses.fetch_add(1, Ordering::Relaxed);
                self.metrics.on_cache(why);
                None
            }
        }
    }

    /// Queues the result of a read that began at `begun_micros` for caching, best effort. `below_default` means that it used
    /// fewer replicas than the bucket's default `r`.
    pub fn fill(
        &self,
        (view, bucket): (&View, BucketId),
        key: &[u8],
        record: &Record,
        (begun_micros, below_default): (u64, bool),
    ) {
        if !self.fits(record) || self.connection.read().is_none() {
            return;
        }
        let (entry, end_ms) = self.entry(record, begun_micros, below_default);
        // A full queue means that Redis is slow; skipping a fill is harmless.
        let _ = self
            .fills
            .try_send((name_of(view, bucket, key), entry, end_ms));
    }

    /// Returns a guard that marks the key doubtful when dropped. The caller may be cancelled before the write's outcome
    /// is known, and the write can still take effect.
    pub(crate) fn write_guard(&self, view: &View, write: &Written) -> WriteGuard<'_> {
        let name = name_of(view, write.bucket, &write.key);
        WriteGuard {
            cache: self,
            name: Some(name),
        }
    }

    /// Updates the cache with the outcome of a write that began at `begun_micros`.
    pub async fn on_write(
        &self,
        view: &View,
        (request, begun_micros): (&Written, u64),
        reply: &ClientReply,
    ) {
        let Some(bucket) = view.bucket(request.bucket) else {
            return;
        };
        let name = name_of(view, request.bucket, &request.key);
        match reply {
            // A superseded write may be staler than the cache's TTL allows, so it is not cached.
            ClientReply::Stored {
                superseded: true, ..
            } => {}
            ClientReply::Stored { digest, .. } => {
                let record = match &request.what {
                    Payload::Value(value) => record_with_offset(
                        digest.version,
                        value.as_ref(),
                        bucket.ttl_ms,
                        view.config.extensions.clock.offset(),
                    ),
                    Payload::Record(record) => record.clone(),
                };
                // A value too large to cache must still invalidate the old entry. The digests differ if the clock
                // offset was raised meanwhile.
                if !self.fits(&record) || record.digest() != *digest {
                    return self.forget(name).await;
                }
                let (entry, end_ms) = self.entry(&record, begun_micros, false);
                let put = self.store_within_budget(name.clone(), entry, end_ms);
                if put.await.is_none() {
                    self.doubts.add(name, self.settings.ttl);
                }
            }
            // The write may have taken effect, or may still do so.
            ClientReply::Failed(
                ClientError::Quorum {
                    maybe_applied: true,
                    ..
                }
                | ClientError::Refused {
                    maybe_applied: true,
                    ..
                }
                | ClientError::DiskFull {
                    maybe_applied: true,
                    ..
                },
            ) => self.forget(name).await,
            _ => {}
        }
    }

    async fn forget(&self, name: Bytes) {
        if self.unlink(std::slice::from_ref(&name)).await.is_none() {
            self.doubts.add(name, self.settings.ttl);
        }
    }

    async fn unlink(&self, names: &[Bytes]) -> Option<()> {
        self.within_budget(|mut connection| async move {
            let mut command = redis::cmd("UNLINK");
            for name in names {
                command.arg(&name[..]);
            }
            command.query_async::<()>(&mut connection).await
        })
        .await
    }

    /// Removes the doubtful entries from Redis, so that other nodes do not read them either.
    async fn remove_stale_entries(&self) {
        loop {
            let names = self.doubts.some(STALE_KEYS_PAGE);
            let bare: Vec<Bytes> = names.iter().map(|(name, _)| name.clone()).collect();
            if bare.is_empty() || self.unlink(&bare).await.is_none() {
                return;
            }
            self.doubts.settle(&names);
        }
    }

    async fn store_within_budget(&self, name: Bytes, entry: Bytes, end_ms: u64) -> Option<()> {
        self.within_budget(|connection| self.store(connection, name, entry, end_ms))
            .await
    }

    async fn store(
        &self,
        mut connection: MultiplexedConnection,
        name: Bytes,
        entry: Bytes,
        end_ms: u64,
    ) -> Result<(), RedisError> {
        let too_large = self.bytes_now.load(Ordering::Relaxed) > self.settings.bytes;
        self.put
            .key(&name[..])
            .arg(&entry[..])
            .arg(end_ms)
            .arg(self.settings.keys)
            .arg(if too_large { 2 } else { 0 })
            .invoke_async::<()>(&mut connection)
            .await
    }

    fn fits(&self, record: &Record) -> bool {
        record.kind() != Kind::Siblings && record.value_bytes().len() <= self.settings.value_bytes
    }

    fn entry(&self, record: &Record, begun_micros: u64, below_default: bool) -> (Bytes, u64) {
        let end = begun_micros.saturating_add(self.settings.ttl.as_micros() as u64);
        let end = end & !1 | u64::from(below_default);
        let mut entry = Vec::with_capacity(HEAD + record.len());
        entry.put_u64(end);
        entry.put_slice(record.as_bytes());
        (entry.into(), end / 1_000)
    }

    /// Runs a Redis command. Returns `None` if Redis is unavailable, fails or times out.
    async fn within_budget<T, F>(&self, ask: impl FnOnce(MultiplexedConnection) -> F) -> Option<T>
    where
        F: Future<Output = Result<T, RedisError>>,
    {
        let connected = self.connection.read().clone()?;
        if let Some(until) = *self.bypassed_until.lock()
            && Instant::now() < until
        {
            return None;
        }
        match timeout(self.settings.budget, ask(connected.connection)).await {
            Ok(Ok(answer)) => {
                if self.failures.swap(0, Ordering::Relaxed) > 0 {
                    *self.bypassed_until.lock() = None;
                }
                Some(answer)
            }
            Ok(Err(error)) => {
                self.on_error(&error, connected.generation);
                None
            }
            Err(_) => {
                self.on_failure();
                None
            }
        }
    }

    fn on_failure(&self) {
        if self.failures.fetch_add(1, Ordering::Relaxed) + 1 >= FAILURES_MAX {
            *self.bypassed_until.lock() = Some(Instant::now() + BYPASS_TIME);
        }
    }

    /// Drops the connection at once if it is broken or its master has become a replica.
    fn on_error(&self, error: &RedisError, generation: u64) {
        self.on_failure();
        let is_lost = error.is_io_error()
            || error.is_connection_dropped()
            || error.is_unrecoverable_error()
            || error.code() == Some("READONLY");
        if is_lost {
            self.give_up(generation, &error.to_string());
        }
    }

    fn give_up(&self, generation: u64, reason: &str) {
        let mut connection = self.connection.write();
        if connection
            .as_ref()
            .is_some_and(|connected| connected.generation == generation)
            && let Some(connected) = connection.take()
        {
            warn!(
                server = connected.address,
                reason, "cache connection lost; reads bypass the cache"
            );
            self.lost.notify_one();
        }
    }

    /// Stays connected to the current master, polls its statistics, and stores queued read results.
    pub async fn keep(self: Arc<Self>, mut stopping: watch::Receiver<bool>) {
        let Some(mut waiting) = self.waiting.lock().take() else {
            return;
        };
        let filling = async {
            while let Some((name, entry, end_ms)) = waiting.recv().await {
                if !self.doubts.contains(&name) {
                    self.store_within_budget(name, entry, end_ms).await;
                }
            }
        };
        let looking = async {
            let mut generation = 0;
            let mut told = false;
            loop {
                generation += 1;
                match timeout(TIMEOUT * 3, self.poll(generation)).await {
                    Ok(Ok(())) => {
                        told = false;
                        self.remove_stale_entries().await;
                    }
                    outcome => {
                        let reason = match outcome {
                            Ok(Err(error)) => error.to_string(),
                            _ => "no response".to_owned(),
                        };
                        let present = self.connection.read().as_ref().map(|c| c.generation);
                        if let Some(present) = present {
                            self.give_up(present, &reason);
                        } else if !std::mem::replace(&mut told, true) {
                            warn!(reason, "cache unreachable; reads bypass the cache");
                        }
                    }
                }
                // A lost connection wakes the loop early; this sleep limits the reconnect rate.
                tokio::time::sleep(POLL_INTERVAL / 5).await;
                let _ = timeout(POLL_INTERVAL, self.lost.notified()).await;
            }
        };
        tokio::select! {
            _ = stopping.wait_for(|stop| *stop) => {}
            () = filling => {}
            () = looking => {}
        }
    }

    async fn poll(&self, generation: u64) -> Result<(), RedisError> {
        let (client, address) = match self.finder.find().await {
            Ok(found) => found,
            // Keep using a responsive master while the sentinels are unreachable.
            Err(error) if self.connection.read().is_none() => return Err(error),
            Err(_) => return self.read_stats().await,
        };
        let same = self
            .connection
            .read()
            .as_ref()
            .is_some_and(|connected| connected.address == address);
        if !same {
            let config = AsyncConnectionConfig::new()
                .set_connection_timeout(Some(TIMEOUT))
                .set_response_timeout(Some(TIMEOUT));
            let connection = client
                .get_multiplexed_async_connection_with_config(&config)
                .await?;
            info!(server = address, "cache connected");
            *self.connection.write() = Some(Connected {
                connection,
                address,
                generation,
            });
            self.failures.store(0, Ordering::Relaxed);
            *self.bypassed_until.lock() = None;
        }
        self.read_stats().await
    }

    async fn read_stats(&self) -> Result<(), RedisError> {
        let Some(Connected { mut connection, .. }) = self.connection.read().clone() else {
            return Ok(());
        };
        let (keys, memory) = redis::pipe()
            .cmd("DBSIZE")
            .cmd("INFO")
            .arg("memory")
            .query_async::<(u64, String)>(&mut connection)
            .await?;
        let bytes = memory
            .lines()
            .find_map(|line| line.strip_prefix("used_memory:")?.trim().parse().ok());
        self.keys_now.store(keys, Ordering::Relaxed);
        self.bytes_now.store(bytes.unwrap_or(0), Ordering::Relaxed);
        Ok(())
    }
}

/// The key and value of a write, kept while it is in flight.
#[derive(Debug)]
pub struct Written {
    bucket: BucketId,
    key: Bytes,
    what: Payload,
}

#[derive(Debug)]
enum Payload {
    Value(Option<torc_protocol::client::Value>),
    Record(Record),
}

impl Written {
    /// Extracts the data that the cache needs from a request; `None` if it is not a cacheable write.
    #[must_use]
    pub fn of(request: &ClientRequest) -> Option<Self> {
        let (key, what) = match &request.op {
            ClientOp::Put { key, value, .. } => (key, Payload::Value(value.clone())),
            ClientOp::Store { key, record, .. } => (key, Payload::Record(record.clone())),
            ClientOp::Prepare { .. }
            | ClientOp::Get { .. }
            | ClientOp::GetPart { .. }
            | ClientOp::Watch { .. }
            | ClientOp::Update { .. }
            | ClientOp::Transact(_)
            | ClientOp::Execute(_)
            | ClientOp::Replace { .. }
            | ClientOp::Verify { .. }
            | ClientOp::Scan(_)
            | ClientOp::WatchRange(_)
            | ClientOp::MultiStep(_)
            | ClientOp::Changes(_)
            | ClientOp::Quiesce { .. }
            | ClientOp::Snapshot(_)
            | ClientOp::List { .. } => return None,
        };
        Some(Self {
            bucket: request.bucket,
            key: key.clone(),
            what,
        })
    }
}

fn name_of(view: &View, bucket: BucketId, key: &[u8]) -> Bytes {
    let mut name = format!("torc:{}:{}:", view.config.cluster, bucket.0).into_bytes();
    name.extend_from_slice(key);
    name.into()
}

fn fresh(entry: &Bytes, now_micros: u64, below_default: bool) -> Option<Record> {
    let end = u64::from_be_bytes(*entry.first_chunk::<HEAD>()?);
    if now_micros >= end || (end % 2 == 1 && !below_default) {
        return None;
    }
    Record::parse(entry.slice(HEAD..)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expired_or_truncated_entry_is_not_served() {
        let record = Record::tombstone(torc_protocol::version::Version {
            hlc: torc_protocol::hlc::Hlc(5),
            node: torc_ring::NodeId(1),
        });
        let mut entry = 1_000_u64.to_be_bytes().to_vec();
        entry.extend_from_slice(record.as_bytes());
        let entry = Bytes::from(entry);
        assert_eq!(fresh(&entry, 999, false), Some(record));
        assert_eq!(fresh(&entry, 1_000, false), None);
        assert_eq!(fresh(&entry.slice(..20), 999, false), None);
        assert_eq!(fresh(&entry.slice(..entry.len() - 1), 999, false), None);
    }
}
