//! `POST /kv/{bucket}/_batch`: up to 1,000 operations, one JSON line each. The response has one line per operation, in
//! the same order, each with its own status.
//!
//! A batch is not a transaction, as `X-Torc-Batch` states in every response: operations succeed or fail individually.
//! Operations on different keys run with bounded concurrency; those on the same key run sequentially, in line order.
//!
//! A batch holds its body, the values decoded from it, a bounded number of read values, and one rendered line.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::stream::{FuturesOrdered, StreamExt as _};
use http::header::CONTENT_TYPE;
use http::{HeaderName, HeaderValue, Response};
use hyper::body::Incoming;
use serde_json::{Value as Json, json};
use torc_protocol::client::{ClientOp, ClientReply};
use torc_protocol::record::Record;
use torc_protocol::register::{Outcome, revision};
use torc_protocol::version::Digest;
use torc_ring::auth::Role;
use torc_ring::{Bucket, BucketId};

use self::line::{Planned, Rules, plan};
use super::admin::put_text;
use super::body::{self, Body};
use super::openapi::{Binary, params};
use super::path::parse_bucket;
use super::problem::{Access, Problem, Refused};
use super::query::KeyQuery;
use super::siblings::{self, Contexts};
use super::{Call, keys, submit, tags};
use crate::memory_budget::{self, MemoryBudget};
use crate::service::Handle;

mod line;

const NDJSON: &str = "application/x-ndjson";
const LINES_MAX: usize = 1_000;
/// Batch size limit in bytes. It is raised if necessary to fit a value of the maximum size.
pub(super) const BYTES_MAX: usize = memory_budget::BATCH_BYTES_MAX;
/// Maximum operations in flight per batch.
const IN_FLIGHT: usize = 32;
/// Expected size of the values that one batch has read and not yet sent, in bytes.
const READ_AHEAD_BYTES: usize = 8 << 20;
const BATCH: HeaderName = HeaderName::from_static("x-torc-batch");

/// Run a batch of operations
///
/// Up to 1,000 lines such as `{"op":"put","key":"k","value":"v"}`; `op` may also be `get`, `delete`,
/// `incr` or `expire`. Not a transaction. Clients that cannot send NDJSON may label the same bytes
/// `application/octet-stream`, and get that type back.
#[utoipa::path(post, path = "/kv/{bucket}/_batch", tag = "keys",
    params(params::Deadline),
    request_body(content((Binary = "application/octet-stream"), (String = "application/x-ndjson"))),
    responses(
        (status = 200, description = "One line for each operation, in order", content((Binary = "application/octet-stream"), (String = "application/x-ndjson"))),
        (status = 404, description = "No such bucket"),
        (status = 413, description = "Too many lines or bytes"),
    ),
)]
pub(super) async fn serve(call: &Call<'_>, body: Incoming) -> Result<Response<Body>, Refused> {
    let path = call.parts.uri.path();
    let raw = path
        .strip_prefix("/kv/")
        .and_then(|rest| rest.strip_suffix("/_batch"))
        .unwrap_or_default();
    let name = parse_bucket(raw.as_bytes()).map_err(|error| keys::refuse_path(error, path))?;
    call.guard.caller.require_on(Role::Read, &name, None)?;
    let asked = KeyQuery::parse(call.parts.uri.query(), &["deadline"])?;
    let (mut time, together) = call.deadlines(asked.deadline)?;
    let media = call
        .heads
        .content_type
        .and_then(|value| value.to_str().ok()?.split(';').next());
    let is_sent =
        |known: &&str| media.is_some_and(|media| media.trim().eq_ignore_ascii_case(known));
    let Some(media) = [NDJSON, "application/octet-stream"]
        .into_iter()
        .find(is_sent)
    else {
        return Err(Problem::media_type(NDJSON));
    };
    let view = call.view_with(&name, &mut time).await?;
    let Some(&Bucket { id: bucket, n, .. }) = view.config.bucket(&name) else {
        return Err(Problem::no_bucket(&name));
    };
    let limits = &call.handle().settings().limits;
    let most = BYTES_MAX.max(limits.value_bytes.saturating_mul(3) / 2);
    let text = body::gather(call.guard, body, most).await?;
    // Of an array with one element on each line, only the last would parse and be applied.
    if text.trim_ascii_start().starts_with(b"[") {
        return Err(Problem::bad_json(
            "the body is a JSON array; send one object per line",
        ));
    }
    let mut rest = split(&text);
    let lines: Vec<&[u8]> = rest.by_ref().take(LINES_MAX).collect();
    if let excess @ 1.. = rest.count() {
        return Err(Problem::too_many_lines(LINES_MAX + excess, LINES_MAX));
    }
    let has_registers = call.handle().has_registers(bucket);
    let contexts = call.handle().has_siblings(bucket).then(|| Contexts {
        codec: call.facade.contexts(&view).clone(),
        bucket,
    });
    let rules = Rules {
        contexts,
        has_registers,
        n,
        value_bytes: limits.value_bytes,
    };
    let planned = lines
        .into_iter()
        .map(|line| plan(&text.slice_ref(line), &rules));
    let authorize = |planned: Planned| {
        let (key, op) = planned?;
        let role = match op {
            ClientOp::Get { .. } => Role::Read,
            _ => Role::Write,
        };
        call.permit_line(role, &name, &key)?;
        Ok((key, op))
    };
    let planned = planned.map(authorize).collect();
    let worker = Worker {
        contexts: rules.contexts,
        has_registers,
        handle: call.handle().clone(),
        room: call.facade.room.clone(),
        trace: call.trace.clone(),
        bucket,
        time,
        // The deadline starts now, because the upload has its own timeout.
        until: together.then(|| Instant::now() + time),
        text,
    };
    let mut response = Response::new(Body::stream(run(Arc::new(worker), planned)));
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static(media));
    response
        .headers_mut()
        .insert(BATCH, HeaderValue::from_static("not-a-transaction"));
    Ok(response)
}

/// Returns the lines that are not blank.
fn split(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    text.split(|&byte| byte == b'\n')
        .map(<[u8]>::trim_ascii)
        .filter(|line| !line.is_empty())
}

/// State shared by all operations of a batch.
struct Worker {
    /// Only in a `siblings` bucket.
    contexts: Option<Contexts>,
    has_registers: bool,
    handle: Handle,
    room: MemoryBudget,
    trace: Bytes,
    bucket: BucketId,
    /// Timeout per operation.
    time: Duration,
    /// Deadline for the whole batch, if the client set one.
    until: Option<Instant>,
    /// The request body, which counts against the memory budget until the last line has its response.
    #[allow(dead_code, reason = "dropped with the batch")]
    text: Bytes,
}

/// The result of a line. A value in it counts against the memory budget from the moment it is read.
enum Completed {
    Replied(Bytes, Access, ClientReply),
    /// The batch's deadline passed before the operation on this key started.
    Skipped(Bytes),
    Invalid(Refused),
}

/// Runs the operations, and yields their response lines in order. A line is rendered only when the client is ready for it.
fn run(
    worker: Arc<Worker>,
    planned: Vec<Planned>,
) -> impl futures_util::Stream<Item = Bytes> + Send + 'static {
    struct Running<F: Future> {
        ahead: std::iter::Peekable<std::vec::IntoIter<Planned>>,
        working: FuturesOrdered<F>,
        /// Keys of the operations in flight. A line on one of these keys waits until all of those operations finish.
        busy: BTreeSet<Bytes>,
        /// The expected size of a read value: the limit at first, then a decaying maximum of those seen.
        value_bytes: usize,
    }
    let start = Running {
        ahead: planned.into_iter().peekable(),
        working: FuturesOrdered::new(),
        busy: BTreeSet::new(),
        value_bytes: worker.handle.settings().limits.value_bytes,
    };
    futures_util::stream::unfold(start, move |mut running| {
        let worker = Arc::clone(&worker);
        async move {
            if running.working.is_empty() {
                running.busy.clear();
            }
            while running.working.len() < IN_FLIGHT {
                let is_read_ahead_full =
                    running.working.len() * running.value_bytes >= READ_AHEAD_BYTES;
                let waits = |planned: &Planned| {
                    planned.as_ref().is_ok_and(|(key, op)| {
                        running.busy.contains(key)
                            || (is_read_ahead_full && matches!(op, ClientOp::Get { .. }))
                    })
                };
                let Some(planned) = running.ahead.next_if(|planned| !waits(planned)) else {
                    break;
                };
                if let Ok((key, _)) = &planned {
                    running.busy.insert(key.clone());
                }
                running
                    .working
                    .push_back(execute(Arc::clone(&worker), planned));
            }
            let completed = running.working.next().await?;
            if let Completed::Replied(_, _, ClientReply::Found { record, .. }) = &completed {
                let len = record.as_ref().map_or(0, Record::len);
                running.value_bytes = len.max(running.value_bytes / 2);
            }
            Some((render(&worker, completed), running))
        }
    })
}

async fn execute(worker: Arc<Worker>, planned: Planned) -> Completed {
    let (key, op) = match planned {
        Ok(planned) => planned,
        Err(refused) => return Completed::Invalid(refused),
    };
    let access = if matches!(op, ClientOp::Get { .. }) {
        Access::Read
    } else {
        Access::Write
    };
    let time = worker.until.map_or(worker.time, |until| {
        until.saturating_duration_since(Instant::now())
    });
    if worker.until.is_some() && time.is_zero() {
        return Completed::Skipped(key);
    }
    let reply = submit(
        &worker.handle,
        worker.trace.clone(),
        worker.bucket,
        op,
        time,
    )
    .await;
    Completed::Replied(key, access, reply)
}

/// Returns a response line. A large one counts against the memory budget, and becomes an error if that is full.
fn render(worker: &Worker, completed: Completed) -> Bytes {
    let text = |answer: &Json| {
        let mut text = serde_json::to_vec(answer).expect("JSON values serialize");
        text.push(b'\n');
        // The budget counts only the length.
        Bytes::from(text.into_boxed_slice())
    };
    let answer = match completed {
        Completed::Replied(key, access, reply) => reply_line(worker, &key, access, reply),
        Completed::Skipped(key) => {
            let mut line = failed(&Problem::batch_over());
            put_text(&mut line, "key", &key);
            line
        }
        Completed::Invalid(mut refused) => {
            refused.ensure_outcome();
            failed(&refused)
        }
    };
    let line = text(&answer);
    if line.len() <= memory_budget::SMALL {
        return line;
    }
    if let Some(share) = worker.room.take(line.len()) {
        return share.hold(line);
    }
    let mut refused = failed(&Problem::no_room_for_body());
    for name in ["key", "encoding"] {
        if let Some(value) = answer.get(name) {
            refused[name] = value.clone();
        }
    }
    text(&refused)
}

fn reply_line(worker: &Worker, key: &[u8], access: Access, reply: ClientReply) -> Json {
    if let (
        ClientReply::Found {
            record: Some(set),
            now_micros,
        },
        Some(contexts),
    ) = (&reply, &worker.contexts)
    {
        let mut line = siblings_line(worker, key, set, *now_micros);
        line["context"] = json!(contexts.encode(key, set));
        return line;
    }
    let mut line = match reply {
        ClientReply::Stored { digest, superseded } => {
            let mut line = tagged(worker, json!({ "status": 204 }), digest);
            if superseded {
                line["superseded"] = json!(true);
            }
            line
        }
        ClientReply::Found {
            record: Some(record),
            now_micros,
        } if record.is_visible(now_micros) => {
            return value_line(worker, key, &record, record.digest());
        }
        ClientReply::Updated(Outcome::Counted(digest, number)) => {
            let line = tagged(worker, json!({ "status": 200 }), digest);
            return with_texts(line, key, number.to_string().as_bytes());
        }
        ClientReply::Updated(outcome @ Outcome::ConditionFailed(Some(digest))) => {
            tagged(worker, failed(&Problem::not_applied(outcome)), digest)
        }
        ClientReply::Updated(outcome) => failed(&Problem::not_applied(outcome)),
        ClientReply::Found { .. } => failed(&Problem::no_key()),
        ClientReply::Failed(error) => {
            let mut problem = Problem::client(error, access, worker.handle.ready());
            if access == Access::Write {
                problem.ensure_outcome();
            }
            failed(&problem)
        }
        ClientReply::Listed { .. }
        | ClientReply::Scanned { .. }
        | ClientReply::Changed
        | ClientReply::Verified { .. }
        | ClientReply::Prepared { .. } => failed(&Problem::internal()),
    };
    put_text(&mut line, "key", key);
    line
}

fn value_line(worker: &Worker, key: &[u8], value: &Record, digest: Digest) -> Json {
    let mut line = tagged(worker, json!({ "status": 200 }), digest);
    line["content_type"] = json!(String::from_utf8_lossy(value.content_type()));
    if let Some(expiry) = value.expiry() {
        line["expires_ms"] = json!(expiry / 1_000);
    }
    with_texts(line, key, &value.value_bytes())
}

fn siblings_line(worker: &Worker, key: &[u8], set: &Record, now_micros: u64) -> Json {
    let mut line = match &set.sibling_values(now_micros)[..] {
        [] => failed(&Problem::no_key()),
        [value] => return value_line(worker, key, value, set.digest()),
        values => tagged(
            worker,
            json!({ "status": 300, "siblings": siblings::json_values(values) }),
            set.digest(),
        ),
    };
    put_text(&mut line, "key", key);
    line
}

/// Adds the ETag and, in a `linearizable` bucket, the revision.
fn tagged(worker: &Worker, mut line: Json, digest: Digest) -> Json {
    line["etag"] = json!(tags::etag_text(&digest));
    if worker.has_registers {
        line["revision"] = json!(revision(digest));
    }
    line
}

fn failed(problem: &Problem) -> Json {
    json!({ "status": problem.status.as_u16(), "error": problem.to_json() })
}

/// Returns whether JSON can carry both a key and its value as text.
pub(super) fn are_text(key: &[u8], value: &[u8]) -> bool {
    // JSON takes six bytes for a control character, so a large value full of them exceeds what clients accept.
    let is_control = |byte: &&u8| byte.is_ascii_control() && !byte.is_ascii_whitespace();
    let inflates =
        value.len() > BYTES_MAX / 2 && value.iter().filter(is_control).count() > value.len() / 16;
    !inflates && str::from_utf8(key).is_ok() && str::from_utf8(value).is_ok()
}

/// Adds key and value to a line. They share one encoding: text only if both are text.
fn with_texts(mut line: Json, key: &[u8], value: &[u8]) -> Json {
    if are_text(key, value) {
        line["key"] = json!(String::from_utf8_lossy(key));
        line["value"] = json!(String::from_utf8_lossy(value));
    } else {
        line["key"] = json!(STANDARD.encode(key));
        line["value"] = STANDARD.encode(value).into();
        line["encoding"] = json!("base64");
    }
    line
}
