//! The time of each bucket's last backup.

use std::fmt;

use prometheus_client::metrics::MetricType;

use super::scrape::{Out, Scrape};

impl Scrape {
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
