//! Load generator and benchmark of stores with tunable consistency.
//!
//! - [`workload`]: YCSB A to F as published, and other mixes.
//! - [`drive`]: closed loop (as fast as the target responds) and open loop (at a set rate; latency is measured from the
//!   time at which an operation was due, so that queueing is visible).
//! - [`target`]: torc over HTTP and by its own client, Redis, etcd.
//! - [`sample`]: latency and success of several settings, interleaved request by request.
//! - [`spread`]: the variation between turns, and which differences exceed it.
//! - [`staleness`]: how often a read misses the last acknowledged write, by the time since.
//! - [`report`]: results as values, JSON, rows of a table, and an HTML page with plots.
//!
//! It sends nothing to another machine unless that is allowed ([`address`]). Every run is bounded in duration and in
//! operations.

pub mod address;
pub mod drive;
pub mod error;
pub mod pace;
mod record;
pub mod report;
pub mod sample;
pub mod spread;
pub mod staleness;
pub mod target;
pub mod usage;
pub mod workload;

pub use error::Error;
