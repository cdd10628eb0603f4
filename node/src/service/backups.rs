//! The time of each bucket's last backup, as reported to this node. It only feeds a metric.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use parking_lot::Mutex;
use torc_ring::{BucketId, Config};

#[derive(Debug)]
pub(crate) struct BackupTimes {
    path: PathBuf,
    /// Seconds since 1970, by bucket id.
    times: Mutex<BTreeMap<u32, u64>>,
    writing: tokio::sync::Mutex<()>,
}

impl BackupTimes {
    /// Loads the times from the data directory; an unreadable file counts as no backups.
    pub(crate) fn load(data: &Path) -> Self {
        let path = data.join("backups.json");
        let saved = std::fs::read(&path).unwrap_or_default();
        Self {
            path,
            times: Mutex::new(serde_json::from_slice(&saved).unwrap_or_default()),
            writing: tokio::sync::Mutex::new(()),
        }
    }

    pub(crate) fn snapshot(&self) -> BTreeMap<u32, u64> {
        self.times.lock().clone()
    }

    /// Records that these buckets have just been backed up. Ignores buckets that no longer exist.
    pub(crate) async fn record(&self, config: &Config, buckets: &[String]) {
        let _writing = self.writing.lock().await;
        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let mut times = self.snapshot();
        times.retain(|&id, _| config.bucket_by_id(BucketId(id)).is_some());
        let known = buckets.iter().filter_map(|name| config.bucket(name));
        times.extend(known.map(|bucket| (bucket.id.0, now)));
        let text = serde_json::json!(times).to_string();
        *self.times.lock() = times;
        if let Err(error) = tokio::fs::write(&self.path, text).await {
            tracing::warn!(%error, path = %self.path.display(), "failed to persist backup times");
        }
    }
}
