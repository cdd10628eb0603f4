//! The JSON bodies of the HTTP API. The server sends them, the client reads them, and the OpenAPI document is
//! derived from them.
//!
//! A released type gains no fields, because programs may build or destructure it. When a response grows, the old
//! type is flattened into a new one.

mod auth;
mod backups;
mod buckets;
mod changes;
mod cluster;
mod health;
mod keys;
mod monitor;
mod operations;
mod quorums;
mod rates;
mod regions;
mod replication;
mod ring;
mod scans;
mod snapshots;
mod storage;
mod sync;
mod trace;

pub use self::auth::*;
pub use self::backups::*;
pub use self::buckets::*;
pub use self::changes::*;
pub use self::cluster::*;
pub use self::health::*;
pub use self::keys::*;
pub use self::monitor::*;
pub use self::operations::*;
pub use self::quorums::*;
pub use self::rates::*;
pub use self::regions::*;
pub use self::replication::*;
pub use self::ring::*;
pub use self::scans::*;
pub use self::snapshots::*;
pub use self::storage::*;
pub use self::sync::*;
pub use self::trace::*;
