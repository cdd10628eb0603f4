//! Compare-and-set, counters and expiry updates, for buckets with `conflict: linearizable`.

use std::time::{Duration, Instant};

use bytes::Bytes;
use http::header::{ETAG, IF_MATCH, IF_NONE_MATCH};
use http::{HeaderName, Method};

use crate::call::{Idempotency, Operation, Retry};
use crate::client::{Client, Read, Value, header_value, read, require_found};
use crate::error::{Cause, Error, Outcome};
use crate::options::{ReadOptions, WriteOptions, ttl_or_never};
use crate::transport::Response;

const REVISION: &str = "x-torc-revision";
pub(crate) const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
/// Total time for retries: half the window in which nodes remember an idempotency key.
pub(crate) const RETRY_MAX: Duration = Duration::from_secs(30);

/// The precondition of a write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Condition {
    /// None.
    #[default]
    Always,
    /// The key's value has this entity tag, with or without its quotes.
    Matches(String),
    /// The key has a value.
    Exists,
    /// The key has no value.
    Absent,
}

/// Options of a write to a `linearizable` bucket.
#[derive(Clone, Debug, Default)]
pub struct AtomicOptions {
    /// TTL, content type and deadline.
    pub write: WriteOptions,
    /// The precondition.
    pub condition: Condition,
    /// A unique name for this write. With it the client retries after an unknown outcome, for up to
    /// 30 s, and the write takes effect at most once. The deadline then applies to each attempt.
    pub idempotency_key: Option<String>,
}

/// An acknowledged write to a `linearizable` bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Committed {
    /// The new entity tag, with its quotes.
    pub etag: String,
    /// The new revision, which strictly increases for each key.
    pub revision: u64,
}

impl Condition {
    /// Returns the condition that a key still has the value that was read.
    #[must_use]
    pub fn unchanged(value: Option<&Value>) -> Self {
        value.map_or(Self::Absent, |value| {
            Self::Matches(value.meta.etag.clone().unwrap_or_default())
        })
    }
}

impl From<Condition> for AtomicOptions {
    fn from(condition: Condition) -> Self {
        Self {
            condition,
            ..Self::default()
        }
    }
}

impl Error {
    /// Returns whether a write's precondition did not hold. Nothing was written then.
    #[must_use]
    pub fn is_condition_failed(&self) -> bool {
        self.problem().is_some_and(|problem| problem.status == 412)
    }

    /// Returns whether [`Client::expire`] found no value. A missing bucket is a different error.
    #[must_use]
    pub fn is_key_absent(&self) -> bool {
        self.problem()
            .is_some_and(|problem| problem.kind.ends_with(":no-such-key"))
    }

    /// Returns whether the last attempt was refused, or never sent.
    fn is_refusal(&self) -> bool {
        match self {
            Self::Refused { problem, .. } => problem.is_refusal(),
            Self::Unknown { cause, .. } => matches!(cause, Cause::Connect(_)),
            _ => false,
        }
    }

    /// Returns whether this is an outcome that the key has recorded under the idempotency key.
    pub(crate) fn is_recorded(&self) -> bool {
        const RECORDED: [&str; 5] = [
            "condition-failed",
            "counter-overflow",
            "idempotency-key-reused",
            "no-such-key",
            "not-a-number",
        ];
        self.problem()
            .is_some_and(|problem| RECORDED.iter().any(|kind| problem.is(kind)))
    }
}

impl Client {
    /// Reads a key and, in a `linearizable` bucket, its revision.
    ///
    /// # Errors
    /// Like [`Client::get`].
    pub async fn get_with_revision(
        &self,
        bucket: &str,
        key: &[u8],
        options: &ReadOptions,
    ) -> Result<(Read, Option<u64>), Error> {
        let operation = self.read_operation(Method::GET, bucket, key, options);
        let response = self.run(&operation, Some((bucket, key))).await?;
        let revision = revision(&response);
        Ok((read(response)?, revision))
    }

    /// Stores a value if the condition holds.
    ///
    /// # Errors
    /// See [`Error::is_condition_failed`] and [`Error::outcome`].
    pub async fn put_if(
        &self,
        bucket: &str,
        key: &[u8],
        value: impl Into<Bytes>,
        options: &AtomicOptions,
    ) -> Result<Committed, Error> {
        let operation =
            self.write_operation(Method::PUT, bucket, key, value.into(), &options.write)?;
        committed(&self.run_atomic(operation, bucket, key, options).await?)
    }

    /// Like [`Client::put_if`], but an existing key keeps its expiry. The TTL applies only to a new key.
    ///
    /// # Errors
    /// Like [`Client::put_if`].
    pub async fn put_keep_ttl(
        &self,
        bucket: &str,
        key: &[u8],
        value: impl Into<Bytes>,
        options: &AtomicOptions,
    ) -> Result<Committed, Error> {
        let mut operation =
            self.write_operation(Method::PUT, bucket, key, value.into(), &options.write)?;
        operation.query.push("keep_ttl", true.to_string());
        committed(&self.run_atomic(operation, bucket, key, options).await?)
    }

    /// Makes a key expire `ttl` from now, or never for `None`. The value stays, and gets a new ETag and
    /// revision. `options` must not have a TTL of its own.
    ///
    /// # Errors
    /// Like [`Client::put_if`]; see [`Error::is_key_absent`].
    pub async fn expire(
        &self,
        bucket: &str,
        key: &[u8],
        ttl: Option<Duration>,
        options: &AtomicOptions,
    ) -> Result<Committed, Error> {
        let mut operation =
            self.write_operation(Method::POST, bucket, key, Bytes::new(), &options.write)?;
        operation.query.push("expire", ttl_or_never(ttl));
        committed(&self.run_atomic(operation, bucket, key, options).await?)
    }

    /// Deletes a key if the condition holds.
    ///
    /// # Errors
    /// Like [`Client::put_if`].
    pub async fn delete_if(
        &self,
        bucket: &str,
        key: &[u8],
        options: &AtomicOptions,
    ) -> Result<Committed, Error> {
        let operation =
            self.write_operation(Method::DELETE, bucket, key, Bytes::new(), &options.write)?;
        committed(&self.run_atomic(operation, bucket, key, options).await?)
    }

    /// Adds `by` to a counter and returns the new number. An absent key counts as 0.
    ///
    /// # Errors
    /// Like [`Client::put_if`]; status 409 if the value is not a number or the sum overflows.
    pub async fn incr(
        &self,
        bucket: &str,
        key: &[u8],
        by: i64,
        options: &AtomicOptions,
    ) -> Result<(i64, Committed), Error> {
        self.increment(bucket, key, by, false, options).await
    }

    /// Like [`Client::incr`], but an existing counter keeps its expiry. The TTL applies only to a new
    /// one, which makes a fixed window.
    ///
    /// # Errors
    /// Like [`Client::incr`].
    pub async fn incr_keep_ttl(
        &self,
        bucket: &str,
        key: &[u8],
        by: i64,
        options: &AtomicOptions,
    ) -> Result<(i64, Committed), Error> {
        self.increment(bucket, key, by, true, options).await
    }

    async fn increment(
        &self,
        bucket: &str,
        key: &[u8],
        by: i64,
        keep_ttl: bool,
        options: &AtomicOptions,
    ) -> Result<(i64, Committed), Error> {
        let mut operation =
            self.write_operation(Method::POST, bucket, key, Bytes::new(), &options.write)?;
        operation.query.push("incr", by.to_string());
        operation
            .query
            .push_some("keep_ttl", keep_ttl.then_some(true));
        let response = self.run_atomic(operation, bucket, key, options).await?;
        Ok((response.json("a number")?, committed(&response)?))
    }

    /// Replaces a key's value with the result of `change`. If another writer intervenes, it reads again and calls
    /// `change` again, for up to 30 s. If `change` returns `None`, nothing is written and the result is `None`. TTL and
    /// content type are those of `options`.
    ///
    /// # Errors
    /// Like [`Client::put_if`]. A write with an unknown outcome is not retried.
    pub async fn update<V: Into<Bytes>>(
        &self,
        bucket: &str,
        key: &[u8],
        options: &WriteOptions,
        mut change: impl FnMut(Option<&Value>) -> Option<V>,
    ) -> Result<Option<Committed>, Error> {
        let reading = ReadOptions {
            r: None,
            deadline: options.deadline,
        };
        let mut writing = AtomicOptions {
            write: options.clone(),
            ..AtomicOptions::default()
        };
        let mut backoff = Backoff::new();
        loop {
            let current = self.get(bucket, key, &reading).await?.value;
            let Some(next) = change(current.as_ref()) else {
                return Ok(None);
            };
            writing.condition = Condition::unchanged(current.as_ref());
            match self.put_if(bucket, key, next, &writing).await {
                Err(error) if error.is_condition_failed() && backoff.elapsed() < RETRY_MAX => {
                    backoff.sleep().await;
                }
                result => return result.map(Some),
            }
        }
    }

    async fn run_atomic(
        &self,
        mut operation: Operation,
        bucket: &str,
        key: &[u8],
        options: &AtomicOptions,
    ) -> Result<Response, Error> {
        // `retry_unknown` would count twice, or report a failed condition for the write's own success.
        operation.retry = Retry::IfNotWritten;
        if let Some(condition) = &self.value_condition {
            condition.add_to(&mut operation.query);
        }
        let headers = &mut operation.call.headers;
        match &options.condition {
            Condition::Always => None,
            Condition::Matches(tag) => headers.insert(
                IF_MATCH,
                header_value(&format!("\"{}\"", tag.trim_matches('"')))?,
            ),
            Condition::Exists => headers.insert(IF_MATCH, header_value("*")?),
            Condition::Absent => headers.insert(IF_NONE_MATCH, header_value("*")?),
        };
        if let Some(name) = &options.idempotency_key {
            headers.insert(IDEMPOTENCY_KEY, header_value(name)?);
            operation.idempotency = Idempotency::Given;
        }
        self.run_once(&operation, Some((bucket, key))).await
    }

    /// Runs a write so that it takes effect at most once. Only with an idempotency key does it retry an unknown outcome.
    pub(crate) async fn run_once(
        &self,
        operation: &Operation,
        routing_key: Option<(&str, &[u8])>,
    ) -> Result<Response, Error> {
        let attempt = || async { require_found(self.run(operation, routing_key).await?) };
        let mut backoff = Backoff::new();
        let unknown = match attempt().await {
            Err(error) if operation.idempotency == Idempotency::None => return Err(error),
            // No attempt of this call has had any effect, and the other nodes were tried already.
            Err(error) if error.is_refusal() => {
                return Err(match operation.idempotency {
                    Idempotency::Generated => error.before_any_write(),
                    _ => error,
                });
            }
            Err(error) if error.outcome() == Outcome::Unknown => error,
            result => return result,
        };
        let retries = RETRY_MAX.saturating_sub(backoff.elapsed());
        let decided = tokio::time::timeout(retries, async {
            loop {
                backoff.sleep().await;
                match attempt().await {
                    // Only a recorded outcome says anything about the first attempt.
                    Err(error) if !error.is_recorded() => {}
                    result => return result,
                }
            }
        });
        decided.await.unwrap_or(Err(unknown))
    }
}

/// Randomized exponential backoff.
pub(crate) struct Backoff {
    began: Instant,
    ceiling: Duration,
}

impl Backoff {
    pub(crate) fn new() -> Self {
        Self {
            began: Instant::now(),
            ceiling: Duration::from_millis(4),
        }
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    pub(crate) async fn sleep(&mut self) {
        tokio::time::sleep(self.ceiling.mul_f64(rand::random())).await;
        self.ceiling = (self.ceiling * 2).min(Duration::from_millis(250));
    }
}

fn revision(response: &Response) -> Option<u64> {
    response.header(REVISION)?.parse().ok()
}

fn committed(response: &Response) -> Result<Committed, Error> {
    match (response.header(ETAG.as_str()), revision(response)) {
        (Some(etag), Some(revision)) => Ok(Committed { etag, revision }),
        _ => Err(Error::Malformed {
            node: response.node.clone(),
            what: "the revision of a key in a `linearizable` bucket",
        }),
    }
}
