//! Dynamo's reads and writes of one key, with quorums of `r` and `w` of its `n` replicas.
//!
//! [`plan`] chooses the replicas. [`put`] writes to them, and leaves hints for those that miss the write. [`get`] reads from
//! them through a [`fanout`], and starts a [`read_repair`] if they differ.
//!
//! Invariant: nothing here depends on registers, transactions or scans.
//! Source: Dynamo (2007), sections 4.5 and 4.6.

pub(crate) mod fanout;
pub(crate) mod get;
pub(crate) mod plan;
pub(crate) mod put;
mod read_repair;
mod relay;
