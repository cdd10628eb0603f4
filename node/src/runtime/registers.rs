//! Consensus reads for listings and the change feed. Both start from stored registers, and a stored
//! register may never have been chosen.

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use torc_protocol::changes::Change;
use torc_protocol::client::{ClientError, ClientOp, ClientReply, ClientRequest, ListedKey};
use torc_protocol::record::Record;
use torc_protocol::register::{Action, Tags, Update, revision};
use torc_protocol::time::{Mono, SECOND};
use torc_ring::{BucketId, ConflictMode};

use super::RuntimeHandle;

/// Concurrent reads for one page.
const READS_IN_FLIGHT: usize = 8;
/// Time for the reads of one change, in microseconds.
const CHANGE_TIMEOUT: u64 = 2 * SECOND;

impl RuntimeHandle {
    pub(crate) fn has_registers(&self, bucket: BucketId) -> bool {
        self.view().is_some_and(|view| {
            view.bucket(bucket)
                .is_some_and(|bucket| bucket.conflict == ConflictMode::Linearizable)
        })
    }

    /// Returns the chosen value or tombstone of a register.
    pub(crate) async fn read_register(
        &self,
        bucket: BucketId,
        key: Bytes,
        deadline: Mono,
    ) -> Result<Option<Record>, ClientError> {
        let op = ClientOp::Get { key, r: None };
        match self
            .dispatch(ClientRequest {
                deadline,
                trace: Bytes::new(),
                bucket,
                op,
            })
            .await
        {
            ClientReply::Found { record, .. } => Ok(record),
            ClientReply::Failed(error) => Err(error),
            _ => Err(ClientError::Mode),
        }
    }

    /// Serves a `List` request: the replicas name candidates, and those with a chosen value remain.
    pub(crate) async fn list_registers(&self, request: ClientRequest) -> ClientReply {
        let (bucket, deadline) = (request.bucket, request.deadline);
        let (candidates, next) = match self.dispatch(request).await {
            ClientReply::Listed { keys, next } => (keys, next),
            other => return other,
        };
        let reads = stream::iter(candidates).map(|ListedKey { key, .. }| async move {
            let record = self.read_register(bucket, key.clone(), deadline).await?;
            let summary = record.and_then(|record| record.summary(0));
            Ok(summary.map(|summary| ListedKey::new(key, summary)))
        });
        match reads
            .buffered(READS_IN_FLIGHT)
            .try_collect::<Vec<_>>()
            .await
        {
            Ok(keys) => ClientReply::Listed {
                keys: keys.into_iter().flatten().collect(),
                next,
            },
            Err(error) => ClientReply::Failed(error),
        }
    }

    /// Replaces each change of a register by the register's chosen state.
    pub(crate) async fn chosen_changes(
        &self,
        changes: Vec<Change>,
    ) -> Result<Vec<Change>, ClientError> {
        let reads = stream::iter(changes).map(|change| self.chosen_change(change));
        let mut chosen: Vec<Change> = reads.buffered(READS_IN_FLIGHT).try_collect().await?;
        chosen.dedup_by(|a, b| a.key == b.key && a.digest == b.digest);
        Ok(chosen)
    }

    async fn chosen_change(&self, change: Change) -> Result<Change, ClientError> {
        let (bucket, key) = (change.key.bucket, &change.key.key);
        let deadline = self.now().mono.plus(CHANGE_TIMEOUT);
        if self.has_siblings(bucket) {
            return self.merged_change(change, deadline).await;
        }
        if !self.has_registers(bucket) {
            return Ok(change);
        }
        let mut chosen = self.read_register(bucket, key.clone(), deadline).await?;
        if chosen
            .as_ref()
            .is_none_or(|record| revision(record.digest()) < revision(change.digest))
        {
            // The change could still be chosen later. An update that cannot match decides that now.
            let mut update = Box::new(Update::new(Action::Delete));
            update.condition.if_match = Some(Tags::OneOf(Vec::new()));
            let op = ClientOp::Update {
                key: key.clone(),
                update,
            };
            if let ClientReply::Failed(error) = self
                .dispatch(ClientRequest {
                    deadline,
                    trace: Bytes::new(),
                    bucket,
                    op,
                })
                .await
            {
                return Err(error);
            }
            chosen = self.read_register(bucket, key.clone(), deadline).await?;
        }
        // The tombstone may have been collected while the broker was away.
        let chosen = chosen.unwrap_or_else(|| Record::tombstone(change.digest.version));
        Ok(Change::of(&change.key, &chosen, change.noted_micros))
    }
}
