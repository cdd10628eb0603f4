//! The torc server: the I/O shell around the protocol's state machines.
//!
//! This crate makes no decisions about keys or membership; it moves bytes between the core, the network and the disk.
//!
//! Imports run one way: the front ends `http` and `resp` use only `service`, which uses `side`, `runtime` and `transport`, in that order.

mod absence;
pub mod config;
mod error;
mod fair_pool;
pub mod http;
mod log_rate_limiter;
pub mod logs;
mod memory_budget;
pub mod metrics;
mod monitor;
pub mod node;
mod owned_task;
pub mod pki;
mod random;
mod regions;
mod resp;
mod runtime;
mod scheduling;
mod service;
pub mod side;
mod status;
mod tcp;
mod trace;
mod transfer_space;
pub mod transport;
mod zones;

pub use self::service::config_update;
pub use self::transport::gossip;

/// The handle of a running node, and the status that it reports.
pub mod handle {
    pub use crate::runtime::{Parts, RuntimeHandle, Submission};
    pub use crate::service::Handle;
    pub use crate::status::{Agreement, Condition, NotReady, State, TransferProgress};
}
