//! Transactions: operations on several keys of a `linearizable` bucket that take effect together, or not at all.

mod function;

use std::time::Duration;

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Method};
use serde::Deserialize;

pub use self::function::Transaction;
use crate::batch::{BatchLine, BatchReply};
use crate::call::{Idempotency, Retry};
use crate::client::{Client, header_value, require_found};
use crate::error::Error;
use crate::register::IDEMPOTENCY_KEY;
use crate::text::{Text, encode};
use crate::transport::{Call, Response};

/// A transaction gets the default deadline for every so many operations.
const OPERATIONS_PER_DEADLINE: u32 = 500;
/// The last retry must end within the window of its idempotency key.
const SCALED_DEADLINE_MAX: Duration = Duration::from_secs(25);

/// Options of [`Client::transact`].
#[derive(Clone, Debug, Default)]
pub struct TransactOptions {
    /// The timeout of the request. Otherwise it is the client's default for every 500 operations, extended to 25 s at most.
    pub deadline: Option<Duration>,
    /// A unique name for this transaction. With it the client retries after an unknown outcome, for up to 30 s and
    /// on other nodes, and the transaction takes effect at most once. The deadline then applies to each attempt.
    pub idempotency_key: Option<String>,
}

/// A transaction that took effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Transacted {
    /// One result for each operation, in order. A get of an absent key has status 404. A retry under an idempotency key
    /// gets those of the request that committed.
    Committed(Vec<BatchReply>),
    /// An earlier request with the same idempotency key committed, and not all of its results were kept.
    /// [`Client::transact_detailed`] returns the others.
    Replayed,
}

/// A transaction that took effect, from [`Client::transact_detailed`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TransactResponse {
    /// An earlier request with the same idempotency key committed. That may be this call's own first attempt.
    pub replayed: bool,
    /// False if a replay lacks values or results.
    pub is_complete: bool,
    /// One for each operation, in order. A get whose value was not kept has status 410. Empty in a replay of a
    /// transaction that has more than 1,024 operations, or committed before the upgrade from 0.3.0 was finalized.
    pub results: Vec<BatchReply>,
}

impl Transacted {
    /// Returns the results, unless a replay lacks some. Only a transaction with an idempotency key and a write can.
    #[must_use]
    pub fn results(&self) -> Option<&[BatchReply]> {
        match self {
            Self::Committed(results) => Some(results),
            Self::Replayed => None,
        }
    }
}

impl Error {
    /// Returns the position of the operation that made a transaction fail, from 0.
    #[must_use]
    pub fn failed_operation(&self) -> Option<usize> {
        // `Problem` cannot gain a field for `index`, so nodes also begin `detail` with it.
        let rest = self.problem()?.detail.strip_prefix("ops[")?;
        rest.split_once("]: ")?.0.parse().ok()
    }
}

/// The fields of an operation that decide where it is sent, and whether it may be retried.
#[derive(Deserialize)]
struct Head {
    op: String,
    key: String,
    encoding: Option<String>,
}

impl Head {
    fn parse((index, line): (usize, &String)) -> Result<Self, Error> {
        serde_json::from_str(line).map_err(|error| {
            Error::refused_locally("body", "Malformed body", format!("ops[{index}]: {error}"))
        })
    }

    fn writes(&self) -> bool {
        !matches!(self.op.to_ascii_lowercase().as_str(), "get" | "check")
    }

    fn key(&self) -> Option<Bytes> {
        Text::from_json(self.key.clone(), self.encoding.as_deref()).bytes()
    }
}

impl Client {
    /// Runs `operations` in order, on up to 10,000 keys, as one strictly serializable step.
    /// Gets alone read a consistent snapshot.
    ///
    /// ```no_run
    /// # use torc_client::{BatchLine, Client, Condition, Error, TransactOptions};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// let sign_up = [
    ///     BatchLine::put("users/7", "ada@example.org"),
    ///     BatchLine::put("emails/ada@example.org", "7").condition(&Condition::Absent),
    /// ];
    /// match client.transact("atomic", &sign_up, &TransactOptions::default()).await {
    ///     Err(error) if error.is_condition_failed() => println!("the address is taken"),
    ///     other => drop(other?),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// See [`Error::outcome`], [`Error::is_condition_failed`] and [`Error::failed_operation`].
    pub async fn transact(
        &self,
        bucket: &str,
        operations: &[BatchLine],
        options: &TransactOptions,
    ) -> Result<Transacted, Error> {
        let lines: Vec<String> = operations.iter().map(BatchLine::text).collect();
        self.transact_lines(bucket, &lines, options).await
    }

    /// Like [`Client::transact`], for operations that are JSON objects already.
    ///
    /// # Errors
    /// Like [`Client::transact`].
    pub async fn transact_lines(
        &self,
        bucket: &str,
        lines: &[String],
        options: &TransactOptions,
    ) -> Result<Transacted, Error> {
        let response = self.transact_detailed(bucket, lines, options).await?;
        Ok(if response.is_complete {
            Transacted::Committed(response.results)
        } else {
            Transacted::Replayed
        })
    }

    /// Like [`Client::transact_lines`], but tells whether the response is a replay, and returns partial results too.
    /// [`BatchLine::text`] makes a line.
    ///
    /// # Errors
    /// Like [`Client::transact`].
    pub async fn transact_detailed(
        &self,
        bucket: &str,
        lines: &[String],
        options: &TransactOptions,
    ) -> Result<TransactResponse, Error> {
        self.send_transaction(bucket, lines, options, Idempotency::Given)
            .await
    }

    /// `origin` is that of the idempotency key in `options`, if there is one.
    async fn send_transaction(
        &self,
        bucket: &str,
        lines: &[String],
        options: &TransactOptions,
        origin: Idempotency,
    ) -> Result<TransactResponse, Error> {
        let heads = lines.iter().enumerate().map(Head::parse);
        let heads = heads.collect::<Result<Vec<_>, _>>()?;
        let mut headers = HeaderMap::new();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        if let Some(name) = &options.idempotency_key {
            headers.insert(IDEMPOTENCY_KEY, header_value(name)?);
        }
        let call = Call {
            method: Method::POST,
            target: format!("/kv/{}/_txn", encode(bucket.as_bytes())),
            headers,
            body: format!(r#"{{"ops":[{}]}}"#, lines.join(",")).into(),
        };
        let writes = heads.iter().any(Head::writes);
        let mut operation = self.operation(call, Retry::IfNotWritten);
        let scaled =
            operation.deadline.saturating_mul(lines.len() as u32) / OPERATIONS_PER_DEADLINE;
        let default = operation.deadline.max(scaled.min(SCALED_DEADLINE_MAX));
        operation.deadline = options.deadline.unwrap_or(default);
        // A replica of the first key saves a hop at the commit point.
        let first = heads.first().and_then(Head::key);
        let routing_key = first.as_deref().map(|key| (bucket, key));
        let response = if writes {
            if options.idempotency_key.is_some() {
                operation.idempotency = origin;
            }
            self.run_once(&operation, routing_key).await?
        } else {
            operation.retry = Retry::Always;
            // A wide snapshot is slow by itself, and a second one would only slow it further.
            let is_narrow = lines.len() <= OPERATIONS_PER_DEADLINE as usize;
            operation.hedge_after = self.config().hedge_after.filter(|_| is_narrow);
            require_found(self.run(&operation, routing_key).await?)?
        };
        parse_response(&response, lines.len())
    }
}

fn parse_response(response: &Response, count: usize) -> Result<TransactResponse, Error> {
    const EXPECTED: &str = "one result for each operation";
    #[derive(Deserialize)]
    struct Body {
        results: Option<Vec<BatchReply>>,
        partial_results: Option<Vec<BatchReply>>,
        #[serde(default)]
        replayed: bool,
    }
    let body: Body = response.json(EXPECTED)?;
    let (replayed, is_complete) = (body.replayed, body.results.is_some());
    let results = body.results.or(body.partial_results.filter(|_| replayed));
    if !results.as_ref().map_or(replayed, |it| it.len() == count) {
        return Err(Error::Malformed {
            node: response.node.clone(),
            what: EXPECTED,
        });
    }
    Ok(TransactResponse {
        replayed,
        is_complete,
        results: results.unwrap_or_default(),
    })
}
