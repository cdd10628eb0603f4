//! Runs long computations without blocking the runtime's other tasks.

use std::time::Duration;

use tokio::runtime::{Handle, RuntimeFlavor};

use super::{KeyError, Keys};

/// Work up to this size takes about a millisecond, and runs inline.
const INLINE_BYTES_MAX: usize = 256 << 10;
/// The work for one key or argument is like that for this many bytes of JSON.
pub(crate) const ITEM_WORK: usize = 256;

impl Keys {
    /// Runs `work`, which takes about as long as parsing `bytes` of JSON. If that is long, the runtime moves its other
    /// tasks to another thread meanwhile. A tenant gets at most half of the threads for such work.
    ///
    /// # Errors
    /// [`KeyError::Busy`] if no thread is free within half of `timeout`.
    pub(crate) async fn compute<T>(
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
        Ok(match Handle::current().runtime_flavor() {
            RuntimeFlavor::MultiThread => tokio::task::block_in_place(work),
            _ => work(),
        })
    }
}
