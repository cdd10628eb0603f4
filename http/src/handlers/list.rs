//! `GET` and `DELETE /kv/{bucket}`: parses the query, and chooses between byte order and token order.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use torc_client::api;
use torc_client::bulk::SLOTS_MAX;
use torc_protocol::client::ScanOp;
use torc_protocol::key_range::{BOUND_LEN_MAX, KeyRange};
use torc_protocol::record::KEY_LEN_MAX;
use torc_protocol::types::snapshot_id::SnapshotId;
use torc_ring::{BucketId, Quorum};
use torc_shell::service::keys::OpenBucket;
use torc_shell::service::keys::scan::{EtagKind, ScanQuery};

use crate::context::Call;
use crate::extract::path::parse_bucket;
use crate::extract::resource::refuse_path;
use crate::extract::{headers, query};
use crate::openapi::params;
use crate::render::listing::warned;
use crate::render::problem::{Problem, Refused};
use crate::render::response::{Reply, encoded, json_response};

mod by_key;
mod by_token;

const LIST: &[&str] = &[
    "prefix",
    "limit",
    "cursor",
    "r",
    "deadline",
    "start",
    "end",
    "reverse",
    "delimiter",
    "values",
    "wait",
    "order",
    "etag",
    "snapshot",
    "slots",
];
const DELETE: &[&str] = &["prefix", "limit", "cursor", "w", "deadline"];
const MEDIA: [&str; 2] = ["application/json", "application/x-ndjson"];
/// The default `limit` of a JSON response.
const LIMIT_DEFAULT: usize = 1_000;
/// With values, a page ends with the key at which it reaches this many bytes.
const PAGE_BYTES: usize = 4 << 20;
/// The first byte of a cursor in byte order, forward and reverse. That of token order is 1.
const KEY_CURSOR: [u8; 2] = [2, 3];

/// List keys
///
/// Keys are in byte order if the bucket is `ordered`, and in hash order otherwise. Only a listing with `snapshot` shows one
/// instant.
/// `Accept: application/x-ndjson` streams one key per line. A JSON page in byte order has an `ETag`.
/// `X-Torc-Warning` says if the writes of another region may be missing.
#[utoipa::path(get, path = "/kv/{bucket}", tag = "keys",
    params(params::List, params::Scan, params::Snapshot, params::Slots, params::ScanHeaders, params::Deadline),
    responses(
        (status = 200, description = "Keys", content((api::ScanPage = "application/json"), (String = "application/x-ndjson"))),
        (status = 304, description = "The page is unchanged"),
        (status = 404, description = "No such bucket"),
        (status = 410, description = "The snapshot has ended"),
        (status = 503, description = "No quorum before the deadline, or the index is still being built"),
    ),
)]
pub(crate) async fn serve(call: &Call<'_>) -> Reply {
    let mut listing = Listing::parse(call, LIST).await?;
    let media = headers::accepts(call.heads.accept, &MEDIA)
        .ok_or_else(|| Problem::not_acceptable("application/json, application/x-ndjson"))?;
    listing.is_streamed = media == 1;
    let warning = listing.warning(call);
    Ok(encoded(
        call,
        warned(in_order(call, listing).await?, warning),
    ))
}

/// Lists in the order that the request asks for and the bucket supports.
async fn in_order(call: &Call<'_>, listing: Listing) -> Reply {
    let options = &listing.options;
    let is_ordered = listing.bucket.is_ordered();
    let cursor_by_key = options
        .cursor
        .as_ref()
        .map(|it| KEY_CURSOR.contains(&it[0]));
    match (options.by_key.or(cursor_by_key), options.needs_index) {
        (Some(false), Some(name)) if is_ordered => Err(Problem::needs_key_order(name)),
        (Some(false), None) => by_token::serve(call, listing).await,
        (None, None) if !is_ordered => by_token::serve(call, listing).await,
        (None, None) => match by_key::serve(call, &listing).await {
            // Until an added index is built, plain listings keep working.
            Err(problem)
                if [Problem::INDEX_BUILDING, Problem::NOT_ORDERED].contains(&problem.kind) =>
            {
                by_token::serve(call, listing).await
            }
            reply => reply,
        },
        (_, _) => by_key::serve(call, &listing).await,
    }
}

/// Delete keys by prefix
///
/// Deletes up to `limit` keys of an `ordered` bucket. Repeat the request with `cursor` until that is null.
#[utoipa::path(delete, path = "/kv/{bucket}", tag = "keys",
    params(params::PrefixDelete, params::Deadline),
    responses(
        (status = 200, description = "The number of deleted keys", body = api::PrefixDeleted),
        (status = 404, description = "No such bucket"),
        (status = 503, description = "No quorum before the deadline; `outcome` tells whether some keys may have been deleted"),
        (status = 423, description = "The bucket is read-only"),
        (status = 507, description = "A disk is full"),
    ),
)]
pub(crate) async fn delete(call: &Call<'_>) -> Reply {
    let listing = Listing::parse(call, DELETE).await?;
    if listing.options.range.prefix.is_empty() {
        return Err(Problem::empty_prefix());
    }
    if call.heads.if_match.is_some() || call.heads.if_none_match.is_some() {
        return Err(Problem::conditional_prefix_delete());
    }
    let (bucket, request) = (&listing.bucket, call.request(listing.timeout));
    let deleted = call
        .keys()
        .delete_prefix(request, bucket, listing.scan()?)
        .await?;
    let response = json_response(&api::PrefixDeleted {
        deleted: deleted.count,
        cursor: deleted
            .next
            .map(|position| cursor_text(bucket, false, &position)),
    });
    Ok(warned(response, listing.warning(call)))
}

/// The query parameters.
struct Options {
    range: KeyRange,
    limit: Option<usize>,
    /// Decoded from base64; not empty.
    cursor: Option<Vec<u8>>,
    quorum: Option<Quorum>,
    deadline: Option<Duration>,
    values: bool,
    wait: Option<Duration>,
    etag: EtagKind,
    snapshot: Option<SnapshotId>,
    slots: Option<Vec<u32>>,
    /// The `order` parameter.
    by_key: Option<bool>,
    /// A parameter that only byte order supports.
    needs_index: Option<&'static str>,
}

impl Options {
    fn parse(text: &str, known: &'static [&'static str]) -> Result<Self, Refused> {
        let mut options = Self {
            range: KeyRange::prefixed(Bytes::new()),
            limit: None,
            cursor: None,
            quorum: None,
            deadline: None,
            values: false,
            wait: None,
            etag: EtagKind::Version,
            snapshot: None,
            slots: None,
            by_key: None,
            needs_index: None,
        };
        query::for_each_bytes(text, known, |name, value| options.set(name, value))?;
        if options.snapshot.is_some() && options.wait.is_some() {
            return Err(Problem::not_with_snapshot("`wait`"));
        }
        if options.slots.is_some() && (options.snapshot.is_none() || options.by_key != Some(false))
        {
            return Err(Problem::bad_parameter(
                "slots",
                "",
                "`snapshot` and `order=token` with it",
            ));
        }
        Ok(options)
    }

    fn set(&mut self, name: &'static str, value: &[u8]) -> Result<(), Refused> {
        let (bytes, text) = (
            Bytes::copy_from_slice(value),
            String::from_utf8_lossy(value),
        );
        let is_key = matches!(name, "prefix" | "start" | "end" | "delimiter");
        match name {
            _ if is_key && value.len() > KEY_LEN_MAX => {
                return Err(Problem::key_too_long(value.len()));
            }
            _ if value.is_empty() && (is_key || name == "cursor") => return Ok(()),
            "prefix" => {
                let prefixed = KeyRange::prefixed(bytes);
                self.range.start_at(&prefixed.start);
                self.range.end_at(&prefixed.end);
                self.range.prefix = prefixed.prefix;
            }
            "start" => self.range.start_at(&bytes),
            "end" => self.range.end_at(&bytes),
            "delimiter" => self.range.delimiter = bytes,
            "reverse" => self.range.reverse = query::boolean(name, &text)?,
            "values" => self.values = query::boolean(name, &text)?,
            "wait" => self.wait = Some(query::wait(&text)?),
            "order" if matches!(&*text, "key" | "token") => self.by_key = Some(text == "key"),
            "order" => return Err(Problem::bad_parameter(name, &text, "key or token")),
            "etag" if text == "version" => self.etag = EtagKind::Version,
            "etag" if text == "content" => self.etag = EtagKind::Content,
            "etag" => return Err(Problem::bad_parameter(name, &text, "version or content")),
            "cursor" => {
                self.cursor = Some(
                    URL_SAFE_NO_PAD
                        .decode(value)
                        .map_err(|_| Problem::bad_cursor())?,
                );
            }
            "snapshot" => self.snapshot = Some(query::snapshot(name, &text)?),
            "slots" => {
                let slots: Option<Vec<u32>> = text.split('.').map(|it| it.parse().ok()).collect();
                let slots =
                    slots.filter(|it| it.len() <= SLOTS_MAX && it.is_sorted_by(|a, b| a < b));
                let expected = "up to 256 ascending numbers, separated by dots";
                self.slots =
                    Some(slots.ok_or_else(|| Problem::bad_parameter(name, &text, expected))?);
            }
            "r" | "w" => self.quorum = Some(query::quorum(name, &text)?),
            "deadline" => self.deadline = Some(query::deadline(&text)?),
            _ => self.limit = Some(query::limit(&text)?),
        }
        let needs_index = match name {
            "reverse" => self.range.reverse,
            "values" => self.values,
            "etag" => self.etag == EtagKind::Content,
            _ => matches!(name, "start" | "end" | "delimiter" | "wait"),
        };
        self.needs_index = self.needs_index.or(needs_index.then_some(name));
        Ok(())
    }
}

/// A request on the keys of an existing bucket.
struct Listing {
    bucket: OpenBucket,
    options: Options,
    is_streamed: bool,
    /// The time for a JSON response, or for each step of a stream.
    timeout: Duration,
    /// Whether the client has set a deadline, which then bounds a whole stream.
    has_deadline: bool,
}

impl Listing {
    async fn parse(call: &Call<'_>, known: &'static [&'static str]) -> Result<Self, Refused> {
        let path = call.parts.uri.path();
        let raw = path.strip_prefix("/kv/").unwrap_or_default();
        let raw = raw.strip_suffix('/').unwrap_or(raw);
        let name = parse_bucket(raw.as_bytes()).map_err(|error| refuse_path(error, path))?;
        let options = Options::parse(call.parts.uri.query().unwrap_or(""), known)?;
        let (mut timeout, has_deadline) = headers::step_timeout(call, options.deadline)?;
        let bucket = call.keys().await_bucket(&name, &mut timeout).await?;
        bucket.check_quorum(call.access(), options.quorum)?;
        call.warn_of_quorum(&bucket, call.access(), options.quorum);
        Ok(Self {
            bucket: bucket.at(options.snapshot),
            options,
            is_streamed: false,
            timeout,
            has_deadline,
        })
    }

    fn warning(&self, call: &Call<'_>) -> Option<String> {
        call.keys()
            .stale_read_warning(&self.bucket, self.options.quorum)
    }

    /// Returns the scan of the requested page in byte order.
    fn scan(&self) -> Result<ScanQuery, Refused> {
        self.bucket.require_ordered()?;
        let options = &self.options;
        let mut range = options.range.clone();
        if let Some(cursor) = &options.cursor {
            let position = cursor.strip_prefix(&cursor_header(self.bucket.id(), range.reverse)[..]);
            let position = position
                .filter(|it| it.len() <= BOUND_LEN_MAX)
                .ok_or_else(Problem::bad_cursor)?;
            range.advance(&Bytes::copy_from_slice(position));
        }
        let op = ScanOp {
            range,
            limit: options.limit.unwrap_or(LIMIT_DEFAULT),
            bytes: options.values.then_some(PAGE_BYTES),
            values: options.values,
            r: options.quorum,
        };
        Ok(ScanQuery {
            op,
            etag: options.etag,
        })
    }
}

fn cursor_header(bucket: BucketId, reverse: bool) -> Vec<u8> {
    [
        &[KEY_CURSOR[usize::from(reverse)]][..],
        &bucket.0.to_be_bytes(),
    ]
    .concat()
}

fn cursor_text(bucket: &OpenBucket, reverse: bool, position: &[u8]) -> String {
    let header = cursor_header(bucket.id(), reverse);
    URL_SAFE_NO_PAD.encode([&header, position].concat())
}
