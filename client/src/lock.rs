//! Locks with leases and fencing tokens, on keys of a `linearizable` bucket. `docs/guides/locks.md` specifies the
//! protocol.
//!
//! The key holds a value that is unique to its holder, who can therefore resolve an unknown outcome by
//! reading it. A lease is counted from when its request was sent, which is before its TTL starts.

mod waiter;

use std::time::{Duration, UNIX_EPOCH};

use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use self::waiter::{POLL, Waiter};
use crate::client::{Client, Value};
use crate::error::{Error, Outcome};
use crate::options::{ReadOptions, WriteOptions};
use crate::register::{AtomicOptions, Backoff, Condition};

/// Failed attempts that are retried after the wait has ended, so that one hung node does not fail it.
const LATE_RETRIES_MAX: u32 = 2;
/// The longest time for which a release is retried.
const RELEASE_MAX: Duration = Duration::from_secs(10);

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
    /// The key expired, or another client deleted or replaced it.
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
    /// A value that is no lease, and would not come free in time.
    Data,
}

/// A value that is not a holder's id counts as data if it lasts longer than this.
const FOREIGN_LEASE_MAX: Duration = Duration::from_secs(3_600);

fn is_data(value: &Value) -> bool {
    let is_id = value.bytes.len() == 32 && value.bytes.iter().all(u8::is_ascii_hexdigit);
    let latest = UNIX_EPOCH.elapsed().unwrap_or_default() + FOREIGN_LEASE_MAX;
    let expiry = value.meta.expires_ms;
    expiry.is_none_or(|ms| !is_id && Duration::from_millis(ms) > latest)
}

/// The result of one attempt to acquire a lock.
enum Attempt {
    Acquired,
    Again,
    TimedOut,
}

impl Client {
    /// Acquires the lock `key` with a lease of `ttl`. Returns `None` if another client still holds it
    /// after `wait`. Waiters take turns, roughly in the order of their arrival, and wait through outages.
    /// Dropping the future delays other waiters by up to 2 s, or by `ttl` if it was just taking the lock.
    ///
    /// # Errors
    /// When the bucket is not `linearizable`, or the cluster is unavailable at the start or at the end of
    /// `wait`. A key that holds data (see `docs/guides/locks.md`) is refused at once, with the
    /// problem type `urn:torc:problem:not-a-lock`.
    pub async fn lock(
        &self,
        bucket: &str,
        key: &[u8],
        ttl: Duration,
        wait: Duration,
    ) -> Result<Option<Lease>, Error> {
        let began = Instant::now();
        let mut lease = Lease {
            client: self.sticky(),
            bucket: bucket.to_owned(),
            key: key.to_vec(),
            holder: format!("{:032x}", rand::random::<u128>()),
            ttl,
            token: 0,
            renewed: began,
        };
        let left = || wait.saturating_sub(began.elapsed());
        let mut waiter = Waiter::new(&lease);
        let (mut backoff, mut late_retries) = (Backoff::new(), 0);
        let result = loop {
            match lease.attempt(&mut waiter, left).await {
                Ok(Attempt::Acquired) => break Ok(true),
                Ok(Attempt::TimedOut) => break Ok(false),
                Ok(Attempt::Again) => backoff = Backoff::new(),
                Err(error) => {
                    let reached =
                        waiter.has_reached_cluster() || error.outcome() == Outcome::Unknown;
                    late_retries += u32::from(left().is_zero());
                    if !(error.is_clusters_fault() && reached) || late_retries > LATE_RETRIES_MAX {
                        break Err(error);
                    }
                    backoff.sleep().await;
                }
            }
        };
        // A claim that is not withdrawn expires.
        let _ = timeout(lease.deadline(), waiter.leave()).await;
        Ok(result?.then_some(lease))
    }
}

impl Lease {
    /// Returns the fencing token, which is greater than that of every earlier holder.
    #[must_use]
    pub fn token(&self) -> u64 {
        self.token
    }

    /// Returns when the protected work must stop, unless the lease is renewed first. That is a fifth of the
    /// TTL before the key can expire.
    #[must_use]
    pub fn held_until(&self) -> std::time::Instant {
        (self.renewed + self.ttl * 4 / 5).into_std()
    }

    /// Renews the lease every third of its TTL, and returns only when it is lost. Safe to cancel.
    pub async fn keep_alive(&mut self) -> LeaseLost {
        loop {
            if let Err(lost) = self.renew_when_due().await {
                return lost;
            }
        }
    }

    /// Runs one step of [`Lease::keep_alive`], for callers that pass [`Lease::held_until`] on. Safe to cancel.
    ///
    /// # Errors
    /// When the lease is lost.
    pub async fn renew_when_due(&mut self) -> Result<(), LeaseLost> {
        sleep_until(self.renewed + self.ttl / 3).await;
        match timeout_at(self.held_until().into(), self.renew()).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(LeaseLost::Revoked),
            Err(_) => Err(LeaseLost::TimedOut),
        }
    }

    /// Releases the lock, and returns whether it was still held.
    ///
    /// # Errors
    /// When the cluster stays unavailable for 10 s or the rest of the lease, which then expires.
    pub async fn release(self) -> Result<bool, Error> {
        let end = (self.renewed + self.ttl).min(Instant::now() + RELEASE_MAX);
        let (mut backoff, mut was_held) = (Backoff::new(), false);
        loop {
            let error = match self.read().await {
                Ok(Holder::Us(etag)) => {
                    was_held = true;
                    let options = self.options(Condition::Matches(etag), None);
                    let deleted = self.client.delete_if(&self.bucket, &self.key, &options);
                    match deleted.await {
                        Ok(_) => return Ok(true),
                        Err(error) => error,
                    }
                }
                Ok(_) => return Ok(was_held),
                Err(error) if is_bucket_gone(&error) => return Ok(was_held),
                Err(error) => error,
            };
            // The condition fails if a cancelled renewal arrived in between.
            if !(error.is_condition_failed() || error.is_clusters_fault() && Instant::now() < end) {
                return Err(error);
            }
            backoff.sleep().await;
        }
    }

    /// Waits for this client's turn, then takes the lock or waits briefly for it to change.
    async fn attempt(
        &mut self,
        waiter: &mut Waiter,
        left: impl Fn() -> Duration + Copy,
    ) -> Result<Attempt, Error> {
        waiter.wait_for_turn(self, left).await?;
        // Starting with a write makes the node reject a bucket of another mode, whatever the key holds.
        let holder = if waiter.has_waited() {
            self.read().await?
        } else {
            Holder::Nobody
        };
        let condition = match holder {
            Holder::Nobody => Condition::Absent,
            Holder::Us(etag) => Condition::Matches(etag),
            Holder::Data => return Err(self.not_a_lock()),
            Holder::Other(_) if left().is_zero() => return Ok(Attempt::TimedOut),
            Holder::Other(etag) => {
                let (known, options) = ((etag.as_str(), left().min(POLL)), ReadOptions::default());
                let changed = self.client.watch(&self.bucket, &self.key, known, &options);
                return changed.await.map(|_| Attempt::Again);
            }
        };
        waiter.start_waiting();
        match self.write(condition).await {
            Ok(token) => {
                self.token = token;
                Ok(Attempt::Acquired)
            }
            Err(error) if error.is_condition_failed() => Ok(Attempt::Again),
            Err(error) => Err(error),
        }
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
                Ok(_) => return false,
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
            Some(value) if is_data(&value) => Holder::Data,
            Some(value) => Holder::Other(value.meta.etag.unwrap_or_default()),
        })
    }

    fn not_a_lock(&self) -> Error {
        let detail = format!(
            "the key `{}` holds data and is not a lock; give the lock a key of its own",
            String::from_utf8_lossy(&self.key).escape_debug()
        );
        Error::refused_locally("not-a-lock", "Not a lock", detail)
    }

    fn options(&self, condition: Condition, ttl: Option<Duration>) -> AtomicOptions {
        let write = WriteOptions {
            ttl,
            deadline: Some(self.deadline()),
            content_type: Some("text/plain".to_owned()),
            ..WriteOptions::default()
        };
        AtomicOptions {
            write,
            ..condition.into()
        }
    }

    async fn write(&mut self, condition: Condition) -> Result<u64, Error> {
        let options = self.options(condition, Some(self.ttl));
        let sent = Instant::now();
        let committed = self
            .client
            .put_if(&self.bucket, &self.key, self.holder.clone(), &options)
            .await?;
        self.renewed = sent;
        Ok(committed.revision)
    }
}

fn is_bucket_gone(error: &Error) -> bool {
    error
        .problem()
        .is_some_and(|problem| problem.kind.ends_with(":no-such-bucket"))
}
