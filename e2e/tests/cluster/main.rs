//! Cluster formation, ring changes and background maintenance.

mod antientropy;
mod floor;
mod lifecycle;
mod ring;
mod soak;
