//! Placement and balance of the ring.

mod absent;
mod history;
mod holes;
mod placement;
mod regions;
mod spread;
mod support;
mod targets;
