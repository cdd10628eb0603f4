//! Runs a function as a transaction, by optimistic concurrency control (Kung and Robinson, 1981).
//!
//! Invariant: whatever the function returns, also an error, reaches the caller only if all of its reads were current at
//! one moment. It runs again only after a result that rules out a commit.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::TransactOptions;
use crate::batch::{BatchLine, BatchReply};
use crate::call::Idempotency;
use crate::client::Client;
use crate::error::{Error, Outcome};
use crate::options::ReadOptions;
use crate::register::{Backoff, Condition, RETRY_MAX};

/// One run of the function of [`Client::transaction`]. It records reads and buffers writes.
#[derive(Debug)]
pub struct Transaction {
    client: Client,
    bucket: String,
    log: Arc<Mutex<Log>>,
}

#[derive(Debug, Default)]
struct Log {
    /// The first read of each key: the condition that it is unchanged, and its value.
    reads: BTreeMap<Bytes, (Condition, Option<Bytes>)>,
    /// The requests that made those reads. One request reads a snapshot.
    requests: usize,
    has_failed_read: bool,
    writes: Vec<(Bytes, BatchLine)>,
    /// The positions in `writes` of each key's.
    positions: BTreeMap<Bytes, Vec<usize>>,
}

impl Transaction {
    /// Returns a key's value, as this transaction's own writes have left it. A repeated read returns the same.
    ///
    /// # Errors
    /// Like [`Client::get`].
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, Error> {
        let [value] = self.get_many([key]).await?;
        Ok(value)
    }

    /// Like [`Self::get`], for several keys in one request.
    ///
    /// # Errors
    /// Like [`Client::transact`].
    pub async fn get_many<const N: usize>(
        &self,
        keys: [impl AsRef<[u8]>; N],
    ) -> Result<[Option<Bytes>; N], Error> {
        let mut values = self.get_all(keys).await?.into_iter();
        Ok(std::array::from_fn(|_| values.next().flatten()))
    }

    /// Like [`Self::get_many`], for any number of keys up to 10,000.
    ///
    /// # Errors
    /// Like [`Client::transact`].
    pub async fn get_all(
        &self,
        keys: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<Vec<Option<Bytes>>, Error> {
        let keys = keys.into_iter();
        let keys: Vec<Bytes> = keys.map(|it| Bytes::copy_from_slice(it.as_ref())).collect();
        let unread = self.log.lock().unread(&keys);
        if !unread.is_empty() {
            let read = self.read(&unread).await;
            let mut log = self.log.lock();
            log.has_failed_read |= read.is_err();
            log.requests += 1;
            for (key, state) in unread.into_iter().zip(read?) {
                log.reads.entry(key).or_insert(state);
            }
        }
        let log = self.log.lock();
        Ok(keys.iter().map(|key| log.value(key)).collect())
    }

    /// Stores a value at the commit.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        self.write(BatchLine::put(key, value));
    }

    /// Deletes a key at the commit.
    pub fn delete(&self, key: impl AsRef<[u8]>) {
        self.write(BatchLine::delete(key));
    }

    /// Adds to a counter at the commit. It does not read the key, so concurrent increments do not conflict.
    pub fn incr(&self, key: impl AsRef<[u8]>, by: i64) {
        self.write(BatchLine::incr(key, by));
    }

    /// Adds any operation to the commit, such as a put with a TTL.
    pub fn write(&self, operation: BatchLine) {
        let key = operation.bytes("key").unwrap_or_default();
        let log = &mut *self.log.lock();
        log.positions
            .entry(key.clone())
            .or_default()
            .push(log.writes.len());
        log.writes.push((key, operation));
    }

    async fn read(&self, keys: &[Bytes]) -> Result<Vec<(Condition, Option<Bytes>)>, Error> {
        let (client, bucket) = (&self.client, &self.bucket);
        if let [key] = keys {
            let read = client.get(bucket, key, &ReadOptions::default()).await;
            let value = read.map_err(Error::before_any_write)?.value;
            let condition = Condition::unchanged(value.as_ref());
            return Ok(vec![(condition, value.map(|value| value.bytes))]);
        }
        let gets: Vec<_> = keys.iter().map(BatchLine::get).collect();
        let options = TransactOptions::default();
        let snapshot = client.transact(bucket, &gets, &options).await?;
        let state = |result: &BatchReply| match (result.etag(), result.value()) {
            (Some(etag), value @ Some(_)) => (Condition::Matches(etag.to_owned()), value),
            _ => (Condition::Absent, None),
        };
        let results = snapshot.results().unwrap_or_default();
        Ok(results.iter().map(state).collect())
    }
}

impl Log {
    fn writes_to<'a>(&'a self, key: &'a Bytes) -> impl Iterator<Item = &'a BatchLine> {
        let positions = self.positions.get(key).into_iter().flatten();
        positions.map(|&at| &self.writes[at].1)
    }

    /// Returns those of `keys` whose value depends on a read that has not been made.
    fn unread(&self, keys: &[Bytes]) -> Vec<Bytes> {
        let replaces = |line: &BatchLine| matches!(line.op(), "put" | "delete");
        let is_known = |key| self.reads.contains_key(key) || self.writes_to(key).any(replaces);
        let unread: BTreeSet<_> = keys.iter().filter(|key| !is_known(*key)).collect();
        unread.into_iter().cloned().collect()
    }

    fn value(&self, key: &Bytes) -> Option<Bytes> {
        let read = self.reads.get(key).and_then(|(_, value)| value.clone());
        let add = |value: &[u8], by: i64| {
            let number: i64 = str::from_utf8(value).ok()?.parse().ok()?;
            Some(Bytes::from(number.checked_add(by)?.to_string()))
        };
        self.writes_to(key)
            .fold(read, |value, line| match line.op() {
                "put" => line.bytes("value"),
                "delete" => None,
                // An impossible sum makes the commit fail.
                "incr" => add(value.as_deref().unwrap_or(b"0"), line.by()).or(value),
                _ => value,
            })
    }

    fn checks(&self) -> BTreeMap<&Bytes, BatchLine> {
        let reads = self.reads.iter();
        let checks = reads.map(|(key, (condition, _))| (key, BatchLine::check(key, condition)));
        checks.collect()
    }

    /// Returns the operations of the commit, and for each whether it checks a read. The first write's key comes first.
    fn commit(&self) -> (Vec<BatchLine>, Vec<bool>) {
        let (mut checks, mut operations) = (self.checks(), Vec::new());
        for (key, write) in &self.writes {
            operations.extend(checks.remove(key).map(|check| (check, true)));
            operations.push((write.clone(), false));
        }
        operations.extend(checks.into_values().map(|check| (check, true)));
        operations.into_iter().unzip()
    }
}

/// The reason that a run's result is discarded.
enum Rejected {
    /// Nothing was written, and another run may succeed.
    Conflict(Error),
    Failed(Error),
}

impl Rejected {
    fn of(error: Error, is_stale: bool) -> Self {
        let is_contended = error.problem().is_some_and(|it| it.is("contended"));
        if (is_stale || is_contended) && error.outcome() == Outcome::NotWritten {
            Self::Conflict(error)
        } else {
            Self::Failed(error)
        }
    }
}

impl Client {
    /// Runs `function`, and commits its writes if nothing that it read has changed. Otherwise it runs it again, with
    /// backoff, for up to 30 s; so the function should have no other effects. If it returns an error, nothing is written.
    ///
    /// The commit has an idempotency key, so the client retries it on other nodes and it takes effect at most once.
    /// A run that is later repeated can read values from different moments. Dropping the future leaves the outcome
    /// unknown.
    ///
    /// ```no_run
    /// # use torc_client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// let renamed = client.transaction("atomic", |txn| async move {
    ///     let [Some(value), None] = txn.get_many(["old", "new"]).await? else {
    ///         return Ok::<_, Error>(false);
    ///     };
    ///     txn.put("new", value);
    ///     txn.delete("old");
    ///     Ok(true)
    /// });
    /// println!("{}", renamed.await?);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// The function's error, or the client's. For the latter, [`Error::outcome`] tells whether the transaction may have
    /// committed. After 30 s of conflicts it is the last of them.
    pub async fn transaction<T, E, F>(
        &self,
        bucket: &str,
        mut function: impl FnMut(Transaction) -> F,
    ) -> Result<T, E>
    where
        F: Future<Output = Result<T, E>>,
        E: From<Error>,
    {
        let mut backoff = Backoff::new();
        loop {
            let log = Arc::<Mutex<Log>>::default();
            let transaction = Transaction {
                client: self.clone(),
                bucket: bucket.to_owned(),
                log: Arc::clone(&log),
            };
            let result = function(transaction).await;
            let log = std::mem::take(&mut *log.lock());
            let ended = match result {
                Err(_) if log.has_failed_read => Ok(()),
                Ok(_) if !log.writes.is_empty() => self.commit(bucket, &log).await,
                _ => self.validate(bucket, &log, log.requests > 1).await,
            };
            match ended {
                Ok(()) => return result,
                Err(Rejected::Conflict(_)) if backoff.elapsed() < RETRY_MAX => {}
                Err(Rejected::Conflict(error) | Rejected::Failed(error)) => {
                    return Err(error.into());
                }
            }
            backoff.sleep().await;
        }
    }

    async fn commit(&self, bucket: &str, log: &Log) -> Result<(), Rejected> {
        let (operations, is_check) = log.commit();
        let options = TransactOptions {
            deadline: None,
            idempotency_key: Some(format!("{:032x}", rand::random::<u128>())),
        };
        let lines: Vec<String> = operations.iter().map(BatchLine::text).collect();
        let sending = self.send_transaction(bucket, &lines, &options, Idempotency::Generated);
        let Err(error) = sending.await else {
            return Ok(());
        };
        let failed = error.failed_operation().filter(|_| error.is_recorded());
        let is_stale = failed.is_some_and(|index| is_check.get(index) == Some(&true));
        if failed.is_some() && !is_stale {
            // The function may have chosen the failed write because of a stale read.
            self.validate(bucket, log, log.requests > 0).await?;
        }
        Err(Rejected::of(error, is_stale))
    }

    /// Checks that all reads are still current, if that `is_needed`.
    async fn validate(&self, bucket: &str, log: &Log, is_needed: bool) -> Result<(), Rejected> {
        if !is_needed || log.reads.is_empty() {
            return Ok(());
        }
        let checks: Vec<_> = log.checks().into_values().collect();
        let options = TransactOptions::default();
        let checked = self.transact(bucket, &checks, &options).await;
        checked.map(drop).map_err(|error| {
            let is_stale = error.is_condition_failed();
            Rejected::of(error, is_stale)
        })
    }
}
