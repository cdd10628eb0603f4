//! Requests on keys: when they use the read cache, and how they enter the write queue.

use std::time::Duration;

use torc_protocol::client::{ClientError, ClientOp, ClientReply, ClientRequest};
use torc_protocol::queued::{QueueKey, Queued};
use torc_protocol::record::Record;
use torc_ring::{Bucket, ConflictMode, Quorum};

use super::Handle;
use crate::side::cache::{Cache, Written};
use crate::side::queue::{PublishError, Queue};

/// A write that the queue has confirmed.
pub(crate) struct Accepted {
    pub(crate) id: String,
    pub(crate) record: Record,
}

/// The reason that a write was not queued.
pub(crate) enum EnqueueError {
    Coordinator(ClientError),
    Queue(PublishError),
    /// The request or its reply was of the wrong kind.
    Internal,
}

impl Handle {
    /// Executes a request and responds by its deadline. A full queue fails at once with [`ClientError::Overloaded`].
    /// Eligible reads are served from the cache.
    pub async fn submit(&self, request: ClientRequest) -> ClientReply {
        if matches!(request.op, ClientOp::List { .. }) && self.has_registers(request.bucket) {
            return Box::pin(self.list_registers(request)).await;
        }
        if matches!(request.op, ClientOp::Put { .. } | ClientOp::List { .. })
            && self.has_siblings(request.bucket)
        {
            return Box::pin(self.dispatch_siblings(request))
                .await
                .unwrap_or_else(ClientReply::Failed);
        }
        match &self.side().cache {
            None => self.dispatch(request).await,
            // Boxed, so that this future's size does not affect requests without a cache.
            Some(cache) => Box::pin(self.submit_beside(cache, request, false)).await.0,
        }
    }

    /// Like [`Self::submit`], for a read that may be served from the cache regardless of its bucket's settings. Also
    /// returns whether it was.
    pub async fn submit_to_cache(&self, request: ClientRequest) -> (ClientReply, bool) {
        match &self.side().cache {
            None => (self.dispatch(request).await, false),
            Some(cache) => self.submit_beside(cache, request, true).await,
        }
    }

    async fn submit_beside(
        &self,
        cache: &Cache,
        request: ClientRequest,
        always: bool,
    ) -> (ClientReply, bool) {
        let Some(view) = self.view() else {
            return (self.dispatch(request).await, false);
        };
        let (bucket, begun) = (request.bucket, self.now().wall.0);
        if let Some(written) = Written::of(&request) {
            let undecided = cache.undecided(&view, &written);
            let reply = self.dispatch(request).await;
            cache.on_write(&view, (&written, begun), &reply).await;
            undecided.decided();
            return (reply, false);
        }
        let key = match &request.op {
            ClientOp::Get { key, r } => view
                .bucket(bucket)
                .filter(|known| known.conflict == ConflictMode::Lww)
                .filter(|_| self.is_clock_trusted())
                .filter(|known| always || cache.allows(known, *r))
                .map(|known| (key.clone(), is_by_fewer(known, *r))),
            _ => None,
        };
        let Some((key, by_fewer)) = key else {
            return (self.dispatch(request).await, false);
        };
        if let Some(record) = cache.find((&view, bucket), &key, (begun, by_fewer)).await {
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
            cache.fill((&view, bucket), &key, record, (begun, by_fewer));
        }
        (reply, false)
    }

    /// Assigns a version to the `Prepare` request and publishes the signed write to the queue.
    pub(crate) async fn enqueue(
        &self,
        queue: &Queue,
        signer: &QueueKey,
        request: ClientRequest,
        w: Option<Quorum>,
    ) -> Result<Accepted, EnqueueError> {
        if !queue.state().connected {
            return Err(EnqueueError::Queue(PublishError::Away));
        }
        let ClientOp::Prepare { key, .. } = &request.op else {
            return Err(EnqueueError::Internal);
        };
        let (bucket, key, deadline) = (request.bucket, key.clone(), request.deadline);
        let record = match self.submit(request).await {
            ClientReply::Prepared { record } => record,
            ClientReply::Failed(error) => return Err(EnqueueError::Coordinator(error)),
            _ => return Err(EnqueueError::Internal),
        };
        let write = Queued {
            bucket,
            key,
            record,
            w,
        };
        let (message, id) = (signer.encode(&write), signer.id(&write));
        let left = Duration::from_micros(deadline.since(self.now().mono).max(1_000));
        queue
            .put(message, &id, left)
            .await
            .map_err(EnqueueError::Queue)?;
        Ok(Accepted {
            id,
            record: write.record,
        })
    }
}

/// Returns whether a read uses fewer replicas than the bucket's default `r`.
fn is_by_fewer(bucket: &Bucket, r: Option<Quorum>) -> bool {
    let asked = |r: Quorum| r.required(usize::from(bucket.n));
    r.is_some_and(|r| asked(r) < asked(bucket.r))
}
