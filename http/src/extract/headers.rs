//! Validates and parses request headers. `conditions` and `range` parse the conditional ones.

use std::time::Duration;

use http::{HeaderValue, Version};

use super::query;
use crate::context::Call;
use crate::render::header_values::RESPOND_ASYNC;
use crate::render::problem::{Problem, Refused};

const JSON: &str = "application/json";

/// Validates the headers that apply to every request.
pub(crate) fn check(call: &Call<'_>) -> Result<(), Refused> {
    let heads = &call.heads;
    if call.parts.version == Version::HTTP_11 && heads.hosts != 1 {
        return Err(Problem::no_host());
    }
    if heads.contexts > 1 {
        return Err(Problem::repeated_context());
    }
    match heads.expect {
        Some(value) if !value.as_bytes().eq_ignore_ascii_case(b"100-continue") => {
            Err(Problem::expectation())
        }
        _ => Ok(()),
    }
}

/// Returns the secret in an `Authorization` header.
pub(crate) fn bearer(header: &HeaderValue) -> Option<&[u8]> {
    let (scheme, secret) = header.as_bytes().split_at_checked("bearer ".len())?;
    scheme
        .eq_ignore_ascii_case(b"bearer ")
        .then(|| secret.trim_ascii())
}

/// Returns the request's timeout, given the query's `deadline` parameter.
pub(crate) fn timeout(call: &Call<'_>, in_query: Option<Duration>) -> Result<Duration, Refused> {
    Ok(step_timeout(call, in_query)?.0)
}

/// Like [`timeout`], for work with many steps. Also returns whether the timeout covers all steps together, which is
/// the case if the client set it; otherwise it applies to each.
pub(crate) fn step_timeout(
    call: &Call<'_>,
    in_query: Option<Duration>,
) -> Result<(Duration, bool), Refused> {
    let settings = call.handle().settings();
    let given = deadline(call, in_query, settings.deadline_max)?;
    Ok((given.unwrap_or(settings.deadline), given.is_some()))
}

/// Returns the shorter of the deadlines in the query and the header, or `None` if neither is given.
fn deadline(
    call: &Call<'_>,
    asked: Option<Duration>,
    max: Duration,
) -> Result<Option<Duration>, Refused> {
    let header = match call.heads.deadline.map(HeaderValue::to_str) {
        None => None,
        Some(Ok(text)) => Some(query::deadline(text)?),
        Some(Err(_)) => {
            return Err(Problem::bad_parameter(
                "X-Torc-Deadline",
                "?",
                "a duration such as 250ms or 2s",
            ));
        }
    };
    let wanted = match (asked, header) {
        (Some(a), Some(b)) => a.min(b),
        (Some(only), None) | (None, Some(only)) => only,
        (None, None) => return Ok(None),
    };
    if wanted > max {
        Err(Problem::deadline_too_long(wanted, max))
    } else {
        Ok(Some(wanted))
    }
}

/// Returns whether the request has `Prefer: respond-async`.
pub(crate) fn prefers_async(call: &Call<'_>) -> bool {
    if call.heads.prefer.is_none() {
        return false;
    }
    let preferences = call.parts.headers.get_all("prefer");
    let mut each = preferences
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','));
    each.any(|preference| {
        let name = preference.split([';', '=']).next().unwrap_or_default();
        name.trim().eq_ignore_ascii_case(RESPOND_ASYNC)
    })
}

/// Requires the JSON content type, against CSRF: a page of another site can make a browser post other types.
pub(crate) fn require_json(call: &Call<'_>) -> Result<(), Refused> {
    let kind = call.heads.content_type.and_then(|kind| kind.to_str().ok());
    let kind = kind.and_then(|kind| kind.split(';').next()).unwrap_or("");
    if !kind.trim().eq_ignore_ascii_case(JSON) {
        return Err(Problem::media_type(JSON));
    }
    Ok(())
}

/// Requires that the client accepts a JSON response.
pub(crate) fn require_accepts_json(call: &Call<'_>) -> Result<(), Refused> {
    accepts(call.heads.accept, &[JSON])
        .map(|_| ())
        .ok_or_else(|| Problem::not_acceptable(JSON))
}

/// Returns the index of the first type in `offered` with the highest weight in `accept`, or `None` if none is
/// acceptable. An absent header accepts everything.
pub(crate) fn accepts(accept: Option<&HeaderValue>, offered: &[&str]) -> Option<usize> {
    let Some(accept) = accept else { return Some(0) };
    // An unreadable header is treated as absent, which RFC 9110 permits.
    let Ok(accept) = accept.to_str() else {
        return Some(0);
    };
    if accept.trim().is_empty() {
        return Some(0);
    }
    let weights = offered
        .iter()
        .enumerate()
        .map(|(at, media)| (weight(accept, media), at));
    let (weight, at) = weights.max_by_key(|&(weight, at)| (weight, std::cmp::Reverse(at)))?;
    (weight > 0).then_some(at)
}

/// Weight of a media type in thousandths, by the most specific range that covers it.
fn weight(accept: &str, media: &str) -> u32 {
    let kind = media.split('/').next().unwrap_or_default();
    let mut best = (0, 0);
    for item in accept.split(',') {
        let mut fields = item.split(';').map(str::trim);
        let range = fields.next().unwrap_or_default();
        let specificity = match range.split_once('/') {
            _ if range.eq_ignore_ascii_case(media) => 3,
            Some((k, "*")) if k.eq_ignore_ascii_case(kind) => 2,
            Some(("*", "*")) => 1,
            _ => continue,
        };
        let q = fields.find_map(|f| f.strip_prefix("q=").or_else(|| f.strip_prefix("Q=")));
        let q = q
            .map_or(1.0, |q| q.parse::<f32>().unwrap_or(1.0))
            .clamp(0.0, 1.0);
        if specificity > best.0 {
            best = (specificity, (q * 1_000.0) as u32);
        }
    }
    best.1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accept_is_weighed_by_its_most_specific_range() {
        let offered = ["application/json", "application/x-ndjson"];
        let pick =
            |accept: &'static str| accepts(Some(&HeaderValue::from_static(accept)), &offered);
        assert_eq!(accepts(None, &offered), Some(0));
        assert_eq!(pick("*/*"), Some(0));
        assert_eq!(pick("application/x-ndjson"), Some(1));
        assert_eq!(pick("application/*;q=0.5, application/x-ndjson"), Some(1));
        assert_eq!(pick("application/json;q=0, */*"), Some(1));
        assert_eq!(pick("text/html"), None);
        assert_eq!(pick("*/*;q=0"), None);
        assert_eq!(pick(""), Some(0));
    }
}
