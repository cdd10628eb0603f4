//! Optional side services: a read cache, a write queue and a change feed. While they are unreachable, a node serves
//! keys as if it had none.

mod broker;
pub mod cache;
pub mod changes;
mod envelope;
pub mod queue;
pub mod worker;

use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;

use tokio::sync::watch;
use torc_storage::{Committer, Store};

use self::cache::Cache;
use self::changes::Outbox;
use self::queue::Queue;
use crate::config::{Settings, SideTls};
pub use crate::error::SideError;
use crate::metrics::Metrics;
use crate::runtime::RuntimeHandle;

/// The side services of a node.
#[derive(Clone, Debug, Default)]
pub struct Side {
    /// The read cache.
    pub cache: Option<Arc<Cache>>,
    /// The write queue.
    pub queue: Option<Arc<Queue>>,
    /// Unpublished change feed entries.
    pub outbox: Option<Arc<Outbox>>,
}

impl Side {
    /// No side services.
    pub const NONE: Self = Self {
        cache: None,
        queue: None,
        outbox: None,
    };

    /// Sets up the configured services, which connect in the background until `stopping`.
    ///
    /// # Errors
    /// When a password cannot be read, or the unpublished change feed entries cannot be counted.
    pub async fn start(
        settings: &Settings,
        metrics: &Arc<Metrics>,
        store: &Store,
        stopping: &watch::Receiver<bool>,
    ) -> Result<Self, SideError> {
        let mut side = Self::default();
        if let Some(of_cache) = &settings.cache {
            let cache = Arc::new(Cache::new(of_cache.clone(), Arc::clone(metrics))?);
            tokio::spawn(Arc::clone(&cache).keep(stopping.clone()));
            side.cache = Some(cache);
        }
        if let Some(of_queue) = &settings.queue {
            let queue = Arc::new(Queue::new(of_queue.clone(), &settings.name)?);
            tokio::spawn(Arc::clone(&queue).keep(stopping.clone()));
            side.queue = Some(queue);
            if of_queue.changes {
                let store = store.clone();
                let limit = of_queue.changes_max;
                let counted =
                    tokio::task::spawn_blocking(move || Outbox::open(&store, limit)).await;
                if let Ok(outbox) = counted {
                    side.outbox = Some(Arc::new(outbox?));
                }
            }
        }
        Ok(side)
    }
}

/// A node that keeps its side services once they are started.
pub trait SideOwner: Deref<Target = RuntimeHandle> {
    /// Takes the started services.
    fn adopt(&self, side: Side);
}

/// Starts a node's side services without waiting for them to connect. They run until the returned sender is dropped.
///
/// # Errors
/// As [`Side::start`].
pub async fn start(
    settings: &Settings,
    handle: &impl SideOwner,
    (store, committer): (&Store, &Committer),
) -> Result<watch::Sender<bool>, SideError> {
    let (side, stop) = start_with(settings, handle, store, committer).await?;
    handle.adopt(side);
    Ok(stop)
}

/// Like [`start`], but returns the services.
pub(crate) async fn start_with(
    settings: &Settings,
    runtime: &RuntimeHandle,
    store: &Store,
    committer: &Committer,
) -> Result<(Side, watch::Sender<bool>), SideError> {
    let (stop, stopping) = watch::channel(false);
    let side = Side::start(settings, &runtime.shared_metrics(), store, &stopping).await?;
    if let (Some(queue), Some(outbox)) = (&side.queue, &side.outbox) {
        let feed = (runtime.clone(), Arc::clone(queue), Arc::clone(outbox));
        let storage = (store.clone(), committer.clone());
        tokio::spawn(changes::tell(feed, storage, stopping));
    }
    Ok((side, stop))
}

/// Reads a password file, stripping the trailing newline that editors add.
fn password(path: &Path) -> Result<String, SideError> {
    let text = std::fs::read_to_string(path).map_err(|source| SideError::Password {
        path: path.to_owned(),
        source,
    })?;
    Ok(text.trim_end_matches(['\r', '\n']).to_owned())
}

/// Returns the TLS configuration for a side service, if it uses TLS.
fn tls_config(tls: &SideTls) -> Result<Option<Arc<rustls::ClientConfig>>, SideError> {
    let none = torc_client::Credentials::default();
    Ok(match tls {
        SideTls::Off => None,
        SideTls::SystemCas => none.with_system_cas().tls(),
        SideTls::Ca(path) => none.with_ca_file(path)?.tls(),
    })
}
