//! Whole clusters in virtual time.

mod calm;
mod minimise;
mod mutants;
mod regressions;
mod swarm;
