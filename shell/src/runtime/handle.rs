//! The handle through which requests reach the running shard and cluster tasks.

use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use torc_protocol::client::{ClientError, ClientOp, ClientReply, ClientRequest, RangeWatchOp};
use torc_protocol::cluster_admin::{AdminError, AdminReply, AdminRequest};
use torc_protocol::key_range::KeyRange;
use torc_protocol::shard_io::Input;
use torc_protocol::time::{Mono, Now, Wall};
use torc_ring::{BucketId, ConfigVersion, NodeId, PartitionId};
use torc_storage::Store;

use super::affinity::Affinity;
use super::backpressure::{Permit, Signals};
use super::cluster_task::ClusterMail;
use super::published::Published;
use super::shard_task::Mail;
use super::tenants::{Tenant, Tenants};
use super::values::Values;
use crate::config::Settings;
use crate::metrics::Metrics;
use crate::monitor::Activity;
use crate::trace::TracedOp;
use crate::transport::Transport;

/// Timeout for admin requests. The cluster state machine responds sooner, unless the node is stopping.
const ADMIN_WAIT: Duration = Duration::from_secs(20);
/// A shard responds by a request's deadline. This margin is for one that is late or has exited.
const SHARD_MARGIN: Duration = Duration::from_millis(500);
/// How much longer an operation that a late shard still holds counts against its tenant's window.
const LATE_MAX: Duration = Duration::from_secs(10);

/// A request on its way to a shard.
#[derive(Debug)]
pub struct Submission {
    /// The client's request.
    pub request: ClientRequest,
    /// The channel for the response.
    pub reply: oneshot::Sender<ClientReply>,
    /// When the request arrived, before any backpressure.
    pub received: Mono,
    pub(super) signals: Option<Arc<Signals>>,
    pub(super) token: Option<blake3::Hash>,
    pub(super) trace: Option<TracedOp>,
}

/// The mailboxes of a node's tasks, and the status that they publish. Cheap to clone.
#[derive(Clone, Debug)]
pub struct RuntimeHandle(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    settings: Arc<Settings>,
    metrics: Arc<Metrics>,
    node: NodeId,
    started: Instant,
    /// Only in tests with a paused clock: the wall clock's time at `started`.
    wall_start: OnceLock<SystemTime>,
    /// Spreads scans over the shards.
    scans: AtomicU16,
    affinity: Affinity,
    published: Published,
    tenants: Tenants,
    values: Values,
    /// `None` if the setting `top` is off.
    activity: Option<Activity>,
    mailboxes: Mailboxes,
    /// A node passes them to the constructor. Only the public `set_parts` fills them later.
    parts: OnceLock<Parts>,
}

/// The mailboxes of a node's tasks.
#[derive(Debug, Default)]
pub(crate) struct Mailboxes {
    pub(crate) requests: Vec<mpsc::Sender<Submission>>,
    pub(crate) shard_control: Vec<mpsc::UnboundedSender<Mail>>,
    pub(crate) cluster: Option<mpsc::UnboundedSender<ClusterMail>>,
}

/// Components that status and metrics inspect.
#[derive(Clone)]
pub struct Parts {
    /// The store.
    pub store: Store,
    /// Its committer.
    pub committer: torc_storage::Committer,
    /// The peer transport.
    pub transport: Transport,
    /// When this node's certificate expires.
    pub certificate_end: SystemTime,
}

impl std::fmt::Debug for Parts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Parts").finish_non_exhaustive()
    }
}

impl RuntimeHandle {
    /// A handle over these shards.
    #[must_use]
    pub fn new(
        settings: Arc<Settings>,
        metrics: Arc<Metrics>,
        node: NodeId,
        shards: Vec<mpsc::Sender<Submission>>,
    ) -> Self {
        let mailboxes = Mailboxes {
            requests: shards,
            ..Mailboxes::default()
        };
        Self::with_tasks(settings, metrics, node, mailboxes, None)
    }

    pub(crate) fn with_tasks(
        settings: Arc<Settings>,
        metrics: Arc<Metrics>,
        node: NodeId,
        mailboxes: Mailboxes,
        parts: Option<Parts>,
    ) -> Self {
        Self(Arc::new(Inner {
            values: Values::default(),
            tenants: Tenants::new(&settings),
            activity: settings.top.then(Activity::default),
            settings,
            metrics,
            node,
            started: Instant::now(),
            wall_start: OnceLock::new(),
            published: Published::new(mailboxes.requests.len()),
            mailboxes,
            scans: AtomicU16::new(0),
            affinity: Affinity::default(),
            parts: parts.map_or_else(OnceLock::new, OnceLock::from),
        }))
    }

    /// Sends an admin request to the cluster state machine, which responds within about ten seconds.
    ///
    /// # Errors
    /// Says why it is not done. [`AdminError::NotServing`] also while the node starts or stops, and
    /// [`AdminError::Unknown`] for a change that was handed over and got no reply.
    pub async fn admin(&self, request: AdminRequest) -> Result<AdminReply, AdminError> {
        let (reply, answer) = oneshot::channel();
        let mail = self
            .0
            .mailboxes
            .cluster
            .as_ref()
            .ok_or(AdminError::NotServing)?;
        let unanswered = if is_change(&request) {
            let view = self.0.published.view();
            let current = view.as_ref().map_or(0, |view| view.config.version.0);
            AdminError::Unknown {
                version: ConfigVersion(current + 1),
            }
        } else {
            AdminError::NotServing
        };
        let sent = mail.send(ClusterMail::Admin(request, reply));
        sent.map_err(|_| AdminError::NotServing)?;
        match tokio::time::timeout(ADMIN_WAIT, answer).await {
            Ok(Ok(reply)) => reply,
            Ok(Err(_)) | Err(_) => Err(unanswered),
        }
    }

    /// Sets the components that status and metrics inspect. Only the first call has an effect.
    pub fn set_parts(&self, parts: Parts) {
        let _ = self.0.parts.set(parts);
    }

    /// Returns the components; `None` for a handle from [`Self::new`] before `set_parts`.
    #[must_use]
    pub fn parts(&self) -> Option<&Parts> {
        self.0.parts.get()
    }

    /// Makes the shards check now whether they can collect tombstones and expired values.
    pub(crate) fn check_floors(&self) {
        for inlet in &self.0.mailboxes.shard_control {
            // A shard exits only when the node stops.
            let _ = inlet.send(Mail::Control(Input::CheckFloors));
        }
    }

    /// Makes the shards delete all records that floors hide, in one bucket or in all.
    pub(crate) fn collect(&self, bucket: Option<BucketId>) {
        for inlet in &self.0.mailboxes.shard_control {
            // A shard exits only when the node stops.
            let _ = inlet.send(Mail::Control(Input::Collect(bucket)));
        }
    }

    /// Sends a question to every shard, and returns the replies; `None` if the node is stopping. The caller sets the
    /// deadline.
    pub(crate) async fn ask_shards<T>(
        &self,
        question: impl Fn(oneshot::Sender<T>) -> Mail,
    ) -> Option<Vec<T>> {
        let replies = self.0.mailboxes.shard_control.iter().map(|inlet| {
            let (reply, result) = oneshot::channel();
            // A shard that has exited drops the sender.
            let _ = inlet.send(question(reply));
            result
        });
        futures_util::future::try_join_all(replies).await.ok()
    }

    /// Makes the shards end this node's snapshots.
    pub(crate) fn end_snapshots(&self) {
        for inlet in &self.0.mailboxes.shard_control {
            // A shard exits only when the node stops.
            let _ = inlet.send(Mail::Control(Input::EndSnapshots));
        }
    }

    /// Tells the shards how many bytes the disk has free beyond its reserve, and how many transfers may take.
    pub(crate) fn report_disk_space(&self, store: &Store) {
        let properties = store.properties();
        let disk = crate::transfer_space::Disk {
            used: properties.disk_bytes + properties.memtable_bytes,
            spare: store.spare_bytes(),
            reserve: self.settings().storage.reserve,
        };
        for inlet in &self.0.mailboxes.shard_control {
            // A shard exits only when the node stops.
            let _ = inlet.send(Mail::Control(Input::SpareSpace(disk.spare)));
            let _ = inlet.send(Mail::Control(Input::StoredBytes(disk.used)));
            let _ = inlet.send(Mail::Control(Input::TransferAllowance(disk.allowance())));
        }
    }

    /// Starts anti-entropy for all of this node's partitions against their other replicas, at top priority.
    pub fn repair(&self) {
        for inlet in &self.0.mailboxes.shard_control {
            // A shard exits only when the node stops.
            let _ = inlet.send(Mail::Control(Input::Repair));
        }
        // Report all pairs as unverified until the shards publish their actual backlog.
        self.0.published.mark_all_unverified();
    }

    pub(crate) fn values(&self) -> &Values {
        &self.0.values
    }

    #[doc(hidden)]
    pub fn tenants(&self) -> &Tenants {
        &self.0.tenants
    }

    /// Returns the tenant that is charged for a bucket's work when no token is known.
    pub(crate) fn tenant_of(&self, bucket: Option<BucketId>) -> Arc<Tenant> {
        let view = self.view();
        match bucket.and_then(|id| view.as_ref()?.bucket(id)) {
            Some(bucket) => self.tenants().get(&bucket.name, None, || true),
            None => Arc::clone(&self.tenants().common),
        }
    }

    pub(crate) fn activity(&self) -> Option<&Activity> {
        self.0.activity.as_ref()
    }

    pub(super) fn published(&self) -> &Published {
        &self.0.published
    }

    /// The settings.
    #[must_use]
    pub fn settings(&self) -> &Settings {
        &self.0.settings
    }

    /// The metrics.
    #[must_use]
    pub fn metrics(&self) -> &Metrics {
        &self.0.metrics
    }

    /// Returns a shared reference to the metrics, for components that keep one.
    #[must_use]
    pub fn shared_metrics(&self) -> Arc<Metrics> {
        Arc::clone(&self.0.metrics)
    }

    /// This node's identity.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.0.node
    }

    /// Returns the monotonic and wall clock times in the core's units.
    #[must_use]
    pub fn now(&self) -> Now {
        let wall = match self.0.wall_start.get() {
            Some(&start) => start + self.0.started.elapsed(),
            None => SystemTime::now(),
        };
        let wall = wall.duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
        Now {
            mono: self.mono(),
            wall: Wall(wall.as_micros() as u64),
        }
    }

    /// Makes the wall clock follow the monotonic one, which a test has paused.
    pub(crate) fn set_wall_start(&self, start: SystemTime) {
        let _ = self.0.wall_start.set(start);
    }

    pub(super) fn mono(&self) -> Mono {
        Mono(self.0.started.elapsed().as_micros() as u64)
    }

    /// Admits the request for `tenant`, sends it to the shard that owns its partition, and waits for the response.
    /// The request is withdrawn if the token with the hash `token` ends meanwhile.
    pub(crate) async fn dispatch(
        &self,
        tenant: &Tenant,
        request: ClientRequest,
        token: Option<blake3::Hash>,
    ) -> ClientReply {
        let Some(partition) = self.partition_of(&request) else {
            return ClientReply::Failed(ClientError::NotReady);
        };
        let shards = self.0.mailboxes.requests.len();
        let shard = usize::from(partition.0) & (shards - 1);
        let (received, is_write) = (self.mono(), request.op.is_write());
        let left = Duration::from_micros(request.deadline.since(received));
        let reach = |quorum| self.reach(request.bucket, is_write, quorum);
        let tenants = tenant.requests.active_accounts();
        let admission = tenant.backpressure.admit(&request.op, reach, left, tenants);
        let permit = match admission.await {
            Ok(permit) => permit,
            Err(error) => {
                tenant.on_overload();
                if is_write {
                    self.0.metrics.on_shed_count("write_backpressure", 1);
                    self.log_shed_write(&request, received);
                } else {
                    self.0.metrics.on_shed_count("read_backpressure", 1);
                }
                return ClientReply::Failed(error);
            }
        };
        // Refused now, a request is safe to retry through another node.
        if (!is_write || permit.is_some()) && self.declines(is_write, left) {
            return ClientReply::Failed(ClientError::NotReady);
        }
        let route = match &request.op {
            ClientOp::Transact(transaction) if is_write && shards > 1 => {
                Some(self.0.affinity.route(request.bucket, transaction, shard))
            }
            _ => None,
        };
        let shard = route.as_ref().map_or(shard, |it| it.shard);
        let (reply, answer) = oneshot::channel();
        let Some(queue) = self.0.mailboxes.requests.get(shard) else {
            return ClientReply::Failed(ClientError::NotReady);
        };
        let left = Duration::from_micros(request.deadline.since(self.mono()));
        let overtime = Duration::from_micros(request.overtime);
        let submission = Submission {
            trace: TracedOp::begin(&request.op),
            request,
            reply,
            received,
            signals: permit.as_ref().and_then(Permit::signals),
            token,
        };
        if queue.try_send(submission).is_err() {
            return ClientReply::Failed(ClientError::Overloaded);
        }
        let mut running = Running {
            answer: Some(answer),
            permit,
            timeout: left + SHARD_MARGIN,
        };
        running.reply(overtime, || self.state().stopping).await
    }

    /// Registers a range watch with every shard now. The future resolves with the first shard's reply,
    /// within `time`.
    pub(crate) fn watch_range(
        &self,
        bucket: BucketId,
        range: &KeyRange,
        watcher: u64,
        time: Duration,
    ) -> impl Future<Output = ClientReply> + use<> {
        let received = self.mono();
        let deadline = received.plus(time.as_micros() as u64);
        let submit = |(index, queue): (usize, &mpsc::Sender<Submission>)| {
            let op = RangeWatchOp {
                range: range.clone(),
                watcher,
                peers: index == 0,
            };
            let request = ClientRequest {
                deadline,
                overtime: 0,
                trace: bytes::Bytes::new(),
                bucket,
                op: ClientOp::WatchRange(Box::new(op)),
            };
            let (reply, answer) = oneshot::channel();
            // A full queue drops `reply`, which ends the wait.
            let _ = queue.try_send(Submission {
                request,
                reply,
                received,
                signals: None,
                token: None,
                trace: None,
            });
            answer
        };
        let first = futures_util::future::select_all(
            self.0.mailboxes.requests.iter().enumerate().map(submit),
        );
        async move {
            first
                .await
                .0
                .unwrap_or(ClientReply::Failed(ClientError::Overloaded))
        }
    }

    fn partition_of(&self, request: &ClientRequest) -> Option<PartitionId> {
        let view = self.0.published.view();
        let ring = &view.as_ref()?.ring;
        Some(match &request.op {
            ClientOp::Put { key, .. }
            | ClientOp::Prepare { key, .. }
            | ClientOp::Store { key, .. }
            | ClientOp::Get { key, .. }
            | ClientOp::GetPart { key, .. }
            | ClientOp::Watch { key, .. }
            | ClientOp::Update { key, .. }
            | ClientOp::Replace { key, .. }
            | ClientOp::Verify { key } => ring.partition(ring.token(request.bucket, key)),
            // Unless its keys are busy, any shard would do. The primary's saves its Decide a hop.
            ClientOp::Transact(transaction) => {
                let primary = transaction.ops.first().map_or(&[][..], |op| &op.key);
                ring.partition(ring.token(request.bucket, primary))
            }
            ClientOp::Execute(program) => {
                // Programs that write the same key meet in one shard.
                let first = program.keys.iter().min_by_key(|(_, it)| !it.writes);
                ring.partition(ring.token(request.bucket, first.map_or(&[], |(key, _)| key)))
            }
            ClientOp::Scan(_)
            | ClientOp::WatchRange(_)
            | ClientOp::MultiStep(_)
            | ClientOp::Changes(_)
            | ClientOp::Snapshot(_)
            | ClientOp::Quiesce { .. } => PartitionId(self.0.scans.fetch_add(1, Ordering::Relaxed)),
            ClientOp::List { partition, .. } => *partition,
        })
    }
}

/// An operation that a shard runs. It keeps its permit until it ends, even if its client has left or
/// was told that it timed out.
struct Running {
    answer: Option<oneshot::Receiver<ClientReply>>,
    permit: Option<Permit>,
    timeout: Duration,
}

impl Running {
    /// A stopping node cuts `overtime` short, so that it can still tell the client that the outcome is unknown.
    async fn reply(&mut self, overtime: Duration, is_stopping: impl Fn() -> bool) -> ClientReply {
        const STOP_CHECK_INTERVAL: Duration = Duration::from_secs(1);
        const UNKNOWN: ClientReply = ClientReply::Failed(ClientError::Quorum {
            required: 0,
            received: 0,
            maybe_applied: true,
        });
        let mut reply = self.receive(self.timeout).await;
        if reply.is_none() && !overtime.is_zero() {
            // Requests for keys without a quorum must not fill the tenant's window.
            if let Some(permit) = self.permit.take() {
                permit.finish(&UNKNOWN);
            }
            let mut left = overtime + SHARD_MARGIN;
            while self.answer.is_some() && !left.is_zero() {
                let time = left.min(STOP_CHECK_INTERVAL);
                reply = self.receive(time).await;
                left = if is_stopping() {
                    Duration::ZERO
                } else {
                    left.saturating_sub(time)
                };
            }
        }
        reply.unwrap_or(UNKNOWN)
    }

    async fn receive(&mut self, time: Duration) -> Option<ClientReply> {
        let received = tokio::time::timeout(time, self.answer.as_mut()?)
            .await
            .ok()?;
        self.answer = None;
        let reply = received.ok()?;
        if let Some(permit) = self.permit.take() {
            permit.finish(&reply);
        }
        Some(reply)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if let Some(permit) = self.permit.take()
            && let Some(answer) = self.answer.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            permit.abandon();
            let reply = tokio::time::timeout(self.timeout + LATE_MAX, answer);
            runtime.spawn(async move {
                if let Ok(Ok(reply)) = reply.await {
                    permit.finish(&reply);
                }
            });
        }
    }
}

/// Returns whether a request can change the config.
fn is_change(request: &AdminRequest) -> bool {
    match request {
        AdminRequest::OnBehalf(_, request) => is_change(request),
        AdminRequest::Plan(_) | AdminRequest::Status => false,
        _ => true,
    }
}
