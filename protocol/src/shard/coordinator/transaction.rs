//! The procedures of transactions and programs. `docs/protocol.md`, section 9, has the rules.
//!
//! [`run`] takes a group of requests from its reads to its responses, [`commit`] commits its writes, and [`settle`]
//! cleans up after an attempt.

pub(super) mod calls;
mod commit;
mod group;
mod holder;
mod keys;
mod outcome;
mod pace;
mod plan;
mod reads;
pub(super) mod run;
pub(super) mod settle;
pub(super) mod task;
pub(super) mod work;
