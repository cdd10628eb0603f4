//! Keeps token secrets that were sent in the wrong place out of logs and error messages.
//!
//! The cluster knows only the hashes of secrets, so it hashes each part of the request that a user might have typed
//! one into. Generated secrets are also recognized by their form, after they were revoked too.

use http::header::AUTHORIZATION;
use torc_client::api::TokenRequest;
use torc_ring::auth::{ApiToken, AuthError};
use torc_shell::service::tokens::{SECRET_PREFIX, TokenError};

use super::{headers, path};
use crate::context::Call;
use crate::render::problem::{Problem, Refused};

/// The path that a token's name follows.
pub(crate) const TOKENS: &str = "/tokens/";
/// Follows the name in the path that rotates a token.
pub(crate) const ROTATE: &str = "/rotate";
const REDACTED: &str = "[redacted]";
/// The shortest and the longest secret in bytes.
const SECRET_MIN: usize = 16;
const SECRET_MAX: usize = 1_024;
/// A secret may contain slashes. It is searched for after this many of a path's slashes, which bounds the hashing.
const SLASHES_MAX: usize = 8;
/// Secrets of one request that are redacted individually. With more, the whole text is.
const FOUND_MAX: usize = 16;

/// The secrets in one request, each as it was sent and decoded.
pub(crate) struct Secrets(Vec<String>);

impl Secrets {
    pub(crate) fn of(call: &Call<'_>) -> Self {
        Self::matching(call, |text| is_secret(call, text))
    }

    /// Returns the texts to redact in the response. For a caller without a valid token these are all that could be a
    /// secret, so that the response does not confirm a guess.
    pub(crate) fn hidden_from_caller(call: &Call<'_>) -> Self {
        if call.guard.caller.authenticate().is_ok() {
            return Self::of(call);
        }
        Self::matching(call, |_| true)
    }

    fn matching(call: &Call<'_>, is_secret: impl Fn(&str) -> bool) -> Self {
        let (path, query) = (call.parts.uri.path(), call.parts.uri.query().unwrap_or(""));
        let tails = path.match_indices('/').take(SLASHES_MAX);
        let tails = tails.map(|(at, _)| &path[at + 1..]);
        let pairs = query.split('&').flat_map(|pair| {
            let (name, value) = pair.split_once('=').unwrap_or_default();
            [pair, name, value]
        });
        let body = call.guard.document.get();
        let body = body.and_then(|it| str::from_utf8(&it.text).ok());
        let parts = tails
            .chain(path.split('/'))
            .chain(pairs)
            .chain(body.unwrap_or("").split('"'));
        let mut found = Vec::new();
        for part in parts.filter(|part| (SECRET_MIN..=3 * SECRET_MAX).contains(&part.len())) {
            let decoded = path::decode(part.as_bytes()).unwrap_or_default();
            let decoded = String::from_utf8_lossy(&decoded);
            if is_secret(part) || (decoded != part && is_secret(&decoded)) {
                // Query strings turn `+` into a space.
                found.extend([
                    part.to_owned(),
                    decoded.replace('+', " "),
                    decoded.into_owned(),
                ]);
            }
        }
        // It may be a secret that this cluster does not know, or no longer knows.
        found.extend(token_name(path).map(str::to_owned));
        found.retain(|secret| secret.len() >= SECRET_MIN);
        found.sort();
        found.dedup();
        Self(found)
    }

    /// Replaces each secret in `text`, also where it was cut short.
    pub(crate) fn redact(&self, text: &str) -> String {
        if self.0.len() > FOUND_MAX {
            return REDACTED.to_owned();
        }
        if self.0.is_empty() && !text.contains(SECRET_PREFIX) {
            return text.to_owned();
        }
        let (mut shown, mut rest) = (String::new(), text);
        while let Some(next) = rest.chars().next() {
            let known = self.0.iter().map(|secret| {
                let same = rest.bytes().zip(secret.bytes()).take_while(|(a, b)| a == b);
                let mut ends = (0..=same.count()).rev();
                ends.find(|&end| rest.is_char_boundary(end)).unwrap_or(0)
            });
            let len = known.fold(generated_len(rest), usize::max);
            if len >= SECRET_MIN {
                shown.push_str(REDACTED);
                rest = &rest[len..];
            } else {
                shown.push(next);
                rest = &rest[next.len_utf8()..];
            }
        }
        shown
    }
}

/// Returns the length of the generated secret that `text` begins with, or 0.
fn generated_len(text: &str) -> usize {
    let digits = text.strip_prefix(SECRET_PREFIX).unwrap_or("");
    match digits.bytes().take_while(u8::is_ascii_hexdigit).count() {
        ..32 => 0,
        count => SECRET_PREFIX.len() + count,
    }
}

/// Returns whether `text` is the secret of a token, or what the caller presented as one.
fn is_secret(call: &Call<'_>, text: &str) -> bool {
    let presented = call.parts.headers.get(AUTHORIZATION);
    presented.and_then(headers::bearer) == Some(text.as_bytes())
        || call.keys().is_token_secret(text.as_bytes())
}

/// Returns the token's name in a path, if it is long enough to be a secret instead.
pub(crate) fn token_name(path: &str) -> Option<&str> {
    path.strip_prefix(TOKENS)
        .map(|rest| rest.strip_suffix(ROTATE).unwrap_or(rest))
        .filter(|name| name.len() >= SECRET_MIN)
}

/// Refuses a token whose name or scope is a secret, which listings and the audit log would show from then on.
pub(crate) fn check_new_token(call: &Call<'_>, request: &TokenRequest) -> Result<(), Refused> {
    ApiToken::check_name(&request.name).map_err(TokenError::from)?;
    let own = request.secret.as_ref().map(|secret| &secret.0);
    let scope = request.bucket.iter().chain(&request.prefix);
    check_token_fields(call, scope.chain([&request.name]), own)
}

/// Refuses a secret in the fields of a token that listings show. `own` is the secret that it is about to get.
pub(crate) fn check_token_fields<'a>(
    call: &Call<'_>,
    mut shown: impl Iterator<Item = &'a String>,
    own: Option<&String>,
) -> Result<(), Refused> {
    if shown.any(|text| Some(text) == own || generated_len(text) > 0 || is_secret(call, text)) {
        let rule = "a token's name, bucket and prefix are not secret, so they must not be a token's secret";
        return Err(TokenError::from(AuthError::Invalid(rule)).into());
    }
    Ok(())
}

/// Refuses a secret as the name of a new bucket, which every token could read from then on.
pub(crate) fn check_new_bucket(call: &Call<'_>, name: &str) -> Result<(), Refused> {
    let view = call.handle().view();
    let exists = view.is_some_and(|view| view.config.bucket(name).is_some());
    if !exists && name.len() >= SECRET_MIN && is_secret(call, name) {
        return Err(Problem::secret_bucket_name());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_and_shortened_secrets_are_redacted() {
        let secrets = Secrets(vec!["correct-horse-battery-staple".to_owned()]);
        let generated = format!("{SECRET_PREFIX}{}", "0f".repeat(20));
        for (text, expected) in [
            ("é `correct-horse-battery-staple`", "é `[redacted]`"),
            ("`correct-horse-batt…` is wrong", "`[redacted]…` is wrong"),
            ("correct-horse", "correct-horse"),
            (&format!("/kv/{generated}/k"), "/kv/[redacted]/k"),
            ("torc_cafe", "torc_cafe"),
        ] {
            assert_eq!(secrets.redact(text), expected);
        }
    }
}
