//! Cluster formation, ring changes and background maintenance.

mod antientropy;
mod certificates;
mod config_changes;
mod disasters;
mod erasure;
mod expired;
mod floor;
mod lifecycle;
mod many_buckets;
mod nodes_down;
mod released_client;
mod released_data;
mod ring;
mod soak;
mod tokens;
