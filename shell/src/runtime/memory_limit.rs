//! Keeps the process within `memory`.
//!
//! Caches and queues have limits of their own, but connections and the allocator's free pages do not, and the limits
//! are rarely all reached together. So the budget for requests shrinks to what the resident size leaves.

use std::time::Duration;

use super::RuntimeHandle;
use crate::config::{MemoryShares, Settings};

/// The intervals of checks while requests hold memory, and otherwise.
const BUSY_INTERVAL: Duration = Duration::from_millis(20);
const IDLE_INTERVAL: Duration = Duration::from_millis(250);
/// A reservation of one byte leads to about this many: the copies for the disk and for peers.
const AMPLIFICATION: usize = 2;

/// Adjusts the budget until it is aborted.
pub(crate) async fn enforce(handle: RuntimeHandle) {
    let (limit, tenants) = (limit(handle.settings()), handle.tenants());
    loop {
        let used = tenants.common.memory.used_by_all();
        if let Some(resident) = resident_bytes() {
            let allowed = (used + limit / AMPLIFICATION).saturating_sub(resident / AMPLIFICATION);
            tenants.limit_memory(allowed);
        }
        tokio::time::sleep(if used > 0 {
            BUSY_INTERVAL
        } else {
            IDLE_INTERVAL
        })
        .await;
    }
}

/// Returns `memory`, plus what the settings of single caches and buffers add to their shares.
fn limit(settings: &Settings) -> usize {
    let (shares, storage) = (MemoryShares::of(settings.memory), &settings.storage);
    let excess = |size: usize, share: u64| size.saturating_sub(share as usize);
    settings.memory as usize
        + excess(storage.block_cache, shares.block_cache)
        + excess(storage.record_cache, shares.record_cache)
        + 3 * excess(storage.write_buffer, shares.write_buffer)
        + AMPLIFICATION * excess(settings.limits.bodies, shares.bodies)
}

#[cfg(target_os = "linux")]
fn resident_bytes() -> Option<usize> {
    let pages = procfs::process::Process::myself().and_then(|process| process.statm());
    Some((pages.ok()?.resident * procfs::page_size()) as usize)
}

#[cfg(not(target_os = "linux"))]
fn resident_bytes() -> Option<usize> {
    None
}
