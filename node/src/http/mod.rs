//! The node's HTTP API. It makes no decisions about keys: it parses requests for `service::Keys` and renders the results.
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

pub use self::extract::{path, syntax};
pub use self::server::listeners::{BoundAddresses, Listeners, Servers};
pub use crate::error::HttpError;
