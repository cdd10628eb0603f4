//! The one entry point for key operations. Front ends parse a request, call [`Keys`], and render the result.
//!
//! A request takes four steps: [`Keys::identify`] its caller, choose the tenant with [`Keys::charged_to`],
//! [`Slot::admit`] it, and run operations on an [`OpenBucket`]. Invariant: every operation authorizes its caller and
//! applies the rules of the bucket's conflict mode itself. A front end may run a check earlier, but never has to.

mod admission;
mod bucket;
mod bulk;
mod cache;
mod changes;
pub(super) mod collections;
mod compute;
mod damage;
mod error;
mod fetch;
mod many;
mod program;
mod queued;
mod quota;
mod range_watch;
mod redis;
pub mod redis_errors;
pub mod scan;
mod sealed_cursor;
mod snapshots;
#[cfg(test)]
mod tests;
mod token_scan;
mod transaction;
pub mod turns;
pub(super) mod walk;
mod write;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use parking_lot::Mutex;
use tokio::time::Instant;
use torc_protocol::client::{ClientError, ClientOp, ClientReply, ClientRequest, Held, MultiStepOp};
use torc_protocol::context::ContextKey;
pub(crate) use torc_protocol::io::program::Entry;
pub use torc_protocol::io::program::Need;
use torc_protocol::record::{KEY_LEN_MAX, Record};
use torc_protocol::scan::{Hide, RecentCursors};
use torc_protocol::shard_io::View;
use torc_protocol::siblings::Causal;
use torc_protocol::time::Mono;
use torc_protocol::types::excerpt::{Extent, ValuePart};
use torc_protocol::version::{Digest, Version};
pub use torc_redis::KeySet;
use torc_ring::auth::Role;
use torc_ring::{BucketId, ConflictMode, PartitionId, Quorum};

pub use self::admission::Slot;
pub use self::bucket::OpenBucket;
pub use self::bulk::BulkError;
pub use self::changes::ChangesQuery;
pub use self::collections::shown;
pub use self::compute::ITEM_WORK;
pub(crate) use self::error::DamagedKey;
pub use self::error::{Access, KeyError, ModeError};
pub use self::program::{Allowance, Observed};
pub use self::queued::QueuedState;
use self::quota::Sizes;
pub(crate) use self::quota::{QuotaExceeded, Total};
use self::range_watch::RangeWatches;
pub use self::redis::{RedisState, authorize_channel};
pub use self::snapshots::NewSnapshot;
pub use self::token_scan::TokenScan;
pub use self::transaction::{Committed, Transacted, TxnOperation};
pub use self::walk::KeyCount;
pub use self::write::{Change, Delivery, Precondition, Write, WriteOptions, Written};
use super::audit::{AuditEntry, DenialLog};
use super::auth::Caller;
use super::logins::Logins;
use crate::config::{MemoryShares, Settings};
use crate::memory_budget::{MemoryBudget, Share};
use crate::metrics::{RouteCounts, Shed};
use crate::runtime::RuntimeHandle;
use crate::runtime::rate_limiter::Limiter;
use crate::runtime::tenants::Tenant;
use crate::side::Side;
pub use crate::side::queue::PublishError;
pub use crate::side::worker::MEDIA_TYPE as QUEUED_MEDIA_TYPE;
use crate::status::NotReady;

/// A node's key operations, the tenant that is charged for them, and their [overtime](ClientRequest::overtime). Cheap to
/// clone.
#[derive(Clone, Debug)]
pub struct Keys {
    inner: Arc<Inner>,
    tenant: Arc<Tenant>,
    overtime: Duration,
}

#[derive(Debug)]
struct Inner {
    runtime: RuntimeHandle,
    /// A node passes it to the constructor. Only the public `Handle::set_side` fills it later.
    side: OnceLock<Side>,
    /// Enforces `limits.rate`.
    limiter: Option<Limiter>,
    denials: DenialLog,
    cursors: Mutex<RecentCursors>,
    range_watches: Arc<RangeWatches>,
    sizes: Sizes,
    pages: collections::PageCache,
    damage: damage::Damage,
    long_programs: program::LongPrograms,
    redis: OnceLock<Arc<dyn RedisState>>,
    temporary_snapshots: snapshots::Pacer,
    /// Derived on first use from the secret of the bootstrap, which never changes.
    context_key: OnceLock<ContextKey>,
    logins: Logins,
}

/// The caller and the timeout of one operation.
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    pub caller: &'a Caller,
    /// The request id, for logs on every node.
    pub trace: &'a Bytes,
    /// Counted from the start of the operation.
    pub timeout: Duration,
}

impl Request<'_> {
    /// Returns the request of a step that must end by `deadline`.
    pub fn until(self, deadline: Instant) -> Self {
        let timeout = self.timeout.min(deadline - Instant::now());
        Self { timeout, ..self }
    }
}

/// The source of a read.
#[derive(Clone, Copy, Debug)]
pub enum ReadFrom {
    /// This many replicas, or the bucket's default. The cache serves it if one replica could.
    Replicas(Option<Quorum>),
    /// The cache if it has the key, whatever the bucket's settings.
    Cache,
    /// Never the cache, so that a key that was just written is found.
    NoCache,
}

/// The end of a watch: when the key's state differs from `known`, or after `wait`.
#[derive(Clone, Copy, Debug, Default)]
pub struct WatchUntil {
    pub known: Option<Digest>,
    pub wait: Duration,
}

/// The result of a read.
#[derive(Debug)]
pub struct Found {
    /// May be a tombstone, expired, or a set for [`OpenBucket::siblings`].
    pub record: Option<Record>,
    /// The time against which to evaluate expiry, in microseconds since 1970.
    pub now_micros: u64,
    pub is_cached: bool,
}

impl Found {
    pub fn live(&self) -> Option<&Record> {
        let record = self.record.as_ref();
        record.filter(|record| record.is_visible(self.now_micros))
    }

    /// Returns whether the key is a collection.
    pub fn is_collection(&self) -> bool {
        self.live().is_some_and(collections::is_head)
    }

    /// Returns the live value, in a bucket without siblings.
    pub fn entry(&self) -> Option<Entry> {
        self.live().map(Entry::from)
    }
}

/// Refuses a key that is empty or too long.
pub fn check_key(key: &[u8]) -> Result<(), KeyError> {
    match key.len() {
        0 => Err(KeyError::EmptyKey),
        len if len > KEY_LEN_MAX => Err(KeyError::KeyTooLong(len)),
        _ => Ok(()),
    }
}

/// Returns the operation that implements a put without a context, or a listing, in this conflict mode.
fn for_mode(op: ClientOp, mode: Option<ConflictMode>) -> ClientOp {
    match (op, mode) {
        (
            ClientOp::List {
                partition,
                after,
                prefix,
                limit,
                r,
            },
            Some(ConflictMode::Siblings | ConflictMode::Linearizable),
        ) => MultiStepOp::ListLive {
            partition,
            after,
            prefix,
            limit,
            r,
        }
        .into(),
        (
            ClientOp::Put {
                key,
                value: None,
                w,
                sloppy,
                fsync,
                ..
            },
            Some(ConflictMode::Siblings),
        ) => MultiStepOp::DeleteSiblings {
            key,
            w,
            sloppy,
            fsync,
        }
        .into(),
        (op, Some(ConflictMode::Siblings)) => op.replacing(Causal::new()),
        (op, _) => op,
    }
}

impl Keys {
    pub(super) fn new(runtime: RuntimeHandle, side: Option<Side>) -> Self {
        let tenant = Arc::clone(&runtime.tenants().common);
        let inner = Inner {
            limiter: runtime.settings().security.rate.map(Limiter::new),
            pages: collections::page_cache(MemoryShares::of(runtime.settings().memory).page_cache),
            damage: damage::Damage::default(),
            long_programs: program::LongPrograms::default(),
            redis: OnceLock::new(),
            runtime,
            side: side.map_or_else(OnceLock::new, OnceLock::from),
            denials: DenialLog::new(),
            cursors: Mutex::default(),
            range_watches: Arc::default(),
            sizes: Sizes::default(),
            temporary_snapshots: snapshots::Pacer::new(),
            context_key: OnceLock::new(),
            logins: Logins::default(),
        };
        Self {
            inner: Arc::new(inner),
            tenant,
            overtime: Duration::ZERO,
        }
    }

    /// Returns the operations that are charged to this caller's use of the named bucket.
    pub fn charged_to(&self, caller: &Caller, bucket: &str) -> Self {
        let (runtime, token) = (self.runtime(), caller.token().map(|token| &token.hash));
        let exists = || {
            runtime
                .view()
                .is_some_and(|it| it.config.bucket(bucket).is_some())
        };
        self.with_tenant(runtime.tenants().get(bucket, token, exists))
    }

    fn with_tenant(&self, tenant: Arc<Tenant>) -> Self {
        Self {
            inner: Arc::clone(&self.inner),
            tenant,
            overtime: self.overtime,
        }
    }

    /// Has these operations find out the outcome of an atomic write, for up to this long after it has failed.
    pub fn set_overtime(&mut self, overtime: Duration) {
        self.overtime = overtime;
    }

    pub fn tenant(&self) -> &Tenant {
        &self.tenant
    }

    /// Executes a request, and returns whether the cache served it. With `prefers_cache`, a read may use the cache
    /// regardless of its bucket's settings.
    pub(super) async fn submit_with(
        &self,
        mut request: ClientRequest,
        prefers_cache: bool,
    ) -> (ClientReply, bool) {
        let runtime = self.runtime();
        runtime.count_keys(&request);
        if matches!(request.op, ClientOp::Put { .. } | ClientOp::List { .. }) {
            request.op = for_mode(request.op, runtime.conflict_mode(request.bucket));
        }
        match &self.side().cache {
            None => (self.dispatch(request).await, false),
            // Boxed, so that this future's size does not affect requests without a cache.
            Some(cache) => Box::pin(self.submit_cached(cache, request, prefers_cache)).await,
        }
    }

    /// Sends a request to the core, past the cache.
    fn dispatch(&self, request: ClientRequest) -> impl Future<Output = ClientReply> {
        let hide = Hide::of(&request.op);
        let reply = self.runtime().dispatch(self.tenant(), request, None);
        reply.map(|mut reply| {
            if let Some(hide) = hide {
                hide.apply(&mut reply);
            }
            reply
        })
    }

    pub fn runtime(&self) -> &RuntimeHandle {
        &self.inner.runtime
    }

    pub(super) fn side(&self) -> &Side {
        static NONE: Side = Side::NONE;
        self.inner.side.get().unwrap_or(&NONE)
    }

    pub(super) fn set_side(&self, side: Side) {
        let _ = self.inner.side.set(side);
    }

    pub fn settings(&self) -> &Settings {
        self.runtime().settings()
    }

    /// Returns the time in milliseconds since 1970.
    pub fn now_ms(&self) -> u64 {
        self.now_micros() / 1_000
    }

    pub fn now_micros(&self) -> u64 {
        self.runtime().now().wall.0
    }

    /// Returns the memory budget for requests and responses (`limits.bodies`). Only for callers that go on without a
    /// reservation; the others use [`Self::reserve`].
    pub fn memory(&self) -> &MemoryBudget {
        &self.tenant().memory
    }

    /// Reserves `bytes` of the memory budget, or counts a refusal.
    pub fn reserve(&self, bytes: usize) -> Result<Share, KeyError> {
        let share = self.memory().take(bytes);
        share.ok_or_else(|| self.out_of_memory())
    }

    /// Like [`Self::reserve`], but grows `share` to cover `bytes`.
    pub fn widen(&self, share: &mut Option<Share>, bytes: usize) -> Result<(), KeyError> {
        let fits = self.memory().widen(share, bytes);
        fits.then_some(()).ok_or_else(|| self.out_of_memory())
    }

    /// Counts a refusal for lack of memory, and returns its error.
    pub(crate) fn out_of_memory(&self) -> KeyError {
        self.runtime().metrics().on_shed(Shed::Bodies);
        KeyError::OutOfMemory
    }

    /// Returns whether these bytes of a read value already count against [`Self::memory`].
    pub fn is_budgeted(&self, bytes: &Bytes) -> bool {
        self.runtime().values().holds(bytes)
    }

    /// Counts a finished request. `method` may be an [`Access`]; `took` is `None` for a watch.
    pub fn record_request(
        &self,
        route: &RouteCounts,
        method: impl Into<http::Method>,
        status: u16,
        took: Option<Duration>,
    ) {
        let metrics = self.runtime().metrics();
        metrics.on_request(route, &method.into(), status, took);
        self.tenant().counts.add(status);
    }

    /// Counts a request whose client left before the response.
    pub fn record_abandoned(&self) {
        self.tenant().counts.add_abandoned();
    }

    /// Counts an error in a streamed response that began with 200.
    pub fn record_failed_line(&self, status: u16) {
        self.tenant().counts.add_error(status);
    }

    /// Writes a denial to the audit log, up to a rate.
    pub fn audit_denial<'a>(&self, entry: impl FnOnce() -> AuditEntry<'a>) {
        self.inner.denials.log(self.runtime().now().mono, entry);
    }

    pub(super) fn damage(&self) -> &damage::Damage {
        &self.inner.damage
    }

    pub(super) fn pages(&self) -> &collections::PageCache {
        &self.inner.pages
    }

    pub fn range_watches(&self) -> &Arc<RangeWatches> {
        &self.inner.range_watches
    }

    pub(super) fn logins(&self) -> &Logins {
        &self.inner.logins
    }

    /// Returns the applied config, or the reason that there is none.
    pub fn view(&self) -> Result<Arc<View>, KeyError> {
        let runtime = self.runtime();
        let reason = || runtime.ready().err().unwrap_or(NotReady::NoConfig);
        runtime.view().ok_or_else(|| KeyError::NotReady(reason()))
    }

    /// Looks a bucket up in the applied config.
    pub fn bucket(&self, name: &str) -> Result<OpenBucket, KeyError> {
        let view = self.view()?;
        let derive = || ContextKey::new(&view.config.secret);
        let context_key = match view.config.extensions.secrets.rotated() {
            Some(secret) => ContextKey::new(secret),
            None => self.inner.context_key.get_or_init(derive).clone(),
        };
        OpenBucket::new(view, name, context_key).map_err(|_| self.no_bucket(name))
    }

    /// Returns the error for a bucket that the applied config lacks. A node that is cut off cannot tell whether it exists.
    pub fn no_bucket(&self, name: &str) -> KeyError {
        let doubt = self.runtime().config_doubt();
        doubt.map_or_else(|| KeyError::NoBucket(name.to_owned()), KeyError::NotReady)
    }

    /// Like [`Self::bucket`], but waits for a config that is decided and not yet applied here: a client that saw a
    /// bucket's creation succeed must find it. The wait is subtracted from `timeout`.
    pub async fn await_bucket(
        &self,
        name: &str,
        timeout: &mut Duration,
    ) -> Result<OpenBucket, KeyError> {
        self.await_bucket_with(name, timeout, |_| true).await
    }

    /// Like [`Self::await_bucket`], and also waits for such a config while the bucket lacks a setting.
    pub async fn await_bucket_with(
        &self,
        name: &str,
        timeout: &mut Duration,
        has_setting: impl Fn(&OpenBucket) -> bool,
    ) -> Result<OpenBucket, KeyError> {
        const POLL_INTERVAL: Duration = Duration::from_millis(5);
        loop {
            // Read `is_behind` first, so that a config applied in between is not missed.
            let may_wait = self.runtime().is_behind() && !timeout.is_zero();
            match self.bucket(name) {
                Err(KeyError::NoBucket(_)) if may_wait => {}
                Ok(bucket) if may_wait && !has_setting(&bucket) => {}
                result => return result,
            }
            let began = Instant::now();
            tokio::time::sleep(POLL_INTERVAL).await;
            *timeout = timeout.saturating_sub(began.elapsed());
        }
    }

    /// Reads a key.
    pub async fn get(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        key: Bytes,
        from: ReadFrom,
    ) -> Result<Found, KeyError> {
        let read = self.get_part(request, bucket, (key, None), from);
        Ok(read.await?.0)
    }

    /// Reads a key of which `part` may suffice. If it returns an extent, the record has only that part of its value, and
    /// must not be stored. That may be a collection's head too.
    pub async fn get_part(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        (key, part): (Bytes, Option<Box<ValuePart>>),
        from: ReadFrom,
    ) -> Result<(Found, Option<Extent>), KeyError> {
        bucket.authorize_key(request.caller, Access::Read, &key)?;
        let r = match from {
            ReadFrom::Replicas(r) => bucket.check_quorum(Access::Read, r).map(|()| r)?,
            ReadFrom::Cache => None,
            // An explicit `r` above one bypasses the cache.
            ReadFrom::NoCache => Some(match bucket.r {
                Quorum::One | Quorum::Count(1) if bucket.view.ring.has_regions() => Quorum::LOCAL,
                Quorum::One | Quorum::Count(1) => Quorum::Quorum,
                r => r,
            }),
        };
        let each = bucket.partition_if_each(Access::Read, r, &key);
        // The Redis cache holds whole values.
        let is_cacheable = || {
            let cache = self.side().cache.as_ref();
            let cache = cache.zip(bucket.view.bucket(bucket.id()));
            cache.is_some_and(|(cache, bucket)| cache.allows(bucket, r))
        };
        let op = match part.filter(|_| !is_cacheable()) {
            Some(part) => ClientOp::GetPart { key, r, part },
            None => ClientOp::Get { key, r },
        };
        let request = self.request(request, bucket.id(), op.at(bucket.snapshot));
        let prefers_cache = matches!(from, ReadFrom::Cache);
        let (reply, is_cached) = self.submit_with(request, prefers_cache).await;
        let (reply, extent) = match reply {
            ClientReply::FoundPart {
                record,
                extent,
                now_micros,
            } => (
                ClientReply::found(Some(record), None, now_micros),
                Some(extent),
            ),
            reply => (reply, None),
        };
        let found = self.found(reply, is_cached);
        let found = found.map_err(|error| self.name_regions(error, bucket, each))?;
        Ok((found, extent))
    }

    /// Reads a key at the end of a wait. The request's slot becomes a watch slot. The first read may take the request's
    /// timeout, even if the wait is shorter.
    pub async fn watch(
        &self,
        request: Request<'_>,
        slot: &Slot,
        bucket: &OpenBucket,
        key: Bytes,
        r: Option<Quorum>,
        WatchUntil { known, wait }: WatchUntil,
    ) -> Result<Found, KeyError> {
        bucket.authorize_key(request.caller, Access::Read, &key)?;
        bucket.check_quorum(Access::Read, r)?;
        slot.start_watch()?;
        let with_timeout = |timeout| Request { timeout, ..request };
        let op = ClientOp::Watch {
            key: key.clone(),
            r,
            known,
        };
        match self.run(with_timeout(wait), bucket.id(), op).await {
            ClientReply::Failed(ClientError::Quorum { .. }) if wait < request.timeout => {
                let request = with_timeout(request.timeout.saturating_sub(wait));
                Box::pin(self.get(request, bucket, key, ReadFrom::Replicas(r))).await
            }
            reply => self.found(reply, false),
        }
    }

    /// Returns a key's state once its digest is not `known`, or after `wait`. The watch serves several clients, so each must
    /// have been authorized.
    pub async fn watch_shared(
        &self,
        bucket: BucketId,
        key: Bytes,
        WatchUntil { known, wait }: WatchUntil,
    ) -> Result<Found, KeyError> {
        let request = ClientRequest {
            deadline: self.deadline(wait),
            overtime: 0,
            trace: Bytes::new(),
            bucket,
            op: ClientOp::Watch {
                key,
                r: None,
                known,
            },
        };
        self.found(self.dispatch(request).await, false)
    }

    /// Returns the state of a key on each replica. Only for admins.
    pub async fn verify(
        &self,
        request: Request<'_>,
        bucket: BucketId,
        key: Bytes,
    ) -> Result<Vec<Held>, KeyError> {
        request.caller.require(Role::Admin)?;
        match self.run(request, bucket, ClientOp::Verify { key }).await {
            ClientReply::Verified { held } => Ok(held),
            other => Err(self.failure(&other, Access::Read)),
        }
    }

    /// Returns the physical time at which a version was written, in microseconds since 1970.
    pub fn written_at(&self, bucket: &OpenBucket, version: Version) -> u64 {
        let config = &bucket.view.config;
        self.runtime().physical_time_of(config, version)
    }

    fn deadline(&self, timeout: Duration) -> Mono {
        self.runtime().now().mono.plus(timeout.as_micros() as u64)
    }

    fn request(&self, request: Request<'_>, bucket: BucketId, op: ClientOp) -> ClientRequest {
        ClientRequest {
            deadline: self.deadline(request.timeout),
            overtime: 0,
            trace: request.trace.clone(),
            bucket,
            op,
        }
    }

    /// Runs an operation that is already authorized.
    async fn run(&self, request: Request<'_>, bucket: BucketId, op: ClientOp) -> ClientReply {
        let request = self.request(request, bucket, op);
        self.submit_with(request, false).await.0
    }

    /// Like [`Self::run`], for an update, transaction or program. These can wait long for a busy key, so they are withdrawn
    /// if the caller's token ends meanwhile.
    async fn run_atomic(
        &self,
        request: Request<'_>,
        bucket: BucketId,
        op: ClientOp,
    ) -> Result<ClientReply, KeyError> {
        let (caller, runtime) = (request.caller, self.runtime());
        let token = caller.hash.filter(|_| caller.enforced);
        let mut request = self.request(request, bucket, op);
        if request.op.is_write() {
            request.overtime = self.overtime.as_micros() as u64;
        }
        runtime.count_keys(&request);
        let reply = runtime.dispatch(self.tenant(), request, token).await;
        if let ClientReply::Failed(ClientError::Contended {
            maybe_applied: false,
        }) = reply
        {
            caller.reauthenticate(self)?;
        }
        Ok(reply)
    }

    fn found(&self, reply: ClientReply, is_cached: bool) -> Result<Found, KeyError> {
        match reply {
            ClientReply::Found { record, now_micros } => Ok(Found {
                record,
                now_micros,
                is_cached,
            }),
            other => Err(self.failure(&other, Access::Read)),
        }
    }

    /// Converts a reply that is not the operation's success.
    fn failure(&self, reply: &ClientReply, access: Access) -> KeyError {
        match reply {
            ClientReply::Failed(error) => self.error(*error, access),
            _ => KeyError::Internal,
        }
    }

    pub(crate) fn error(&self, error: ClientError, access: Access) -> KeyError {
        KeyError::Failed {
            error,
            access,
            readiness: self.runtime().ready_for_writes(),
            lacking_regions: Box::default(),
        }
    }

    /// Adds the lacking regions to a failed quorum. `each` comes from [`OpenBucket::partition_if_each`].
    fn name_regions(
        &self,
        mut error: KeyError,
        bucket: &OpenBucket,
        each: Option<PartitionId>,
    ) -> KeyError {
        if let Some(partition) = each
            && let KeyError::Failed {
                error:
                    ClientError::Quorum { .. }
                    | ClientError::Unavailable { .. }
                    | ClientError::Refused { .. },
                lacking_regions,
                ..
            } = &mut error
        {
            let dead = self.runtime().state().down();
            *lacking_regions = bucket.regions_without_majority(partition, &dead);
        }
        error
    }
}
