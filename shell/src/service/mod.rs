//! Request semantics, independent of any wire protocol. Key operations go through [`Keys`].

pub mod admin;
pub mod audit;
pub mod auth;
pub mod backups;
mod bucket_update;
pub(crate) mod checks;
pub(crate) mod collections;
pub mod compaction;
pub mod config_update;
pub mod databases;
#[cfg(any(test, feature = "fake"))]
pub mod fake;
mod health;
pub mod initial_buckets;
pub mod keys;
mod logins;
pub mod losses;
pub mod monitor;
mod outbox;
pub mod partitions;
pub mod plan_space;
pub mod plans;
mod quorums;
pub mod quotas;
pub mod rates;
mod read_only;
pub mod recovery;
mod regions;
mod registers;
pub mod secrets;
pub mod storage;
pub mod tokens;
pub mod upgrade;
pub mod views;

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::mpsc;
use torc_protocol::client::{ClientReply, ClientRequest};
use torc_protocol::cluster_admin::{AdminError, AdminReply, AdminRequest};
use torc_protocol::floor::FloorStatus;
use torc_protocol::shard_io::View;
use torc_protocol::time::Now;
use torc_ring::{ConfigVersion, NodeId, RingVersion};

use self::backups::BackupTimes;
use self::config_update::ChangeQueue;
pub use self::config_update::Requester;
pub use self::keys::Keys;
use self::plans::Plans;
use crate::config::Settings;
use crate::metrics::Metrics;
use crate::runtime::{Parts, RuntimeHandle, Submission};
use crate::side::Side;
use crate::status::{Agreement, Load, NotReady, State, TransferProgress};
use crate::trace::otlp::Exporter;

/// A node's services: its runtime together with its side services. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Handle(Arc<Services>);

#[derive(Debug)]
struct Services {
    backups: BackupTimes,
    erasure: compaction::Erasure,
    config_changes: ChangeQueue,
    keys: Keys,
    plans: Plans,
    trace_exporter: OnceLock<Exporter>,
}

/// Defines methods that call the runtime's methods of the same name.
macro_rules! delegate {
    ($(fn $name:ident($($argument:ident: $type:ty),*) $(-> $result:ty)?;)*) => {$(
        #[doc = concat!("See [`RuntimeHandle::", stringify!($name), "`].")]
        #[allow(clippy::missing_errors_doc, reason = "documented at the link")]
        pub fn $name(&self, $($argument: $type),*) $(-> $result)? {
            self.keys().runtime().$name($($argument),*)
        }
    )*};
}

impl Handle {
    /// Creates a handle over these shards.
    #[must_use]
    pub fn new(
        settings: Arc<Settings>,
        metrics: Arc<Metrics>,
        node: NodeId,
        shards: Vec<mpsc::Sender<Submission>>,
    ) -> Self {
        Self::with_runtime(RuntimeHandle::new(settings, metrics, node, shards), None)
    }

    pub(crate) fn with_runtime(runtime: RuntimeHandle, side: Option<Side>) -> Self {
        Self(Arc::new(Services {
            backups: BackupTimes::load(&runtime.settings().data),
            erasure: compaction::Erasure::default(),
            config_changes: ChangeQueue::default(),
            keys: Keys::new(runtime, side),
            plans: Plans::default(),
            trace_exporter: OnceLock::new(),
        }))
    }

    #[doc(hidden)]
    pub fn keys(&self) -> &Keys {
        &self.0.keys
    }

    /// Starts the export of traces, if the settings enable it.
    pub(crate) fn start_trace_exporter(&self) -> Result<(), String> {
        if let Some(otlp) = &self.settings().otlp {
            let exporter = Exporter::start(self.settings(), otlp).map_err(|it| it.to_string())?;
            self.0.trace_exporter.get_or_init(|| exporter);
        }
        Ok(())
    }

    #[doc(hidden)]
    pub fn trace_exporter(&self) -> Option<&Exporter> {
        self.0.trace_exporter.get()
    }

    /// Returns a handle of the runtime alone.
    #[must_use]
    pub fn runtime(&self) -> RuntimeHandle {
        self.keys().runtime().clone()
    }

    fn backups(&self) -> &BackupTimes {
        &self.0.backups
    }

    /// Sets the side services of a handle from [`Self::new`]. Only the first call has an effect.
    pub fn set_side(&self, side: Side) {
        self.keys().set_side(side);
    }

    /// The side services.
    #[must_use]
    pub fn side(&self) -> &Side {
        self.keys().side()
    }

    /// Executes a request, without authorization or admission, and responds by its deadline. A full queue fails at
    /// once with `Overloaded`. Eligible reads are served from the cache.
    pub async fn submit(&self, request: ClientRequest) -> ClientReply {
        self.keys().submit_with(request, false).await.0
    }

    /// Like [`Self::submit`], for a read that may be served from the cache regardless of its bucket's settings. Also
    /// returns whether it was.
    pub async fn submit_to_cache(&self, request: ClientRequest) -> (ClientReply, bool) {
        self.keys().submit_with(request, true).await
    }

    /// Sends an admin request to the cluster state machine.
    ///
    /// # Errors
    /// As [`RuntimeHandle::admin`].
    pub async fn admin(&self, request: AdminRequest) -> Result<AdminReply, AdminError> {
        self.keys().runtime().admin(request).await
    }

    delegate! {
        fn settings() -> &Settings;
        fn metrics() -> &Metrics;
        fn shared_metrics() -> Arc<Metrics>;
        fn node() -> NodeId;
        fn now() -> Now;
        fn parts() -> Option<&Parts>;
        fn view() -> Option<Arc<View>>;
        fn region() -> Option<&str>;
        fn ready() -> Result<(), NotReady>;
        fn ready_for_clients() -> Result<(), NotReady>;
        fn is_behind() -> bool;
        fn agreement() -> Agreement;
        fn floors() -> FloorStatus;
        fn progress(ring: RingVersion) -> TransferProgress;
        fn changes_for(ring: RingVersion) -> Option<Duration>;
        fn load(node: NodeId) -> Option<Load>;
        fn repair();
        fn update_state(change: impl FnOnce(&mut State));
        fn forget_all_but(members: &BTreeSet<NodeId>);
        fn set_view(view: Arc<View>);
        fn set_decided(version: ConfigVersion);
        fn set_hints(shard: usize, target: NodeId, waiting: u64, bytes: u64);
    }
}

impl From<Handle> for RuntimeHandle {
    fn from(handle: Handle) -> Self {
        handle.runtime()
    }
}

impl std::ops::Deref for Handle {
    type Target = RuntimeHandle;

    fn deref(&self) -> &RuntimeHandle {
        self.keys().runtime()
    }
}

impl crate::side::SideOwner for Handle {
    fn adopt(&self, side: Side) {
        self.set_side(side);
    }
}
