//! Requests from web pages: CORS for the allowed origins, and no changes from any other.
//!
//! Browsers name the page that sends a change in `Origin`; other clients send no such header.

use std::net::IpAddr;

use http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_HEADERS,
    ACCESS_CONTROL_REQUEST_METHOD, HOST, VARY,
};
use http::uri::Authority;
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, Uri};

use crate::context::{Call, Side};
use crate::extract::legacy;
use crate::render::body::Body;
use crate::render::problem::{Problem, Refused};
use crate::render::response::no_content;
use crate::routes::route::{Resource, RouteTable};

/// Returns the request's origin if it is on the allow-list. `*` does not cover the admin listener.
fn allowed<'a>(call: &Call<'a>) -> Option<&'a HeaderValue> {
    let origin = call.heads.origin?;
    let mut list = call.handle().settings().security.cors_origins.iter();
    list.any(|entry| {
        (entry == "*" && call.side == Side::Data)
            || origin.as_bytes().eq_ignore_ascii_case(entry.as_bytes())
    })
    .then_some(origin)
}

/// Refuses a change that a page of another origin sent.
pub(super) fn check(call: &Call<'_>) -> Result<(), Refused> {
    let Some(origin) = call.heads.origin else {
        return Ok(());
    };
    if call.parts.method.is_safe() || allowed(call).is_some() {
        return Ok(());
    }
    let origin = Uri::try_from(origin.as_bytes()).unwrap_or_default();
    // A name that was pointed at this machine (DNS rebinding) looks like the same origin.
    let host = origin.host().unwrap_or_default().trim_matches(['[', ']']);
    let is_local = host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    if call.side == Side::Admin && call.handle().settings().admin.ip().is_loopback() && !is_local {
        return Err(Problem::foreign_page());
    }
    // Proxies and containers hide whether the data listener is private, so without tokens no other name is trusted.
    let is_name = !is_local && host.parse::<IpAddr>().is_err();
    if call.side == Side::Data && !call.guard.caller.enforced && is_name {
        return Err(Problem::cross_origin());
    }
    // `Sec-Fetch-Site` survives proxies that rewrite `Host`, but is sent only over HTTPS and to loopback.
    let headers = &call.parts.headers;
    let is_same = if let Some(site) = headers.get("sec-fetch-site") {
        site == "same-origin"
    } else {
        let host = headers
            .get(HOST)
            .and_then(|host| Authority::try_from(host.as_bytes()).ok());
        call.parts
            .uri
            .authority()
            .or(host.as_ref())
            .is_some_and(|own| origin.authority() == Some(own))
    };
    if is_same {
        Ok(())
    } else {
        Err(Problem::cross_origin())
    }
}

/// Responds to a preflight from an allowed origin. Preflights carry no token.
pub(super) fn preflight(
    call: &Call<'_>,
    routes: &RouteTable,
    resource: &Resource,
) -> Option<Response<Body>> {
    allowed(call).filter(|_| call.parts.method == Method::OPTIONS)?;
    let asked = &call.parts.headers;
    let method = Method::from_bytes(asked.get(ACCESS_CONTROL_REQUEST_METHOD)?.as_bytes()).ok()?;
    let (side, path) = legacy::alias(call.handle().settings(), call.side, call.parts.uri.path());
    let resource = routes
        .find(side, path, &method, call.parts.uri.query())
        .unwrap_or(resource);
    let mut response = no_content();
    if legacy::applies(call) {
        *response.status_mut() = StatusCode::OK;
    }
    let headers = response.headers_mut();
    headers.insert(ACCESS_CONTROL_ALLOW_METHODS, resource.allow().parse().ok()?);
    headers.insert(ACCESS_CONTROL_MAX_AGE, HeaderValue::from(600));
    if let Some(names) = asked.get(ACCESS_CONTROL_REQUEST_HEADERS) {
        headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, names.clone());
    }
    Some(response)
}

/// Lets an allowed origin read the response, errors included.
pub(super) fn share(call: &Call<'_>, headers: &mut HeaderMap) {
    if !call.handle().settings().security.cors_origins.is_empty() {
        headers.append(VARY, HeaderValue::from_static("origin"));
    }
    if let Some(origin) = allowed(call) {
        headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
        headers.insert(ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static("*"));
    }
}
