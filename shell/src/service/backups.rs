//! The time of each bucket's last backup, and unfinished restores.
//!
//! Both are kept in the config. A time is also kept by the node that it was reported to, because the
//! config cannot hold it before an upgrade is finalized, and does not follow very frequent backups.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use parking_lot::Mutex;
use torc_client::api;
use torc_protocol::cluster_admin::AdminError;
use torc_ring::backups::UnfinishedRestore;
use torc_ring::{BucketId, Config, Feature, Section as _};

use super::admin::{self, Failure};
use super::config_update::update_extensions_by;
use super::{Handle, Requester};
use crate::logs::warn;
use crate::metrics::Point;

const POINTS_FILE: &str = "backup-points.json";
const HOUR_SECONDS: u64 = 3_600;
/// Reports in one hour after which a node changes the config only for times older than an hour. A
/// stopped member can miss only a limited number of config changes.
const HOURLY_REPORTS_MAX: u32 = 10;

#[derive(Debug)]
pub(crate) struct BackupTimes {
    path: PathBuf,
    /// Seconds since 1970, by bucket id.
    times: Mutex<BTreeMap<u32, u64>>,
    /// The newest snapshot that was backed up, by bucket id.
    points: Mutex<BTreeMap<u32, Point>>,
    /// The current hour and its number of reports. Held while the file is written.
    reports: tokio::sync::Mutex<(u64, u32)>,
}

impl BackupTimes {
    /// Loads the times from the data directory; an unreadable file counts as no backups.
    pub(crate) fn load(data: &Path) -> Self {
        let path = data.join("backups.json");
        let saved = std::fs::read(&path).unwrap_or_default();
        let points = std::fs::read(path.with_file_name(POINTS_FILE)).unwrap_or_default();
        Self {
            path,
            points: Mutex::new(serde_json::from_slice(&points).unwrap_or_default()),
            times: Mutex::new(serde_json::from_slice(&saved).unwrap_or_default()),
            reports: tokio::sync::Mutex::default(),
        }
    }

    pub(crate) fn snapshot(&self) -> BTreeMap<u32, u64> {
        self.times.lock().clone()
    }

    pub(crate) fn points(&self) -> BTreeMap<u32, Point> {
        self.points.lock().clone()
    }

    /// Persists the time of a backup's snapshot.
    async fn record_point(
        &self,
        config: &Config,
        buckets: &[BucketId],
        taken_ms: u64,
        report: &api::PointReport,
    ) {
        let _writing = self.reports.lock().await;
        let mut points = self.points();
        points.retain(|&id, _| config.bucket_by_id(BucketId(id)).is_some());
        for bucket in buckets {
            let point = points.entry(bucket.0).or_default();
            // A long backup can finish after a later one.
            point.taken_ms = point.taken_ms.max(taken_ms);
            point.verified_ms = point
                .verified_ms
                .max(report.verified_ms.min(Some(taken_ms)));
            point.followed = report
                .every_ms
                .map(|every| (taken_ms, every))
                .or(point.followed);
        }
        let (text, path) = (
            serde_json::json!(points).to_string(),
            self.path.with_file_name(POINTS_FILE),
        );
        *self.points.lock() = points;
        if let Err(error) = tokio::fs::write(&path, text).await {
            warn!(%error, path = %path.display(), "failed to persist backup times");
        }
    }

    /// Returns when the bucket's last backup completed, in milliseconds since 1970.
    pub(super) fn last_ms(&self, config: &Config, bucket: BucketId) -> Option<u64> {
        let shared = config.extensions.backups.completed.get(&bucket).copied();
        let own = self.times.lock().get(&bucket.0).copied();
        Some(shared.max(own)?.saturating_mul(1_000))
    }

    /// Persists the time of these buckets. Returns the number of reports in this hour.
    async fn record(&self, config: &Config, buckets: &[BucketId], now: u64) -> u32 {
        let mut reports = self.reports.lock().await;
        let hour = now / HOUR_SECONDS;
        let earlier = if reports.0 == hour { reports.1 } else { 0 };
        *reports = (hour, earlier.saturating_add(1));
        let mut times = self.snapshot();
        times.retain(|&id, _| config.bucket_by_id(BucketId(id)).is_some());
        times.extend(buckets.iter().map(|id| (id.0, now)));
        let text = serde_json::json!(times).to_string();
        *self.times.lock() = times;
        if let Err(error) = tokio::fs::write(&self.path, text).await {
            warn!(%error, path = %self.path.display(), "failed to persist backup times");
        }
        reports.1
    }
}

/// Records that these buckets have just been backed up. Ignores buckets that no longer exist.
pub async fn record_backup(
    handle: &Handle,
    client: Requester,
    config: &Config,
    report: &api::PointReport,
) -> Result<(), Failure> {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let known = report.buckets.iter().filter_map(|name| config.bucket(name));
    let ids: Vec<BucketId> = known.map(|bucket| bucket.id).collect();
    if let Some(taken_ms) = report.point_ms {
        let taken_ms = taken_ms.min(handle.keys().now_ms());
        handle
            .backups()
            .record_point(config, &ids, taken_ms, report)
            .await;
    }
    let reports = handle.backups().record(config, &ids, now).await;
    let is_due = |id: &BucketId| {
        let shared = config.extensions.backups.completed.get(id);
        reports <= HOURLY_REPORTS_MAX || shared.is_none_or(|at| at.abs_diff(now) >= HOUR_SECONDS)
    };
    if !config.supports(Feature::Backups) || !ids.iter().any(is_due) {
        return Ok(());
    }
    update_extensions_by(handle, client, |config, extensions| {
        let remaining = ids.iter().filter(|&&id| config.bucket_by_id(id).is_some());
        let completed = &mut extensions.backups.completed;
        completed.extend(remaining.map(|&id| (id, now)));
        Ok(())
    })
    .await
}

pub async fn restores(handle: &Handle) -> Result<api::Restores, Failure> {
    let config = admin::status(handle).await?.config;
    config.require(Feature::Backups).map_err(AdminError::from)?;
    let mut view = api::Restores::default();
    for (bucket, restore) in &config.extensions.backups.restores {
        let restore = api::UnfinishedRestore::new(restore.backup.clone(), restore.job.clone());
        view.restores.insert(bucket.clone(), restore);
    }
    Ok(view)
}

pub async fn record_restore(
    handle: &Handle,
    client: Requester,
    report: &api::RestoreReport,
) -> Result<(), Failure> {
    let restore = report.restore.as_ref().map(|restore| UnfinishedRestore {
        backup: restore.backup.clone(),
        job: restore.job.clone(),
    });
    update_extensions_by(handle, client, |config, extensions| {
        config.require(Feature::Backups).map_err(AdminError::from)?;
        let restores = &mut extensions.backups.restores;
        for bucket in &report.buckets {
            match &restore {
                Some(restore) => restores.insert(bucket.clone(), restore.clone()),
                None => restores.remove(bucket),
            };
        }
        let checked = extensions.backups.validate(config);
        checked.map_err(|reason| Failure::Invalid(format!("cannot record the restore: {reason}")))
    })
    .await
}
