//! Placement and balance of the ring.

mod history;
mod placement;
mod regions;
mod support;
mod targets;
