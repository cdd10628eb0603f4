//! Runs long computations without blocking the runtime's other tasks.

use std::time::Duration;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::time::Instant;

use super::{KeyError, Keys};

/// Work up to this size takes about a millisecond, and runs inline.
const INLINE_BYTES_MAX: usize = 256 << 10;
/// The work for one key or argument is like that for this many bytes of JSON.
pub const ITEM_WORK: usize = 256;
/// How long after its deadline a request may wait for a thread to render its result.
const OVERTIME: Duration = Duration::from_millis(250);

impl Keys {
    /// Like [`Self::compute`], for the last step of a request. Its result may have taken until the deadline, as that of
    /// a short page does, and a refusal would waste it.
    pub async fn finish<T>(
        &self,
        bytes: usize,
        deadline: Instant,
        work: impl FnOnce() -> T,
    ) -> Result<T, KeyError> {
        let left = deadline - Instant::now();
        self.compute(bytes, left + 2 * OVERTIME, work).await
    }

    /// Runs `work`, which takes about as long as parsing `bytes` of JSON. If that is long, the runtime moves its other
    /// tasks to another thread meanwhile. A tenant gets at most half of the threads for such work.
    ///
    /// # Errors
    /// [`KeyError::Busy`] if no thread is free within half of `timeout`.
    pub async fn compute<T>(
        &self,
        bytes: usize,
        timeout: Duration,
        work: impl FnOnce() -> T,
    ) -> Result<T, KeyError> {
        if bytes <= INLINE_BYTES_MAX {
            return Ok(work());
        }
        let (own, all) = (&self.tenant().threads, &self.runtime().tenants().threads);
        let thread = async { (own.acquire().await, all.acquire().await) };
        let Ok(_thread) = Box::pin(tokio::time::timeout(timeout / 2, thread)).await else {
            return Err(self.busy("computations"));
        };
        Ok(on_own_thread(work))
    }
}

/// Runs `work` while the runtime moves its other tasks to another thread. The caller limits how many do so.
pub(super) fn on_own_thread<T>(work: impl FnOnce() -> T) -> T {
    match Handle::current().runtime_flavor() {
        RuntimeFlavor::MultiThread => tokio::task::block_in_place(work),
        _ => work(),
    }
}
