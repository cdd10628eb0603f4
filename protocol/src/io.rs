//! Inputs and outputs of the shard and cluster state machines, including storage queries and batches.

pub mod admin;
pub mod change_log;
pub mod changes;
pub mod client;
pub mod cluster;
pub(crate) mod draft;
pub mod gc;
pub mod index;
pub mod index_state;
pub mod journal;
pub mod lag;
pub mod memory_store;
pub mod pinned;
pub mod program;
pub mod refusals;
pub mod shard;
pub mod snapshot;
pub mod store;
pub mod stream;
pub mod trace;
pub mod transaction;
