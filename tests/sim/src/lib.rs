//! The simulator: torc's production protocol core under virtual time, with a faulty network, disks, clocks and failure
//! detector, all derived from one seed.
//!
//! Invariant: a run is a pure function of its [`Plan`]; the same plan gives the same trace hash on every machine.
//! Source of the approach: FoundationDB's simulation (Zhou et al., 2021). It does not cover QUIC, RocksDB or processes,
//! which other tests run for real.

mod absence;
pub mod check;
mod client;
mod copies;
mod disk;
mod fault;
mod finish;
mod floors;
mod gossip;
mod holes;
mod lookup;
pub mod minimise;
mod moves;
pub mod mutants;
mod operator;
mod place;
pub mod plan;
mod queue;
mod regions;
mod rehearsal;
pub mod rng;
mod sickness;
pub mod swarm;
mod tally;
mod upgrade;
mod world;

pub use plan::Plan;
pub use world::{Counts, Outcome, run};
