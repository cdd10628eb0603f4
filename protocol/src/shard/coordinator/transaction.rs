//! The procedures of transactions and programs. `docs/internals/protocol.md`, section 9, has the rules.
//!
//! [`run`] takes a group of requests from its reads to its responses, as a [`reader`] or a [`writer`]. [`commit`] commits
//! its writes, and [`settle`] cleans up after an attempt. [`origin`] has a program run at the [home](homes) of its busy
//! keys, if the [`policy`] says so.

pub(super) mod calls;
mod commit;
mod contention;
mod evaluate;
mod group;
mod holder;
mod homes;
mod keys;
mod lanes;
mod offers;
pub(super) mod origin;
mod outcome;
mod pace;
mod plan;
mod policy;
mod reader;
mod reads;
mod recent;
pub(super) mod run;
pub(super) mod settle;
pub(super) mod task;
pub(super) mod work;
mod writer;
