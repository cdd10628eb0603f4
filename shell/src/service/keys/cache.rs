//! Decides which requests use the read cache, on a node that has one.

use std::sync::Arc;

use torc_protocol::client::{ClientOp, ClientReply, ClientRequest};
use torc_ring::{Bucket, ConflictMode, Quorum};

use super::Keys;
use crate::runtime::shard_task::StepRunner;
use crate::side::cache::{Cache, Written};

impl Keys {
    /// Reads and writes of keys with this prefix bypass the cache, so that `torc bench` measures the replicas and evicts
    /// no real keys. A request option could not do that, since a write of a cacheable key must update the cache.
    pub const UNCACHED_PREFIX: &str = "~torc-bench:";

    /// Returns the function with which shards execute the steps of multi-step operations.
    pub(crate) fn step_runner(&self) -> StepRunner {
        let keys = self.clone();
        Arc::new(move |request: ClientRequest| {
            let keys = keys.with_tenant(keys.runtime().tenant_of(Some(request.bucket)));
            Box::pin(async move {
                // A step's write invalidates the cache, but its read never uses it.
                match &keys.side().cache {
                    Some(cache) if !matches!(request.op, ClientOp::Get { .. }) => {
                        keys.submit_cached(cache, request, false).await.0
                    }
                    _ => keys.dispatch(request).await,
                }
            })
        })
    }

    pub(super) async fn submit_cached(
        &self,
        cache: &Cache,
        request: ClientRequest,
        prefers_cache: bool,
    ) -> (ClientReply, bool) {
        let runtime = self.runtime();
        let Some(view) = runtime.view().filter(|_| !is_uncached(&request.op)) else {
            return (self.dispatch(request).await, false);
        };
        let (bucket, begun) = (request.bucket, runtime.now().wall.0);
        if let Some(written) = Written::of(&request) {
            let write_guard = cache.write_guard(&view, &written);
            let reply = self.dispatch(request).await;
            cache.on_write(&view, (&written, begun), &reply).await;
            write_guard.disarm();
            return (reply, false);
        }
        let key = match &request.op {
            ClientOp::Get { key, r } => view
                .bucket(bucket)
                .filter(|known| known.conflict == ConflictMode::Lww)
                .filter(|_| runtime.is_clock_trusted())
                .filter(|known| prefers_cache || cache.allows(known, *r))
                .map(|known| (key.clone(), is_below_default(known, *r))),
            _ => None,
        };
        let Some((key, below_default)) = key else {
            return (self.dispatch(request).await, false);
        };
        if let Some(record) = cache
            .find((&view, bucket), &key, (begun, below_default))
            .await
        {
            let found = ClientReply::Found {
                record: Some(record),
                now_micros: begun,
            };
            return (found, true);
        }
        let reply = self.dispatch(request).await;
        if let ClientReply::Found {
            record: Some(record),
            ..
        } = &reply
        {
            cache.fill((&view, bucket), &key, record, (begun, below_default));
        }
        (reply, false)
    }
}

fn is_uncached(op: &ClientOp) -> bool {
    match op {
        ClientOp::Get { key, .. } | ClientOp::Put { key, .. } | ClientOp::Store { key, .. } => {
            key.starts_with(Keys::UNCACHED_PREFIX.as_bytes())
        }
        _ => false,
    }
}

/// Returns whether a read uses fewer replicas than the bucket's default `r`.
fn is_below_default(bucket: &Bucket, r: Option<Quorum>) -> bool {
    let required = |r: Quorum| r.required(usize::from(bucket.n));
    r.is_some_and(|r| required(r) < required(bucket.r))
}
