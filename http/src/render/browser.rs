//! Headers that restrict what browsers do with pages and stored values.

use bytes::Bytes;
use http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
    X_FRAME_OPTIONS,
};
use http::{HeaderMap, HeaderName, HeaderValue, Response};

use super::body::Body;

/// Sandboxes a document: it runs no scripts, loads nothing, and gets a unique origin.
pub(crate) const VALUE_POLICY: &str = "sandbox; default-src 'none'; frame-ancestors 'none'";

/// Prevents a cross-origin opener from accessing the page's window.
const OPENER_POLICY: HeaderName = HeaderName::from_static("cross-origin-opener-policy");

/// Makes browsers revalidate stored data, and keeps stored HTML or SVG from running on the console's origin.
///
/// This must not depend on the request's headers: a browser may render what it cached for an earlier `fetch`.
pub(crate) fn sandbox(headers: &mut HeaderMap, has_content: bool) {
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

/// Responds with a static document under this content security policy.
pub(crate) fn document(media: &'static str, bytes: Bytes, policy: &'static str) -> Response<Body> {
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
