//! Conditions on a key's value, for writes to a `linearizable` bucket.

use std::time::Duration;

use bytes::Bytes;

use crate::client::Client;
use crate::error::Error;
use crate::options::Query;
use crate::register::{AtomicOptions, Committed};

/// A condition on a key's value, for [`Client::only_if`]. The default always holds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct ValueCondition {
    value: Option<Bytes>,
    min: Option<i64>,
    max: Option<i64>,
}

impl ValueCondition {
    /// Returns a condition that always holds.
    pub fn new() -> Self {
        Self::default()
    }

    /// Requires the key to have exactly this value.
    pub fn equals(self, value: impl AsRef<[u8]>) -> Self {
        let value = Some(Bytes::copy_from_slice(value.as_ref()));
        Self { value, ..self }
    }

    /// Requires the sum of an increment to be at least `min`. Nodes refuse it for any other write.
    pub fn min(self, min: i64) -> Self {
        Self {
            min: Some(min),
            ..self
        }
    }

    /// Requires the sum of an increment to be at most `max`. Nodes refuse it for any other write.
    pub fn max(self, max: i64) -> Self {
        Self {
            max: Some(max),
            ..self
        }
    }

    pub(crate) fn add_to(&self, query: &mut Query) {
        if let Some(value) = &self.value {
            query.push("if_value", value.to_vec());
        }
        query.push_some("min", self.min);
        query.push_some("max", self.max);
    }
}

/// Writes that take effect only if a [`ValueCondition`] holds. Otherwise they fail with
/// [`Error::is_condition_failed`].
#[derive(Clone, Debug)]
pub struct Conditional(Client);

impl Client {
    /// Returns the writes of this client with a condition on the value.
    ///
    /// ```no_run
    /// # use torc_client::{AtomicOptions, Client, Error, ValueCondition};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// let if_covered = client.only_if(ValueCondition::new().min(0));
    /// match if_covered.incr("atomic", b"accounts/ada", -30, &AtomicOptions::default()).await {
    ///     Err(error) if error.is_condition_failed() => println!("insufficient funds"),
    ///     other => println!("{} remain", other?.0),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn only_if(&self, condition: ValueCondition) -> Conditional {
        let mut client = self.clone();
        client.value_condition = Some(Box::new(condition));
        Conditional(client)
    }
}

impl Conditional {
    /// Like [`Client::put_if`].
    ///
    /// # Errors
    /// Like that method.
    pub async fn put(
        &self,
        bucket: &str,
        key: &[u8],
        value: impl Into<Bytes>,
        options: &AtomicOptions,
    ) -> Result<Committed, Error> {
        self.0.put_if(bucket, key, value, options).await
    }

    /// Like [`Client::put_keep_ttl`].
    ///
    /// # Errors
    /// Like that method.
    pub async fn put_keep_ttl(
        &self,
        bucket: &str,
        key: &[u8],
        value: impl Into<Bytes>,
        options: &AtomicOptions,
    ) -> Result<Committed, Error> {
        self.0.put_keep_ttl(bucket, key, value, options).await
    }

    /// Like [`Client::delete_if`].
    ///
    /// # Errors
    /// Like that method.
    pub async fn delete(
        &self,
        bucket: &str,
        key: &[u8],
        options: &AtomicOptions,
    ) -> Result<Committed, Error> {
        self.0.delete_if(bucket, key, options).await
    }

    /// Like [`Client::expire`].
    ///
    /// # Errors
    /// Like that method.
    pub async fn expire(
        &self,
        bucket: &str,
        key: &[u8],
        ttl: Option<Duration>,
        options: &AtomicOptions,
    ) -> Result<Committed, Error> {
        self.0.expire(bucket, key, ttl, options).await
    }

    /// Like [`Client::incr`].
    ///
    /// # Errors
    /// Like that method.
    pub async fn incr(
        &self,
        bucket: &str,
        key: &[u8],
        by: i64,
        options: &AtomicOptions,
    ) -> Result<(i64, Committed), Error> {
        self.0.incr(bucket, key, by, options).await
    }

    /// Like [`Client::incr_keep_ttl`].
    ///
    /// # Errors
    /// Like that method.
    pub async fn incr_keep_ttl(
        &self,
        bucket: &str,
        key: &[u8],
        by: i64,
        options: &AtomicOptions,
    ) -> Result<(i64, Committed), Error> {
        self.0.incr_keep_ttl(bucket, key, by, options).await
    }
}
