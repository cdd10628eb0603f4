//! The web console at `/`, Swagger UI at `/docs`, and their assets.
//!
//! Everything is embedded in the binary, and nothing is fetched from another host. `Content-Security-Policy` forbids
//! other scripts and framing. The pages are ordinary clients of the HTTP API: they can do nothing that `curl` cannot.

use std::borrow::Cow;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
    X_FRAME_OPTIONS,
};
use http::{HeaderMap, HeaderName, HeaderValue, Response};

use super::body::Body;
use super::problem::{Problem, Refused};
use super::{Call, Side, openapi};

const PAGE: &str = include_str!("../../assets/console.html");
const DOCS: &str = include_str!("../../assets/docs.html");

const HTML: &str = "text/html; charset=utf-8";
const STYLE: &str = "text/css; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";

/// Embeds files of `node/assets/` as pairs of name and content.
macro_rules! assets {
    ($($name:literal)*) => {
        &[$(($name, include_str!(concat!("../../assets/", $name)))),*]
    };
}

pub(super) const ASSETS: &[(&str, &str)] = assets! {
    "api.js" "browse.js" "buckets.js" "changes.js" "chart.js" "console.css" "console.js" "docs.js" "dom.js"
    "editor.js" "folder.js" "format.js" "icon.svg" "key.js" "kv.js" "load-failure.js" "metrics.js" "overview.js"
    "replicas.js" "ring.js" "session.js" "tokens.js" "top.js"
};

/// The Swagger UI files that are served. Its package has more (source maps, pages with inline scripts).
const SWAGGER: [(&str, &str); 2] = [("swagger-ui.css", STYLE), ("swagger-ui-bundle.js", SCRIPT)];

/// Allows only same-origin scripts, styles and requests, plus `blob:` images. Forbids framing.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
                      img-src 'self' blob:; form-action 'self'; base-uri 'none'; frame-ancestors 'none'";
/// Swagger UI needs inline styles, and `data:` URLs for its icons.
const DOCS_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self' 'unsafe-inline'; connect-src 'self'; \
                           img-src 'self' data:; form-action 'self'; base-uri 'none'; frame-ancestors 'none'";
/// Sandboxes a document: it runs no scripts, loads nothing, and gets a unique origin.
const VALUE_POLICY: &str = "sandbox; default-src 'none'; frame-ancestors 'none'";

/// Prevents a cross-origin opener from accessing the page's window.
const OPENER_POLICY: HeaderName = HeaderName::from_static("cross-origin-opener-policy");

/// Serve the web console
#[utoipa::path(get, path = "/", tag = "console",
    responses((status = 200, description = "An HTML page", body = String, content_type = "text/html")),
)]
pub(super) fn page(call: &Call<'_>) -> Response<Body> {
    // A valid node name contains no HTML special characters.
    let name = &call.handle().settings().name;
    let name = if torc_ring::config::is_node_name(name) {
        name
    } else {
        ""
    };
    let listener = match call.side {
        Side::Data => "data",
        Side::Admin => "admin",
    };
    let text = PAGE
        .replace("{{listener}}", listener)
        .replace("{{name}}", name);
    document(HTML, Bytes::from(text), POLICY)
}

/// Serve a console asset
#[utoipa::path(get, path = "/assets/{file}", tag = "console",
    responses((status = 200, description = "The file", content((String = "text/css"), (String = "text/javascript"), (String = "image/svg+xml")))),
)]
pub(super) fn asset(call: &Call<'_>) -> Result<Response<Body>, Refused> {
    let path = call.parts.uri.path();
    let name = path.strip_prefix("/assets/").unwrap_or_default();
    let found = ASSETS.iter().find(|(known, _)| *known == name);
    let (_, text) = found.ok_or_else(|| Problem::no_route(path))?;
    let media = match name.rsplit('.').next() {
        Some("css") => STYLE,
        Some("svg") => "image/svg+xml",
        _ => SCRIPT,
    };
    // An image opened directly is also a document, so it needs a policy.
    Ok(document(
        media,
        Bytes::from_static(text.as_bytes()),
        VALUE_POLICY,
    ))
}

/// Show this document in Swagger UI
#[utoipa::path(get, path = "/docs", tag = "console",
    responses((status = 200, description = "An HTML page", body = String, content_type = "text/html")),
)]
pub(super) fn docs() -> Response<Body> {
    document(HTML, Bytes::from_static(DOCS.as_bytes()), DOCS_POLICY)
}

/// Serve a Swagger UI asset
#[utoipa::path(get, path = "/docs/{file}", tag = "console",
    responses((status = 200, description = "The file", content((String = "text/css"), (String = "text/javascript")))),
)]
pub(super) fn docs_file(call: &Call<'_>) -> Result<Response<Body>, Refused> {
    let path = call.parts.uri.path();
    let name = path.strip_prefix("/docs/").unwrap_or_default();
    let found = SWAGGER.iter().find(|(known, _)| *known == name);
    let &(_, media) = found.ok_or_else(|| Problem::no_route(path))?;
    // The configuration only affects a file that is not served.
    let config = Arc::new(utoipa_swagger_ui::Config::from("/openapi.json"));
    let Ok(Some(file)) = utoipa_swagger_ui::serve(name, config) else {
        return Err(Problem::internal());
    };
    let bytes = match file.bytes {
        Cow::Borrowed(bytes) => Bytes::from_static(bytes),
        Cow::Owned(bytes) => Bytes::from(bytes),
    };
    let mut response = document(media, bytes, VALUE_POLICY);
    // These 1.5 MiB change only with the binary's version.
    let cache = HeaderValue::from_static("max-age=3600");
    response.headers_mut().insert(CACHE_CONTROL, cache);
    Ok(response)
}

/// Serve this OpenAPI document
#[utoipa::path(get, path = "/openapi.json", tag = "console",
    responses((status = 200, description = "OpenAPI 3.1", body = Object, content_type = "application/json")),
)]
pub(super) fn openapi_json(call: &Call<'_>) -> Response<Body> {
    static DOCUMENTS: [OnceLock<Bytes>; 2] = [OnceLock::new(), OnceLock::new()];
    let render = || openapi::document(call.side).to_string().into();
    let text = DOCUMENTS[call.side as usize].get_or_init(render);
    document("application/json", text.clone(), VALUE_POLICY)
}

/// Makes browsers revalidate stored data, and keeps stored HTML or SVG from running on the console's origin.
///
/// This must not depend on the request's headers: a browser may render what it cached for an earlier `fetch`.
pub(super) fn sandbox(headers: &mut HeaderMap, has_content: bool) {
    headers.insert(
        CACHE_CONTROL,
        const { HeaderValue::from_static("no-cache") },
    );
    if has_content {
        headers.insert(
            CONTENT_SECURITY_POLICY,
            const { HeaderValue::from_static(VALUE_POLICY) },
        );
        headers.insert(
            X_CONTENT_TYPE_OPTIONS,
            const { HeaderValue::from_static("nosniff") },
        );
        // Links in a stored page must not reveal its key.
        headers.insert(
            REFERRER_POLICY,
            const { HeaderValue::from_static("no-referrer") },
        );
    }
}

fn document(media: &'static str, bytes: Bytes, policy: &'static str) -> Response<Body> {
    let mut response = Response::new(Body::full(bytes));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(media));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    harden(headers, policy);
    response
}

fn harden(headers: &mut HeaderMap, policy: &'static str) {
    let fixed = [
        (CONTENT_SECURITY_POLICY, policy),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (X_FRAME_OPTIONS, "DENY"),
        (REFERRER_POLICY, "no-referrer"),
        (OPENER_POLICY, "same-origin"),
    ];
    for (name, value) in fixed {
        headers.insert(name, HeaderValue::from_static(value));
    }
}
