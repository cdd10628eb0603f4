//! Request semantics, independent of HTTP.

pub(crate) mod admin;
pub(crate) mod auth;
pub(crate) mod backups;
pub mod config_update;
mod health;
pub(crate) mod keys;
mod outbox;
pub(crate) mod plans;
mod range_watch;
pub(crate) mod recovery;
mod registers;
pub(crate) mod scan;
pub(crate) mod storage;
pub(crate) mod tokens;
pub(crate) mod upgrade;
pub(crate) mod views;

use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use tokio::sync::mpsc;
use torc_ring::NodeId;

use self::backups::BackupTimes;
use self::plans::Plans;
use crate::config::Settings;
use crate::metrics::Metrics;
use crate::runtime::{RuntimeHandle, Submission};
use crate::side::{Side, SideOwner};

/// A node's services: its runtime together with its side services. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Handle(Arc<Services>);

#[derive(Debug)]
struct Services {
    backups: BackupTimes,
    runtime: RuntimeHandle,
    side: OnceLock<Side>,
    plans: Plans,
    range_watches: range_watch::RangeWatches,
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
        Self(Arc::new(Services {
            backups: BackupTimes::load(&settings.data),
            runtime: RuntimeHandle::new(settings, metrics, node, shards),
            side: OnceLock::new(),
            plans: Plans::default(),
            range_watches: range_watch::RangeWatches::default(),
        }))
    }

    /// Returns a handle of the runtime alone.
    #[must_use]
    pub fn runtime(&self) -> RuntimeHandle {
        self.0.runtime.clone()
    }

    pub(crate) fn backups(&self) -> &BackupTimes {
        &self.0.backups
    }

    /// Sets the side services. Only the first call has an effect; until then, the node has none.
    pub fn set_side(&self, side: Side) {
        let _ = self.0.side.set(side);
    }

    /// The side services.
    #[must_use]
    pub fn side(&self) -> &Side {
        static NONE: Side = Side::NONE;
        self.0.side.get().unwrap_or(&NONE)
    }
}

impl Deref for Handle {
    type Target = RuntimeHandle;

    fn deref(&self) -> &RuntimeHandle {
        &self.0.runtime
    }
}

impl From<Handle> for RuntimeHandle {
    fn from(handle: Handle) -> Self {
        handle.runtime()
    }
}

impl SideOwner for Handle {
    fn adopt(&self, side: Side) {
        self.set_side(side);
    }
}
