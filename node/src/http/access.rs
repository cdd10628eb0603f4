//! Enforces each route's permission and the rate limits.

use std::time::Duration;

use http::HeaderValue;
use torc_protocol::client::ClientError;
use torc_protocol::cluster::Freshness;
use torc_ring::auth::{Credential, Role};

use super::path::{parse_bucket, parse_key_path};
use super::problem::{Access, Problem, Refused};
use super::response::Reply;
use super::route::{Permission, Route, Subject};
use super::{Call, Guard, Side, audit, keys, query};
use crate::service::Handle;
use crate::service::auth::{Caller, Denial};
use crate::status::NotReady;

/// How often a waiting request's token is checked again.
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long a request waits for a starting node to catch up. A node without peers gives up on them after 3 s.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(4);
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns the secret in an `Authorization` header.
pub(super) fn bearer(header: &HeaderValue) -> Option<&[u8]> {
    let (scheme, secret) = header.as_bytes().split_at_checked("bearer ".len())?;
    scheme
        .eq_ignore_ascii_case(b"bearer ")
        .then(|| secret.trim_ascii())
}

pub(super) fn identify(handle: &Handle, side: Side, authorization: Option<&HeaderValue>) -> Caller {
    let hash = authorization.and_then(bearer).map(blake3::hash);
    let settings = handle.settings();
    let address = match side {
        Side::Data => settings.http,
        Side::Admin => settings.admin,
    };
    Caller::new(
        handle,
        hash,
        !settings.insecure && !address.ip().is_loopback(),
    )
}

/// Returns whether a request should wait for [`catch_up`]. Key requests fail at once instead, so that their
/// clients try another node.
pub(super) fn awaits_config(caller: &Caller, route: &Route) -> bool {
    caller.freshness == Freshness::CatchingUp
        && route.permission != Permission::Public
        && !route.touches_keys()
}

/// Waits until a starting node has its peers' config, and identifies the caller by that.
pub(super) async fn catch_up(guard: &mut Guard) {
    let handle = &guard.facade.handle;
    let caught_up = async {
        while handle.tokens().freshness == Freshness::CatchingUp {
            tokio::time::sleep(CATCH_UP_POLL_INTERVAL).await;
        }
    };
    // After a timeout, `authorize` refuses the request.
    let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, caught_up).await;
    guard.caller = guard.caller.refreshed(handle);
}

pub(super) fn authorize(call: &Call<'_>, caller: &Caller, route: &Route) -> Result<(), Refused> {
    if route.permission == Permission::Public {
        return Ok(());
    }
    if !caller.has_policy {
        // The config may arrive while the request runs. Until then only the status of an empty node is served.
        let is_status = matches!(route.permission, Permission::AnyToken | Permission::Monitor);
        if !is_status || call.handle().settings().expects_tokens() {
            return Err(Problem::not_ready(&NotReady::NoConfig));
        }
    }
    let is_stale = match caller.freshness {
        Freshness::CatchingUp => true,
        Freshness::Unconfirmed => route.touches_keys(),
        Freshness::Current => false,
    };
    if is_stale {
        let access = if call.parts.method.is_safe() {
            Access::Read
        } else {
            Access::Write
        };
        let reason = Err(NotReady::StartCheck);
        return Err(Problem::client(ClientError::NotReady, access, reason));
    }
    caller.authenticate()?;
    let (role, subject) = match route.permission {
        Permission::Public | Permission::AnyToken => return Ok(()),
        Permission::Monitor => return Ok(caller.require(Role::Metrics)?),
        Permission::Administer => return Ok(caller.require(Role::Admin)?),
        Permission::Read(subject) => (Role::Read, subject),
        Permission::Write(subject) => (Role::Write, subject),
    };
    caller.require(role)?;
    if !caller.is_scoped() {
        return Ok(());
    }
    let path = call.parts.uri.path();
    let malformed = |error| keys::refuse_path(error, path);
    match subject {
        Subject::Key => {
            let named = parse_key_path(path.as_bytes()).map_err(malformed)?;
            caller.require_on(role, &named.bucket, Some(&named.key))?;
        }
        Subject::Prefix => {
            let bucket = path.split('/').nth(2).unwrap_or_default();
            let bucket = parse_bucket(bucket.as_bytes()).map_err(malformed)?;
            let prefix = query::decode(parameter(call, "prefix").unwrap_or_default())?;
            caller.require_on(role, &bucket, Some(&prefix))?;
        }
        Subject::Handler => {}
    }
    Ok(())
}

/// Returns the first value of a query parameter. Handlers refuse a repeated one.
fn parameter<'a>(call: &Call<'a>, name: &str) -> Option<&'a str> {
    call.parts
        .uri
        .query()?
        .split('&')
        .find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
}

pub(super) fn is_watch(call: &Call<'_>) -> bool {
    call.parts.method.is_safe() && parameter(call, "wait").is_some()
}

/// Runs a long request only for as long as the caller stays authorized.
pub(super) async fn while_authorized(
    call: &Call<'_>,
    route: &Route,
    mut work: impl Future<Output = Reply> + Unpin,
) -> Reply {
    loop {
        let finished = tokio::time::timeout(RECHECK_INTERVAL, &mut work).await;
        authorize(call, &call.guard.caller.refreshed(call.handle()), route)?;
        if let Ok(reply) = finished {
            return reply;
        }
    }
}

/// The token's limit comes first, so that its excess does not use up the node's.
pub(super) fn throttle(call: &Call<'_>) -> Result<(), Refused> {
    let of_token = call
        .guard
        .caller
        .grant
        .as_ref()
        .and_then(|grant| grant.limiter.as_ref());
    for (limiter, reason) in [
        (of_token, "token_rate"),
        (call.facade.limiter.as_ref(), "rate"),
    ] {
        if limiter.is_some_and(|limiter| limiter.check().is_err()) {
            call.handle().metrics().on_shed_count(reason, 1);
            return Err(Problem::rate_limited(&format!("limits.{reason}")));
        }
    }
    Ok(())
}

impl Call<'_> {
    pub(super) fn credential(&self) -> Credential {
        self.guard.caller.credential()
    }

    /// Checks a key of a route whose subject is `Handler`.
    pub(super) fn permit(&self, role: Role, bucket: &str, key: &[u8]) -> Result<(), Refused> {
        Ok(self.guard.caller.require_on(role, bucket, Some(key))?)
    }

    /// Checks one line of a batch, and audits a denial, which the response's status does not show.
    pub(super) fn permit_line(&self, role: Role, bucket: &str, key: &[u8]) -> Result<(), Refused> {
        self.permit(role, bucket, key)
            .inspect_err(|problem| audit::denial(self, problem))
    }
}

impl Guard {
    /// Checks that the token is still valid, during a slow upload or a streamed response.
    pub(super) fn reauthenticate(&self) -> Result<(), Denial> {
        self.caller
            .refreshed(&self.facade.handle)
            .authenticate()
            .map(drop)
    }
}
