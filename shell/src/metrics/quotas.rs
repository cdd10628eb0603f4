//! The quotas of buckets, and their use.

use std::fmt;

use prometheus_client::metrics::MetricType;
use torc_ring::BucketId;

use super::scrape::{Out, Scrape};

impl Scrape {
    pub(super) fn quotas(&self, out: &mut Out<'_>) -> fmt::Result {
        let help = "The bucket's setting `quota`";
        self.by_quota(out, "torc_bucket_quota_bytes", help, |_, quota| Some(quota))?;
        let help = "Size of one replica of a bucket that has a quota";
        self.by_quota(out, "torc_bucket_used_bytes", help, |bucket, _| {
            self.bucket_sizes.get(&bucket).copied()
        })
    }

    fn by_quota(
        &self,
        out: &mut Out<'_>,
        name: &str,
        help: &str,
        value: impl Fn(BucketId, u64) -> Option<u64>,
    ) -> fmt::Result {
        let mut family = out.family(name, help, MetricType::Gauge)?;
        let Some(view) = &self.view else {
            return Ok(());
        };
        for (id, quota) in view.config.extensions.quotas.iter() {
            if let Some((bucket, bytes)) = view.bucket(id).zip(value(id, quota)) {
                family
                    .encode_family(&[("bucket", bucket.name.as_str())])?
                    .encode_gauge(&(bytes as f64))?;
            }
        }
        Ok(())
    }
}
