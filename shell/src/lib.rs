//! The I/O shell around the protocol's state machines: a node without its front ends.
//!
//! This crate makes no decisions about keys or membership; it moves bytes between the core, the network and the disk.
//! Imports run one way: the front ends use `service`, which uses `side`, `runtime` and `transport`, in that order.

// Most items are public only for the front ends. Other programs use the crate `torc_node`.
#![allow(
    missing_docs,
    clippy::missing_errors_doc,
    clippy::return_self_not_must_use
)]

mod absence;
pub mod config;
pub mod error;
pub mod fair_pool;
pub mod log_rate_limiter;
pub mod logs;
pub mod memory_budget;
pub mod metrics;
pub mod monitor;
pub mod node;
pub mod owned_task;
pub mod pki;
pub mod random;
mod regions;
pub mod runtime;
pub mod scheduling;
pub mod service;
pub mod side;
pub mod status;
pub mod tcp;
pub mod trace;
mod transfer_space;
pub mod transport;
mod zones;
