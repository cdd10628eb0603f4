//! Asynchronous writes: accepted into the queue, applied by workers, and polled by their id.
//!
//! A write's status is derived from its key, whose version shows whether it was stored. Only failures are recorded, as
//! keys in the bucket `default` that live for `queue.lifetime`. So any node can report the status, even after a
//! restart.
//!
//! Ids are signed with the secret of the bootstrap, which never changes, so that a write can still be reported after
//! its message's secret was revoked. An id grants no access.

use std::time::Duration;

use bytes::Bytes;
use serde_json::json;
use torc_protocol::client::{ClientError, ClientOp, ClientReply, Value};
use torc_protocol::context::Context;
use torc_protocol::queued::{self, QueueKey, Queued, WriteId, WriteState};
use torc_protocol::record::{Kind, Record};
use torc_protocol::shard_io::View;
use torc_protocol::version::Version;
use torc_ring::config::DEFAULT_BUCKET;
use torc_ring::{BucketId, ConflictMode, Feature, Quorum};

use super::bucket::authorize;
use super::write::put_op;
use super::{Access, KeyError, Keys, OpenBucket, Request, WriteOptions, Written};
use crate::side::queue::{PublishError, Queue};

/// Key prefix of failure records.
const FAILURE_PREFIX: &str = ".torc/writes/";
/// Maximum length of a stored failure reason, in characters.
const REASON_MAX: usize = 400;
/// The reason for a write whose id is valid although its message is not.
const NOT_SIGNED: &str =
    "it was signed with a cluster secret that has been revoked, or was altered in the broker";

/// The status of a queued write.
pub struct QueuedStatus {
    pub id: WriteId,
    /// `None` if the bucket was deleted.
    pub bucket: Option<String>,
    pub state: QueuedState,
}

pub enum QueuedState {
    Pending,
    Applied { superseded: bool },
    Failed { reason: String },
}

impl Keys {
    pub fn require_queue(&self) -> Result<(), KeyError> {
        self.queue().map(drop)
    }

    fn queue(&self) -> Result<&Queue, KeyError> {
        self.side().queue.as_deref().ok_or(KeyError::NoQueue)
    }

    /// Assigns the write its version, and publishes it, signed, to the queue.
    pub(super) async fn enqueue(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        key: Bytes,
        value: Option<Value>,
        options: WriteOptions,
    ) -> Result<Written, KeyError> {
        if options.fsync {
            return Err(KeyError::NotQueueable("durability"));
        }
        if options.sloppy.is_some() {
            return Err(KeyError::NotQueueable("sloppy"));
        }
        let queue = self.queue()?;
        if !queue.state().connected {
            return Err(KeyError::Queue(PublishError::Away));
        }
        let op = ClientOp::Prepare {
            key: key.clone(),
            value,
            context: match options.context {
                Some(Context::Version(version)) => Some(version),
                _ => None,
            },
        };
        let deadline = self.deadline(request.timeout);
        let record = match self.run(request, bucket.id(), op).await {
            ClientReply::Prepared { record } => record,
            other => return Err(self.failure(&other, Access::Write)),
        };
        // Older nodes cannot decode `local` and `each`. Their cluster is one region, where both mean `quorum`.
        let is_older = !bucket.view.config.supports(Feature::Regions);
        let w = options.w.map(|w| {
            if is_older && w.is_regional() {
                Quorum::Quorum
            } else {
                w
            }
        });
        let write = Queued {
            bucket: bucket.id(),
            key,
            record,
            w,
        };
        let message = QueueKey::new(bucket.view.config.signing_secret()).encode(&write);
        let id = id_key(&bucket.view).id(&write);
        let left = Duration::from_micros(deadline.since(self.runtime().now().mono).max(1_000));
        let confirmed = queue.put(message, &id, left).await;
        confirmed.map_err(KeyError::Queue)?;
        let digest = write.record.digest();
        Ok(Written::Queued { digest, id })
    }

    /// Returns the status of the queued write with this id.
    pub async fn queued_status(
        &self,
        request: Request<'_>,
        id: &[u8],
    ) -> Result<QueuedStatus, KeyError> {
        let (queue, view) = (self.queue()?, self.view()?);
        let id = id_key(&view).parse_id(id);
        let id = id.map_err(KeyError::BadWriteId)?;
        authorize(&view, id.bucket, request.caller, Access::Read, &id.key)?;
        let bucket = view.bucket(id.bucket).map(|bucket| bucket.name.clone());
        if bucket.is_none() {
            let reason = "its bucket was deleted".to_owned();
            let state = QueuedState::Failed { reason };
            return Ok(QueuedStatus { id, bucket, state });
        }
        let found = self.read_quorum(request, id.bucket, id.key.clone()).await?;
        let digest = found.as_ref().map(Record::digest);
        // Look up the failure record only if it could change the result.
        let failure = if digest == Some(id.digest) {
            None
        } else {
            self.read_failure(request, &view, &id).await?
        };
        let now = (self.runtime().ordering_time(), queue.lifetime_ms());
        let state = match queued::judge(&id, now, digest, failure.is_some()) {
            WriteState::Pending => QueuedState::Pending,
            WriteState::Applied { superseded } => QueuedState::Applied { superseded },
            WriteState::Failed => QueuedState::Failed {
                reason: failure.unwrap_or_default(),
            },
            WriteState::Forgotten => return Err(KeyError::WriteForgotten),
        };
        Ok(QueuedStatus { id, bucket, state })
    }

    /// Stores the write in a message from the queue. Returns whether a newer version already existed.
    pub async fn apply_queued(
        &self,
        request: Request<'_>,
        message: &Bytes,
    ) -> Result<bool, KeyError> {
        let (lifetime_ms, view) = (self.queue()?.lifetime_ms(), self.view()?);
        let write = Self::decode_queued(request, &view, message)?;
        let accepted = write.record.version().hlc.micros();
        if queued::is_too_old(accepted, (self.runtime().ordering_time(), lifetime_ms)) {
            return Err(KeyError::WriteTooOld(lifetime_ms));
        }
        // If the bucket's `n` has since dropped below `w`, use the bucket's default quorum.
        let fits = |w: &Quorum| view.bucket(write.bucket).is_none_or(|it| w.fits(it.n));
        let op = ClientOp::Store {
            w: write.w.filter(fits),
            key: write.key,
            record: write.record,
        };
        let written = self.written_for_worker(self.run(request, write.bucket, op).await)?;
        Ok(matches!(written, Written::Stored { superseded, .. } if superseded))
    }

    /// Records that the write in a message has failed, for as long as its status can be queried. If the message
    /// is no longer accepted, `id` identifies the write.
    pub async fn fail_queued(
        &self,
        request: Request<'_>,
        message: &Bytes,
        id: &[u8],
        reason: &str,
    ) -> Result<(), KeyError> {
        let (lifetime_ms, view) = (self.queue()?.lifetime_ms(), self.view()?);
        let (bucket, version, reason) = match Self::decode_queued(request, &view, message) {
            Ok(write) => (write.bucket, write.record.version(), reason),
            Err(error @ KeyError::BadQueuedWrite(_)) => {
                let id = id_key(&view).parse_id(id).map_err(|_| error)?;
                authorize(&view, id.bucket, request.caller, Access::Write, &id.key)?;
                (id.bucket, id.digest.version, NOT_SIGNED)
            }
            Err(error) => return Err(error),
        };
        // The write of a deleted bucket is reported as failed without a record.
        if view.bucket(bucket).is_none() {
            return Ok(());
        }
        let reason: String = reason.chars().take(REASON_MAX).collect();
        let failure = json!({"reason": reason, "noted_us": self.runtime().now().wall.0});
        let value = Value {
            bytes: Bytes::from(failure.to_string()),
            content_type: Bytes::from_static(b"application/json"),
            expires_ms: None,
            ttl_ms: Some(lifetime_ms),
        };
        let op = put_op(failure_key(version), Some(value), WriteOptions::default());
        let bucket = failure_bucket(&view, bucket);
        self.written_for_worker(self.run(request, bucket, op).await)?;
        Ok(())
    }

    fn written_for_worker(&self, reply: ClientReply) -> Result<Written, KeyError> {
        match reply {
            ClientReply::Failed(ClientError::ReadOnly) => Err(KeyError::WriteMustWait),
            reply => self.written(reply),
        }
    }

    fn decode_queued(
        request: Request<'_>,
        view: &View,
        message: &Bytes,
    ) -> Result<Queued, KeyError> {
        let decode = |secret: &_| QueueKey::new(secret).decode(message);
        let write = view.config.verify_signed(decode);
        let write = write.map_err(KeyError::BadQueuedWrite)?;
        authorize(
            view,
            write.bucket,
            request.caller,
            Access::Write,
            &write.key,
        )?;
        Ok(write)
    }

    async fn read_quorum(
        &self,
        request: Request<'_>,
        bucket: BucketId,
        key: Bytes,
    ) -> Result<Option<Record>, KeyError> {
        // A majority of all replicas can miss a `local` write, and is out of reach while a region is cut off.
        let is_local = self
            .view()?
            .bucket(bucket)
            .is_some_and(|it| it.w == Quorum::LOCAL);
        let r = Some(if is_local {
            Quorum::LOCAL
        } else {
            Quorum::Quorum
        });
        let reply = self.run(request, bucket, ClientOp::Get { key, r }).await;
        Ok(self.found(reply, false)?.record)
    }

    /// Returns the recorded reason for a write's failure.
    async fn read_failure(
        &self,
        request: Request<'_>,
        view: &View,
        id: &WriteId,
    ) -> Result<Option<String>, KeyError> {
        #[derive(serde::Deserialize)]
        struct Failure {
            reason: String,
        }
        let bucket = failure_bucket(view, id.bucket);
        let record = self.read_quorum(request, bucket, failure_key(id.digest.version));
        let (record, now) = (record.await?, self.runtime().now().wall.0);
        let record = record.filter(|it| it.kind() == Kind::Value && it.is_visible(now));
        Ok(record.map(|record| {
            // Any client may have written this key, so its size is checked before it is parsed.
            let text = Some(record.value_bytes()).filter(|text| text.len() <= 8 * REASON_MAX);
            let failure = text.and_then(|text| serde_json::from_slice::<Failure>(&text).ok());
            failure.map(|it| it.reason).unwrap_or_default()
        }))
    }
}

fn id_key(view: &View) -> QueueKey {
    QueueKey::new(&view.config.secret)
}

/// Returns the bucket for a write's failure record: `default`, or the write's own if that cannot hold it.
fn failure_bucket(view: &View, own: BucketId) -> BucketId {
    let default = view.config.bucket(DEFAULT_BUCKET);
    let usable = default.filter(|it| it.conflict != ConflictMode::Siblings);
    usable.map_or(own, |it| it.id)
}

fn failure_key(version: Version) -> Bytes {
    let (hlc, node) = (version.hlc.0, version.node.0);
    format!("{FAILURE_PREFIX}{hlc:016x}-{node:016x}").into()
}
