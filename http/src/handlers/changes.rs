//! `POST /kv/{bucket}/_changes`: a page of the change stream. It is a read; the cursor is too long for a query.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::Response;
use http::header::CONTENT_TYPE;
use hyper::body::Incoming;
use serde_json::Value as Json;
use tokio::time::Instant;
use torc_client::api;
use torc_protocol::io::stream::{CHANGES_LIMIT_MAX, CURSOR_TEXT_MAX, ChangePage};
use torc_protocol::record::KEY_LEN_MAX;
use torc_ring::Quorum;
use torc_ring::auth::Role;
use torc_shell::service::auth::Caller;
use torc_shell::service::keys::{ChangesQuery, ITEM_WORK, OpenBucket};
use torc_shell::service::views;

use crate::context::Call;
use crate::extract::query::{self, KeyQuery};
use crate::extract::resource::bucket_before;
use crate::extract::{body, headers, json};
use crate::openapi::params;
use crate::render::body::Body;
use crate::render::listing::{scan_key, warned};
use crate::render::problem::{Problem, Refused};
use crate::render::response::Reply;

const LIMIT_DEFAULT: usize = 1_000;
/// The longest cursor, and room for a prefix in which JSON escapes every byte.
const BODY_BYTES_MAX: usize = CURSOR_TEXT_MAX + 8 * KEY_LEN_MAX;

/// Read the change stream
///
/// Returns the current state of the keys that changed after `cursor`, at least once. The bucket needs the setting
/// `changes`. To start, send no cursor, scan the bucket with `r=quorum` (or the response's `r`), and then follow the
/// returned cursor.
#[utoipa::path(post, path = "/kv/{bucket}/_changes", tag = "keys",
    params(params::Deadline),
    request_body = api::ChangesRequest,
    responses(
        (status = 200, description = "A page of changes, which may be empty", body = api::ChangesPage),
        (status = 400, description = "The cursor is damaged or from another bucket, or the bucket lacks the setting"),
        (status = 404, description = "No such bucket"),
        (status = 410, description = "Changes since the cursor are lost; start again without it"),
        (status = 503, description = "No quorum before the deadline; send the same cursor again"),
    ),
)]
pub(crate) async fn serve(call: &Call<'_>, body: Incoming) -> Reply {
    let name = bucket_before(call, "/_changes")?;
    call.guard.caller.require_on(Role::Read, &name, None)?;
    let deadline = KeyQuery::parse(call.parts.uri.query(), &["deadline"])?.deadline;
    let mut timeout = headers::timeout(call, deadline)?;
    let text = body::gather(call.guard, body, BODY_BYTES_MAX).await?;
    let (cursor, mut query) = parse(match text.trim_ascii() {
        [] => api::ChangesRequest::default(),
        // A copy, because the body may share the connection's whole read buffer, which a wait would keep.
        object @ [b'{', ..] => json::parse(call.guard, Bytes::copy_from_slice(object))?,
        _ => return Err(Problem::bad_json("the body must be a JSON object")),
    })?;
    drop(text);
    let bucket = call
        .keys()
        .await_bucket_with(&name, &mut timeout, OpenBucket::has_change_log)
        .await?;
    let cursor = cursor.map(|text| bucket.decode_cursor(&text)).transpose();
    query.cursor = cursor.map_err(Problem::damaged_cursor)?;
    let (request, slot) = (call.request(timeout), &call.guard.slot);
    let deadline = Instant::now() + timeout + query.wait;
    let changes = call.keys().changes(request, slot, &bucket, query).await?;
    let work = changes
        .page
        .items
        .iter()
        .map(|item| ITEM_WORK + item.weight())
        .sum();
    let encode = || serde_json::to_vec(&render(request.caller, &bucket, &changes.page));
    let deadline = deadline.min(Instant::now() + timeout);
    let document = call.keys().finish(work, deadline, encode).await?;
    let document = document.expect("strings and numbers serialize");
    Response::builder()
        .header(CONTENT_TYPE, "application/json")
        // The memory budget counts only the length.
        .body(Body::full(document.into_boxed_slice()))
        .map(|response| warned(response, call.keys().stale_read_warning(&bucket, Some(Quorum::LOCAL))))
        .map_err(|_| Problem::internal())
}

/// Returns the cursor's text, which only the bucket can decode, and the rest of the query.
fn parse(request: api::ChangesRequest) -> Result<(Option<String>, ChangesQuery), Refused> {
    let prefix = request.prefix.unwrap_or_default();
    let prefix = match request.encoding.as_deref() {
        None => prefix.into_bytes(),
        Some("base64") => STANDARD
            .decode(&prefix)
            .map_err(|_| Problem::bad_parameter("prefix", &prefix, "base64"))?,
        Some(other) => return Err(Problem::bad_parameter("encoding", other, "base64")),
    };
    if prefix.len() > KEY_LEN_MAX {
        return Err(Problem::key_too_long(prefix.len()));
    }
    let limit = request.limit.unwrap_or(LIMIT_DEFAULT);
    if !(1..=CHANGES_LIMIT_MAX).contains(&limit) {
        let given = limit.to_string();
        return Err(Problem::bad_parameter("limit", &given, "1 to 10000"));
    }
    let query = ChangesQuery {
        cursor: None,
        prefix: prefix.into(),
        limit,
        values: request.values.unwrap_or(true),
        wait: request.wait.map_or(Ok(Duration::ZERO), parse_wait)?,
    };
    Ok((request.cursor, query))
}

fn parse_wait(wait: Json) -> Result<Duration, Refused> {
    let text = match wait {
        Json::String(text) => text,
        Json::Number(seconds) => format!("{}s", seconds.to_string().trim_end_matches(".0")),
        other => other.to_string(),
    };
    match text.as_str() {
        "0ms" | "0s" | "0m" => Ok(Duration::ZERO),
        text => query::wait(text),
    }
}

fn render(caller: &Caller, bucket: &OpenBucket, page: &ChangePage) -> api::ChangesPage {
    let changes = page.items.iter().map(|item| {
        let Some(summary) = item.live else {
            let (key, encoding) = views::text(&item.key);
            return api::ChangeItem::Delete { key, encoding };
        };
        let record = item.record.as_ref();
        let entry = scan_key(bucket, &item.key, summary, record, page.now_micros);
        api::ChangeItem::Put(Box::new(entry))
    });
    api::ChangesPage {
        changes: changes.collect(),
        cursor: bucket.encode_cursor(caller, &page.cursor),
        more: page.more,
        r: bucket.reads_locally().then(|| "local".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn any_request_is_bounded_or_refused(
            fields in prop::collection::btree_map(
                "cursor|prefix|encoding|limit|values|wait",
                r#"true|null|0|7|-1|1\.5|10001|\[]|"(|base64|YQ==|0s|5m|6m|99999999999999999999s|é{600})""#,
                0..4,
            ),
        ) {
            let fields: Vec<_> = fields.iter().map(|(name, it)| format!(r#""{name}":{it}"#)).collect();
            match serde_json::from_str(&format!("{{{}}}", fields.join(","))).map(parse) {
                Ok(Ok((_, query))) => prop_assert!(
                    query.prefix.len() <= KEY_LEN_MAX
                        && (1..=CHANGES_LIMIT_MAX).contains(&query.limit)
                        && query.wait <= Duration::from_secs(300)
                ),
                Ok(Err(problem)) => prop_assert!(problem.status == 400 && problem.detail.len() < 1_000),
                Err(error) => prop_assert!(error.is_data()),
            }
        }
    }
}
