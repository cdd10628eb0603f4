//! Value types that every other module builds on.

pub mod change_cursor;
pub mod context;
pub mod excerpt;
pub mod hidden;
pub mod hlc;
pub mod key_range;
pub mod merkle;
pub mod partition_set;
pub mod queued;
pub mod quorum;
pub mod record;
pub mod rng;
pub mod siblings;
pub mod snapshot_id;
pub mod time;
pub mod version;
