//! The change feed. Entries are written in the same batch as their change, and published to the topic exchange
//! `torc.changes` until the broker confirms them.
//!
//! The core decides which replica records and publishes a change (`torc_protocol::changes`). Beyond `queue.changes_max`
//! pending entries, changes are dropped. Drops are counted, logged, and published as a gap event once the backlog has
//! cleared.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use lapin::BasicProperties;
use serde_json::{Value, json};
use tokio::sync::watch;
use torc_protocol::changes::{self, Change, Duty, Lane};
use torc_protocol::client::{ClientError, ClientReply, ClientRequest, MultiStepOp};
use torc_protocol::context::etag;
use torc_protocol::hlc::SHARDS_MAX;
use torc_protocol::shard_io::View;
use torc_protocol::store::{Batch, CommitId, StateKey, Sync, Write};
use torc_ring::ConflictMode;
use torc_storage::{Committer, Store};
use tracing::{debug, error};

use super::broker::CHANGES;
use super::queue::{PublishError, Queue};
use crate::runtime::RuntimeHandle;
pub use crate::runtime::outbox::Outbox;

/// Entries published or scanned at a time.
const PAGE: usize = 256;
/// Timeout for the broker to confirm one page.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between scans of the entries kept for other replicas.
const SWEEP_EVERY: Duration = Duration::from_secs(1);
/// Entries of one page that are resolved concurrently.
const RESOLVES_IN_FLIGHT: usize = 8;
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay after a failure.
const PAUSE: Duration = Duration::from_millis(500);
/// AMQP's maximum length of a routing key in bytes.
const ROUTING_MAX: usize = 255;
/// The feed's committer index, above those of the shards and the cluster state machine. Its commit results are ignored.
pub const COMMIT_INDEX: usize = SHARDS_MAX;

/// Publishes the recorded changes until `stopping`.
pub async fn tell(
    (handle, queue, outbox): (impl Into<RuntimeHandle>, Arc<Queue>, Arc<Outbox>),
    (store, committer): (Store, Committer),
    mut stopping: watch::Receiver<bool>,
) {
    let mut publisher = Publisher {
        handle: handle.into(),
        queue,
        outbox,
        store,
        committer,
        published_until: [None; 2],
        gaps_published: 0,
    };
    let telling = async {
        loop {
            publisher.queue.wait_connected().await;
            match publisher.turn().await {
                Ok(()) => {
                    // Poll again when new entries are recorded, or after the sweep interval.
                    let _ =
                        tokio::time::timeout(SWEEP_EVERY, publisher.outbox.noted.notified()).await;
                }
                Err(FeedError::Publish(error)) => {
                    debug!(%error, "failed to publish changes; retrying later");
                    tokio::time::sleep(PAUSE).await;
                }
                Err(FeedError::Consensus(error)) => {
                    debug!(%error, "failed to read a register for the change feed; retrying");
                    tokio::time::sleep(PAUSE).await;
                }
                Err(FeedError::Storage) => tokio::time::sleep(PAUSE * 10).await,
            }
        }
    };
    tokio::select! {
        _ = stopping.wait_for(|stop| *stop) => {}
        () = telling => {}
    }
}

/// Returns the event to publish for an entry: the chosen state of a register, or the merged set of siblings.
async fn resolve(handle: &RuntimeHandle, change: Change) -> Result<Change, ClientError> {
    let bucket = change.key.bucket;
    if matches!(handle.conflict_mode(bucket), None | Some(ConflictMode::Lww)) {
        return Ok(change);
    }
    let request = ClientRequest {
        deadline: handle.now().mono.plus(RESOLVE_TIMEOUT.as_micros() as u64),
        trace: Bytes::new(),
        bucket,
        op: MultiStepOp::ResolveChange(change.clone()).into(),
    };
    let tenant = handle.tenant_of(Some(request.bucket));
    match handle.dispatch(&tenant, request, None).await {
        ClientReply::Resolved(resolved) => Ok(*resolved),
        ClientReply::Failed(ClientError::NoBucket) => Ok(change),
        ClientReply::Failed(error) => Err(error),
        _ => Err(ClientError::Mode),
    }
}

struct Publisher {
    handle: RuntimeHandle,
    queue: Arc<Queue>,
    outbox: Arc<Outbox>,
    store: Store,
    committer: Committer,
    /// The last processed sequence number of each lane. Its deletion may not be committed yet.
    published_until: [Option<u64>; 2],
    gaps_published: u64,
}

enum FeedError {
    Publish(PublishError),
    Consensus(ClientError),
    Storage,
}

impl Publisher {
    async fn turn(&mut self) -> Result<(), FeedError> {
        while self.page(Lane::First).await? == PAGE {}
        self.publish_gap().await?;
        while self.page(Lane::Later).await? == PAGE {}
        Ok(())
    }

    /// Processes the next page of a lane, and returns the number of entries finished.
    async fn page(&mut self, lane: Lane) -> Result<usize, FeedError> {
        let at = usize::from(lane == Lane::Later);
        let (store, after) = (self.store.clone(), self.published_until[at]);
        let found = tokio::task::spawn_blocking(move || store.changes(lane, after, PAGE)).await;
        let notes = match found {
            Ok(Ok(notes)) => notes,
            Ok(Err(error)) => {
                error!(%error, "failed to read change feed entries; the feed is stalled");
                return Err(FeedError::Storage);
            }
            Err(_) => return Err(FeedError::Storage),
        };
        if notes.is_empty() {
            // Reset the count, which also includes entries whose batch failed to commit.
            self.outbox.lane(lane).forget(u64::MAX);
        }
        let Some(view) = self.handle.view() else {
            return Ok(0);
        };
        let dead = self.handle.state().dead;
        let now = self.handle.now().wall.0;
        let (mut done, mut tell) = (Vec::new(), Vec::new());
        for (number, note) in notes {
            let Some(change) = Change::parse(&note) else {
                error!(number, "skipping a malformed change feed entry");
                done.push(number);
                continue;
            };
            let node = self.handle.node();
            match changes::duty(&view, node, (lane, &change), (now, &dead)) {
                Duty::Tell => tell.push(change),
                Duty::Forget => {}
                // Entries are in arrival order, so all later ones are too young as well.
                Duty::Keep => break,
            }
            done.push(number);
        }
        let resolved = stream::iter(tell).map(|change| resolve(&self.handle, change));
        let resolved = resolved.buffered(RESOLVES_IN_FLIGHT).try_collect().await;
        let mut tell: Vec<Change> = resolved.map_err(FeedError::Consensus)?;
        tell.dedup_by(|a, b| a.key == b.key && a.digest == b.digest);
        self.publish(&view, &tell).await?;
        self.handle.metrics().on_change("told", tell.len() as u64);
        self.remove(lane, &done)?;
        Ok(done.len())
    }

    async fn publish(&self, view: &View, changes: &[Change]) -> Result<(), FeedError> {
        let told = changes.iter().filter_map(|change| event_of(view, change));
        let sent = told.map(|event| async move {
            let properties = BasicProperties::default()
                .with_content_type("application/json".into())
                .with_message_id(event.id.into())
                .with_timestamp(event.seconds);
            self.queue
                .publish(CHANGES, &event.routing, event.body, properties, TIMEOUT)
                .await
        });
        for outcome in join_all(sent).await {
            outcome.map_err(FeedError::Publish)?;
        }
        Ok(())
    }

    fn remove(&mut self, lane: Lane, done: &[u64]) -> Result<(), FeedError> {
        let Some(&last) = done.last() else {
            return Ok(());
        };
        let writes = done.iter().map(|&number| Write::StateDelete {
            key: StateKey::Change(lane, number),
        });
        let batch = Batch {
            writes: writes.collect(),
            sync: Sync::Policy,
        };
        // Publishing an entry twice after a crash is harmless.
        if self
            .committer
            .submit(COMMIT_INDEX, CommitId(0), batch)
            .is_err()
        {
            return Err(FeedError::Storage);
        }
        self.published_until[usize::from(lane == Lane::Later)] = Some(last);
        self.outbox.lane(lane).forget(done.len() as u64);
        Ok(())
    }

    /// Publishes a gap event for dropped changes, once the backlog has cleared.
    async fn publish_gap(&mut self) -> Result<(), FeedError> {
        let dropped = self.outbox.dropped.load(Ordering::Relaxed);
        if dropped == self.gaps_published {
            return Ok(());
        }
        let name = &self.handle.settings().name;
        let left_out = dropped - self.gaps_published;
        let body = json!({"op": "gap", "node": name, "dropped": left_out}).to_string();
        let properties = BasicProperties::default().with_content_type("application/json".into());
        self.queue
            .publish(CHANGES, "torc.gap", body.into_bytes(), properties, TIMEOUT)
            .await
            .map_err(FeedError::Publish)?;
        self.gaps_published = dropped;
        Ok(())
    }
}

struct Event {
    routing: String,
    id: String,
    seconds: u64,
    body: Vec<u8>,
}

/// Builds the event for a change; `None` if its bucket was deleted.
fn event_of(view: &View, change: &Change) -> Option<Event> {
    let bucket = view.bucket(change.key.bucket)?;
    let etag = etag(change.digest);
    let time_us = view
        .config
        .extensions
        .clock
        .physical_time(change.digest.version.hlc.micros());
    let mut told = json!({
        "op": if change.deleted { "delete" } else { "put" },
        "bucket": bucket.name,
        "etag": etag,
        "version": change.digest.version.to_string(),
        "time_us": time_us,
    });
    put_key(&mut told, &change.key.key);
    if !change.deleted {
        told["length"] = json!(change.value_len);
    }
    if change.expiry > 0 {
        told["expires_us"] = json!(change.expiry);
    }
    let mut id = etag.trim_matches('"').to_owned();
    if bucket.conflict == ConflictMode::Linearizable {
        told["revision"] = json!(torc_protocol::register::revision(change.digest));
        // Revisions, and so ETags, are unique only within a key.
        id = format!("{id}-{:016x}", change.key.token.0);
    }
    Some(Event {
        routing: routing_key(&bucket.name, &change.key.key),
        id,
        seconds: time_us / 1_000_000,
        body: told.to_string().into_bytes(),
    })
}

fn put_key(told: &mut Value, key: &Bytes) {
    if let Ok(text) = std::str::from_utf8(key) {
        told["key"] = json!(text);
    } else {
        told["key"] = json!(STANDARD.encode(key));
        told["encoding"] = json!("base64");
    }
}

/// Returns `bucket.key`, with invalid UTF-8 replaced and truncated to AMQP's limit. The message body has the full key.
fn routing_key(bucket: &str, key: &[u8]) -> String {
    let mut routing = format!("{bucket}.{}", String::from_utf8_lossy(key));
    while routing.len() > ROUTING_MAX {
        routing.pop();
    }
    routing
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_routing_key_fits_into_its_255_bytes() {
        assert_eq!(routing_key("default", b"a.b/c"), "default.a.b/c");
        assert_eq!(routing_key("b", b"\xff"), "b.\u{fffd}");
        let long = routing_key("default", "ü".repeat(512).as_bytes());
        assert!(long.len() <= ROUTING_MAX && long.ends_with('ü'), "{long}");
    }
}
