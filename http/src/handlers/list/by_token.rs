//! Renders a listing in token order, as a JSON page or as a stream, and encodes its cursors.

use std::collections::VecDeque;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response, StatusCode};
use serde::Serialize;
use serde_json::json;
use tokio::time::Instant;
use torc_protocol::message::Cursor;
use torc_protocol::record::KEY_LEN_MAX;
use torc_protocol::register::is_internal_name;
use torc_protocol::scan::ListedPage;
use torc_protocol::wire::Blob;
use torc_ring::{BucketId, Token};
use torc_shell::service::keys::{ITEM_WORK, TokenScan};

use super::{LIMIT_DEFAULT, Listing, MEDIA};
use crate::context::{Call, Streamed};
use crate::render::body::Body;
use crate::render::listing::listed_key;
use crate::render::problem::{Problem, Refused};
use crate::render::response::json_text;

/// Keys of one chunk of a stream.
const CHUNK: usize = 256;

/// A [`torc_client::Page`] with its fields in alphabetical order, so that rendering it needs no JSON tree.
#[derive(Serialize)]
struct Page {
    cursor: Option<String>,
    keys: Vec<Entry>,
}

/// A [`torc_client::ListedKey`], likewise.
#[derive(Serialize)]
struct Entry {
    #[serde(skip_serializing_if = "Option::is_none")]
    encoding: Option<String>,
    etag: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_ms: Option<u64>,
    key: String,
    size: u64,
}

impl From<torc_client::ListedKey> for Entry {
    fn from(listed: torc_client::ListedKey) -> Self {
        Self {
            encoding: listed.encoding,
            etag: listed.etag,
            expires_ms: listed.expires_ms,
            key: listed.key,
            size: listed.size,
        }
    }
}

pub(super) async fn serve(call: &Call<'_>, listing: Listing) -> Result<Response<Body>, Refused> {
    let Listing {
        bucket,
        options,
        timeout,
        ..
    } = listing;
    let id = bucket.id();
    let parse =
        |bytes| parse_cursor(bytes, id, |key| bucket.token(key)).ok_or_else(Problem::bad_cursor);
    let after = options.cursor.as_deref().map(parse).transpose()?;
    let limit = match options.limit {
        None if listing.is_streamed => usize::MAX,
        limit => limit.unwrap_or(LIMIT_DEFAULT),
    };
    let (request, prefix) = (call.request(timeout), options.range.prefix);
    let deadline = Instant::now() + timeout;
    if let Some(slots) = options.snapshot.zip(options.slots) {
        if listing.is_streamed {
            return Err(Problem::not_acceptable(MEDIA[0]));
        }
        let page = call
            .keys()
            .list_slots(request, &bucket, slots, (prefix, after, limit));
        return render_page(call, id, page.await?, deadline).await;
    }
    let mut scan = call.keys().list(
        request,
        bucket.clone(),
        prefix,
        options.quorum,
        after,
        limit,
    )?;
    if listing.is_streamed {
        let stream = Streamed::new(call, bucket, timeout, listing.has_deadline);
        let mut response = Response::new(Body::stream(lines(stream, scan, limit)));
        response
            .headers_mut()
            .insert(CONTENT_TYPE, HeaderValue::from_static(MEDIA[1]));
        return Ok(response);
    }
    render_page(call, id, scan.page(timeout).await?, deadline).await
}

async fn render_page(
    call: &Call<'_>,
    id: BucketId,
    (listed, cursor): ListedPage,
    deadline: Instant,
) -> Result<Response<Body>, Refused> {
    let render = || {
        serde_json::to_string(&Page {
            cursor: cursor.map(|at| cursor_text(id, &at)),
            keys: listed.iter().map(|key| listed_key(key).into()).collect(),
        })
    };
    let work = listed.iter().map(|it| ITEM_WORK + it.key.len()).sum();
    let text = call.keys().finish(work, deadline, render).await?;
    let text = text.map_err(|_| Problem::internal())?;
    Ok(json_text(StatusCode::OK, text))
}

/// Streams one line per key, then a line with a cursor if more keys follow, or with the error.
fn lines(
    stream: Streamed,
    scan: TokenScan,
    limit: usize,
) -> impl futures_util::Stream<Item = Bytes> + Send + 'static {
    let start = (stream, scan, VecDeque::new(), limit);
    futures_util::stream::unfold(Some(start), |state| async move {
        let (stream, mut scan, mut pending, mut left) = state?;
        let text = |at: &Cursor| cursor_text(stream.bucket.id(), at);
        while pending.is_empty() {
            match scan.next(stream.request().timeout).await {
                Ok(Some(keys)) => pending.extend(keys),
                Ok(None) => return None,
                Err(error) => {
                    let (error, cursor) = (Refused::from(error), scan.reached().map(text));
                    stream.record_line(error.status.as_u16());
                    let line = json!({ "error": error.to_json(), "cursor": cursor });
                    return Some((format!("{line}\n").into(), None));
                }
            }
        }
        let mut chunk = String::new();
        for key in pending.drain(..pending.len().min(CHUNK).min(left)) {
            chunk.extend([&*json!(listed_key(&key)).to_string(), "\n"]);
            left -= 1;
            if left == 0 {
                let line = json!({ "cursor": text(&scan.cursor_after(&key)) });
                chunk.extend([&*line.to_string(), "\n"]);
            }
        }
        let state = (left > 0).then_some((stream, scan, pending, left));
        Some((chunk.into(), state))
    })
}

const CURSOR_FORMAT: u8 = 1;

fn cursor_text(bucket: BucketId, at: &Cursor) -> String {
    let mut bytes = Vec::with_capacity(13 + at.key.0.len());
    bytes.push(CURSOR_FORMAT);
    bytes.extend_from_slice(&bucket.0.to_be_bytes());
    bytes.extend_from_slice(&at.token.0.to_be_bytes());
    bytes.extend_from_slice(&at.key.0);
    URL_SAFE_NO_PAD.encode(bytes)
}

/// Parses a cursor from a listing of this bucket. If it has a key, its token must match that key.
fn parse_cursor(
    bytes: &[u8],
    bucket: BucketId,
    token_of: impl Fn(&[u8]) -> Token,
) -> Option<Cursor> {
    let (format, rest) = bytes.split_first()?;
    let (id, rest) = rest.split_first_chunk::<4>()?;
    let (token, key) = rest.split_first_chunk::<8>()?;
    let token = Token(u64::from_be_bytes(*token));
    let fits = *format == CURSOR_FORMAT
        && u32::from_be_bytes(*id) == bucket.0
        && key.len() <= KEY_LEN_MAX
        && (key.is_empty() || is_internal_name(key) || token == token_of(key));
    fits.then(|| Cursor {
        token,
        key: Blob(Bytes::copy_from_slice(key)),
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse_cursor(text: &[u8], bucket: BucketId, seed: u64) -> Option<Cursor> {
        let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
        super::parse_cursor(&bytes, bucket, |key| Token::of(seed, bucket, key))
    }

    proptest! {
        #[test]
        fn cursor_round_trips_and_rejects_noise(key in prop::collection::vec(any::<u8>(), 1..64), noise in "[A-Za-z0-9_-]{0,80}") {
            let bucket = BucketId(7);
            let at = Cursor { token: Token::of(3, bucket, &key), key: Blob(Bytes::from(key)) };
            let text = cursor_text(bucket, &at);
            prop_assert_eq!(parse_cursor(text.as_bytes(), bucket, 3), Some(at));
            prop_assert_eq!(parse_cursor(text.as_bytes(), BucketId(8), 3), None);
            prop_assert_eq!(parse_cursor(noise.as_bytes(), bucket, 3), None);
        }
    }
}
