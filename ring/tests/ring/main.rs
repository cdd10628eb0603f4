//! Placement and balance of the ring.

mod history;
mod placement;
mod support;
mod targets;
