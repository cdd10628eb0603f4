//! Descriptions that the handlers' `#[utoipa::path]` attributes refer to.

pub(crate) mod params;
pub(crate) mod transactions;

use utoipa::ToSchema;

/// Arbitrary bytes.
#[derive(ToSchema)]
#[schema(value_type = String, format = Binary)]
pub(crate) struct Binary(#[allow(dead_code, reason = "only its schema is used")] Vec<u8>);
