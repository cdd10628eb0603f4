//! `POST /kv/{bucket}/_batch`: up to a thousand operations, a line of JSON each, answered a line each in
//! the same order, each with its own status.
//!
//! It is no transaction, and every answer says so in `X-Torc-Batch`: operations succeed and fail one by
//! one. Those on different keys run side by side, a few at a time; those on the same key one after the
//! other, in the order of their lines.

use std::borrow::Cow;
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
use serde::Deserialize;
use serde_json::{Value as Json, json};
use torc_client::api::QuorumSetting;
use torc_protocol::client::{ClientOp, ClientReply, Value};
use torc_protocol::record::{CONTENT_TYPE_MAX, KEY_LEN_MAX, Record};
use torc_protocol::register::{Outcome, revision};
use torc_protocol::version::Digest;
use torc_ring::auth::Role;
use torc_ring::{Bucket, BucketId, Quorum};

use super::admin::put_text;
use super::body::{self, Body};
use super::openapi::{Binary, params};
use super::path::parse_bucket;
use super::problem::{Access, Problem, Refused};
use super::query::{self, KeyQuery};
use super::registers::{self, WriteGuard};
use super::siblings::{self, Contexts};
use super::{Call, keys, submit, tags};
use crate::room::{self, Room};
use crate::service::Handle;

const NDJSON: &str = "application/x-ndjson";
const LINES_MAX: usize = 1_000;
/// Least bound of a whole batch in bytes; where one value may be larger, a batch may too.
pub(super) const BYTES_MAX: usize = room::BATCH_BYTES_MAX;
/// Operations in work at a time.
const IN_FLIGHT: usize = 32;
const EXPIRES_MS_MAX: u64 = 253_402_300_799_999;
const BATCH: HeaderName = HeaderName::from_static("x-torc-batch");

/// One line.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Line<'a> {
    op: Op,
    #[serde(borrow)]
    key: Cow<'a, str>,
    #[serde(borrow)]
    value: Option<Text<'a>>,
    /// `base64` when key and value are.
    encoding: Option<Encoding>,
    content_type: Option<String>,
    ttl: Option<Json>,
    /// Absolute expiry in milliseconds since 1970; 0 for never.
    expires_ms: Option<u64>,
    r: Option<QuorumSetting>,
    w: Option<QuorumSetting>,
    context: Option<String>,
    by: Option<i64>,
    if_match: Option<String>,
    if_none_match: Option<String>,
    idempotency_key: Option<String>,
}

/// A text in the memory of its line, where it stands there as it is. (Inside an `Option` serde copies a bare `Cow`.)
#[derive(Deserialize)]
struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

#[derive(Clone, Copy, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
enum Op {
    Put,
    Get,
    Delete,
    Incr,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Encoding {
    Base64,
}

/// Accepts a string or a number of seconds.
fn parse_ttl(ttl: &Json) -> Result<Duration, Refused> {
    match ttl {
        Json::String(text) => query::ttl(text),
        other => query::ttl(&other.to_string()),
    }
}

/// Run a batch of operations
///
/// Up to 1,000 lines such as `{"op":"put","key":"k","value":"v"}`; `op` may also be `get`, `delete`
/// or `incr`. Not a transaction. Clients that cannot send NDJSON may label the same bytes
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
    let lines = split(&text);
    if lines.len() > LINES_MAX {
        return Err(Problem::too_many_lines(lines.len(), LINES_MAX));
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
    let planned: Vec<Planned> = lines.into_iter().map(|line| plan(&line, &rules)).collect();
    let authorize = |planned: Planned| {
        let (key, op) = planned?;
        let role = match op {
            ClientOp::Get { .. } => Role::Read,
            _ => Role::Write,
        };
        call.permit_line(role, &name, &key)?;
        Ok((key, op))
    };
    let planned = planned.into_iter().map(authorize).collect();
    let worker = Worker {
        contexts: rules.contexts,
        has_registers,
        handle: call.handle().clone(),
        room: call.facade.room.clone(),
        trace: call.trace.clone(),
        bucket,
        time,
        // From here on: what it takes to send a large batch has a limit of its own.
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

/// Lines that hold anything, sharing the body's memory.
fn split(text: &Bytes) -> Vec<Bytes> {
    let lines = text
        .split(|&b| b == b'\n')
        .map(<[u8]>::trim_ascii)
        .filter(|line| !line.is_empty());
    lines.map(|line| text.slice_ref(line)).collect()
}

/// What a line comes to before the core is asked.
type Planned = Result<(Bytes, ClientOp), Refused>;

struct Rules {
    /// Only in a `siblings` bucket.
    contexts: Option<Contexts>,
    n: u8,
    value_bytes: usize,
    has_registers: bool,
}

fn plan(text: &Bytes, rules: &Rules) -> Planned {
    const FORM: &str = "each line must be {\"op\":\"put\"|\"get\"|\"delete\",\"key\":…} with \
        \"value\" for put, and optionally \"encoding\":\"base64\", \"content_type\", \"ttl\", \
        \"expires_ms\", \"r\", \"w\"";
    let line: Line<'_> = serde_json::from_slice(text).map_err(|error| {
        // Its lines are not those of the batch.
        let what = error
            .to_string()
            .replace(" at line 1 column ", " at column ");
        Problem::bad_json(format!("{what}; {FORM}"))
    })?;
    // A copy: a few bytes that stay somewhere for a while would keep the whole batch.
    let key = Bytes::copy_from_slice(&bytes(text, line.key, line.encoding)?);
    match key.len() {
        0 => return Err(Problem::empty_key()),
        len if len > KEY_LEN_MAX => return Err(Problem::key_too_long(len)),
        _ => {}
    }
    let guard = WriteGuard::parse(
        line.if_match.as_deref(),
        line.if_none_match.as_deref(),
        line.idempotency_key.as_deref(),
    )?;
    if line.by.is_some() && line.op != Op::Incr {
        return Err(Problem::bad_json("\"by\" is only allowed for incr"));
    }
    let op = match (line.op, line.value) {
        (Op::Incr, None) if line.expires_ms.is_some() => {
            return Err(Problem::bad_json(
                "incr accepts \"ttl\", not \"expires_ms\"",
            ));
        }
        (Op::Incr, None) => {
            registers::check_quorum(quorum("w", line.w, rules.n)?, rules.n)?;
            let ttl = line.ttl.as_ref().map(parse_ttl).transpose()?;
            ClientOp::Update {
                key: key.clone(),
                update: Box::new(registers::increment(line.by.unwrap_or(1), ttl)),
            }
        }
        (Op::Get, None) => ClientOp::Get {
            key: key.clone(),
            r: quorum("r", line.r, rules.n)?,
        },
        (Op::Put, Some(Text(value))) => {
            let value = bytes(text, value, line.encoding)?;
            if value.len() > rules.value_bytes {
                return Err(Problem::body_too_large(rules.value_bytes));
            }
            let content_type = Bytes::from(line.content_type.unwrap_or_default());
            if content_type.len() > CONTENT_TYPE_MAX {
                return Err(Problem::content_type_too_long(content_type.len()));
            }
            HeaderValue::from_bytes(&content_type)
                .map_err(|_| Problem::bad_json("content_type is not a valid header value"))?;
            let ttl = line.ttl.as_ref().map(parse_ttl).transpose()?;
            if line
                .expires_ms
                .is_some_and(|at| ttl.is_some() || at > EXPIRES_MS_MAX)
            {
                return Err(Problem::bad_json(
                    "expires_ms must be in milliseconds since 1970, before the year 10000, and \
                     cannot be combined with ttl",
                ));
            }
            let value = Value {
                bytes: value,
                content_type,
                expires_ms: line.expires_ms,
                ttl_ms: ttl.map(|ttl| ttl.as_millis() as u64),
            };
            write(key.clone(), Some(value), quorum("w", line.w, rules.n)?)
        }
        (Op::Delete, None) => write(key.clone(), None, quorum("w", line.w, rules.n)?),
        (Op::Put, None) => return Err(Problem::bad_json("put requires a \"value\"")),
        (Op::Get | Op::Delete | Op::Incr, Some(_)) => {
            return Err(Problem::bad_json("\"value\" is only allowed for put"));
        }
    };
    let op = guard.protect_line(op, rules.has_registers, rules.n)?;
    let op = with_context(op, line.context.as_deref(), rules)?;
    Ok((key, op))
}

fn with_context(op: ClientOp, context: Option<&str>, rules: &Rules) -> Result<ClientOp, Refused> {
    let Some(context) = context else {
        return Ok(op);
    };
    let (ClientOp::Put { key, .. }, Some(contexts)) = (&op, &rules.contexts) else {
        return Err(Problem::bad_json(
            "\"context\" is only allowed for put and delete in a `siblings` bucket",
        ));
    };
    let seen = contexts.decode(key, context.as_bytes())?;
    Ok(op.replacing(seen))
}

fn write(key: Bytes, value: Option<Value>, w: Option<Quorum>) -> ClientOp {
    ClientOp::Put {
        key,
        value,
        w,
        sloppy: None,
        fsync: false,
        context: None,
    }
}

/// Key or value of a line, in the line's own memory where it stands there as it is.
fn bytes(line: &Bytes, text: Cow<'_, str>, encoding: Option<Encoding>) -> Result<Bytes, Refused> {
    match encoding {
        None => Ok(match text {
            Cow::Borrowed(text) => line.slice_ref(text.as_bytes()),
            Cow::Owned(text) => Bytes::from(text),
        }),
        Some(Encoding::Base64) => STANDARD.decode(&*text).map(Bytes::from).map_err(|_| {
            Problem::bad_json("\"encoding\" is base64, but the key or value is not valid base64")
        }),
    }
}

fn quorum(
    name: &'static str,
    given: Option<QuorumSetting>,
    n: u8,
) -> Result<Option<Quorum>, Refused> {
    let text = match given {
        None => return Ok(None),
        Some(QuorumSetting::Number(number)) => number.to_string(),
        Some(QuorumSetting::Word(word)) => word,
    };
    let quorum = query::quorum(name, &text)?;
    if quorum.fits(n) {
        Ok(Some(quorum))
    } else {
        Err(Problem::quorum_too_large(name, quorum, n))
    }
}

/// What every operation of a batch has in common.
struct Worker {
    /// Only in a `siblings` bucket.
    contexts: Option<Contexts>,
    has_registers: bool,
    handle: Handle,
    room: Room,
    trace: Bytes,
    bucket: BucketId,
    /// For each operation.
    time: Duration,
    /// For all of them, where the client has set a deadline.
    until: Option<Instant>,
    /// The whole batch, which counts as a body in memory until the last line is answered.
    #[allow(dead_code, reason = "dropped with the batch")]
    text: Bytes,
}

/// Does the operations and hands out their answers in order, each as soon as those before it are done.
fn run(
    worker: Arc<Worker>,
    planned: Vec<Planned>,
) -> impl futures_util::Stream<Item = Bytes> + Send + 'static {
    struct Running<F: Future> {
        ahead: std::iter::Peekable<std::vec::IntoIter<Planned>>,
        working: FuturesOrdered<F>,
        /// Keys of what is in work: the next line on one of them waits until all of that is done.
        busy: BTreeSet<Bytes>,
    }
    let start = Running {
        ahead: planned.into_iter().peekable(),
        working: FuturesOrdered::new(),
        busy: BTreeSet::new(),
    };
    futures_util::stream::unfold(start, move |mut running| {
        let worker = Arc::clone(&worker);
        async move {
            if running.working.is_empty() {
                running.busy.clear();
            }
            while running.working.len() < IN_FLIGHT {
                let waits = |planned: &Planned| {
                    planned
                        .as_ref()
                        .is_ok_and(|(key, _)| running.busy.contains(key))
                };
                let Some(planned) = running.ahead.next_if(|planned| !waits(planned)) else {
                    break;
                };
                if let Ok((key, _)) = &planned {
                    running.busy.insert(key.clone());
                }
                running
                    .working
                    .push_back(line(Arc::clone(&worker), planned));
            }
            let line = running.working.next().await?;
            Some((line, running))
        }
    })
}

/// The line that answers an operation. It waits for those before it, and for the client: a large one counts as
/// memory, and says so where there is none.
async fn line(worker: Arc<Worker>, planned: Planned) -> Bytes {
    let text = |answer: &Json| Bytes::from(answer.to_string() + "\n");
    let answer = answer(&worker, planned).await;
    let line = text(&answer);
    if line.len() <= room::SMALL {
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

async fn answer(worker: &Worker, planned: Planned) -> Json {
    let (key, op) = match planned {
        Ok(planned) => planned,
        Err(refused) => {
            return json!({ "status": refused.status.as_u16(), "error": refused.to_json() });
        }
    };
    let access = if matches!(op, ClientOp::Get { .. }) {
        Access::Read
    } else {
        Access::Write
    };
    let left = worker
        .until
        .map(|until| until.saturating_duration_since(Instant::now()));
    if left.is_some_and(|left| left.is_zero()) {
        let mut line = failed(&Problem::batch_over());
        put_text(&mut line, "key", &key);
        return line;
    }
    let reply = submit(
        &worker.handle,
        worker.trace.clone(),
        worker.bucket,
        op,
        left.unwrap_or(worker.time),
    )
    .await;
    if let (
        ClientReply::Found {
            record: Some(set),
            now_micros,
        },
        Some(contexts),
    ) = (&reply, &worker.contexts)
    {
        let mut line = siblings_line(worker, &key, set, *now_micros);
        line["context"] = json!(contexts.encode(&key, set));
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
            return value_line(worker, &key, &record, record.digest());
        }
        ClientReply::Updated(Outcome::Counted(digest, number)) => {
            let line = tagged(worker, json!({ "status": 200 }), digest);
            return with_texts(line, &key, number.to_string().as_bytes());
        }
        ClientReply::Updated(outcome @ Outcome::ConditionFailed(Some(digest))) => {
            tagged(worker, failed(&Problem::not_applied(outcome)), digest)
        }
        ClientReply::Updated(outcome) => failed(&Problem::not_applied(outcome)),
        ClientReply::Found { .. } => failed(&Problem::no_key()),
        ClientReply::Failed(error) => {
            failed(&Problem::client(error, access, worker.handle.ready()))
        }
        ClientReply::Listed { .. }
        | ClientReply::Scanned { .. }
        | ClientReply::Changed
        | ClientReply::Verified { .. }
        | ClientReply::Prepared { .. } => failed(&Problem::internal()),
    };
    put_text(&mut line, "key", &key);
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

/// Key and value in one line share one encoding: text only where both are.
fn with_texts(mut line: Json, key: &[u8], value: &[u8]) -> Json {
    if are_text(key, value) {
        line["key"] = json!(String::from_utf8_lossy(key));
        line["value"] = json!(String::from_utf8_lossy(value));
    } else {
        line["key"] = json!(STANDARD.encode(key));
        line["value"] = json!(STANDARD.encode(value));
        line["encoding"] = json!("base64");
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_stays_where_it_is_and_a_key_does_not() {
        let line = Bytes::from_static(br#"{"op":"put","key":"k","value":"as it is"}"#);
        let rules = Rules {
            contexts: None,
            has_registers: false,
            n: 3,
            value_bytes: 100,
        };
        let (key, op) = plan(&line, &rules).expect("a good line");
        let ClientOp::Put {
            value: Some(value), ..
        } = op
        else {
            panic!("a put: {op:?}");
        };
        assert_eq!((&key[..], &value.bytes[..]), (&b"k"[..], &b"as it is"[..]));
        let inside = line.as_ptr_range();
        assert!(inside.contains(&value.bytes.as_ptr()));
        assert!(!inside.contains(&key.as_ptr()));
    }
}
