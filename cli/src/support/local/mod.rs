//! A cluster of real processes on loopback, for `torc demo` and `torc bench`.
//!
//! Invariant: no node outlives its parent. Each holds the read end of a pipe whose write end is the parent's,
//! and stops when it closes.

pub(crate) mod buckets;
pub(crate) mod cluster;
pub(crate) mod control;
pub(crate) mod cut;
pub(crate) mod home;
pub(crate) mod node;
pub(crate) mod ports;
pub(crate) mod regions;
pub(crate) mod wan;
