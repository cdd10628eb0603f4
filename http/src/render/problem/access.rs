//! Errors of authentication, authorization and token management.

use http::StatusCode;
use torc_ring::auth::AuthError;
use torc_shell::service::auth::Denial;
use torc_shell::service::tokens::TokenError;

use super::{Problem, Refused};

impl From<Denial> for Refused {
    fn from(denial: Denial) -> Self {
        let unauthorized = |challenge, detail: std::borrow::Cow<'static, str>| {
            let status = StatusCode::UNAUTHORIZED;
            let mut problem = Problem::new(status, "unauthorized", "Unauthorized", detail);
            problem.challenge = Some(challenge);
            problem.boxed()
        };
        let detail = denial.message();
        let role = match denial {
            Denial::NoToken => {
                let detail = "a token is required: send `Authorization: Bearer TOKEN`";
                return unauthorized(r#"Bearer realm="torc""#, detail.into());
            }
            Denial::UnknownToken | Denial::Expired => {
                return unauthorized(r#"Bearer realm="torc", error="invalid_token""#, detail);
            }
            Denial::Unverified(reason) => {
                let mut problem = Problem::not_ready(&reason);
                problem.detail = detail;
                return problem;
            }
            Denial::Throttled => {
                let status = StatusCode::TOO_MANY_REQUESTS;
                let problem = Problem::new(status, "rate-limited", "Rate limit exceeded", detail);
                return problem.retry(1).boxed();
            }
            Denial::Role(role) | Denial::Scope(role, _) => role,
        };
        Problem::new(StatusCode::FORBIDDEN, "forbidden", "Forbidden", detail)
            .with("permission", role.to_string())
            .boxed()
    }
}

impl From<TokenError> for Refused {
    fn from(error: TokenError) -> Self {
        let error = match error {
            TokenError::Admin(error) => return Problem::operator(error),
            TokenError::Auth(error) => error,
            TokenError::SecretInUse { .. } => {
                return Problem::new(
                    StatusCode::CONFLICT,
                    "secret-in-use",
                    "Old secret may be in use",
                    error.to_string(),
                )
                .boxed();
            }
        };
        let (status, kind, title) = match error {
            AuthError::Invalid(_) => (StatusCode::BAD_REQUEST, "token", "Invalid token settings"),
            AuthError::NotFound => (StatusCode::NOT_FOUND, "no-such-token", "No such token"),
            _ => (
                StatusCode::CONFLICT,
                "token-conflict",
                "Token change refused",
            ),
        };
        Problem::new(status, kind, title, error.to_string()).boxed()
    }
}

#[allow(clippy::unnecessary_box_returns)] // see `Refused`
impl Problem {
    /// Limits are at least one request per second, so a retry after one second can succeed.
    pub(crate) fn rate_limited(setting: &str) -> Refused {
        let detail = format!("the request rate exceeds `limits.{setting}` on this node");
        Self::new(
            StatusCode::TOO_MANY_REQUESTS,
            "rate-limited",
            "Rate limit exceeded",
            detail,
        )
        .with("outcome", "not-written")
        .retry(1)
        .boxed()
    }

    pub(crate) fn secret_bucket_name() -> Refused {
        let detail = "a bucket's name is not secret, so it must not be a token's secret";
        Self::bad("bucket-name", "Invalid bucket name", detail).boxed()
    }

    pub(crate) fn cross_origin() -> Refused {
        let detail = "this request came from a web page of another origin; to allow it, add the origin to `cors.origins`";
        Self::new(
            StatusCode::FORBIDDEN,
            "origin",
            "Cross-origin request refused",
            detail,
        )
        .boxed()
    }
}
