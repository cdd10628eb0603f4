//! `POST /kv/{bucket}/_txn`: operations that take effect together, or not at all.
//!
//! Invariant: the response to a commit is never replaced with an error, even if the memory budget is full.

use std::fmt::Write as _;

use bytes::Bytes;
use futures_util::stream;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response};
use hyper::body::Incoming;
use serde_json::{Value as Json, json};
use tokio::time::Instant;
use torc_protocol::register::Condition;
use torc_protocol::transaction::{InvalidTransaction, TXN_OPS_MAX, TxnResult};
use torc_ring::auth::Role;
use torc_shell::memory_budget::{BATCH_BYTES_MAX, SMALL};
use torc_shell::service::keys::{
    Committed, KeyError, ModeError, OpenBucket, Transacted, TxnOperation,
};

use crate::context::Call;
use crate::extract::operation::{self, Container, Operation, Parser};
use crate::extract::query::KeyQuery;
use crate::extract::resource::bucket_before;
use crate::extract::syntax::{Op, split_transaction};
use crate::extract::{body, conditions, headers};
use crate::openapi::params;
use crate::openapi::transactions::{TransactionRequest, TransactionResponse};
use crate::render::body::Body;
use crate::render::lines::{failed, tagged, value_line, with_key, with_texts};
use crate::render::problem::{Problem, Refused};
use crate::render::response::{Reply, json_response};

/// Run a transaction
///
/// In a `linearizable` bucket. The operations run in order on up to 10,000 keys, and take effect together or not at all.
/// A transaction of only `get`s is a consistent snapshot. An error about one operation has its position in `index`.
#[utoipa::path(post, path = "/kv/{bucket}/_txn", tag = "keys",
    params(params::Idempotency, params::Deadline),
    request_body = TransactionRequest,
    responses(
        (status = 200, description = "The transaction committed", body = TransactionResponse),
        (status = 400, description = "An operation is malformed, or the bucket is not `linearizable`"),
        (status = 404, description = "No such bucket, or an `expire` found no value"),
        (status = 409, description = "A value is not a number, a sum overflows, or an upgrade is not finalized"),
        (status = 412, description = "A condition failed; nothing was written"),
        (status = 413, description = "Too many operations, keys or bytes"),
        (status = 422, description = "The idempotency key was used for a different request"),
        (status = 503, description = "No quorum, or a key stayed locked; `outcome` tells whether it may still commit"),
        (status = 423, description = "The bucket is read-only"),
        (status = 507, description = "A disk is full, or the bucket has reached its quota"),
    ),
)]
pub(crate) async fn serve(call: &Call<'_>, body: Incoming) -> Reply {
    let name = bucket_before(call, "/_txn")?;
    let caller = &call.guard.caller;
    caller.require_on(Role::Read, &name, None)?;
    let query = KeyQuery::parse(call.parts.uri.query(), &["deadline"])?;
    let (mut timeout, is_given) = headers::step_timeout(call, query.deadline)?;
    let idempotency_key = idempotency_key(call)?;
    headers::require_json(call)?;
    let bucket = call.keys().await_bucket(&name, &mut timeout).await?;

    // The body counts against the memory budget until the transaction ends.
    let text = body::gather_text(call, body, BATCH_BYTES_MAX).await?;
    let (keys, deadline) = (call.keys(), Instant::now() + timeout);
    keys.check_backlog(text.len(), timeout)?;
    let parsed = keys.compute(text.len(), timeout, || parse(call, &bucket, &text));
    let (operations, labels) = parsed.await??;
    let values = operations.iter().map(TxnOperation::value);
    let _share = operation::reserve(keys, &text, operations.len(), values)?;

    let is_snapshot = labels
        .iter()
        .all(|(kind, _)| matches!(kind, Op::Get | Op::Check));
    let further = operations.len().saturating_sub(1);
    let mut request = call.request(timeout).until(deadline);
    if !is_given {
        request.timeout += keys.extra_time(operations.len());
    }
    let request = keys.pace(request, further).await?;
    let running = keys.transact(request, &bucket, operations, idempotency_key);
    match running.await {
        Ok(Transacted::Committed(committed)) => {
            Ok(respond(bucket, labels, committed, r#"{"results":["#))
        }
        Ok(Transacted::Replayed(Some(first))) => {
            let mut results = labels.iter().zip(&first.results);
            // Clients of 0.3.0 take any `results` for complete.
            let opening = if results.any(|((kind, _), result)| lacks_value(*kind, result)) {
                r#"{"replayed":true,"partial_results":["#
            } else {
                r#"{"replayed":true,"results":["#
            };
            Ok(respond(bucket, labels, first, opening))
        }
        Ok(Transacted::Replayed(None)) => Ok(json_response(&json!({ "replayed": true }))),
        Err(error @ KeyError::TransactionFailed { failure, .. }) => {
            let problem = Refused::from(error);
            Err(match labels.get(usize::from(failure.index)) {
                Some((_, key)) => problem.of_key(key),
                None => problem,
            })
        }
        Err(error) if is_snapshot => {
            Err(Box::new(Refused::from(error).excluding_earlier_attempts()))
        }
        Err(error) => Err(error.into()),
    }
}

/// The kind and the key of an operation, for its result.
type Label = (Op, Bytes);

/// Parses and authorizes the operations.
fn parse(
    call: &Call<'_>,
    bucket: &OpenBucket,
    text: &Bytes,
) -> Result<(Vec<TxnOperation>, Vec<Label>), Refused> {
    let ops = split_transaction(text, TXN_OPS_MAX)
        .map_err(Problem::bad_json)?
        .ok_or(KeyError::InvalidTransaction(InvalidTransaction::TooManyOps))?;
    let parser = Parser {
        container: Container::Transaction,
        bucket,
        value_bytes: call.keys().settings().limits.value_bytes,
    };
    let (mut operations, mut labels) = (Vec::new(), Vec::new());
    for (index, op) in ops.into_iter().enumerate() {
        let authorized = || -> Result<_, Refused> {
            let (kind, operation) = parser.parse(&text.slice_ref(op))?;
            call.warn_of_quorum(bucket, operation.access(), operation.quorum());
            let operation = match operation {
                Operation::Read { key, condition, .. } if kind == Op::Check => {
                    TxnOperation::Check(key, condition)
                }
                Operation::Read { key, condition, .. } => TxnOperation::Get(key, condition),
                Operation::Write(write) => TxnOperation::Write(write),
            };
            bucket.authorize(&call.guard.caller, operation.access(), operation.key())?;
            Ok((kind, operation))
        };
        let (kind, operation) = authorized().map_err(|problem| problem.of_operation(index))?;
        labels.push((kind, operation.key().clone()));
        operations.push(operation);
    }
    Ok((operations, labels))
}

/// Returns whether a get found a value that its replay has not kept.
fn lacks_value(kind: Op, result: &TxnResult) -> bool {
    kind == Op::Get && result.existed && result.value.is_none()
}

/// Returns the request's idempotency key. Refuses the headers of a single write that would otherwise be ignored.
fn idempotency_key(call: &Call<'_>) -> Result<Option<u64>, Refused> {
    let precondition = conditions::precondition(call)?;
    if precondition.condition != Condition::default() {
        return Err(Problem::transaction_condition());
    }
    if headers::prefers_async(call) {
        return Err(ModeError::LinearizableQueued.into());
    }
    Ok(precondition.idempotency_key)
}

/// Renders the results. A large response is streamed, so that only one rendered value is in memory at a time.
fn respond(
    bucket: OpenBucket,
    labels: Vec<Label>,
    committed: Committed,
    opening: &str,
) -> Response<Body> {
    let results = labels.into_iter().enumerate();
    let mut results = results.map(move |(index, (kind, key))| {
        // Captures all of `committed`, and so its share of the memory budget.
        let committed = &committed;
        let result = render(&bucket, kind, &key, &committed.results[index]);
        (if index == 0 { "" } else { "," }, result)
    });
    let mut head = String::with_capacity(512);
    head.push_str(opening);
    let body = loop {
        if head.len() > SMALL {
            let rest = results.map(|(separator, result)| format!("{separator}{result}"));
            let chunks = std::iter::once(head).chain(rest).chain(["]}".to_owned()]);
            break Body::results(stream::iter(chunks.map(Bytes::from)));
        }
        let Some((separator, result)) = results.next() else {
            break Body::full(head + "]}");
        };
        // Writing into a String cannot fail.
        let _ = write!(head, "{separator}{result}");
    };
    let mut response = Response::new(body);
    let json = HeaderValue::from_static("application/json");
    response.headers_mut().insert(CONTENT_TYPE, json);
    response
}

fn render(bucket: &OpenBucket, kind: Op, key: &[u8], result: &TxnResult) -> Json {
    let with_status = |status: u16| {
        let line = json!({ "status": status });
        match result.digest {
            Some(digest) => tagged(bucket, line, digest),
            None => line,
        }
    };
    if let (Some(value), Some(digest)) = (&result.value, result.digest) {
        return value_line(bucket, key, value, digest);
    }
    if let Some(digest) = result.digest.filter(|_| lacks_value(kind, result)) {
        let line = failed(&Problem::value_not_kept());
        return with_key(tagged(bucket, line, digest), key);
    }
    if let Some(number) = result.number {
        return with_texts(with_status(200), key, number.to_string().as_bytes());
    }
    let mut line = match kind {
        Op::Get => failed(&Problem::no_key()),
        _ => with_status(204),
    };
    if kind == Op::Delete {
        line["existed"] = result.existed.into();
    }
    with_key(line, key)
}
