//! Computes and caches the data movement of a ring change, for display.

use std::sync::Arc;

use tokio::sync::Mutex;
use tokio::task::{JoinError, spawn_blocking};
use torc_ring::{Config, ConfigVersion, Plan};

/// Caches the plan of the most recently requested config.
///
/// A plan takes about 10 ms of CPU, and clients that follow a change poll several times per second. So it is computed
/// once, on the blocking pool.
#[derive(Debug, Default)]
pub struct Plans(Mutex<Option<(ConfigVersion, Option<Arc<Plan>>)>>);

impl Plans {
    /// Returns the data movement under `config`; `None` if there is none.
    ///
    /// # Errors
    /// When the node is stopping, or the computation panicked, which is a bug.
    pub async fn running(&self, config: &Arc<Config>) -> Result<Option<Arc<Plan>>, JoinError> {
        // Concurrent callers wait for the same plan.
        let mut known = self.0.lock().await;
        if let Some((version, plan)) = &*known
            && *version == config.version
        {
            return Ok(plan.clone());
        }
        let plan = compute(Arc::clone(config)).await?.map(Arc::new);
        *known = Some((config.version, plan.clone()));
        Ok(plan)
    }
}

/// Computes the data movement under `config` without caching it.
///
/// # Errors
/// As [`Plans::running`].
pub(crate) async fn compute(config: Arc<Config>) -> Result<Option<Plan>, JoinError> {
    spawn_blocking(move || Plan::running(&config)).await
}
