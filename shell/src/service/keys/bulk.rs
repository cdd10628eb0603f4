//! Reads and deletes any number of keys independently, in a bucket without transactions.
//!
//! Invariant: such a command works in windows, and before each checks its deadline and its token.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::Instant;
use torc_protocol::transaction::{FailureCause, TXN_READ_BYTES_MAX, TxnFailure};

use super::compute::ITEM_WORK;
use super::{Access, Change, KeyError, Keys, Need, OpenBucket, Request, WriteOptions};
use crate::memory_budget::{SMALL, Share};

/// Maximum reads or deletes in flight for one request.
pub(super) const IN_FLIGHT: usize = 16;
/// The memory for one key's position, result and reply, in bytes.
const KEY_STATE_BYTES: usize = 112;

/// The failure of an operation that takes many steps.
#[derive(Debug)]
pub enum BulkError {
    /// The error tells whether anything was written.
    Failed(KeyError),
    /// Some keys may have been deleted before this error.
    Interrupted(Box<BulkError>),
    /// It did not finish within this time, `deadline_max`.
    TimedOut(Duration),
}

impl From<KeyError> for BulkError {
    fn from(error: KeyError) -> Self {
        Self::Failed(error)
    }
}

impl BulkError {
    pub fn after_writes(self, has_written: bool) -> Self {
        match self {
            Self::Failed(_) | Self::TimedOut(_) if has_written => Self::Interrupted(Box::new(self)),
            _ => self,
        }
    }
}

/// One command on many keys. It must end within `deadline_max`.
pub struct Bulk<'a> {
    keys: &'a Keys,
    request: Request<'a>,
    bucket: &'a OpenBucket,
    deadline: Instant,
}

/// The values of a list of keys. They count against the memory budget until this is dropped.
#[derive(Debug)]
pub struct ReadValues {
    /// One for each distinct key. It is empty unless values were requested.
    values: Vec<Option<Bytes>>,
    /// For each key, the index of its value.
    positions: Vec<u32>,
    _share: Option<Share>,
}

impl ReadValues {
    /// Returns the values in the order of their keys.
    pub fn iter(&self) -> impl Iterator<Item = Option<&Bytes>> {
        let value = |at: &u32| self.values[*at as usize].as_ref();
        self.positions.iter().map(value)
    }
}

impl Keys {
    /// Extends a request that began with the default `deadline`. That now applies to each step.
    pub fn bulk<'a>(&'a self, request: Request<'a>, bucket: &'a OpenBucket) -> Bulk<'a> {
        let timeout = self.settings().deadline;
        let spent = timeout.saturating_sub(request.timeout);
        Bulk {
            keys: self,
            request: Request { timeout, ..request },
            bucket,
            deadline: Instant::now() + self.settings().deadline_max.saturating_sub(spent),
        }
    }
}

impl<'a> Bulk<'a> {
    /// Returns the request for the next window, unless the command must end.
    fn next_request(&self) -> Result<Request<'a>, BulkError> {
        let caller = self.request.caller.refreshed(self.keys);
        caller.authenticate().map_err(KeyError::from)?;
        match self.request.until(self.deadline) {
            request if request.timeout.is_zero() => {
                Err(BulkError::TimedOut(self.keys.settings().deadline_max))
            }
            request => Ok(request),
        }
    }

    /// Reads each distinct key once, after checking that the caller has `access` to all.
    pub async fn read(
        &self,
        keys: &[Bytes],
        access: Access,
        need: Need,
    ) -> Result<ReadValues, BulkError> {
        let (mut share, state_bytes) = (None, keys.len() * KEY_STATE_BYTES);
        self.reserve(&mut share, state_bytes)?;
        let prepare = || -> Result<_, KeyError> {
            let authorize =
                |key: &Bytes| self.bucket.authorize_key(self.request.caller, access, key);
            keys.iter().try_for_each(authorize)?;
            Ok(deduplicate(keys))
        };
        let prepared = self
            .keys
            .compute(keys.len() * ITEM_WORK, self.request.timeout, prepare);
        let (distinct, positions) = prepared.await??;
        let mut values = Vec::with_capacity(distinct.len());
        let (mut read_bytes, mut uncounted_bytes) = (0, 0);
        while let rest @ [_, ..] = &distinct[values.len()..] {
            let window = rest.iter().take(self.keys.concurrency(IN_FLIGHT));
            let window: Vec<_> = window.map(|&at| keys[at as usize].clone()).collect();
            // Admission has counted the first key.
            let further = window.len() - usize::from(values.is_empty());
            let request = self.keys.pace(self.next_request()?, further).await?;
            for found in self.keys.get_all(request, self.bucket, &window).await {
                let value = found?.live().map(|record| match record.value_bytes() {
                    _ if need != Need::Value => Bytes::new(),
                    // A copy, because a small value may share a large network buffer.
                    value if record.len() <= SMALL => Bytes::copy_from_slice(&value),
                    value => value,
                });
                let len = value.as_ref().map_or(0, Bytes::len);
                read_bytes += len;
                uncounted_bytes += if len <= SMALL { len } else { 0 };
                values.push(value);
            }
            if read_bytes > TXN_READ_BYTES_MAX && distinct.len() > 1 {
                let (cause, replayed) = (FailureCause::TooLarge, false);
                let failure = TxnFailure { index: 0, cause };
                return Err(KeyError::TransactionFailed { failure, replayed }.into());
            }
            self.reserve(&mut share, state_bytes + uncounted_bytes)?;
        }
        Ok(ReadValues {
            values,
            positions,
            _share: share,
        })
    }

    /// Reserves at most what an idle node has left beside the largest command.
    fn reserve(&self, share: &mut Option<Share>, bytes: usize) -> Result<(), KeyError> {
        if bytes <= SMALL {
            return Ok(());
        }
        let bytes_max = self.keys.memory().capacity() / 16 * 7;
        self.keys.widen(share, bytes.min(bytes_max))
    }

    /// Returns how many distinct keys exist, after checking that the caller may delete them all.
    pub async fn count_for_delete(&self, keys: &[Bytes]) -> Result<usize, BulkError> {
        let read = self.read(keys, Access::Write, Need::Metadata).await?;
        Ok(read.values.iter().flatten().count())
    }

    /// Deletes keys up to the first failure.
    pub async fn delete(&self, mut keys: &[Bytes]) -> Result<(), BulkError> {
        let mut has_written = false;
        while !keys.is_empty() {
            let request = self.next_request();
            let request = request.map_err(|error| error.after_writes(has_written))?;
            let delete = async |key: Bytes| {
                let write = self
                    .bucket
                    .prepare(key, Change::Delete, WriteOptions::default())?;
                self.keys.write(request, self.bucket, write).await
            };
            let window;
            (window, keys) = keys.split_at(keys.len().min(self.keys.concurrency(IN_FLIGHT)));
            let deletes: Vec<_> = window.iter().map(|key| delete(key.clone())).collect();
            let results = join_all(deletes).await;
            has_written |= results
                .iter()
                .any(|it| it.as_ref().err().is_none_or(KeyError::may_have_applied));
            if let Some(error) = results.into_iter().find_map(Result::err) {
                return Err(BulkError::from(error).after_writes(has_written));
            }
        }
        Ok(())
    }
}

/// Returns the index of one occurrence of each distinct key, and for each key its position in that list.
fn deduplicate(keys: &[Bytes]) -> (Vec<u32>, Vec<u32>) {
    let key = |at: &u32| &keys[*at as usize];
    let mut order: Vec<u32> = (0..keys.len() as u32).collect();
    order.sort_unstable_by_key(key);
    let (mut distinct, mut positions) = (Vec::new(), vec![0; keys.len()]);
    for same in order.chunk_by(|a, b| key(a) == key(b)) {
        for &at in same {
            positions[at as usize] = distinct.len() as u32;
        }
        distinct.push(same[0]);
    }
    (distinct, positions)
}
