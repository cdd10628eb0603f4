//! The time of each bucket's last backup, and the age of its newest point.

use std::fmt;
use std::time::UNIX_EPOCH;

use prometheus_client::metrics::MetricType;

use super::scrape::{Out, Scrape};

/// A continuous backup counts as given up once a round is overdue by this many milliseconds.
const GIVEN_UP_AFTER_MS: u64 = 86_400_000;

/// What this node has been told of a bucket's backups from snapshots. Times are in milliseconds.
#[derive(Clone, Copy, Debug, Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct Point {
    /// The time of the newest snapshot.
    pub(crate) taken_ms: u64,
    /// The time of a continuous backup's last round, and its interval.
    pub(crate) followed: Option<(u64, u64)>,
    /// The time of the newest point whose files were read back.
    pub(crate) verified_ms: Option<u64>,
}

impl Scrape {
    pub(super) fn points(&self, out: &mut Out<'_>) -> fmt::Result {
        let now_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
        let mut gauge = |name, help, value_ms: &dyn Fn(&Point) -> Option<u64>| {
            let mut family = out.family(name, help, MetricType::Gauge)?;
            for bucket in self.view.iter().flat_map(|view| &view.config.buckets) {
                if let Some(value_ms) = self.points.get(&bucket.id.0).and_then(value_ms) {
                    family
                        .encode_family(&[("bucket", bucket.name.as_str())])?
                        .encode_gauge(&(value_ms as f64 / 1e3))?;
                }
            }
            fmt::Result::Ok(())
        };
        gauge(
            "torc_backup_point_age_seconds",
            "Age of the bucket's newest point that was reported to this node",
            &|point| Some(now_ms.saturating_sub(point.taken_ms)),
        )?;
        gauge(
            "torc_backup_verified_age_seconds",
            "Age of the bucket's newest point all of whose files its continuous backup has read back",
            &|point| Some(now_ms.saturating_sub(point.verified_ms?)),
        )?;
        gauge(
            "torc_backup_follow_interval_seconds",
            "Interval of the bucket's continuous backup, until a day after its last round",
            &|point| {
                let (last, every) = point.followed?;
                let limit = every.saturating_mul(3).saturating_add(GIVEN_UP_AFTER_MS);
                (now_ms.saturating_sub(last) < limit).then_some(every)
            },
        )
    }

    pub(super) fn backups(&self, out: &mut Out<'_>) -> fmt::Result {
        let mut family = out.family(
            "torc_backup_last_success_timestamp_seconds",
            "Completion time of the bucket's last backup; 0 if none",
            MetricType::Gauge,
        )?;
        let Some(view) = &self.view else {
            return Ok(());
        };
        for bucket in &view.config.buckets {
            let shared = view.config.extensions.backups.completed.get(&bucket.id);
            let time = shared.max(self.backups.get(&bucket.id.0));
            family
                .encode_family(&[("bucket", bucket.name.as_str())])?
                .encode_gauge(&time.copied().unwrap_or(0).cast_signed())?;
        }
        Ok(())
    }
}
