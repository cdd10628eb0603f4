//! `POST /kv/{bucket}/_batch`: up to 1,000 operations, one JSON line each. The response has one line per operation, in
//! the same order, each with its own status.
//!
//! A batch is not a transaction, as `X-Torc-Batch` states in every response: operations succeed or fail individually.
//! Operations on different keys run with bounded concurrency; those on the same key run sequentially, in line order.
//! With `copy`, consecutive puts of one key are one write, because each write stores and replicates all siblings.
//!
//! A batch holds its body, the values decoded from it, a bounded number of read values, and one rendered line.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::stream::{FuturesOrdered, StreamExt as _};
use http::header::CONTENT_TYPE;
use http::{HeaderName, HeaderValue, Response};
use hyper::body::Incoming;
use serde_json::{Value as Json, json};
use tokio::sync::Mutex;
use tokio::time::Instant;
use torc_protocol::record::Record;
use torc_protocol::register::Outcome;
use torc_ring::auth::Role;
use torc_shell::memory_budget::{self, Share};
use torc_shell::owned_task::OwnedTask;
use torc_shell::scheduling::with_others;
use torc_shell::service::keys::{Found, KeyError, OpenBucket, ReadFrom, Written};

use self::window::Window;
use crate::audit;
use crate::context::{Call, Streamed};
use crate::extract::operation::{self, Container, Operation, Parser};
use crate::extract::query::{self, KeyQuery};
use crate::extract::resource::{bucket_before, open_bucket};
use crate::extract::{body, headers};
use crate::openapi::{Binary, params};
use crate::render::body::Body;
use crate::render::lines::{failed, tagged, value_line, with_key, with_texts};
use crate::render::problem::{Problem, Refused};
use crate::render::response::encoded;
use crate::render::siblings;

mod common;
mod window;

const NDJSON: &str = "application/x-ndjson";
const BATCH: HeaderName = HeaderName::from_static("x-torc-batch");

/// Run a batch of operations
///
/// Up to 1,000 lines such as `{"op":"put","key":"k","value":"v"}`; `op` may also be `get`, `delete`,
/// `incr` or `expire`. Not a transaction. Clients that cannot send NDJSON may label the same bytes
/// `application/octet-stream`, and get that type back.
#[utoipa::path(post, path = "/kv/{bucket}/_batch", tag = "keys",
    params(params::Deadline, params::Snapshot, params::Batch),
    request_body(content((Binary = "application/octet-stream"), (String = "application/x-ndjson"))),
    responses(
        (status = 200, description = "One line for each operation, in order", content((Binary = "application/octet-stream"), (String = "application/x-ndjson"))),
        (status = 404, description = "No such bucket"),
        (status = 413, description = "Too many lines or bytes"),
    ),
)]
pub(crate) async fn serve(call: &Call<'_>, mut body: Incoming) -> Result<Response<Body>, Refused> {
    let name = bucket_before(call, "/_batch")?;
    if let Err(denial) = call.guard.caller.require_on(Role::Read, &name, None) {
        Box::pin(body::skim_batch(call, &mut body)).await;
        return Err(denial.into());
    }
    let query = KeyQuery::parse(call.parts.uri.query(), query::BATCH)?;
    let (mut timeout, is_total) = headers::step_timeout(call, query.deadline)?;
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
    let bucket = match open_bucket(call, &name, &query, &mut timeout).await {
        Ok(bucket) => bucket,
        Err(error) => {
            Box::pin(body::skim_batch(call, &mut body)).await;
            return Err(error);
        }
    };
    let limits = &call.handle().settings().limits;
    // The limit is raised if necessary to fit a value of the maximum size.
    let limit = memory_budget::BATCH_BYTES_MAX.max(limits.value_bytes.saturating_mul(3) / 2);
    let text = body::gather_text(call, body, limit).await?;
    // A proxy cannot pass on single lines, so it may pass on the whole batch.
    if call.may_decline() {
        call.handle()
            .ready()
            .map_err(|reason| Problem::not_ready(&reason))?;
    }
    // Of an array with one element on each line, only the last would parse and be applied.
    if text.trim_ascii_start().starts_with(b"[") {
        return Err(Problem::bad_json(
            "the body is a JSON array; send one object per line",
        ));
    }
    // The deadline starts now, because the upload has its own timeout.
    let stream = Streamed::new(call, bucket.clone(), timeout, is_total);
    let parser = Parser {
        container: Container::Batch,
        bucket: &bucket,
        value_bytes: limits.value_bytes,
    };
    let authorized = |line| {
        let (_, operation) = parser.parse(&text.slice_ref(line))?;
        let allowed = bucket.authorize(&call.guard.caller, operation.access(), operation.key());
        // The response's status does not show the denial of a line, so it is audited here.
        allowed
            .map_err(Refused::from)
            .inspect_err(|problem| audit::denial(call, problem))
            .map_err(|problem| with_outcome(problem, operation.has_idempotency_key()))?;
        call.warn_of_quorum(&bucket, operation.access(), operation.quorum());
        apply_query(operation, &query, &bucket)
    };
    let parse = || -> Result<Vec<Planned>, Refused> {
        Ok(operation::lines(&text)?
            .into_iter()
            .map(authorized)
            .collect())
    };
    let mut planned = call.keys().compute(text.len(), timeout, parse).await??;
    let values = planned.iter().flatten().map(Operation::value);
    let share = operation::reserve(call.keys(), &text, planned.len(), values)?;
    if query.copy {
        planned.dedup_by(|next, previous| match (previous, next) {
            (Ok(Operation::Write(previous)), Ok(Operation::Write(next))) => previous.absorb(next),
            _ => false,
        });
    }
    let worker = Worker {
        stream,
        pacing: call
            .keys()
            .limits_rate(&call.guard.caller)
            .then(|| Mutex::new(Pacing::Paid)),
        reserve: if is_total {
            timeout / 4
        } else {
            Duration::ZERO
        },
        _memory: (text.clone(), share),
    };
    let chunks = common::chunks(run(Arc::new(worker), planned));
    let mut response = Response::new(Body::results(chunks));
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static(media));
    response
        .headers_mut()
        .insert(BATCH, HeaderValue::from_static("not-a-transaction"));
    Ok(encoded(call, response))
}

/// The operation of a line, or the reason to refuse it.
type Planned = Result<Operation, Refused>;

/// Returns the number of lines that an operation stands for. All get the same response.
fn line_count(planned: &Planned) -> usize {
    match planned {
        Ok(Operation::Write(write)) => 1 + write.absorbed(),
        _ => 1,
    }
}

/// Applies the parameters that concern every write of a batch.
fn apply_query(operation: Operation, query: &KeyQuery, bucket: &OpenBucket) -> Planned {
    let Operation::Write(mut write) = operation else {
        return Ok(operation);
    };
    if query.snapshot.is_some() {
        return Err(Problem::not_with_snapshot("a write"));
    }
    if query.if_missing {
        let rule = "with `if_missing`, a write must be a put into an `lww` bucket";
        write = bucket
            .if_missing(write)
            .ok_or_else(|| Problem::bad_json(rule))?;
    }
    if query.copy {
        let rule = "with `copy`, a write must go to a `siblings` bucket";
        write = bucket
            .as_copy(write)
            .ok_or_else(|| Problem::bad_json(rule))?;
    }
    Ok(Operation::Write(write))
}

/// State shared by all operations of a batch.
struct Worker {
    stream: Streamed,
    /// Only with a rate limit: lines take turns at it.
    pacing: Option<Mutex<Pacing>>,
    /// The end of the deadline, which is kept for the lines that have passed the rate limits.
    reserve: Duration,
    /// The body and its parsed lines count against the memory budget until the last line has its response.
    _memory: (Bytes, Option<Share>),
}

/// Where a batch stands with the rate limits.
#[derive(Clone, Copy)]
enum Pacing {
    /// Admission has counted the next line.
    Paid,
    Open,
    /// This limit has refused a line. All later ones are refused too, so that a client can send them again in order.
    Refused(&'static str),
}

impl Worker {
    /// Waits until another line may run, and refuses it if the token has ended by then.
    async fn admit(&self) -> Result<(), KeyError> {
        self.stream.reauthenticate()?;
        if let Some(pacing) = &self.pacing {
            Box::pin(self.pace(pacing)).await?;
            self.stream.reauthenticate()?;
        }
        Ok(())
    }

    /// Waits until the rate limits allow another line.
    async fn pace(&self, pacing: &Mutex<Pacing>) -> Result<(), KeyError> {
        let mut pacing = pacing.lock().await;
        let count = match *pacing {
            Pacing::Paid => 0,
            Pacing::Open => 1,
            Pacing::Refused(limit) => return Err(KeyError::RateLimited(limit)),
        };
        let mut request = self.stream.request();
        request.timeout = request.timeout.saturating_sub(self.reserve);
        let paced = self.stream.keys.pace(request, count).await;
        *pacing = match paced {
            Err(KeyError::RateLimited(limit)) => Pacing::Refused(limit),
            _ => Pacing::Open,
        };
        paced.map(drop)
    }
}

/// The result of a line. A value in it counts against the memory budget from the moment it is read.
enum Completed {
    Read(Bytes, Result<Found, KeyError>),
    Written(Bytes, Result<Written, KeyError>),
    /// The operation on this key was skipped after the batch's deadline, or its write has failed.
    Failed(Bytes, Refused),
    Invalid(Refused),
}

/// Runs the operations, and yields their response lines in order. A line is rendered only when the client is ready for it.
fn run(
    worker: Arc<Worker>,
    planned: Vec<Planned>,
) -> impl futures_util::Stream<Item = Bytes> + Send + 'static {
    struct Running {
        ahead: std::iter::Peekable<std::vec::IntoIter<Planned>>,
        working: FuturesOrdered<OwnedTask<(Completed, usize, Duration)>>,
        /// Keys of the operations in flight. A line on one of these keys waits until all of those operations finish.
        busy: BTreeSet<Bytes>,
        window: Window,
    }
    let settings = worker.stream.keys.settings();
    let start = Running {
        ahead: planned.into_iter().peekable(),
        working: FuturesOrdered::new(),
        busy: BTreeSet::new(),
        window: Window::new(settings.deadline, settings.limits.value_bytes),
    };
    futures_util::stream::unfold(start, move |mut running| {
        let worker = Arc::clone(&worker);
        async move {
            if running.working.is_empty() {
                running.busy.clear();
            }
            // After the deadline lines fail at once. As tasks, each would first wait for its turn on a busy node.
            let concurrency = if worker.stream.is_past_deadline() {
                0
            } else {
                worker.stream.keys.concurrency(running.window.lines())
            };
            while running.working.len() < concurrency {
                let may_start = |operation: &Operation| {
                    let (window, in_flight) = (&running.window, running.working.len());
                    let has_room = match operation {
                        Operation::Read { .. } => window.admits_read(in_flight),
                        Operation::Write(write) => {
                            Window::admits_write(in_flight, write.value().len())
                        }
                    };
                    has_room && !running.busy.contains(operation.key())
                };
                let Some(planned) = running
                    .ahead
                    .next_if(|it| it.as_ref().map_or(true, may_start))
                else {
                    break;
                };
                if let Ok(operation) = &planned {
                    running.busy.insert(operation.key().clone());
                }
                let (worker, began) = (Arc::clone(&worker), Instant::now());
                let count = line_count(&planned);
                let line = execute(worker, planned).map(move |it| (it, count, began.elapsed()));
                running.working.push_back(OwnedTask::spawn(line));
            }
            // Lines that end together share a chunk of the response, and their successors a commit.
            let next = with_others(running.working.next()).await;
            let (count, completed) = if let Some((completed, count, latency)) = next {
                running.window.on_line(latency);
                (count, completed)
            } else {
                let planned = running.ahead.next()?;
                (
                    line_count(&planned),
                    execute(Arc::clone(&worker), planned).await,
                )
            };
            if let Completed::Read(_, Ok(Found { record, .. })) = &completed {
                running
                    .window
                    .on_read(record.as_ref().map_or(0, Record::len));
            }
            let lines = std::iter::repeat_n(render(&worker.stream, completed), count);
            Some((futures_util::stream::iter(lines), running))
        }
    })
    .flatten()
}

async fn execute(worker: Arc<Worker>, planned: Planned) -> Completed {
    let operation = match planned {
        Ok(operation) => operation,
        Err(refused) => return Completed::Invalid(refused),
    };
    let (stream, key) = (&worker.stream, operation.key().clone());
    let is_keyed = operation.has_idempotency_key();
    if let Err(error) = worker.admit().await {
        return Completed::Failed(key, with_outcome(error.into(), is_keyed));
    }
    let (keys, bucket, request) = (&stream.keys, &stream.bucket, stream.request());
    if stream.is_past_deadline() {
        return Completed::Failed(
            key,
            with_outcome(Problem::batch_deadline_passed(), is_keyed),
        );
    }
    match operation {
        Operation::Read {
            key: read, quorum, ..
        } => {
            let found = keys
                .get(request, bucket, read, ReadFrom::Replicas(quorum))
                .await;
            Completed::Read(key, found)
        }
        Operation::Write(write) => match keys.write(request, bucket, write).await {
            Err(error) if !matches!(error, KeyError::NotApplied(_)) => {
                Completed::Failed(key, with_outcome(error.into(), is_keyed))
            }
            written => Completed::Written(key, written),
        },
    }
}

#[allow(clippy::unnecessary_box_returns)] // see `Refused`
fn with_outcome(mut problem: Refused, is_keyed: bool) -> Refused {
    if is_keyed {
        problem.ensure_keyed_outcome();
    } else {
        problem.ensure_outcome();
    }
    problem
}

/// Returns a response line. A large one counts against the memory budget, and becomes an error if that is full.
fn render(stream: &Streamed, completed: Completed) -> Bytes {
    if let Some(line) = common::render(&stream.bucket, &completed) {
        return line;
    }
    let text = |json: &Json| {
        stream.record_line(json["status"].as_u64().unwrap_or(0) as u16);
        let mut text = serde_json::to_vec(json).expect("JSON values serialize");
        text.push(b'\n');
        // The budget counts only the length.
        Bytes::from(text.into_boxed_slice())
    };
    let json = json_line(&stream.bucket, completed);
    let line = text(&json);
    if line.len() <= memory_budget::SMALL {
        return line;
    }
    if let Ok(share) = stream.keys.reserve(line.len()) {
        return share.hold(line);
    }
    let mut refused = failed(&Problem::buffers_full());
    for name in ["key", "encoding"] {
        if let Some(value) = json.get(name) {
            refused[name] = value.clone();
        }
    }
    text(&refused)
}

fn json_line(bucket: &OpenBucket, completed: Completed) -> Json {
    match completed {
        Completed::Read(key, Ok(found)) => read_line(bucket, &key, found),
        Completed::Read(key, Err(error)) => with_key(failed(&Refused::from(error)), &key),
        Completed::Written(key, written) => write_line(bucket, &key, written),
        Completed::Failed(key, problem) => with_key(failed(&problem), &key),
        Completed::Invalid(mut refused) => {
            refused.ensure_outcome();
            failed(&refused)
        }
    }
}

fn read_line(bucket: &OpenBucket, key: &[u8], found: Found) -> Json {
    let absent = || with_key(failed(&Problem::no_key()), key);
    let Some(record) = found.record else {
        return absent();
    };
    let digest = record.digest();
    let Some(set) = bucket.siblings(key, &record, found.now_micros) else {
        return if record.is_visible(found.now_micros) {
            value_line(bucket, key, &record, digest)
        } else {
            absent()
        };
    };
    let mut line = match &set.values[..] {
        [] => absent(),
        [value] => value_line(bucket, key, value, digest),
        values => {
            let line = json!({ "status": 300, "siblings": siblings::json_values(values) });
            with_key(tagged(bucket, line, digest), key)
        }
    };
    line["context"] = json!(set.context);
    line
}

fn write_line(bucket: &OpenBucket, key: &[u8], written: Result<Written, KeyError>) -> Json {
    let line = match written {
        Ok(Written::Stored { digest, superseded }) => {
            let mut line = tagged(bucket, json!({ "status": 204 }), digest);
            if superseded {
                line["superseded"] = json!(true);
            }
            line
        }
        Ok(Written::Counted { digest, value }) => {
            let line = tagged(bucket, json!({ "status": 200 }), digest);
            return with_texts(line, key, value.to_string().as_bytes());
        }
        // Lines are never queued.
        Ok(Written::Queued { .. }) => failed(&Problem::internal()),
        Err(KeyError::NotApplied(outcome @ Outcome::ConditionFailed(Some(digest)))) => {
            tagged(bucket, failed(&Problem::not_applied(outcome)), digest)
        }
        Err(error) => failed(&Refused::from(error)),
    };
    with_key(line, key)
}
