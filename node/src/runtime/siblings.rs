//! Requests on `siblings` buckets that need a read of the merged set: deletes without a context,
//! listings and change events.

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use torc_protocol::changes::Change;
use torc_protocol::client::{ClientError, ClientOp, ClientReply, ClientRequest, ListedKey};
use torc_protocol::record::Record;
use torc_protocol::siblings::Causal;
use torc_protocol::time::Mono;
use torc_ring::{BucketId, ConflictMode, Quorum};

use super::RuntimeHandle;

/// Concurrent reads for one page.
const READS_IN_FLIGHT: usize = 8;

impl RuntimeHandle {
    pub(crate) fn has_siblings(&self, bucket: BucketId) -> bool {
        self.view().is_some_and(|view| {
            view.bucket(bucket)
                .is_some_and(|bucket| bucket.conflict == ConflictMode::Siblings)
        })
    }

    /// Serves any request on a `siblings` bucket.
    pub(crate) async fn dispatch_siblings(
        &self,
        mut request: ClientRequest,
    ) -> Result<ClientReply, ClientError> {
        let (bucket, deadline) = (request.bucket, request.deadline);
        let mut seen = Causal::new();
        if let ClientOp::Put {
            key,
            value: None,
            w,
            ..
        } = &request.op
            && let Some((set, _)) = self.read_set(bucket, key, *w, deadline).await?
        {
            seen = set.sibling_context();
        }
        let r = match request.op {
            ClientOp::List { r, .. } => r,
            _ => None,
        };
        request.op = request.op.replacing(seen);
        let (candidates, next) = match self.dispatch(request).await {
            ClientReply::Listed { keys, next } => (keys, next),
            other => return Ok(other),
        };
        let reads = stream::iter(candidates).map(|ListedKey { key, .. }| async move {
            let found = self.read_set(bucket, &key, r, deadline).await?;
            Ok::<_, ClientError>(
                found.and_then(|(set, now)| Some(ListedKey::new(key, set.summary(now)?))),
            )
        });
        let keys: Vec<_> = reads.buffered(READS_IN_FLIGHT).try_collect().await?;
        Ok(ClientReply::Listed {
            keys: keys.into_iter().flatten().collect(),
            next,
        })
    }

    /// Returns a key's sibling set, and the time by which to judge expiry.
    async fn read_set(
        &self,
        bucket: BucketId,
        key: &Bytes,
        r: Option<Quorum>,
        deadline: Mono,
    ) -> Result<Option<(Record, u64)>, ClientError> {
        let op = ClientOp::Get {
            key: key.clone(),
            r,
        };
        match self
            .dispatch(ClientRequest {
                deadline,
                trace: Bytes::new(),
                bucket,
                op,
            })
            .await
        {
            ClientReply::Found { record, now_micros } => Ok(record.map(|set| (set, now_micros))),
            ClientReply::Failed(error) => Err(error),
            _ => Err(ClientError::Mode),
        }
    }

    /// Describes the set that a change was merged into: a delete may have left concurrent values.
    pub(super) async fn merged_change(
        &self,
        change: Change,
        deadline: Mono,
    ) -> Result<Change, ClientError> {
        let key = &change.key;
        let found = self
            .read_set(key.bucket, &key.key, Some(Quorum::One), deadline)
            .await?;
        let Some((set, now)) = found.filter(|(set, _)| set.version() >= change.digest.version)
        else {
            return Ok(change);
        };
        let live = set.summary(now);
        Ok(Change {
            digest: set.digest(),
            deleted: live.is_none(),
            value_len: live.as_ref().map_or(0, |live| live.value_len),
            expiry: live.and_then(|live| live.expiry).unwrap_or(0),
            ..change
        })
    }
}
