//! Coordinates client operations across the replicas of a key.

pub(crate) mod get;
pub(crate) mod list;
pub(crate) mod put;
pub(crate) mod verify;
pub(crate) mod watch;
