//! The web console at `/`, Swagger UI at `/docs`, and their assets.
//!
//! Everything is embedded in the binary, and nothing is fetched from another host. `Content-Security-Policy` forbids
//! other scripts and framing. The pages are ordinary clients of the HTTP API: they can do nothing that `curl` cannot.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use http::header::CACHE_CONTROL;
use http::{HeaderValue, Response};

use crate::context::{Call, Side};
use crate::render::body::Body;
use crate::render::browser::{self, VALUE_POLICY};
use crate::render::problem::{Problem, Refused};

const PAGE: &str = include_str!("../../assets/console.html");
const DOCS: &str = include_str!("../../assets/docs.html");

const HTML: &str = "text/html; charset=utf-8";
const STYLE: &str = "text/css; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";

/// Embeds files of `http/assets/` as pairs of name and content.
macro_rules! assets {
    ($($name:literal)*) => {
        &[$(($name, include_str!(concat!("../../assets/", $name)))),*]
    };
}

pub(crate) const ASSETS: &[(&str, &str)] = assets! {
    "api.js" "browse.js" "buckets.js" "changes.js" "chart.js" "console.css" "console.js" "docs.js" "dom.js"
    "editor.js" "events.js" "folder.js" "format.js" "glob.js" "icon.svg" "key.js" "kv.js" "load-failure.js"
    "metrics.js" "overview.js" "ownership.js" "replicas.js" "request-options.js" "ring.js" "ring-drawing.js"
    "ring-model.js" "ring-tables.js" "session.js" "tokens.js" "top.js" "trace.js"
};

/// The Swagger UI files that are served. Its package has more (source maps, pages with inline scripts).
const SWAGGER: [(&str, &str); 2] = [("swagger-ui.css", STYLE), ("swagger-ui-bundle.js", SCRIPT)];

/// Allows only same-origin scripts, styles and requests, plus `blob:` images. Forbids framing.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
                      img-src 'self' blob:; form-action 'self'; base-uri 'none'; frame-ancestors 'none'";
/// Swagger UI needs inline styles, and `data:` URLs for its icons.
const DOCS_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self' 'unsafe-inline'; connect-src 'self'; \
                           img-src 'self' data:; form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

/// Serve the web console
#[utoipa::path(get, path = "/", tag = "console",
    responses((status = 200, description = "An HTML page", body = String, content_type = "text/html")),
)]
pub(crate) fn page(call: &Call<'_>) -> Response<Body> {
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
    browser::document(HTML, Bytes::from(text), POLICY)
}

/// Serve a console asset
#[utoipa::path(get, path = "/assets/{file}", tag = "console",
    responses((status = 200, description = "The file", content((String = "text/css"), (String = "text/javascript"), (String = "image/svg+xml")))),
)]
pub(crate) fn asset(call: &Call<'_>) -> Result<Response<Body>, Refused> {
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
    Ok(browser::document(
        media,
        Bytes::from_static(text.as_bytes()),
        VALUE_POLICY,
    ))
}

/// Show this document in Swagger UI
#[utoipa::path(get, path = "/docs", tag = "console",
    responses((status = 200, description = "An HTML page", body = String, content_type = "text/html")),
)]
pub(crate) fn docs() -> Response<Body> {
    browser::document(HTML, Bytes::from_static(DOCS.as_bytes()), DOCS_POLICY)
}

/// Serve a Swagger UI asset
#[utoipa::path(get, path = "/docs/{file}", tag = "console",
    responses((status = 200, description = "The file", content((String = "text/css"), (String = "text/javascript")))),
)]
pub(crate) fn docs_file(call: &Call<'_>) -> Result<Response<Body>, Refused> {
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
    let mut response = browser::document(media, bytes, VALUE_POLICY);
    // These 1.5 MiB change only with the binary's version.
    let cache = HeaderValue::from_static("max-age=3600");
    response.headers_mut().insert(CACHE_CONTROL, cache);
    Ok(response)
}
