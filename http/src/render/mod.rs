//! Builds responses: bodies, problem documents, values and siblings.

pub(crate) mod body;
pub(crate) mod browser;
pub(crate) mod encoding;
pub(crate) mod header_values;
pub(crate) mod lines;
pub(crate) mod listing;
pub(crate) mod problem;
pub(crate) mod response;
pub(crate) mod siblings;
