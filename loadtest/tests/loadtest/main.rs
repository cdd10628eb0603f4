//! The load generator against servers with known behaviour.

mod common;
mod instrument;
mod nodes;
mod others;
mod scans;
mod staleness;
