//! Transcript tests of the core's state machines, on in-memory shards (`nodes`) or cluster machines (`world`).
//! The test controls the delivery of every message, commit and tick.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    missing_docs,
    unreachable_pub
)]

#[cfg(feature = "mutants")]
mod absent;
mod antientropy;
mod changes;
mod clock_trust;
mod collection;
mod configs;
mod disputes;
mod expiry;
mod floor;
mod floor_moves;
mod formation;
mod joint;
#[cfg(feature = "mutants")]
mod journals;
mod live_merge;
mod many_buckets;
mod multi_step;
mod nodes;
mod parts;
mod pings;
mod queued;
mod quick_prepare;
mod rates;
mod read_only;
mod receipts;
mod recovery;
mod regions;
mod registers;
mod ring_changes;
mod scans;
mod shard;
mod siblings;
mod snapshots;
mod stubs;
mod traces;
mod transactions;
mod transfer;
mod vacant;
mod verify;
mod world;

#[allow(clippy::disallowed_methods)] // a test's own settings
fn setting(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

fn is_long() -> bool {
    setting("TORC_LONG") == Some(1)
}

/// Returns the first seed and the number of seeds. `SEED=17 SEEDS=1` replays one world.
fn seeds(short: u64, long: u64) -> (u64, u64) {
    let count = if is_long() { long } else { short };
    (
        setting("SEED").unwrap_or(0),
        setting("SEEDS").unwrap_or(count),
    )
}
