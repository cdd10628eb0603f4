//! The replication protocol of torc as state machines without I/O.
//!
//! Time is an argument, randomness a seed, messages and disk operations are data. The same code runs
//! in the server and in the simulator. Nothing here opens a file or a socket or reads a clock.

pub mod cluster;
pub mod codec;
mod conflict;
pub mod fitness;
#[cfg(test)]
mod fixture;
pub mod io;
pub mod mutant;
pub mod paxos;
pub mod scan;
pub mod shard;
pub mod types;
pub mod wire;

// Short paths for other crates. Code in this crate uses the full paths, which show the layering.
pub use self::cluster::{agree, clocks};
pub use self::io::{
    admin as cluster_admin, changes, client, cluster as cluster_io, shard as shard_io, store,
    transaction,
};
pub use self::shard::gc as floor;
pub use self::types::{
    context, hlc, key_range, merkle, queued, quorum, rng, siblings, time, version,
};
pub use self::wire::{
    cluster as cluster_message, floor as floor_message, message, sync as sync_message,
};

/// Records, and the conflict rules that storage applies to their encoded bytes.
pub mod record {
    pub use crate::conflict::lww::merge_picks_first;
    pub use crate::conflict::stubs::ExpiryTimes;
    pub use crate::conflict::{Summary, check_outline, dead_at, holds_value, last_expiry};
    pub use crate::types::record::*;
}

/// Consensus registers, the state of `linearizable` buckets.
pub mod register {
    pub use crate::conflict::register::*;
    pub use crate::wire::register::*;
}
