//! Transactions: operations on several keys of a `linearizable` bucket that take effect together, or not at all.

mod function;

use std::time::Duration;

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Method};
use serde::Deserialize;

pub use self::function::Transaction;
use crate::batch::{BatchLine, BatchReply};
use crate::call::Retry;
use crate::client::{Client, header_value, require_found};
use crate::error::Error;
use crate::register::IDEMPOTENCY_KEY;
use crate::text::{Text, encode};
use crate::transport::{Call, Response};

/// Options of [`Client::transact`].
#[derive(Clone, Debug, Default)]
pub struct TransactOptions {
    /// The timeout of the request; the client's default otherwise.
    pub deadline: Option<Duration>,
    /// A unique name for this transaction. With it the client retries after an unknown outcome, for up to 30 s and
    /// on other nodes, and the transaction takes effect at most once. The deadline then applies to each attempt.
    pub idempotency_key: Option<String>,
}

/// A transaction that took effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Transacted {
    /// One result for each operation, in order. A get of an absent key has status 404.
    Committed(Vec<BatchReply>),
    /// An earlier request with the same idempotency key committed. Its results are not kept.
    Replayed,
}

impl Transacted {
    /// Returns the results, unless the transaction was replayed. Only one with an idempotency key and a write can be.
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
        !matches!(self.op.as_str(), "get" | "check")
    }

    fn key(&self) -> Option<Bytes> {
        Text::from_json(self.key.clone(), self.encoding.as_deref()).bytes()
    }
}

impl Client {
    /// Runs `operations` in order, on up to 256 keys, as one strictly serializable step. Put the busiest key first.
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
        operation.deadline = options.deadline.unwrap_or(operation.deadline);
        // A replica of the first key saves a hop at the commit point.
        let first = heads.first().and_then(Head::key);
        let routing_key = first.as_deref().map(|key| (bucket, key));
        let response = if writes {
            self.run_once(&operation, routing_key).await?
        } else {
            operation.retry = Retry::Always;
            operation.hedge_after = self.config().hedge_after;
            require_found(self.run(&operation, routing_key).await?)?
        };
        transacted(&response, lines.len())
    }
}

fn transacted(response: &Response, count: usize) -> Result<Transacted, Error> {
    const EXPECTED: &str = "one result for each operation";
    #[derive(Deserialize)]
    struct Body {
        results: Option<Vec<BatchReply>>,
        #[serde(default)]
        replayed: bool,
    }
    let Body { results, replayed } = response.json(EXPECTED)?;
    match results {
        Some(results) if results.len() == count => Ok(Transacted::Committed(results)),
        None if replayed => Ok(Transacted::Replayed),
        _ => Err(Error::Malformed {
            node: response.node.clone(),
            what: EXPECTED,
        }),
    }
}
