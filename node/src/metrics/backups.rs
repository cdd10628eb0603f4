//! The time of each bucket's last backup.

use std::fmt;

use prometheus_client::metrics::MetricType;

use super::scrape::{Out, Scrape};

impl Scrape {
    pub(super) fn backups(&self, out: &mut Out<'_>) -> fmt::Result {
        let mut family = out.family(
            "torc_backup_last_success_timestamp_seconds",
            "Completion time of the last backup reported to this node; 0 if none",
            MetricType::Gauge,
        )?;
        for bucket in self.view.iter().flat_map(|view| &view.config.buckets) {
            let time = self.backups.get(&bucket.id.0).copied().unwrap_or(0);
            family
                .encode_family(&[("bucket", bucket.name.as_str())])?
                .encode_gauge(&time.cast_signed())?;
        }
        Ok(())
    }
}
