//! The node's own decisions, tested on whole clusters in one thread, with a paused clock.
//!
//! Time passes only while a test waits, and never while a node has work to do. A slow machine therefore makes these
//! tests slower, but changes no timeout's outcome.

mod cluster;
mod keyspace;
mod network;
mod pubsub;
mod quotas;
mod rates;
mod stalls;
mod upkeep;
mod world;
