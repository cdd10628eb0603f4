//! The node's HTTP API. It makes no decisions about keys: it parses requests for the shell's `Keys` and renders the results.
//!
//! Imports run one way: `server`, `routes`, `handlers`, `audit`, `extract`, `render`, `openapi`, `context`. Each uses
//! only those after it, and no handler uses another. `scripts/check-layers.py` enforces this.

mod audit;
mod context;
mod extract;
mod handlers;
mod openapi;
mod render;
mod routes;
mod server;
#[cfg(test)]
mod tests;

pub use torc_shell::error::HttpError;

pub use self::extract::{path, syntax};
pub use self::server::listeners::{BoundAddresses, Listeners, Servers};
