//! Enforces each route's permission, before its handler parses the request.

use std::net::IpAddr;

use http::HeaderValue;
use torc_protocol::cluster::Freshness;
use torc_ring::auth::Role;
use torc_shell::service::auth::Caller;
use torc_shell::service::keys::Keys;
use torc_shell::status::NotReady;

use crate::context::{Call, Side};
use crate::extract::path::{parse_bucket, parse_escaped_path};
use crate::extract::resource::refuse_path;
use crate::extract::{headers, query};
use crate::render::problem::{Problem, Refused};
use crate::render::response::Reply;
use crate::routes::route::{Permission, Route, Subject};

pub(crate) fn identify(
    keys: &Keys,
    side: Side,
    peer: IpAddr,
    authorization: Option<&HeaderValue>,
) -> Caller {
    let settings = keys.settings();
    let address = match side {
        Side::Data => settings.http,
        Side::Admin => settings.admin,
    };
    keys.log_in(authorization.and_then(headers::bearer), address, peer)
}

/// Returns whether a request should wait for [`Caller::caught_up`]. Key requests fail at once instead, so that their
/// clients try another node.
pub(super) fn awaits_config(caller: &Caller, route: &Route) -> bool {
    caller.freshness == Freshness::CatchingUp
        && route.permission != Permission::Public
        && !route.touches_keys()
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
    if route.touches_keys() || caller.freshness == Freshness::CatchingUp {
        caller.require_current_tokens(call.access())?;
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
    let malformed = |error| refuse_path(error, path);
    match subject {
        Subject::Key => {
            let named = parse_escaped_path(
                path.as_bytes(),
                query::has_escaped_key(call.parts.uri.query()),
            )
            .map_err(malformed)?;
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
pub(super) fn parameter<'a>(call: &Call<'a>, name: &str) -> Option<&'a str> {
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
    work: impl Future<Output = Reply>,
) -> Reply {
    let check = |caller: &Caller| authorize(call, caller, route);
    let caller = &call.guard.caller;
    caller.while_authorized(call.keys(), check, work).await
}
