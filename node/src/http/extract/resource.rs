//! The resource that a request names: the bucket in its path, or the cluster's config.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::sync::Arc;
use std::time::Duration;

use torc_protocol::shard_io::View;

use super::headers;
use super::path::{KeyPathError, parse_bucket};
use super::query::{KeyQuery, no_parameters};
use crate::http::context::Call;
use crate::http::render::problem::{Problem, Refused};
use crate::service::keys::OpenBucket;
use crate::status::NotReady;

/// Returns the bucket's name from the path `/kv/{bucket}{suffix}`.
pub(crate) fn bucket_before<'a>(call: &'a Call<'_>, suffix: &str) -> Result<Cow<'a, str>, Refused> {
    let path = call.parts.uri.path();
    let raw = path
        .strip_prefix("/kv/")
        .and_then(|rest| rest.strip_suffix(suffix))
        .unwrap_or_default();
    parse_bucket(raw.as_bytes()).map_err(|error| refuse_path(error, path))
}

/// Converts a path error into a problem document.
#[allow(clippy::unnecessary_box_returns)] // see `Refused`
pub(crate) fn refuse_path(error: KeyPathError, path: &str) -> Refused {
    match error {
        KeyPathError::Prefix => Problem::no_route(path),
        KeyPathError::Escape => Problem::bad_escape(),
        KeyPathError::Bucket => Problem::bad_bucket_name(),
        KeyPathError::EmptyKey => Problem::empty_key(),
        KeyPathError::KeyTooLong { len } => Problem::key_too_long(len),
    }
}

/// Returns the applied config for a route that takes no parameters and responds with JSON.
pub(crate) fn plain_view(call: &Call<'_>) -> Result<Arc<View>, Refused> {
    no_parameters(call)?;
    headers::require_accepts_json(call)?;
    Ok(call.view()?)
}

/// Looks the bucket up, and checks that it is not a successor of the one that `bucket_id` names.
pub(crate) async fn open_bucket(
    call: &Call<'_>,
    name: &str,
    query: &KeyQuery,
    timeout: &mut Duration,
) -> Result<OpenBucket, Refused> {
    let bucket = call.keys().await_bucket(name, timeout).await?;
    match query.bucket_id.map(|id| id.cmp(&bucket.id().0)) {
        Some(Ordering::Less) => Err(Problem::no_bucket(name)),
        // Ids rise, so this node has yet to learn of the bucket.
        Some(Ordering::Greater) => Err(Problem::not_ready(&NotReady::NoConfig)),
        _ => Ok(bucket.at(query.snapshot)),
    }
}
