//! The size and reach of this node's change logs.

use std::fmt;
use std::time::{Duration, UNIX_EPOCH};

use prometheus_client::metrics::MetricType;
use torc_protocol::io::change_log::LogSize;

use super::scrape::{Out, Scrape};

impl Scrape {
    pub(super) fn change_logs(&self, out: &mut Out<'_>) -> fmt::Result {
        let help =
            "Size of the bucket's change log on this node; its setting `changes` is the maximum";
        self.by_change_log(out, "torc_change_log_bytes", help, |log| log.bytes as f64)?;
        let help = "Age of the oldest entry in the bucket's change log on this node; once the log is full, a consumer that lags more gets 410";
        self.by_change_log(out, "torc_change_log_seconds", help, |log| {
            let oldest = log.oldest_micros.map(Duration::from_micros);
            let age = oldest.and_then(|since_epoch| (UNIX_EPOCH + since_epoch).elapsed().ok());
            age.unwrap_or_default().as_secs_f64()
        })
    }

    /// Encodes a gauge for each bucket that has the setting. A log is stored only from its first entry on.
    fn by_change_log(
        &self,
        out: &mut Out<'_>,
        name: &str,
        help: &str,
        value: fn(&LogSize) -> f64,
    ) -> fmt::Result {
        let mut family = out.family(name, help, MetricType::Gauge)?;
        let Some(view) = &self.view else {
            return Ok(());
        };
        for bucket in &view.config.buckets {
            if view.config.change_log(bucket.id).is_some() {
                let log = self.change_logs.iter().find(|log| log.bucket == bucket.id);
                family
                    .encode_family(&[("bucket", bucket.name.as_str())])?
                    .encode_gauge(&log.map_or(0.0, value))?;
            }
        }
        Ok(())
    }
}
