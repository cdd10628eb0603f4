//! Lists an ordered bucket in byte order: as a JSON page that can be watched, or as a stream.

use std::sync::Arc;
use std::time::Instant;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::stream;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, ETAG, IF_NONE_MATCH};
use http::{Response, StatusCode};
use serde_json::json;
use torc_client::api;
use torc_protocol::client::{ListedKey, ScanItem};
use torc_protocol::record::{Record, Summary};
use torc_protocol::register::revision;
use torc_ring::ConflictMode;

use super::{LIMIT_USUAL, Listing, MEDIA, by_token, cursor_text, read_failure};
use crate::http::body::Body;
use crate::http::problem::Problem;
use crate::http::response::Reply;
use crate::http::siblings::{self, Contexts};
use crate::http::tags::Tags;
use crate::http::{Call, batch};
use crate::service::scan::{Page, ScanQuery};
use crate::service::{Handle, views};

pub(super) async fn serve(call: &Call<'_>, listing: &Listing) -> Reply {
    let (handle, scan) = (call.handle(), listing.scan(call)?);
    let renderer = Renderer {
        has_revisions: listing.bucket.conflict == ConflictMode::Linearizable,
        contexts: (listing.bucket.conflict == ConflictMode::Siblings).then(|| Contexts {
            codec: call.facade.contexts(&listing.view).clone(),
            bucket: scan.bucket,
        }),
    };
    if listing.is_streamed {
        return streamed(handle, listing, scan, renderer).await;
    }
    let is_known = |etag: &str| Tags(call.parts.headers.get_all(IF_NONE_MATCH)).contain(etag);
    let page = match listing.options.wait {
        Some(_) if call.heads.if_none_match.is_none() => return Err(Problem::bad_wait()),
        Some(wait) => {
            call.guard.watch()?;
            let wait = listing.options.deadline.map_or(wait, |it| it.min(wait));
            handle.watch_page(scan.clone(), is_known, wait).await
        }
        None => {
            let deadline = handle.now().mono.plus(listing.time.as_micros() as u64);
            handle.scan(&scan, deadline).await.map(Arc::new)
        }
    };
    let page = page.map_err(|error| read_failure(handle, error))?;
    let mut response = Response::builder().header(ETAG, &page.etag);
    let body = if is_known(&page.etag) {
        response = response.status(StatusCode::NOT_MODIFIED);
        Body::empty()
    } else if listing.options.wait.is_none() {
        response = response.header(CONTENT_TYPE, MEDIA[0]);
        Body::full(renderer.page(&scan, &page))
    } else {
        let bytes = if let Some(bytes) = page.rendered.get() {
            bytes.clone()
        } else {
            let bytes = siblings::reserve(call, renderer.page(&scan, &page))?;
            page.rendered.get_or_init(|| bytes).clone()
        };
        response = response
            .header(CONTENT_TYPE, MEDIA[0])
            .header(CONTENT_LENGTH, bytes.len());
        // A stream, so that the shared buffer counts against the memory budget only once.
        Body::stream(stream::iter([bytes]))
    };
    response.body(body).map_err(|_| Problem::internal())
}

/// Streams a line for each item. The last line has a cursor if more keys follow, and the error if a step failed.
async fn streamed(
    handle: &Handle,
    listing: &Listing,
    mut scan: ScanQuery,
    renderer: Renderer,
) -> Reply {
    if listing.options.wait.is_some() {
        return Err(Problem::not_acceptable(MEDIA[0]));
    }
    let (time, mut left) = (listing.time, listing.options.limit.unwrap_or(usize::MAX));
    let until = listing.has_deadline.then(|| Instant::now() + time);
    let handle = handle.clone();
    let mut step = async move || {
        let time = until.map_or(time, |until| {
            until.saturating_duration_since(Instant::now())
        });
        scan.op.limit = left.min(LIMIT_USUAL);
        let page = handle
            .scan(&scan, handle.now().mono.plus(time.as_micros() as u64))
            .await;
        let page = page.map_err(|error| {
            let cursor = scan.op.range.position().map(|it| cursor_text(&scan, &it));
            (read_failure(&handle, error), cursor)
        })?;
        left -= page.items.len();
        let mut lines = renderer.lines(&page);
        if let Some(position) = &page.next {
            scan.op.range.advance(position);
            if left == 0 {
                lines.extend(
                    format!("{}\n", json!({ "cursor": cursor_text(&scan, position) })).bytes(),
                );
            }
        }
        let is_last = left == 0 || page.next.is_none();
        // The page's share of the memory budget covers its lines until the next step.
        Ok((Bytes::from(lines), (!is_last).then_some(page)))
    };
    // A failure of the first step is still an HTTP status.
    let first = step()
        .await
        .map_err(|(problem, _): (Box<Problem>, Option<String>)| problem)?;
    let (sender, mut receiver) = tokio::sync::mpsc::channel(1);
    tokio::spawn(async move {
        let (mut lines, mut page) = first;
        while sender.send(lines).await.is_ok() && page.is_some() && sender.reserve().await.is_ok() {
            (lines, page) = step().await.unwrap_or_else(|(problem, cursor)| {
                let line = json!({ "error": problem.to_json(), "cursor": cursor });
                (format!("{line}\n").into(), None)
            });
        }
    });
    let body = Body::stream(stream::poll_fn(move |cx| receiver.poll_recv(cx)));
    Response::builder()
        .header(CONTENT_TYPE, MEDIA[1])
        .body(body)
        .map_err(|_| Problem::internal())
}

/// Renders the items of one bucket.
struct Renderer {
    has_revisions: bool,
    /// Only in a `siblings` bucket.
    contexts: Option<Contexts>,
}

impl Renderer {
    fn page(&self, scan: &ScanQuery, page: &Page) -> Bytes {
        let (mut keys, mut folders) = (Vec::new(), Vec::new());
        for item in &page.items {
            match item {
                ScanItem::Key(key, summary, record) => {
                    keys.push(self.key(key, *summary, record.as_ref(), page));
                }
                ScanItem::Folder(folder) => folders.push(folder),
            }
        }
        let is_binary = folders.iter().any(|it| str::from_utf8(it).is_err());
        let prefixes = folders.into_iter().map(|folder| encode(folder, is_binary));
        let document = api::ScanPage {
            keys,
            prefixes: (!scan.op.range.delimiter.is_empty()).then(|| prefixes.collect()),
            prefixes_encoding: is_binary.then(|| "base64".to_owned()),
            cursor: page
                .next
                .as_ref()
                .map(|position| cursor_text(scan, position)),
        };
        serde_json::to_vec(&document)
            .expect("strings and numbers serialize")
            .into()
    }

    fn lines(&self, page: &Page) -> Vec<u8> {
        let mut lines = Vec::new();
        for item in &page.items {
            let line = match item {
                ScanItem::Key(key, summary, record) => {
                    json!(self.key(key, *summary, record.as_ref(), page))
                }
                ScanItem::Folder(folder) => match views::text(folder) {
                    (prefix, None) => json!({ "prefix": prefix }),
                    (prefix, encoding) => json!({ "prefix": prefix, "encoding": encoding }),
                },
            };
            lines.extend(line.to_string().bytes().chain([b'\n']));
        }
        lines
    }

    fn key(
        &self,
        key: &Bytes,
        summary: Summary,
        record: Option<&Record>,
        page: &Page,
    ) -> api::ScanKey {
        let mut entry = api::ScanKey::from(by_token::entry(&ListedKey::new(key.clone(), summary)));
        entry.revision = self.has_revisions.then(|| revision(summary.digest));
        let Some(mut value) = record.cloned() else {
            return entry;
        };
        if let Some(contexts) = &self.contexts {
            entry.context = Some(contexts.encode(key, &value));
            let values = value.sibling_values(page.now_micros);
            let [only] = &values[..] else {
                entry.siblings = Some(siblings::json_values(&values));
                return entry;
            };
            value = only.clone();
        }
        let bytes = value.value_bytes();
        // As in a batch, key and value share one encoding.
        let is_binary = !batch::are_text(key, &bytes);
        entry.listed.key = encode(key, is_binary);
        entry.listed.encoding = is_binary.then(|| "base64".to_owned());
        entry.value = Some(encode(&bytes, is_binary));
        entry.content_type = Some(String::from_utf8_lossy(value.content_type()).into_owned());
        entry
    }
}

fn encode(bytes: &[u8], is_binary: bool) -> String {
    if is_binary {
        STANDARD.encode(bytes)
    } else {
        String::from_utf8_lossy(bytes).into_owned()
    }
}
