//! Storage of a torc node: RocksDB with group commit, and an equivalent in-memory store.
//!
//! This crate serves the queries and batches of [`torc_protocol::store`]. [`Store`] runs queries on the
//! caller's thread, and [`Committer`] combines the batches of all shards into one write and one fsync.
//!
//! Invariants:
//! - A batch is acknowledged only once it is as durable as [`Durability`] and its own
//!   [`torc_protocol::store::Sync`] require. None of it is readable before it meets [`Durability`].
//! - Data that fails its checksum is never served, and never treated as absent.
//! - After a failed fsync nothing more is written: the process exits.
//! - A store that recovers less than it had synced does not open: [`StorageError::Amnesia`].
//!
//! `docs/internals/format.md` describes the on-disk format, which only `schema.rs` and `mark.rs` encode. This crate
//! does no networking, makes no protocol decisions, and treats state values as opaque.

mod audit;
mod background;
mod backlog;
mod blobs;
mod change_log;
mod commit;
mod compact;
mod damage;
mod database;
mod erase;
mod error;
mod fold;
mod format;
mod garbage;
mod gather;
mod heal;
mod hints;
mod index;
mod journal;
mod key_list;
mod last_level;
mod level0;
mod log_file;
mod lookup;
mod maintenance;
mod manifest;
mod mark;
mod mem;
mod merge;
mod open;
mod options;
mod pace;
mod pending;
mod pins;
mod place;
mod properties;
mod read;
mod recent;
mod reclaim;
mod recovery;
mod rocks;
mod schema;
mod space;
mod stall;
mod syncer;
#[cfg(test)]
mod testing;
mod tune;
mod usage;
mod wal;
mod write_buffer;
mod writer;

pub use commit::{Committer, Deliver, Observe, Outcome};
pub use damage::Damage;
pub use error::{Fatal, FatalStep, StorageError};
pub use heal::{Healing, Method, Survey, Unrestored};
pub use mem::MemStore;
pub use options::{Durability, Inject, Options};
pub use properties::Properties;
pub use reclaim::Compaction;
pub use rocks::{ChangeTotal, Opened, Store};
pub use schema::States;
pub use tune::write_buffer_max;
pub use usage::{Count, Usage};
