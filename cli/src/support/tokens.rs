//! Helpers for API tokens.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use torc_client::Admin;
use torc_client::api::Role;
use torc_client::api::TokenInfo;

use super::output;

/// Returns the sorted names of the unexpired tokens that are limited to a bucket of this name.
pub(crate) async fn limited_to(admin: &Admin, bucket: &str) -> anyhow::Result<Vec<String>> {
    let tokens = match admin.tokens().await {
        Ok(list) => list.tokens,
        // Version 0.1.0 has no tokens.
        Err(error) if error.problem().is_some_and(|it| it.status == 404) => Vec::new(),
        Err(error) => return Err(error.into()),
    };
    let mut names: Vec<String> = tokens
        .into_iter()
        .filter(|token| token.bucket.as_deref() == Some(bucket))
        .filter(|token| expiry(token).is_none_or(|end| end > SystemTime::now()))
        .map(|token| token.name)
        .collect();
    names.sort();
    Ok(names)
}

/// Warns if every admin token expires.
pub(crate) fn warn_of_lockout<'a>(tokens: impl IntoIterator<Item = &'a TokenInfo>) {
    let admins = tokens.into_iter().filter(|token| token.role == Role::Admin);
    let ends: Option<Vec<_>> = admins.map(expiry).collect();
    if let Some(end) = ends.into_iter().flatten().max() {
        let date = humantime::format_rfc3339_seconds(end);
        output::warnings(&[format!(
            "the last admin token expires at {date}; while authentication is enabled, that locks all operators out, so create another before then"
        )]);
    }
}

pub(crate) fn expiry(token: &TokenInfo) -> Option<SystemTime> {
    let since_1970 = Duration::from_millis(token.expires_ms?);
    Some(UNIX_EPOCH + since_1970)
}
