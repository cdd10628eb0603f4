//! Lists an ordered bucket in byte order: as a JSON page that can be watched, or as a stream.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, ETAG, IF_NONE_MATCH};
use http::{Response, StatusCode};
use serde_json::json;
use tokio::time::Instant;
use torc_client::api;
use torc_protocol::client::ScanItem;
use torc_shell::service::keys::scan::{Page, ScanQuery};
use torc_shell::service::keys::{KeyError, OpenBucket};
use torc_shell::service::views;

use super::{LIMIT_DEFAULT, Listing, MEDIA, cursor_text};
use crate::context::{Call, Streamed};
use crate::extract::conditions::Tags;
use crate::render::body::Body;
use crate::render::listing::{encode, scan_key};
use crate::render::problem::{Problem, Refused};
use crate::render::response::{Reply, reserve};

pub(super) async fn serve(call: &Call<'_>, listing: &Listing) -> Reply {
    let (keys, bucket, scan) = (call.keys(), &listing.bucket, listing.scan()?);
    if listing.is_streamed {
        return streamed(call, listing, scan).await;
    }
    let (renderer, began) = (Renderer(bucket), Instant::now());
    let is_known = |etag: &str| Tags(call.parts.headers.get_all(IF_NONE_MATCH)).contain(etag);
    let page = match listing.options.wait {
        Some(_) if call.heads.if_none_match.is_none() => return Err(Problem::bad_wait()),
        Some(wait) => {
            let request = call.request(listing.options.deadline.map_or(wait, |it| it.min(wait)));
            let (watches, slot) = (keys.range_watches(), &call.guard.slot);
            watches
                .watch(keys, request, slot, bucket, scan.clone(), is_known)
                .await?
        }
        None => Arc::new(
            keys.scan(call.request(listing.timeout), bucket, &scan)
                .await?,
        ),
    };
    let mut response = Response::builder().header(ETAG, &page.etag);
    let body = if is_known(&page.etag) {
        response = response.status(StatusCode::NOT_MODIFIED);
        Body::empty()
    } else if listing.options.wait.is_none() {
        response = response.header(CONTENT_TYPE, MEDIA[0]);
        let render = || renderer.page(&scan, &page);
        Body::full(
            keys.finish(page.memory(), began + listing.timeout, render)
                .await?,
        )
    } else {
        let bytes = if let Some(bytes) = page.rendered.get() {
            bytes.clone()
        } else {
            let render_once = || match page.rendered.get() {
                Some(bytes) => Ok(bytes.clone()),
                None => reserve(call, renderer.page(&scan, &page))
                    .map(|bytes| page.rendered.get_or_init(|| bytes).clone()),
            };
            let longest = listing
                .options
                .wait
                .unwrap_or_default()
                .max(keys.settings().deadline_max);
            let deadline = (began + longest).min(Instant::now() + listing.timeout);
            keys.finish(page.memory(), deadline, render_once).await??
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
async fn streamed(call: &Call<'_>, listing: &Listing, mut scan: ScanQuery) -> Reply {
    if listing.options.wait.is_some() {
        return Err(Problem::not_acceptable(MEDIA[0]));
    }
    let mut left = listing.options.limit.unwrap_or(usize::MAX);
    let stream = Streamed::new(
        call,
        listing.bucket.clone(),
        listing.timeout,
        listing.has_deadline,
    );
    let reverse = scan.op.range.reverse;
    let mut has_begun = false;
    let mut step = async move || {
        let bucket = &stream.bucket;
        scan.op.limit = left.min(LIMIT_DEFAULT);
        let rendered = async {
            let deadline = Instant::now() + stream.request().timeout;
            let page = stream.keys.scan(stream.request(), bucket, &scan).await?;
            let render = || Renderer(bucket).lines(&page);
            let lines = stream.keys.finish(page.memory(), deadline, render).await?;
            Ok::<_, KeyError>((page, lines))
        };
        let (page, mut lines) = rendered.await.map_err(|error| {
            let (problem, position) = (Refused::from(error), scan.op.range.position());
            if has_begun {
                stream.record_line(problem.status.as_u16());
            }
            (
                problem,
                position.map(|it| cursor_text(bucket, reverse, &it)),
            )
        })?;
        has_begun = true;
        left -= page.items.len();
        if let Some(position) = &page.next {
            scan.op.range.advance(position);
            if left == 0 {
                lines.extend(
                    format!(
                        "{}\n",
                        json!({ "cursor": cursor_text(bucket, reverse, position) })
                    )
                    .bytes(),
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
struct Renderer<'a>(&'a OpenBucket);

impl Renderer<'_> {
    fn page(&self, scan: &ScanQuery, page: &Page) -> Bytes {
        let (mut keys, mut folders) = (Vec::new(), Vec::new());
        for item in &page.items {
            match item {
                ScanItem::Key(key, summary, record) => {
                    keys.push(scan_key(
                        self.0,
                        key,
                        *summary,
                        record.as_ref(),
                        page.now_micros,
                    ));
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
                .map(|position| cursor_text(self.0, scan.op.range.reverse, position)),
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
                    json!(scan_key(
                        self.0,
                        key,
                        *summary,
                        record.as_ref(),
                        page.now_micros
                    ))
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
}
