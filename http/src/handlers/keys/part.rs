//! Reads only what a `HEAD`, conditional or range request needs of a value, so that the rest stays on its replica.

use http::Method;
use tokio::time::Instant;
use torc_protocol::types::excerpt::{ByteRange, Extent, ValuePart};
use torc_protocol::version::Digest;
use torc_shell::service::keys::{Found, KeyError, ReadFrom};

use super::KeyRequest;
use crate::context::Call;
use crate::extract::conditions::{self, Known, Tags};
use crate::extract::range::{self, RangeRequest};

/// Sending this many bytes more costs less than the risk of a second read.
const SLACK: u32 = 1 << 10;

/// Returns the part that the request probably needs; `None` for the whole value.
pub(super) fn wanted(call: &Call<'_>, tags: Option<&Tags<'_>>) -> Option<ValuePart> {
    let (range, known) = match (
        call.heads.range.and_then(range::requested),
        tags.map(Tags::single),
    ) {
        _ if call.parts.method != Method::GET => (ByteRange::EMPTY, None),
        (range, Some(Known::State(digest))) => (range.unwrap_or(ByteRange::ALL), Some(digest)),
        (Some(range), _) => (range, None),
        (None, Some(Known::NotOne)) => (ByteRange::EMPTY, None),
        (None, Some(Known::Foreign) | None) => return None,
    };
    Some(ValuePart {
        range,
        known,
        slack: SLACK,
    })
}

/// Reads the part, and then the whole value if the response turns out to need more.
pub(super) async fn read(
    call: &Call<'_>,
    target: &KeyRequest,
    part: ValuePart,
    tags: Option<&Tags<'_>>,
) -> Result<(Found, Option<Extent>), KeyError> {
    let (keys, bucket, r) = (call.keys(), &target.bucket, target.query.quorum);
    let (request, deadline) = (
        call.request(target.timeout),
        Instant::now() + target.timeout,
    );
    let key_and_part = (target.key.clone(), Some(Box::new(part)));
    let read = keys.get_part(request, bucket, key_and_part, ReadFrom::Replicas(r));
    let (found, extent) = read.await?;
    if extent.is_none_or(|extent| suffices(call, &found, extent, tags)) {
        return Ok((found, extent));
    }
    let (request, from) = (request.until(deadline), ReadFrom::Replicas(r));
    let whole = keys.get(request, bucket, target.key.clone(), from);
    Ok((whole.await?, None))
}

fn suffices(call: &Call<'_>, found: &Found, extent: Extent, tags: Option<&Tags<'_>>) -> bool {
    let Some(record) = found.live() else {
        return true;
    };
    let digest = record.digest_at(found.now_micros);
    let has_range = match range_of(call, &digest, extent.value_len) {
        RangeRequest::Whole => false,
        RangeRequest::Part { first, last } => extent.start <= first && last < extent.end,
        RangeRequest::Unsatisfiable => true,
    };
    let has_no_body =
        call.parts.method != Method::GET || tags.is_some_and(|it| it.match_weakly(&digest));
    (has_range || has_no_body) && !found.is_collection()
}

/// Returns the range that the response has of a value with this digest and length.
pub(super) fn range_of(call: &Call<'_>, digest: &Digest, len: u64) -> RangeRequest {
    let is_current = |tag| conditions::if_range_matches(tag, digest);
    match call.heads.range {
        Some(range)
            if call.parts.method == Method::GET && call.heads.if_range.is_none_or(is_current) =>
        {
            range::parse(range, len)
        }
        _ => RangeRequest::Whole,
    }
}
