//! One module for each resource. None uses another: what they share belongs in `extract` or `render`.

pub(crate) mod backup;
pub(crate) mod batch;
pub(crate) mod buckets;
pub(crate) mod changes;
pub(crate) mod cluster;
pub(crate) mod compat;
pub(crate) mod console;
pub(crate) mod fetch;
pub(crate) mod get_many;
pub(crate) mod health;
pub(crate) mod keys;
pub(crate) mod lifecycle;
pub(crate) mod list;
pub(crate) mod monitor;
pub(crate) mod queued_writes;
pub(crate) mod rates;
pub(crate) mod ring_change;
pub(crate) mod snapshots;
pub(crate) mod storage;
pub(crate) mod tokens;
pub(crate) mod transaction;
pub(crate) mod upload;
