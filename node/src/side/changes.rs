//! The change feed: notes of changes, written in the batch that makes the change durable, and told to the
//! topic exchange `torc.changes` until the broker has confirmed each.
//!
//! Which replica notes and tells what is the core's to say (`torc_protocol::changes`). Bounded: beyond
//! `queue.changes_max` waiting notes a change is not noted; how many were left out is counted, logged, and
//! told as a gap once there is room again.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::future::join_all;
use lapin::BasicProperties;
use serde_json::{Value, json};
use tokio::sync::watch;
use torc_protocol::changes::{self, Change, Duty, Lane};
use torc_protocol::client::ClientError;
use torc_protocol::context::etag;
use torc_protocol::hlc::SHARDS_MAX;
use torc_protocol::shard_io::View;
use torc_protocol::store::{Batch, CommitId, StateKey, Sync, Write};
use torc_storage::{Committer, Store};
use tracing::{debug, error};

use super::broker::CHANGES;
use super::queue::{PublishError, Queue};
use crate::runtime::RuntimeHandle;
pub use crate::runtime::outbox::Outbox;

/// Notes that are told, or looked through, at a time.
const PAGE: usize = 256;
/// For the broker to confirm one page.
const PATIENCE: Duration = Duration::from_secs(10);
/// Between two looks at the notes that wait for other owners.
const SWEEP_EVERY: Duration = Duration::from_secs(1);
/// After a failure.
const PAUSE: Duration = Duration::from_millis(500);
/// Greatest length of a routing key in bytes, as AMQP has it.
const ROUTING_MAX: usize = 255;
/// Index under which the committer knows the feed, above those of shards and cluster machine: nobody waits
/// for its outcomes.
pub const COMMIT_INDEX: usize = SHARDS_MAX;

/// Tells what is noted, until `stopping`.
pub async fn tell(
    (handle, queue, outbox): (impl Into<RuntimeHandle>, Arc<Queue>, Arc<Outbox>),
    (store, committer): (Store, Committer),
    mut stopping: watch::Receiver<bool>,
) {
    let mut teller = Teller {
        handle: handle.into(),
        queue,
        outbox,
        store,
        committer,
        told_until: [None; 2],
        gaps_told: 0,
    };
    let telling = async {
        loop {
            teller.queue.wait_connected().await;
            match teller.turn().await {
                Ok(()) => {
                    // One page may have been all, or new notes have come: look again soon either way.
                    let _ = tokio::time::timeout(SWEEP_EVERY, teller.outbox.noted.notified()).await;
                }
                Err(TellError::Publish(error)) => {
                    debug!(%error, "failed to publish changes; retrying later");
                    tokio::time::sleep(PAUSE).await;
                }
                Err(TellError::Consensus(error)) => {
                    debug!(%error, "failed to read a register for the change feed; retrying");
                    tokio::time::sleep(PAUSE).await;
                }
                Err(TellError::Storage) => tokio::time::sleep(PAUSE * 10).await,
            }
        }
    };
    tokio::select! {
        _ = stopping.wait_for(|stop| *stop) => {}
        () = telling => {}
    }
}

struct Teller {
    handle: RuntimeHandle,
    queue: Arc<Queue>,
    outbox: Arc<Outbox>,
    store: Store,
    committer: Committer,
    /// The last number of each lane whose note was done with; its removal may still be on its way to disk.
    told_until: [Option<u64>; 2],
    gaps_told: u64,
}

enum TellError {
    Publish(PublishError),
    Consensus(ClientError),
    Storage,
}

impl Teller {
    async fn turn(&mut self) -> Result<(), TellError> {
        while self.page(Lane::First).await? == PAGE {}
        self.tell_gap().await?;
        while self.page(Lane::Later).await? == PAGE {}
        Ok(())
    }

    /// Deals with the next notes of a lane; answers how many it has done with.
    async fn page(&mut self, lane: Lane) -> Result<usize, TellError> {
        let at = usize::from(lane == Lane::Later);
        let (store, after) = (self.store.clone(), self.told_until[at]);
        let found = tokio::task::spawn_blocking(move || store.changes(lane, after, PAGE)).await;
        let notes = match found {
            Ok(Ok(notes)) => notes,
            Ok(Err(error)) => {
                error!(%error, "failed to read change feed entries; the feed is stalled");
                return Err(TellError::Storage);
            }
            Err(_) => return Err(TellError::Storage),
        };
        if notes.is_empty() {
            // Notes whose batch was not committed were counted all the same.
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
                // Notes lie in the order in which they came: the later ones are younger still.
                Duty::Keep => break,
            }
            done.push(number);
        }
        let tell = self
            .handle
            .chosen_changes(tell)
            .await
            .map_err(TellError::Consensus)?;
        self.publish(&view, &tell).await?;
        self.handle.metrics().on_change("told", tell.len() as u64);
        self.remove(lane, &done)?;
        Ok(done.len())
    }

    async fn publish(&self, view: &View, changes: &[Change]) -> Result<(), TellError> {
        let told = changes.iter().filter_map(|change| event_of(view, change));
        let sent = told.map(|event| async move {
            let properties = BasicProperties::default()
                .with_content_type("application/json".into())
                .with_message_id(event.id.into())
                .with_timestamp(event.seconds);
            self.queue
                .publish((CHANGES, &event.routing), event.body, properties, PATIENCE)
                .await
        });
        for outcome in join_all(sent).await {
            outcome.map_err(TellError::Publish)?;
        }
        Ok(())
    }

    fn remove(&mut self, lane: Lane, done: &[u64]) -> Result<(), TellError> {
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
        // What is told twice after a crash is no harm.
        if self
            .committer
            .submit(COMMIT_INDEX, CommitId(0), batch)
            .is_err()
        {
            return Err(TellError::Storage);
        }
        self.told_until[usize::from(lane == Lane::Later)] = Some(last);
        self.outbox.lane(lane).forget(done.len() as u64);
        Ok(())
    }

    /// Says that changes were left out, once there is room again.
    async fn tell_gap(&mut self) -> Result<(), TellError> {
        let dropped = self.outbox.dropped.load(Ordering::Relaxed);
        if dropped == self.gaps_told {
            return Ok(());
        }
        let name = &self.handle.settings().name;
        let left_out = dropped - self.gaps_told;
        let body = json!({"op": "gap", "node": name, "dropped": left_out}).to_string();
        let properties = BasicProperties::default().with_content_type("application/json".into());
        self.queue
            .publish(
                (CHANGES, "torc.gap"),
                body.into_bytes(),
                properties,
                PATIENCE,
            )
            .await
            .map_err(TellError::Publish)?;
        self.gaps_told = dropped;
        Ok(())
    }
}

struct Event {
    routing: String,
    id: String,
    seconds: u64,
    body: Vec<u8>,
}

/// What is told of a change; `None` when its bucket is gone.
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
    if bucket.conflict == torc_ring::ConflictMode::Linearizable {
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

/// `bucket.key`; bytes that are no UTF-8 are replaced, and what AMQP has no room for is cut off: the body
/// has the whole key.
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
