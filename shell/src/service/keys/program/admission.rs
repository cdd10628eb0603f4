//! Limits the long and large functions that run at a time.
//!
//! Invariant: a long script waits only while another one of its own bucket runs.

use bytes::Bytes;
use futures_util::future::Either;
use tokio::sync::Semaphore;
use torc_redis::KeySet;
use torc_ring::BucketId;

use crate::service::keys::turns::Turns;

/// Maximum number of long functions with scripts in a bucket, and of those without on a node.
const LONG_MAX: usize = 4;

/// A function may run until this is dropped.
pub(super) type Permit<'a> = Box<dyn Send + Sync + 'a>;

#[derive(Debug)]
pub(in crate::service::keys) struct LongPrograms {
    /// Functions with the same script or first key take turns, so that they leave room for others.
    names: Turns<(BucketId, Bytes)>,
    /// Each bucket has a thread for one script, and borrows shared ones for more.
    own_threads: Turns<BucketId>,
    shared_threads: Semaphore,
    without_script: Semaphore,
    /// Only one function of each bucket waits for `large`.
    large_buckets: Turns<BucketId>,
    large: Semaphore,
}

impl Default for LongPrograms {
    fn default() -> Self {
        Self {
            names: Turns::default(),
            own_threads: Turns::default(),
            shared_threads: Semaphore::new(LONG_MAX - 1),
            without_script: Semaphore::new(LONG_MAX),
            large_buckets: Turns::default(),
            large: Semaphore::new(1),
        }
    }
}

impl LongPrograms {
    pub(super) async fn admit(&self, bucket: BucketId, keys: &KeySet) -> Permit<'_> {
        let Some(script) = &keys.script else {
            let key = keys.keys.keys().next().cloned().unwrap_or_default();
            let turn = self.names.take((bucket, key)).await;
            return Box::new((turn, self.without_script.acquire().await));
        };
        let turn = self.names.take((bucket, script.clone().into())).await;
        let thread = tokio::select! {
            biased;
            own = self.own_threads.take(bucket) => Either::Left(own),
            shared = self.shared_threads.acquire() => Either::Right(shared),
        };
        Box::new((turn, thread))
    }

    /// Lets a function that was admitted use the highest limits.
    pub(super) async fn admit_large(&self, bucket: BucketId) -> Permit<'_> {
        let turn = self.large_buckets.take(bucket).await;
        Box::new((turn, self.large.acquire().await))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    fn admit(programs: &LongPrograms, bucket: BucketId, script: usize) -> Option<Permit<'_>> {
        let mut keys = KeySet::default();
        keys.script = Some(script.to_string());
        programs.admit(bucket, &keys).now_or_never()
    }

    #[tokio::test]
    async fn crowd_of_one_long_script_leaves_room_for_another() {
        let programs = LongPrograms::default();
        let running: Vec<_> = (0..LONG_MAX)
            .filter_map(|_| admit(&programs, BucketId(1), 0))
            .collect();
        assert_eq!(running.len(), 1);
        assert!(admit(&programs, BucketId(1), 1).is_some());
    }

    #[tokio::test]
    async fn scripts_of_one_bucket_leave_room_for_another() {
        let programs = LongPrograms::default();
        let running: Vec<_> = (0..10)
            .filter_map(|script| admit(&programs, BucketId(1), script))
            .collect();
        assert_eq!(running.len(), LONG_MAX);
        assert!(admit(&programs, BucketId(2), 0).is_some());
    }
}
