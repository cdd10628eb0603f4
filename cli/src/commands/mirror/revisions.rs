//! Keeps the target's revisions, and so its fencing tokens, above all that the source has issued.
//!
//! The revision of a deleted key, such as a released lock, cannot be read. But a revision is the source's time in
//! microseconds, or has counted up from its floor, so those two give an upper bound.

use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Context as _, ensure};
use torc_client::api::BucketRequest;
use torc_client::bulk::BucketIdentity;
use torc_client::{Admin, Client, Error};

use crate::support::output;
use crate::support::retry::Retries;

/// How often a running mirror compares the revisions.
const INTERVAL: Duration = Duration::from_secs(10);
/// Ordinary clock skew in microseconds. Clients take longer to switch to another cluster.
const SKEW_MAX: u64 = 1_000_000;
/// How far the source's clock may advance until the next comparison, in microseconds.
const ADVANCE_MAX: u64 = 60_000_000;
/// The writes of one key that may have counted up from a floor. As a time, it makes raises 15 minutes apart.
const MARGIN: u64 = 1_000_000_000;

/// The source or the target.
pub(super) struct Side {
    /// `the source` or `the target`.
    pub(super) name: &'static str,
    pub(super) client: Client,
    pub(super) admin: Admin,
    pub(super) bucket: BucketIdentity,
}

/// The two numbers that a bucket's next revision exceeds.
#[derive(Clone, Copy)]
struct Bounds {
    clock: u64,
    floor: u64,
}

impl Side {
    async fn bounds(&self, retry_for: Option<Duration>) -> anyhow::Result<Bounds> {
        let read = async || -> Result<_, Error> {
            let cluster = self.admin.ring().await?.cluster;
            let buckets = self.admin.bucket_details().await?;
            Ok((cluster, buckets, self.client.limits().await?.time_ms))
        };
        let (cluster, buckets, time_ms) = Retries::new(self.name, retry_for).run(read).await?;
        ensure!(
            cluster == self.bucket.cluster,
            "the admin address of {} belongs to another cluster; check --admin and --to-admin",
            self.name
        );
        let bucket = buckets
            .into_iter()
            .find(|it| it.settings.id == Some(self.bucket.id))
            .with_context(|| format!("the bucket of {} was deleted", self.name))?;
        let local = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
        let time = time_ms.unwrap_or(local).saturating_mul(1_000);
        Ok(Bounds {
            clock: time.saturating_add(bucket.revision_offset.unwrap_or(0)),
            floor: bucket.revision_floor.unwrap_or(0),
        })
    }
}

/// Carries the revision floor of one `linearizable` bucket over to another.
pub(super) struct Revisions {
    source: Side,
    target: Side,
    retry_for: Option<Duration>,
    /// The highest revision among the copied keys.
    highest: u64,
    compared_at: Instant,
}

impl Revisions {
    /// Raises the floor at once, so that the copy of a held lock gets a higher revision too.
    pub(super) async fn start(
        source: Side,
        target: Side,
        retry_for: Option<Duration>,
    ) -> anyhow::Result<Self> {
        let mut revisions = Self {
            source,
            target,
            retry_for,
            highest: 0,
            compared_at: Instant::now(),
        };
        revisions.raise_floor(true).await?;
        Ok(revisions)
    }

    pub(super) fn observe(&mut self, revision: u64) {
        self.highest = self.highest.max(revision);
    }

    /// Raises the target's floor if that is needed. It compares only now and then, unless `is_due`.
    pub(super) async fn raise_floor(&mut self, is_due: bool) -> anyhow::Result<()> {
        if !is_due && self.compared_at.elapsed() < INTERVAL {
            return Ok(());
        }
        let mut source = self.source.bounds(self.retry_for).await?;
        // The node that wrote a key may have a faster clock than the one that has responded.
        source.clock = source.clock.max(self.highest);
        let target = self.target.bounds(self.retry_for).await?;
        self.compared_at = Instant::now();
        let Some(floor) = needed_floor(source, target) else {
            return Ok(());
        };
        let settings = BucketRequest {
            revision_floor: Some(floor),
            ..BucketRequest::default()
        };
        let Side { admin, bucket, .. } = &self.target;
        Retries::new(self.target.name, self.retry_for)
            .run(|| admin.set_bucket(&bucket.name, &settings))
            .await
            .with_context(|| format!("cannot raise the target's `revision_floor` to {floor}"))?;
        output::note(format!("raised the target's `revision_floor` to {floor}"));
        Ok(())
    }
}

/// Returns a new floor for the target, unless its revisions already exceed those of the source. A raise changes the
/// cluster's config, so it includes a margin.
fn needed_floor(source: Bounds, target: Bounds) -> Option<u64> {
    let is_ahead = source.clock > target.clock.saturating_add(SKEW_MAX);
    let clock = if is_ahead { source.clock } else { 0 };
    let counted = source.floor.saturating_add(MARGIN);
    let issued = counted.max(clock.saturating_add(ADVANCE_MAX));
    (issued > target.clock.max(target.floor)).then(|| counted.max(clock.saturating_add(MARGIN)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn floor_rises_once_above_a_floor_or_a_clock_that_is_ahead() {
        const NOW: u64 = 1_800_000_000_000_000;
        const LATER: u64 = NOW + 5 * MARGIN;
        let bounds = |clock, floor| Bounds { clock, floor };
        for (source, target_floor, needed) in [
            (bounds(NOW + SKEW_MAX, 0), 0, None),
            (bounds(NOW, NOW - MARGIN), 0, None),
            (bounds(NOW, NOW), 0, Some(NOW + MARGIN)),
            (bounds(NOW, LATER), LATER, Some(LATER + MARGIN)),
            (bounds(NOW, LATER), LATER + MARGIN, None),
            (bounds(LATER, 0), 0, Some(LATER + MARGIN)),
            (bounds(LATER + ADVANCE_MAX, 0), LATER + MARGIN, None),
        ] {
            assert_eq!(needed_floor(source, bounds(NOW, target_floor)), needed);
        }
    }
}
