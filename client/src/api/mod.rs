//! The JSON bodies of the HTTP API. The server sends them, the client reads them, and the OpenAPI document is
//! derived from them.
//!
//! The types in this module gain fields as the API grows. Those at the crate's root do not; where a response has
//! more than one of them holds, it is flattened into a type here.

mod auth;
mod buckets;
mod cluster;
mod health;
mod keys;
mod operations;
mod ring;
mod scans;
mod storage;

pub use self::auth::*;
pub use self::buckets::*;
pub use self::cluster::*;
pub use self::health::*;
pub use self::keys::*;
pub use self::operations::*;
pub use self::ring::*;
pub use self::scans::*;
pub use self::storage::*;
