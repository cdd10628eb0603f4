//! The core's machines, told as transcripts: whole nodes (`nodes`) or whole clusters (`world`) in memory,
//! whose every message, commit and tick the test hands on by hand.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    missing_docs,
    unreachable_pub
)]

mod antientropy;
mod clock_trust;
mod configs;
mod expiry;
mod floor;
mod floor_moves;
mod formation;
mod joint;
mod many_buckets;
mod nodes;
mod queued;
mod recovery;
mod registers;
mod ring_changes;
mod scans;
mod shard;
mod siblings;
mod transfer;
mod verify;
mod world;
