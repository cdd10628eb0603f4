//! Accepts connections, and takes each request through the shared checks to its handler.

pub(crate) mod access;
mod cors;
pub(crate) mod listeners;
mod request_id;
mod router;
mod socket;
mod tls;
mod trace;
mod watchdog;
