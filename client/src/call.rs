//! Runs one operation: makes attempts on several nodes, and decides after each whether to retry.
//!
//! Invariant: a write is retried only if the previous attempt certainly stored nothing, unless the caller opted in to
//! more. Source of hedging: Dean and Barroso, "The Tail at Scale" (2013).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use http::header::{IF_NONE_MATCH, RETRY_AFTER};
use http::{HeaderName, HeaderValue, StatusCode};

use crate::error::{Cause, Error, Outcome};
use crate::nodes::Node;
use crate::options::{Query, millis};
use crate::problem::Problem;
use crate::trace::TraceHandler;
use crate::transport::{Call, Response, SendError, Transport};

/// The header that tells the node how much time it has.
const DEADLINE: HeaderName = HeaderName::from_static("x-torc-deadline");
/// Extra time after the deadline, in which a node can report its own timeout.
pub(crate) const GRACE: Duration = Duration::from_millis(250);
/// The initial backoff before another round over all candidates. It doubles each round, with up to 50% jitter.
const BACKOFF_INITIAL: Duration = Duration::from_millis(40);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// The retry policy of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Retry {
    /// Always retry: the operation is a read.
    Always,
    /// Retry only if the previous attempt stored nothing.
    IfNotWritten,
    /// Retry even after an unknown outcome: a write with `retry_unknown`.
    EvenIfUnknown,
}

/// A request with its deadline and retry policy.
#[derive(Debug)]
pub(crate) struct Operation {
    pub(crate) call: Call,
    pub(crate) query: Query,
    /// The client's own query parameters.
    pub(crate) parameters: Option<Arc<Query>>,
    pub(crate) deadline: Duration,
    /// The time that a long poll waits, in addition to the deadline.
    pub(crate) long_poll: Duration,
    pub(crate) retry: Retry,
    pub(crate) hedge_after: Option<Duration>,
    pub(crate) attempts_max: usize,
    /// Whether the caller handles `300 Multiple Choices`.
    pub(crate) takes_siblings: bool,
    pub(crate) idempotency: Idempotency,
    /// Set if the request is traced. Its response then waits for slow replicas, so it is not hedged.
    pub(crate) on_trace: Option<TraceHandler>,
}

/// The origin of a write's idempotency key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Idempotency {
    None,
    /// The client has just generated it, so no earlier call can have used it.
    Generated,
    /// The caller gave it, and may have used it before.
    Given,
}

/// The decision after one attempt.
enum Decision {
    /// Return this response.
    Done(Response),
    /// Fail: another node would respond the same, or a retry would be unsafe.
    Final(Error),
    /// Retry on another node.
    Retryable {
        error: Error,
        retry_after: Option<Duration>,
    },
}

type Attempt = (Arc<Node>, Result<Response, SendError>);

impl Operation {
    /// Turns a read into a long poll for a state other than `etag`.
    pub(crate) fn wait_for_change(&mut self, etag: &str, wait: Duration) -> Result<(), Error> {
        let etag = HeaderValue::from_str(etag).map_err(|error| Error::BadRequest(error.into()))?;
        self.call.headers.insert(IF_NONE_MATCH, etag);
        self.query.push("wait", millis(wait));
        self.long_poll = wait;
        self.hedge_after = None;
        self.on_trace = None;
        Ok(())
    }

    /// Runs the operation on `candidates`, which are in order of preference and must not be empty.
    pub(crate) async fn run(
        &self,
        transport: &Transport,
        candidates: &[Arc<Node>],
    ) -> Result<Response, Error> {
        let mut was_unknown = false;
        let result = self
            .try_nodes(transport, candidates, &mut was_unknown)
            .await;
        if !was_unknown {
            return result.map_err(|error| match (self.idempotency, error) {
                (Idempotency::Given, error @ Error::Unreachable { .. }) => {
                    error.after_possible_write()
                }
                (_, error) => error,
            });
        }
        // The last attempt's failure says nothing about the earlier ones.
        result
            .and_then(crate::client::require_found)
            .map_err(Error::after_possible_write)
    }

    /// Sets `was_unknown` when a write is repeated after an attempt that may have taken effect.
    async fn try_nodes(
        &self,
        transport: &Transport,
        candidates: &[Arc<Node>],
        was_unknown: &mut bool,
    ) -> Result<Response, Error> {
        let began = Instant::now();
        let end = began + self.deadline + self.long_poll + GRACE;
        let mut running = FuturesUnordered::new();
        let mut tried = 0;
        let mut backoff = BACKOFF_INITIAL;
        running.push(self.attempt(transport, pick(candidates, tried), began));
        tried += 1;
        loop {
            let hedge = self.hedge_after.filter(|_| {
                running.len() == 1
                    && tried < self.attempts_max
                    && candidates.len() > 1
                    && self.on_trace.is_none()
            });
            let (node, result) = tokio::select! {
                Some(attempt) = running.next() => attempt,
                () = wait(hedge) => {
                    running.push(self.attempt(transport, pick(candidates, tried), began));
                    tried += 1;
                    continue;
                }
            };
            let (error, retry_after) = match self.classify(&node, result, tried) {
                Decision::Done(response) => return Ok(response),
                Decision::Final(error) => return Err(error),
                Decision::Retryable { error, retry_after } => (error, retry_after),
            };
            *was_unknown |=
                self.retry == Retry::EvenIfUnknown && error.outcome() == Outcome::Unknown;
            if !running.is_empty() {
                continue;
            }
            // Back off after each full round over the candidates.
            let delay = if tried % candidates.len() == 0 {
                let jittered = backoff.mul_f64(rand::random_range(0.5..1.0));
                backoff = (backoff * 2).min(BACKOFF_MAX);
                retry_after.map_or(jittered, |requested| {
                    requested.min(BACKOFF_MAX).max(jittered)
                })
            } else {
                Duration::ZERO
            };
            if tried >= self.attempts_max || Instant::now() + delay + GRACE >= end {
                return Err(error);
            }
            tokio::time::sleep(delay).await;
            running.push(self.attempt(transport, pick(candidates, tried), began));
            tried += 1;
        }
    }

    async fn attempt(&self, transport: &Transport, node: Arc<Node>, began: Instant) -> Attempt {
        let mut may_repeat = true;
        loop {
            let result = self.send(transport, &node, began).await;
            match result.as_ref().map(exceeded_deadline_max_ms) {
                Ok(Some(limit)) if std::mem::take(&mut may_repeat) => {
                    node.deadline_max_ms.store(limit, Ordering::Relaxed);
                    continue;
                }
                // It may restart with another limit.
                Err(_) => node.deadline_max_ms.store(u64::MAX, Ordering::Relaxed),
                Ok(_) => {}
            }
            return (node, result);
        }
    }

    async fn send(
        &self,
        transport: &Transport,
        node: &Arc<Node>,
        began: Instant,
    ) -> Result<Response, SendError> {
        let left = self.deadline.saturating_sub(began.elapsed());
        let mut query = self.query.write_with(self.parameters.as_deref());
        if self.on_trace.is_some() {
            query += if query.is_empty() {
                "?trace=true"
            } else {
                "&trace=true"
            };
        }
        let mut call = Call {
            method: self.call.method.clone(),
            target: [self.call.target.as_str(), &query].concat(),
            headers: self.call.headers.clone(),
            body: self.call.body.clone(),
        };
        let limit = Duration::from_millis(node.deadline_max_ms.load(Ordering::Relaxed));
        if let Ok(deadline) = HeaderValue::try_from(millis(left.min(limit))) {
            call.headers.insert(DEADLINE, deadline);
        }
        let result = transport
            .send(node, call, left + self.long_poll + GRACE)
            .await;
        if let (Some(handler), Ok(response)) = (&self.on_trace, &result) {
            handler.on_response(response);
        }
        result
    }

    fn classify(&self, node: &Node, result: Result<Response, SendError>, tried: usize) -> Decision {
        let retryable = |error| Decision::Retryable {
            error,
            retry_after: None,
        };
        let result = match result {
            Ok(response) if is_expected_status(response.status) => return Decision::Done(response),
            other => other,
        };
        let node = node.authority().to_owned();
        match result {
            Ok(response) if response.status == StatusCode::MULTIPLE_CHOICES => {
                if self.takes_siblings {
                    Decision::Done(response)
                } else {
                    Decision::Final(crate::siblings::unexpected(response))
                }
            }
            Ok(response) => self.classify_refusal(&response),
            Err(SendError::Unsendable(error)) => Decision::Final(error.into()),
            Err(SendError::Failed(cause @ Cause::Connect(_))) => {
                retryable(Error::Unreachable { tried, node, cause })
            }
            Err(SendError::Failed(cause)) => match self.retry {
                Retry::Always => retryable(Error::Unreachable { tried, node, cause }),
                Retry::EvenIfUnknown => retryable(Error::Unknown { node, cause }),
                Retry::IfNotWritten => Decision::Final(Error::Unknown { node, cause }),
            },
        }
    }

    fn classify_refusal(&self, response: &Response) -> Decision {
        let retry_after = response
            .header(RETRY_AFTER.as_str())
            .and_then(|seconds| seconds.parse().ok());
        let problem = Problem::read(response.status, retry_after, &response.body);
        let is_retryable = problem.is_clusters_fault()
            && match self.retry {
                Retry::Always | Retry::EvenIfUnknown => true,
                Retry::IfNotWritten => {
                    problem.outcome() == Outcome::NotWritten
                        || (self.idempotency != Idempotency::None && problem.is_refusal())
                }
            };
        let error = Error::Refused {
            node: response.node.clone(),
            problem: Box::new(problem),
        };
        if is_retryable {
            Decision::Retryable {
                error,
                retry_after: retry_after.map(Duration::from_secs),
            }
        } else {
            Decision::Final(error)
        }
    }
}

/// Returns a node's `deadline_max` in milliseconds, if it has refused the request for a longer deadline.
fn exceeded_deadline_max_ms(response: &Response) -> Option<u64> {
    let body = (response.status == StatusCode::BAD_REQUEST).then_some(&response.body)?;
    let problem: serde_json::Value = serde_json::from_slice(body).ok()?;
    problem["type"]
        .as_str()?
        .ends_with(":deadline")
        .then(|| problem["limit_ms"].as_u64())?
}

/// Returns whether the caller interprets this status itself, instead of receiving a refusal.
fn is_expected_status(status: StatusCode) -> bool {
    status.is_success() || matches!(status, StatusCode::NOT_MODIFIED | StatusCode::NOT_FOUND)
}

fn pick(candidates: &[Arc<Node>], tried: usize) -> Arc<Node> {
    Arc::clone(&candidates[tried % candidates.len()])
}

async fn wait(time: Option<Duration>) {
    match time {
        Some(time) => tokio::time::sleep(time).await,
        None => std::future::pending().await,
    }
}
