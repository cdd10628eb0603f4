//! Lists a bucket in token order, which needs no index.
//!
//! Partitions are read in order, a few at a time. A cursor is the last key returned or skipped, with its token, or just
//! a token. It is a position in token order and independent of the ring, so it survives ring changes.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesOrdered, StreamExt as _};
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response};
use serde_json::json;
use torc_client::Page;
use torc_protocol::client::{ClientOp, ClientReply, ListedKey};
use torc_protocol::message::Cursor;
use torc_protocol::record::KEY_LEN_MAX;
use torc_protocol::register::PROMISE_KEY;
use torc_protocol::shard_io::View;
use torc_protocol::wire::Blob;
use torc_ring::{BucketId, PartitionId, Quorum, Token};

use super::{LIMIT_MAX, LIMIT_USUAL, Listing, MEDIA, read_failure};
use crate::http::body::Body;
use crate::http::problem::{Problem, Refused};
use crate::http::response::json_response;
use crate::http::{Call, submit, tags};
use crate::memory_budget::Share;
use crate::service::{Handle, views};

/// Keys per request to the core. Together with [`IN_FLIGHT`], this bounds a listing's memory.
const PAGE: usize = 1_000;
/// Maximum partitions read concurrently.
const IN_FLIGHT: usize = 16;
/// Keys of one chunk of a stream.
const CHUNK: usize = 256;
/// Estimated size of a key and its metadata in bytes.
const ENTRY_BYTES: usize = 256;

pub(super) async fn serve(call: &Call<'_>, listing: Listing) -> Result<Response<Body>, Refused> {
    let Listing {
        view,
        options: asked,
        time,
        has_deadline: together,
        ..
    } = listing;
    let bucket = listing.bucket.id;
    let parse = |bytes| {
        parse_cursor(bytes, bucket, |key| view.ring.token(bucket, key))
            .ok_or_else(Problem::bad_cursor)
    };
    let after = asked.cursor.as_deref().map(parse).transpose()?;
    let source = Source {
        handle: call.handle().clone(),
        trace: call.trace.clone(),
        bucket,
        prefix: asked.range.prefix,
        r: asked.quorum,
        is_scoped: call.guard.caller.is_scoped(),
    };
    // Reserve memory for the pages in flight, until they are sent or the JSON response is complete.
    let keys = asked.limit.unwrap_or(PAGE).min(PAGE);
    let room = &call.guard.facade.room;
    let share = room.take(IN_FLIGHT * keys * ENTRY_BYTES);
    let share = share.ok_or_else(|| call.guard.no_room())?;
    if listing.is_streamed {
        let until = together.then(|| Instant::now() + time);
        let walk = Walk::new(source, view, after, asked.limit.unwrap_or(usize::MAX));
        let mut response = Response::new(Body::stream(lines(walk, bucket, (time, until), share)));
        response
            .headers_mut()
            .insert(CONTENT_TYPE, HeaderValue::from_static(MEDIA[1]));
        return Ok(response);
    }
    let limit = asked.limit.unwrap_or(LIMIT_USUAL).min(LIMIT_MAX);
    let mut walk = Walk::new(source, view, after, limit);
    let mut listed = Vec::new();
    let cursor = page(&mut walk, &mut listed, limit, time).await?;
    let answer = json_response(&Page {
        keys: listed.iter().map(entry).collect(),
        cursor: cursor.map(|at| cursor_text(bucket, &at)),
    });
    drop(share);
    Ok(answer)
}

/// Collects up to `limit` keys within `time`. On timeout, the keys found so far form a page, even an empty one, and the
/// cursor resumes from the position reached.
async fn page(
    walk: &mut Walk,
    listed: &mut Vec<ListedKey>,
    limit: usize,
    time: Duration,
) -> Result<Option<Cursor>, Refused> {
    let until = Instant::now() + time;
    while listed.len() < limit {
        match walk
            .next(until.saturating_duration_since(Instant::now()))
            .await
        {
            Ok(None) => return Ok(None),
            Ok(Some(keys)) => {
                listed.extend(keys);
                if listed.len() > limit {
                    listed.truncate(limit);
                }
            }
            Err(_) if walk.has_moved => return Ok(walk.reached.clone()),
            Err(refused) => return Err(refused),
        }
    }
    Ok(listed.last().map(|key| walk.place(key)))
}

/// Streams one line per key, then a line with a cursor if more keys follow, or with the error. Each request to the core
/// may take `time`; `until`, if set, bounds the whole stream.
fn lines(
    walk: Walk,
    bucket: BucketId,
    (time, until): (Duration, Option<Instant>),
    share: Share,
) -> impl futures_util::Stream<Item = Bytes> + Send + 'static {
    struct Streamed {
        walk: Walk,
        left: usize,
        last: Option<Cursor>,
        pending: VecDeque<ListedKey>,
        #[allow(dead_code, reason = "dropped with the stream")]
        share: Share,
    }
    let left = walk.limit;
    let start = Streamed {
        walk,
        left,
        last: None,
        pending: VecDeque::new(),
        share,
    };
    futures_util::stream::unfold(Some(start), move |state| async move {
        let mut state = state?;
        let mut chunk = String::new();
        let mut end = None;
        while state.pending.is_empty() && end.is_none() {
            let left = until.map(|until| until.saturating_duration_since(Instant::now()));
            match state.walk.next(left.unwrap_or(time).min(time)).await {
                Ok(Some(keys)) => state.pending.extend(keys),
                Ok(None) => end = Some(None),
                Err(refused) => {
                    let reached = state.walk.reached.as_ref();
                    let cursor = reached.map(|at| cursor_text(bucket, at));
                    end = Some(Some(
                        json!({ "error": refused.to_json(), "cursor": cursor }),
                    ));
                }
            }
        }
        let take = state.pending.len().min(CHUNK).min(state.left);
        for key in state.pending.drain(..take) {
            chunk.push_str(&json!(entry(&key)).to_string());
            chunk.push('\n');
            state.last = Some(state.walk.place(&key));
        }
        state.left -= take;
        if state.left == 0 && end.is_none() {
            end = Some(
                state
                    .last
                    .as_ref()
                    .map(|at| json!({ "cursor": cursor_text(bucket, at) })),
            );
        }
        match end {
            None => Some((Bytes::from(chunk), Some(state))),
            Some(last_line) => {
                if let Some(line) = last_line {
                    chunk.push_str(&line.to_string());
                    chunk.push('\n');
                }
                Some((Bytes::from(chunk), None))
            }
        }
    })
}

pub(super) fn entry(listed: &ListedKey) -> torc_client::ListedKey {
    let (key, encoding) = views::text(&listed.key);
    torc_client::ListedKey {
        key,
        encoding,
        etag: tags::etag_text(&listed.digest),
        size: listed.value_len,
        expires_ms: listed.expiry.map(|expiry| expiry / 1_000),
    }
}

/// Parameters shared by all requests to the core.
#[derive(Clone)]
struct Source {
    handle: Handle,
    trace: Bytes,
    bucket: BucketId,
    prefix: Bytes,
    r: Option<Quorum>,
    /// Whether the caller may see only some keys.
    is_scoped: bool,
}

type Asking = BoxFuture<'static, Result<(Vec<ListedKey>, Option<Cursor>), Refused>>;

/// Iterates over the partitions in order.
struct Walk {
    source: Source,
    view: Arc<View>,
    limit: usize,
    /// The next partition to request, and the position to start from.
    ahead: Option<(u32, Option<Cursor>)>,
    asking: FuturesOrdered<Asking>,
    /// The remainder of a partition that did not fit in one response. It precedes the requests in flight.
    rest: Option<(PartitionId, Cursor)>,
    asked: VecDeque<PartitionId>,
    /// All keys up to this position were returned by [`Walk::next`] or by an earlier page.
    reached: Option<Cursor>,
    /// Whether `reached` has advanced past the starting position.
    has_moved: bool,
    /// Keys returned so far.
    listed: usize,
    /// Partitions to keep in flight. Whatever is read beyond the limit is read again for the next page.
    window: usize,
}

impl Walk {
    fn new(source: Source, view: Arc<View>, after: Option<Cursor>, limit: usize) -> Self {
        let first = after
            .as_ref()
            .map_or(0, |at| u32::from(view.ring.partition(at.token).0));
        let reached = after.clone();
        let ahead = Some((first, after));
        Self {
            source,
            view,
            limit,
            ahead,
            asking: FuturesOrdered::new(),
            rest: None,
            asked: VecDeque::new(),
            reached,
            has_moved: false,
            listed: 0,
            window: 1,
        }
    }

    fn place(&self, key: &ListedKey) -> Cursor {
        Cursor {
            token: self.view.ring.token(self.source.bucket, &key.key),
            key: Blob(key.key.clone()),
        }
    }

    /// Returns the next keys in order, possibly none; `None` after the last partition.
    async fn next(&mut self, time: Duration) -> Result<Option<Vec<ListedKey>>, Refused> {
        if let Some((partition, after)) = self.rest.take() {
            let (keys, next) = ask(
                self.source.clone(),
                partition,
                Some(after),
                self.limit.min(PAGE),
                time,
            )
            .await?;
            self.listed += keys.len();
            self.reach(partition, next);
            return Ok(Some(keys));
        }
        while self.asking.len() < self.window {
            let Some((index, after)) = self.ahead.take() else {
                break;
            };
            if index + 1 < self.view.ring.partitions() {
                self.ahead = Some((index + 1, None));
            }
            let partition = PartitionId(index as u16);
            self.asked.push_back(partition);
            let source = self.source.clone();
            self.asking.push_back(Box::pin(ask(
                source,
                partition,
                after,
                self.limit.min(PAGE),
                time,
            )));
        }
        let Some(answer) = self.asking.next().await else {
            return Ok(None);
        };
        // `asked` has one entry per request in flight.
        let Some(partition) = self.asked.pop_front() else {
            return Ok(None);
        };
        let (keys, next) = answer?;
        self.listed += keys.len();
        // Partitions hold similar numbers of keys.
        let needed = self
            .limit
            .saturating_sub(self.listed)
            .checked_div(keys.len());
        let may_fill_page = next.is_some() && self.limit <= LIMIT_MAX;
        self.window = if may_fill_page {
            1
        } else {
            needed.unwrap_or(IN_FLIGHT).clamp(1, IN_FLIGHT)
        };
        self.reach(partition, next);
        Ok(Some(keys))
    }

    /// Records that a partition was listed up to `next`, or to its end.
    fn reach(&mut self, partition: PartitionId, next: Option<Cursor>) {
        self.has_moved = true;
        let ring = &self.view.ring;
        if next.is_some() {
            self.reached.clone_from(&next);
            // A cursor must not reveal a skipped key. Its token alone resumes just before that key.
            if let Some(at) = &mut self.reached
                && self.source.is_scoped
                && &at.key.0[..] != PROMISE_KEY
                && !at.key.0.starts_with(&self.source.prefix)
            {
                at.key = Blob(Bytes::new());
            }
        } else if u32::from(partition.0) + 1 < ring.partitions() {
            let following = PartitionId(partition.0 + 1);
            self.reached = Some(Cursor {
                token: following.first_token(ring.partition_bits()),
                key: Blob(Bytes::new()),
            });
        }
        self.rest = next.map(|at| (partition, at));
    }
}

async fn ask(
    source: Source,
    partition: PartitionId,
    after: Option<Cursor>,
    limit: usize,
    time: Duration,
) -> Result<(Vec<ListedKey>, Option<Cursor>), Refused> {
    let op = ClientOp::List {
        partition,
        after,
        prefix: source.prefix,
        limit,
        r: source.r,
    };
    match submit(&source.handle, source.trace, source.bucket, op, time).await {
        ClientReply::Listed { keys, next } => Ok((keys, next)),
        ClientReply::Failed(error) => Err(read_failure(&source.handle, error)),
        ClientReply::Found { .. }
        | ClientReply::Prepared { .. }
        | ClientReply::Stored { .. }
        | ClientReply::Updated(_)
        | ClientReply::Scanned { .. }
        | ClientReply::Changed
        | ClientReply::Verified { .. } => Err(Problem::internal()),
    }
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
        && (key.is_empty() || key == PROMISE_KEY || token == token_of(key));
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
