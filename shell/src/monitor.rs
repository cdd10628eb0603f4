//! What a node remembers about its recent work: an hour of metrics, events, its busiest keys and its slowest operations.
//!
//! Invariant: each part has a fixed maximum size, and most requests only read an atomic.

pub mod events;
pub(crate) mod history;
pub(crate) mod hot_keys;
mod sketch;
pub(crate) mod slow_log;

use self::hot_keys::HotKeys;
use self::slow_log::SlowLog;

/// Maximum length of each list in `GET /top`.
pub const ROWS_MAX: usize = 100;

/// The records behind `GET /top`.
#[derive(Debug, Default)]
pub struct Activity {
    pub(crate) hot_keys: HotKeys,
    pub(crate) slow_log: SlowLog,
}
