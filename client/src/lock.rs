//! Locks with leases and fencing tokens, on keys of a `linearizable` bucket.
//!
//! The key holds a value that is unique to its holder, who can therefore resolve an unknown outcome by
//! reading it. A lease is counted from when its request was sent, which is before its TTL starts.

use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout_at};

use crate::client::Client;
use crate::error::{Error, Outcome};
use crate::options::{ReadOptions, WriteOptions};
use crate::register::{AtomicOptions, Backoff, Condition};

/// A waiter reads the key this often, because an expiry does not wake a watch at once.
const POLL: Duration = Duration::from_millis(500);

/// A held lock. Run [`Lease::keep_alive`] beside the protected work; a dropped lease expires.
#[derive(Debug)]
pub struct Lease {
    client: Client,
    bucket: String,
    key: Vec<u8>,
    holder: String,
    ttl: Duration,
    token: u64,
    renewed: Instant,
}

/// Why a lease was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LeaseLost {
    /// The key expired, or somebody deleted or replaced it.
    #[error("the key expired, or was deleted or replaced")]
    Revoked,
    /// No renewal succeeded for four fifths of the TTL.
    #[error("the lease could not be renewed in time")]
    TimedOut,
}

enum Holder {
    Nobody,
    /// With the key's entity tag.
    Us(String),
    Other(String),
}

impl Client {
    /// Acquires the lock `key` with a lease of `ttl`. Returns `None` if somebody else still holds it
    /// after `wait`. Waiters are not served in order.
    ///
    /// # Errors
    /// When the bucket is not `linearizable`, or the cluster is unavailable for a whole `ttl`.
    pub async fn lock(
        &self,
        bucket: &str,
        key: &[u8],
        ttl: Duration,
        wait: Duration,
    ) -> Result<Option<Lease>, Error> {
        let began = Instant::now();
        let mut lease = Lease {
            client: self.clone(),
            bucket: bucket.to_owned(),
            key: key.to_vec(),
            holder: format!("{:032x}", rand::random::<u128>()),
            ttl,
            token: 0,
            renewed: began,
        };
        let (mut backoff, mut last_contact) = (Backoff::new(), began);
        // Starting with a write has the node reject a bucket of another mode, whatever the key holds.
        let mut holder = Ok(Holder::Nobody);
        let mut reached = false;
        loop {
            let left = wait.saturating_sub(began.elapsed());
            let step = match holder {
                Ok(Holder::Nobody) => lease.write(Condition::Absent).await.map(Some),
                Ok(Holder::Us(etag)) => lease.write(Condition::Matches(etag)).await.map(Some),
                Ok(Holder::Other(_)) if left.is_zero() => return Ok(None),
                Ok(Holder::Other(etag)) => {
                    let known = (etag.as_str(), left.min(POLL));
                    self.watch(bucket, key, known, &ReadOptions::default())
                        .await
                        .map(|_| None)
                }
                Err(error) => Err(error),
            };
            match step {
                Ok(Some(token)) => return Ok(Some(Lease { token, ..lease })),
                Err(error) if !error.is_condition_failed() => {
                    let transient = error.is_clusters_fault()
                        && (reached || error.outcome() == Outcome::Unknown);
                    if !transient || last_contact.elapsed() >= ttl {
                        return Err(error);
                    }
                    backoff.sleep().await;
                }
                _ => last_contact = Instant::now(),
            }
            reached = true;
            holder = lease.read().await;
        }
    }
}

impl Lease {
    /// Returns the fencing token, which is greater than that of every earlier holder.
    #[must_use]
    pub fn token(&self) -> u64 {
        self.token
    }

    /// Renews the lease every third of its TTL, and returns only when it is lost. Safe to cancel.
    pub async fn keep_alive(&mut self) -> LeaseLost {
        loop {
            sleep_until(self.renewed + self.ttl / 3).await;
            match timeout_at(self.renewed + self.ttl * 4 / 5, self.renew()).await {
                Ok(true) => {}
                Ok(false) => return LeaseLost::Revoked,
                Err(_) => return LeaseLost::TimedOut,
            }
        }
    }

    /// Releases the lock, and returns whether it was still held.
    ///
    /// # Errors
    /// When the cluster is unavailable; the lease then expires.
    pub async fn release(self) -> Result<bool, Error> {
        while let Holder::Us(etag) = self.read().await? {
            let options = Condition::Matches(etag).into();
            match self
                .client
                .delete_if(&self.bucket, &self.key, &options)
                .await
            {
                // A cancelled renewal may have arrived in between.
                Err(error) if error.is_condition_failed() => {}
                result => return result.map(|_| true),
            }
        }
        Ok(false)
    }

    /// Retries until the lease is renewed or known to be gone.
    async fn renew(&mut self) -> bool {
        let mut backoff = Backoff::new();
        loop {
            match self.read().await {
                Ok(Holder::Us(etag)) => {
                    if self.write(Condition::Matches(etag)).await.is_ok() {
                        return true;
                    }
                }
                Ok(Holder::Nobody | Holder::Other(_)) => return false,
                Err(_) => {}
            }
            backoff.sleep().await;
        }
    }

    /// Leaves time to try another node before the lease ends.
    fn deadline(&self) -> Duration {
        self.client.config().deadline.min(self.ttl / 5)
    }

    async fn read(&self) -> Result<Holder, Error> {
        let read = self
            .client
            .get(&self.bucket, &self.key, &ReadOptions::default())
            .await?;
        Ok(match read.value {
            None => Holder::Nobody,
            Some(value) if value.bytes == self.holder => {
                Holder::Us(value.meta.etag.unwrap_or_default())
            }
            Some(value) => Holder::Other(value.meta.etag.unwrap_or_default()),
        })
    }

    async fn write(&mut self, condition: Condition) -> Result<u64, Error> {
        let write = WriteOptions {
            ttl: Some(self.ttl),
            deadline: Some(self.deadline()),
            content_type: Some("text/plain".to_owned()),
            ..WriteOptions::default()
        };
        let options = AtomicOptions {
            write,
            ..condition.into()
        };
        let sent = Instant::now();
        let committed = self
            .client
            .put_if(&self.bucket, &self.key, self.holder.clone(), &options)
            .await?;
        self.renewed = sent;
        Ok(committed.revision)
    }
}
