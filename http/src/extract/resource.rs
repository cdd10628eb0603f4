//! The resource that a request names: the bucket in its path, or the cluster's config.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use torc_protocol::shard_io::View;
use torc_shell::service::keys::OpenBucket;

use super::headers;
use super::path::{KeyPathError, parse_bucket};
use super::query::{KeyQuery, no_parameters};
use crate::context::Call;
use crate::render::problem::{Problem, Refused};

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

/// Looks the bucket up, and checks that it is the one that `bucket_id` names.
pub(crate) async fn open_bucket(
    call: &Call<'_>,
    name: &str,
    query: &KeyQuery,
    timeout: &mut Duration,
) -> Result<OpenBucket, Refused> {
    // Ids rise, so a higher one may belong to a config that this node is about to apply.
    let is_known = |it: &OpenBucket| query.bucket_id.is_none_or(|id| id <= it.id().0);
    let bucket = call
        .keys()
        .await_bucket_with(name, timeout, is_known)
        .await?;
    let Some(id) = query.bucket_id.filter(|id| *id != bucket.id().0) else {
        return Ok(bucket.at(query.snapshot));
    };
    if !is_known(&bucket)
        && let Err(reason) = call.handle().ready()
    {
        return Err(Problem::not_ready(&reason));
    }
    let mut problem = Problem::no_bucket(name);
    problem.detail = format!(
        "bucket `{name}` with id {id} does not exist; the bucket of that name has id {}",
        bucket.id().0
    )
    .into();
    Err(problem)
}
