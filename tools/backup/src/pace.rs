//! Batching, rate limiting, retries and background tasks.

use std::pin::Pin;
use std::sync::{Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use torc_client::collection::Item;
use torc_client::{Error as ClientError, Problem};

const BATCH_KEYS: usize = 500;
pub(crate) const BATCH_BYTES: u64 = 1 << 20;
/// Maximum number of batches in flight; fewer if their values are large.
const CONCURRENCY: u64 = 8;
/// How long a request is retried while the cluster or S3 is unavailable.
pub(crate) const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// Splits work into batches and limits the rate at which they start.
pub(crate) struct Pacer {
    bytes_per_second: Option<u64>,
    next: Mutex<Instant>,
}

pub(crate) struct Batch<T> {
    pub(crate) items: Vec<T>,
    pub(crate) bytes: u64,
}

impl Pacer {
    pub(crate) fn new(bytes_per_second: Option<u64>) -> Self {
        Self {
            bytes_per_second: bytes_per_second.filter(|&rate| rate > 0),
            next: Instant::now().into(),
        }
    }

    pub(crate) fn batches<T>(&self, items: Vec<T>, size: impl Fn(&T) -> u64) -> Vec<Batch<T>> {
        let limit = self
            .bytes_per_second
            .map_or(BATCH_BYTES, |rate| (rate / 10).min(BATCH_BYTES));
        let mut batches: Vec<Batch<T>> = Vec::new();
        for item in items {
            let bytes = size(&item);
            match batches.last_mut() {
                Some(batch) if batch.items.len() < BATCH_KEYS && batch.bytes + bytes <= limit => {
                    batch.items.push(item);
                    batch.bytes += bytes;
                }
                _ => batches.push(Batch {
                    items: vec![item],
                    bytes,
                }),
            }
        }
        batches
    }

    /// Returns how long a batch of this size must wait before it starts.
    pub(crate) fn delay(&self, bytes: u64, now: Instant) -> Duration {
        let mut next = self.next.lock().unwrap_or_else(PoisonError::into_inner);
        let start = now.max(*next);
        if let Some(rate) = self.bytes_per_second {
            *next = start + Duration::from_secs_f64(bytes as f64 / rate as f64);
        }
        start - now
    }

    /// Waits until these items of a collection may be processed.
    pub(crate) async fn wait_for(&self, items: &[Item]) {
        let bytes = items.iter().map(|item| item.get().len() as u64).sum();
        let delay = self.delay(bytes, Instant::now());
        // The timer is too coarse for shorter delays, which add up instead.
        if delay > Duration::from_millis(10) {
            tokio::time::sleep(delay).await;
        }
    }
}

/// Returns how many of these batches may be in flight at once.
pub(crate) fn concurrency<T>(batches: &[Batch<T>]) -> usize {
    let largest = batches
        .iter()
        .map(|batch| batch.bytes)
        .fold(BATCH_BYTES, u64::max);
    (CONCURRENCY * BATCH_BYTES / largest).max(1) as usize
}

/// Exponential backoff for one request.
pub(crate) struct Backoff {
    started: Instant,
    timeout: Duration,
    pub(crate) failures: u32,
}

impl Backoff {
    pub(crate) fn new(timeout: Duration) -> Self {
        Self {
            started: Instant::now(),
            timeout,
            failures: 0,
        }
    }

    /// Waits before the next attempt, or returns the error if it is permanent or has lasted too long.
    pub(crate) async fn retry(&mut self, error: ClientError) -> Result<(), ClientError> {
        let is_disk_full = has_status(&error, &[507]);
        let is_lost = error
            .problem()
            .is_some_and(|it| it.kind.ends_with(":data-lost"));
        if !error.is_clusters_fault()
            || is_disk_full
            || is_lost
            || self.started.elapsed() > self.timeout
        {
            return Err(error);
        }
        tokio::time::sleep(Duration::from_millis(50 << self.failures.min(6))).await;
        self.failures += 1;
        Ok(())
    }
}

/// Repeats a request while the cluster is unavailable.
pub(crate) async fn retry<T, F: Future<Output = Result<T, ClientError>>>(
    request: impl Fn() -> F,
) -> Result<T, ClientError> {
    let mut backoff = Backoff::new(RETRY_TIMEOUT);
    loop {
        match request().await {
            Ok(response) => return Ok(response),
            Err(error) => backoff.retry(error).await?,
        }
    }
}

pub(crate) fn has_status(error: &ClientError, statuses: &[u16]) -> bool {
    let problem = error.problem();
    problem.is_some_and(|problem| statuses.contains(&problem.status))
}

/// Turns the failure of one batch line into an error that names the key.
pub(crate) fn key_error(key: &[u8], mut problem: Box<Problem>) -> ClientError {
    problem.detail = format!("{} (key `{}`)", problem.detail, key.escape_ascii());
    ClientError::Refused {
        node: "a node".to_owned(),
        problem,
    }
}

/// A spawned task that is cancelled when dropped, so that nothing continues after a failure.
pub(crate) struct Task<T>(tokio::task::JoinHandle<T>);

impl<T: Send + 'static> Task<T> {
    pub(crate) fn spawn(work: impl Future<Output = T> + Send + 'static) -> Self {
        Self(tokio::spawn(work))
    }

    pub(crate) fn after(delay: Duration, work: impl Future<Output = T> + Send + 'static) -> Self {
        Self::spawn(async move {
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
            work.await
        })
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.0.is_finished()
    }
}

impl<T> Future for Task<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let polled = Pin::new(&mut self.0).poll(context);
        polled.map(|result| {
            result.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
        })
    }
}

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

pub(crate) fn now_ms() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_millis() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_limit_allows_no_burst_after_idling() {
        let pacer = Pacer::new(Some(1_000));
        let start = Instant::now();
        for now in [start, start + Duration::from_secs(60)] {
            let delays = [500, 2_000, 1].map(|bytes| pacer.delay(bytes, now).as_millis());
            assert_eq!(delays, [0, 500, 2_500]);
        }
    }

    #[test]
    fn large_value_gets_its_own_batch() {
        let batches = Pacer::new(None).batches(vec![1, 1, 60 << 20, 1], |&size| size);
        let lengths: Vec<usize> = batches.iter().map(|batch| batch.items.len()).collect();
        assert_eq!(lengths, [2, 1, 1]);
        assert_eq!(concurrency(&batches), 1);
    }
}
