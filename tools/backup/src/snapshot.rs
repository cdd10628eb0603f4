//! The snapshot that a backup or an export reads.
//!
//! It has a short lifetime and is renewed, so a command that is killed leaves nothing behind for long.

use std::time::{Duration, Instant};

use torc_client::api::{self, NewSnapshot};
use torc_client::{Admin, Client, Error as ClientError, Quorum};

use crate::manifest::Point;
use crate::pace::{Backoff, Task, has_status};
use crate::{Clock, Cluster, Error};

const TTL: Duration = Duration::from_secs(30);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);
/// How long taking a snapshot is retried while the cluster is unavailable.
const RETRY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an export waits for other readers' snapshots to end, and how often it asks.
const CROWD_TIMEOUT: Duration = Duration::from_secs(15);
const CROWD_PAUSE: Duration = Duration::from_millis(500);
/// The nodes track changes for ten intervals of a continuous backup, within these bounds.
const TRACKING: (Duration, Duration) = (Duration::from_secs(3_600), Duration::from_secs(86_400));

/// Who takes a snapshot: a backup through the admin listeners, or an export with its reader's token.
#[derive(Clone)]
pub(crate) enum Taker {
    Admin(Cluster),
    Reader(Client),
}

impl Taker {
    async fn avoid_unready_nodes(&self) {
        match self {
            Self::Admin(cluster) => cluster.avoid_unready_nodes().await,
            Self::Reader(client) => client.avoid_unready_nodes().await,
        }
    }

    async fn create(&self, request: &NewSnapshot) -> Result<api::Snapshot, ClientError> {
        match self {
            Self::Admin(cluster) => cluster.admin.create_snapshot(request).await,
            // An export has one bucket.
            Self::Reader(client) => {
                client
                    .create_temporary_snapshot(&request.buckets.concat())
                    .await
            }
        }
    }

    async fn renew(&self, id: &str) -> Result<(), ClientError> {
        match self {
            Self::Admin(cluster) => cluster.admin.renew_snapshot(id, TTL).await,
            Self::Reader(client) => client.renew_temporary_snapshot(id).await,
        }
    }
}

pub(crate) struct Snapshot {
    taker: Taker,
    pub(crate) point: Point,
    buckets: Vec<String>,
    incomplete: Vec<String>,
    _renewal: Task<()>,
}

/// Returns the warning for a backup or an export without a snapshot.
pub(crate) fn not_consistent(what: &str, reason: &str) -> String {
    format!("the {what} is not consistent, so it can hold half a transaction: {reason}")
}

impl Snapshot {
    /// Takes a snapshot of those buckets that are available, or returns the reason why there is none.
    pub(crate) async fn try_take(
        taker: Taker,
        buckets: Vec<String>,
        r: Option<Quorum>,
    ) -> Result<Self, String> {
        if let Some(r) = r.filter(|&r| r != Quorum::Quorum) {
            return Err(format!("-r {r} reads current data instead of a snapshot"));
        }
        let taken = Self::take(taker, NewSnapshot::new(buckets, TTL)).await;
        taken.map_err(|error| format!("no snapshot could be taken ({error})"))
    }

    /// Takes a snapshot whose changes against `since` can be listed, as can those of the next against it.
    pub(crate) async fn take_tracked(
        cluster: &Cluster,
        buckets: Vec<String>,
        since: Option<String>,
        every: Duration,
    ) -> Result<Self, ClientError> {
        let keep = every.saturating_mul(10).clamp(TRACKING.0, TRACKING.1);
        let mut request = NewSnapshot::new(buckets, TTL);
        (request.track, request.since) = (Some(format!("{}s", keep.as_secs())), since);
        Self::take(Taker::Admin(cluster.clone()), request).await
    }

    async fn take(taker: Taker, mut request: NewSnapshot) -> Result<Self, ClientError> {
        request.partial = true;
        let mut backoff = Backoff::new(RETRY_TIMEOUT);
        let mut may_fail_over = true;
        let is_reader = matches!(taker, Taker::Reader(_));
        let (first, is_crowded) = (Instant::now(), |error: &ClientError| {
            let kind = error.problem().map_or("", |problem| &problem.kind);
            is_reader && (kind.ends_with(":too-many-snapshots") || kind.ends_with(":overloaded"))
        });
        let (snapshot, took) = loop {
            let began = Instant::now();
            match taker.create(&request).await {
                Ok(snapshot) => break (snapshot, began.elapsed()),
                Err(error) if is_crowded(&error) && first.elapsed() < CROWD_TIMEOUT => {
                    tokio::time::sleep(CROWD_PAUSE).await;
                }
                // A node that hangs uses up the whole time, so the others get one more attempt.
                Err(ClientError::Unreachable { .. }) if std::mem::take(&mut may_fail_over) => {}
                Err(error) => backoff.retry(error).await?,
            }
            taker.avoid_unready_nodes().await;
        };
        let (renewer, id) = (taker.clone(), snapshot.id.clone());
        let renewal = Task::spawn(async move {
            loop {
                tokio::time::sleep(RENEWAL_INTERVAL).await;
                renewer.avoid_unready_nodes().await;
                // The reads tell whether the snapshot is lost.
                let _ = renewer.renew(&id).await;
            }
        });
        Ok(Self {
            taker,
            point: Point {
                id: snapshot.id,
                // The instant lies between `taken_ms` and the response.
                time_ms: snapshot.taken_ms + took.as_millis() as u64 + 1,
            },
            buckets: snapshot.buckets,
            incomplete: snapshot.incomplete,
            _renewal: renewal,
        })
    }

    /// Dates a snapshot that was just taken by a second clock too, so that one slow clock does not date it earlier.
    pub(crate) fn dated_by(mut self, clock: Clock) -> Self {
        self.point.time_ms = self.point.time_ms.max(clock.now_ms() + 1);
        self
    }

    pub(crate) fn holds(&self, bucket: &str) -> bool {
        self.buckets.iter().any(|name| name == bucket)
    }

    pub(crate) fn warnings(&self) -> impl Iterator<Item = String> {
        self.incomplete.iter().map(|bucket| {
            format!(
                "bucket `{bucket}` was read from a majority only: a write acknowledged by unreachable replicas alone is missing"
            )
        })
    }

    /// Returns the slots in which a bucket may differ from the earlier snapshot, or `None` if they are not known.
    pub(crate) async fn changed_slots(
        &self,
        admin: &Admin,
        bucket: &str,
    ) -> Result<Option<Vec<u32>>, Error> {
        let (mut slots, mut next) = (Vec::new(), Some(0));
        let mut backoff = Backoff::new(RETRY_TIMEOUT);
        while let Some(first) = next {
            match admin.changed_slots(&self.point.id, bucket, first).await {
                Ok(mut page) => {
                    slots.append(&mut page.slots);
                    next = page.next;
                }
                Err(error) if has_status(&error, &[409]) => return Ok(None),
                Err(error) if has_status(&error, &[400, 404]) => return Err(error.into()),
                Err(error) => backoff.retry(error).await.map_err(Error::SnapshotLost)?,
            }
        }
        Ok(Some(slots))
    }

    pub(crate) async fn delete(self) {
        // It expires soon anyway.
        let _ = match &self.taker {
            Taker::Admin(cluster) => cluster.admin.delete_snapshot(&self.point.id).await,
            Taker::Reader(client) => client.delete_temporary_snapshot(&self.point.id).await,
        };
    }
}
