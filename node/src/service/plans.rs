//! What a change of the ring moves, for whoever looks at it.

use std::sync::Arc;

use tokio::sync::Mutex;
use tokio::task::{JoinError, spawn_blocking};
use torc_ring::{Config, ConfigVersion, Plan};

/// The plan of the configuration that was asked about last.
///
/// Computing one takes a processor some ten milliseconds, and whoever follows a change asks several times a second. So
/// it is computed once, and on a thread that serves no clients.
#[derive(Debug, Default)]
pub(crate) struct Plans(Mutex<Option<(ConfigVersion, Option<Arc<Plan>>)>>);

impl Plans {
    /// What is moving in that configuration; `None` where nothing is.
    ///
    /// # Errors
    /// The node stops, or the computation failed, which is a fault.
    pub(crate) async fn running(
        &self,
        config: &Arc<Config>,
    ) -> Result<Option<Arc<Plan>>, JoinError> {
        // Whoever else asks waits for the same plan.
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

/// What moves in a configuration that nobody will ask about again.
///
/// # Errors
/// As [`Plans::running`].
pub(crate) async fn compute(config: Arc<Config>) -> Result<Option<Plan>, JoinError> {
    spawn_blocking(move || Plan::running(&config)).await
}
