//! Parses and validates the parts of a request: path, query, headers, conditions, body and operation lines.

pub(crate) mod body;
pub(crate) mod conditions;
pub(crate) mod headers;
pub(crate) mod json;
pub(crate) mod legacy;
pub(crate) mod operation;
pub mod path;
pub(crate) mod query;
pub(crate) mod range;
pub(crate) mod resource;
pub(crate) mod secrets;
pub mod syntax;
