//! Transcripts of the shard machine on in-memory nodes. The test controls every message and commit.

mod clocks;
mod hints;
mod reads;
mod rings;
mod watches_lists;
mod writes;

const KEY: &[u8] = b"k";
