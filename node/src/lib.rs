//! The torc server: the shell around the protocol's state machines.
//!
//! Nothing here decides anything about keys or membership; it moves bytes between the core, the network
//! and the disk.

mod cluster_task;
pub mod config;
pub mod config_update;
pub mod gossip;
pub mod handle;
pub mod http;
mod join;
mod load;
pub mod logs;
pub mod metrics;
pub mod node;
pub mod pki;
mod plans;
mod quiet;
mod room;
mod shard_task;
pub mod side;
mod switchboard;
pub mod transport;
