//! The change feed. Entries are written in the same batch as their change, and published to the topic exchange
//! `torc.changes` until the broker confirms them.
//!
//! The core decides which replica records and publishes a change (`torc_protocol::changes`). Beyond `queue.changes_max`
//! pending entries, changes are dropped. Drops are counted, logged, and published as a gap event once the backlog has
//! cleared. A gap event also reports a member that lost its data.
//!
//! An entry whose key cannot be read, for example for lack of a majority, stays on disk. A second loop retries it, so
//! that it does not hold back other keys.

mod losses;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use lapin::BasicProperties;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use torc_protocol::changes::{self, Change, Duty, Lane};
use torc_protocol::client::{ClientError, ClientReply, ClientRequest, MultiStepOp};
use torc_protocol::context::etag;
use torc_protocol::hlc::SHARDS_MAX;
use torc_protocol::shard_io::View;
use torc_protocol::store::{Batch, CommitId, StateKey, Sync, Write};
use torc_ring::ConflictMode;
use torc_storage::{Committer, Store};

use super::broker::CHANGES;
use super::queue::{PublishError, Queue};
use crate::logs::{debug, error};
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
/// Time for the first attempt to resolve a page. The entries that remain are deferred.
const FIRST_ATTEMPT_MAX: Duration = Duration::from_millis(500);
/// Delay after a page of deferred entries that all failed again.
const RETRY_PACE: Duration = Duration::from_millis(100);
/// Interval between checks for members that lost their data.
const MEMBERS_EVERY: Duration = Duration::from_millis(200);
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
    let publisher = Publisher {
        handle: handle.into(),
        queue,
        outbox,
        store,
        committer,
        deferred: Mutex::default(),
        deferred_counts: Default::default(),
        lost_members: Mutex::default(),
    };
    tokio::select! {
        _ = stopping.wait_for(|stop| *stop) => {}
        () = publisher.publish_new() => {}
        () = publisher.retry_deferred() => {}
        () = publisher.watch_members() => {}
    }
}

/// Returns the event to publish for an entry: the chosen state of a register, or the merged set of siblings.
async fn resolve(handle: &RuntimeHandle, change: Change) -> Result<Change, ClientError> {
    let bucket = change.key.bucket;
    let request = ClientRequest {
        deadline: handle.now().mono.plus(RESOLVE_TIMEOUT.as_micros() as u64),
        overtime: 0,
        trace: crate::metrics::background_id("feed"),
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
    /// The entries that could not be resolved, by page. `queue.changes_max` bounds them.
    deferred: Mutex<VecDeque<(Lane, Vec<u64>)>>,
    /// Their number in each lane.
    deferred_counts: [AtomicU64; 2],
    /// Names of the members whose loss is not published yet.
    lost_members: Mutex<BTreeSet<String>>,
}

/// The position of the loop that publishes new entries.
#[derive(Default)]
struct Progress {
    /// The last processed sequence number of each lane. Its deletion may not be committed yet.
    processed: [Option<u64>; 2],
    drops_published: u64,
}

enum FeedError {
    Publish(PublishError),
    Storage,
}

impl FeedError {
    async fn back_off(self) {
        match self {
            Self::Publish(error) => {
                debug!(%error, "failed to publish changes; retrying later");
                sleep(PAUSE).await;
            }
            Self::Storage => sleep(PAUSE * 10).await,
        }
    }
}

fn index(lane: Lane) -> usize {
    usize::from(lane == Lane::Later)
}

impl Publisher {
    async fn publish_new(&self) {
        let mut progress = Progress::default();
        loop {
            self.queue.wait_connected().await;
            match self.turn(&mut progress).await {
                // Poll again when new entries are recorded, or after the sweep interval.
                Ok(()) => drop(timeout(SWEEP_EVERY, self.outbox.noted.notified()).await),
                Err(error) => error.back_off().await,
            }
        }
    }

    async fn turn(&self, progress: &mut Progress) -> Result<(), FeedError> {
        while self.page(Lane::First, progress).await? == PAGE {}
        self.publish_gaps(progress).await?;
        while self.page(Lane::Later, progress).await? == PAGE {}
        Ok(())
    }

    /// Processes the next page of a lane, and returns the number of entries finished or deferred.
    async fn page(&self, lane: Lane, progress: &mut Progress) -> Result<usize, FeedError> {
        let mut last = progress.processed[index(lane)];
        let notes = self.read(lane, last, PAGE).await?;
        let deferred_count = &self.deferred_counts[index(lane)];
        if notes.is_empty() {
            // Reset the count, which also includes entries whose batch failed to commit.
            let deferred = deferred_count.load(Ordering::Relaxed);
            self.outbox.lane(lane).reset(deferred);
        }
        let Some(view) = self.handle.view() else {
            return Ok(0);
        };
        let dead = self.handle.state().dead;
        let (node, now) = (self.handle.node(), self.handle.now().wall.0);
        let (mut done, mut due) = (Vec::new(), Vec::new());
        for (number, note) in notes {
            if let Some(change) = Change::parse(&note) {
                match changes::duty(&view, node, (lane, &change), (now, &dead)) {
                    Duty::Tell => due.push((number, change)),
                    Duty::Forget => done.push(number),
                    // Entries are in arrival order, so all later ones are too young as well.
                    Duty::Keep => break,
                }
            } else {
                error!(number, "skipping a malformed change feed entry");
                done.push(number);
            }
            last = Some(number);
        }
        let count = done.len() + due.len();
        let until = Instant::now() + FIRST_ATTEMPT_MAX;
        let (published, unresolved) = self.publish_resolved(due, Some(until)).await?;
        done.extend(published);
        self.remove(lane, &done)?;
        if !unresolved.is_empty() {
            deferred_count.fetch_add(unresolved.len() as u64, Ordering::Relaxed);
            self.deferred.lock().push_back((lane, unresolved));
        }
        progress.processed[index(lane)] = last;
        Ok(count)
    }

    async fn retry_deferred(&self) {
        loop {
            sleep(PAUSE).await;
            let pages = self.deferred.lock().len();
            for _ in 0..pages {
                self.queue.wait_connected().await;
                let Some((lane, mut numbers)) = self.deferred.lock().pop_front() else {
                    break;
                };
                match self.retry(lane, &numbers).await {
                    Ok(left) if left.len() == numbers.len() => sleep(RETRY_PACE).await,
                    Ok(left) => numbers = left,
                    Err(error) => error.back_off().await,
                }
                if !numbers.is_empty() {
                    self.deferred.lock().push_back((lane, numbers));
                }
            }
        }
    }

    /// Retries the deferred entries of one page, whose numbers are sorted. Returns those that remain.
    async fn retry(&self, lane: Lane, numbers: &[u64]) -> Result<Vec<u64>, FeedError> {
        let (Some(&first), Some(&last)) = (numbers.first(), numbers.last()) else {
            return Ok(Vec::new());
        };
        let limit = (last - first + 1).min(PAGE as u64) as usize;
        let notes = self.read(lane, first.checked_sub(1), limit).await?;
        let due = notes
            .into_iter()
            .filter(|(number, _)| numbers.binary_search(number).is_ok())
            .filter_map(|(number, note)| Some((number, Change::parse(&note)?)))
            .collect();
        let (published, unresolved) = self.publish_resolved(due, None).await?;
        self.remove(lane, &published)?;
        let finished = (numbers.len() - unresolved.len()) as u64;
        self.deferred_counts[index(lane)].fetch_sub(finished, Ordering::Relaxed);
        Ok(unresolved)
    }

    async fn read(
        &self,
        lane: Lane,
        after: Option<u64>,
        limit: usize,
    ) -> Result<Vec<(u64, Bytes)>, FeedError> {
        let store = self.store.clone();
        let found = tokio::task::spawn_blocking(move || store.changes(lane, after, limit)).await;
        found.map_err(|_| FeedError::Storage)?.map_err(|error| {
            error!(%error, "failed to read change feed entries; the feed is stalled");
            FeedError::Storage
        })
    }

    /// Publishes the entries that can be resolved by `until`. Returns their numbers and those of the others, sorted.
    async fn publish_resolved(
        &self,
        due: Vec<(u64, Change)>,
        until: Option<Instant>,
    ) -> Result<(Vec<u64>, Vec<u64>), FeedError> {
        let attempts = stream::iter(due)
            .map(|(number, change)| async move { (number, self.try_resolve(change, until).await) });
        let attempts = attempts.buffer_unordered(RESOLVES_IN_FLIGHT);
        let mut attempts: Vec<_> = attempts.collect().await;
        attempts.sort_unstable_by_key(|(number, _)| *number);
        let (mut events, mut published, mut unresolved) = (Vec::new(), Vec::new(), Vec::new());
        for (number, event) in attempts {
            if let Some(event) = event {
                events.push(event);
                published.push(number);
            } else {
                unresolved.push(number);
            }
        }
        events.dedup_by(|a, b| a.key == b.key && a.digest == b.digest);
        let view = self.handle.view().ok_or(FeedError::Storage)?;
        self.publish(&view, &events).await?;
        self.handle.metrics().on_change("told", events.len() as u64);
        Ok((published, unresolved))
    }

    async fn try_resolve(&self, change: Change, until: Option<Instant>) -> Option<Change> {
        let mode = self.handle.conflict_mode(change.key.bucket);
        if matches!(mode, None | Some(ConflictMode::Lww)) {
            return Some(change);
        }
        let resolved = resolve(&self.handle, change);
        let resolved = match until {
            Some(until) if Instant::now() >= until => return None,
            Some(until) => timeout_at(until, resolved).await.ok()?,
            None => resolved.await,
        };
        resolved
            .inspect_err(|error| debug!(%error, "failed to read a key for the change feed"))
            .ok()
    }

    async fn publish(&self, view: &View, changes: &[Change]) -> Result<(), FeedError> {
        let told = changes.iter().filter_map(|change| event_of(view, change));
        let sent = told.map(|event| async move {
            let properties = BasicProperties::default()
                .with_content_type("application/json".into())
                .with_message_id(event.id.into())
                .with_timestamp(event.seconds);
            self.queue
                .publish(
                    CHANGES,
                    &event.routing,
                    event.body.into(),
                    properties,
                    TIMEOUT,
                )
                .await
        });
        for outcome in join_all(sent).await {
            outcome.map_err(FeedError::Publish)?;
        }
        Ok(())
    }

    fn remove(&self, lane: Lane, done: &[u64]) -> Result<(), FeedError> {
        if done.is_empty() {
            return Ok(());
        }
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
        self.outbox.lane(lane).forget(done.len() as u64);
        Ok(())
    }

    /// Collects the members that lose their data, also while no broker is connected.
    async fn watch_members(&self) {
        let mut before: Option<(Arc<View>, Vec<_>)> = None;
        loop {
            if let Some(view) = self.handle.view() {
                if let Some((old, dead)) = &before
                    && old.config.version != view.config.version
                {
                    let lost = losses::between(&old.config, dead, &view.config);
                    self.lost_members.lock().extend(lost);
                }
                before = Some((view, self.handle.state().dead));
            }
            sleep(MEMBERS_EVERY).await;
        }
    }

    /// Publishes the gap events for dropped changes and lost members, once the backlog has cleared.
    async fn publish_gaps(&self, progress: &mut Progress) -> Result<(), FeedError> {
        let dropped = self.outbox.dropped.load(Ordering::Relaxed);
        if dropped > progress.drops_published {
            let name = &self.handle.settings().name;
            self.publish_gap(name, dropped - progress.drops_published)
                .await?;
            progress.drops_published = dropped;
        }
        let lost = self.lost_members.lock().clone();
        for name in lost {
            self.publish_gap(&name, 0).await?;
            self.lost_members.lock().remove(&name);
        }
        Ok(())
    }

    async fn publish_gap(&self, node: &str, dropped: u64) -> Result<(), FeedError> {
        let body = json!({"op": "gap", "node": node, "dropped": dropped}).to_string();
        let properties = BasicProperties::default().with_content_type("application/json".into());
        self.queue
            .publish(CHANGES, "torc.gap", body.into(), properties, TIMEOUT)
            .await
            .map_err(FeedError::Publish)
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
