//! Requests, errors and keys by bucket.
//!
//! Invariant: only buckets in the config have series, so the limit on buckets bounds the label. A request reaches its
//! counters through its tenant, without a lookup.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use prometheus_client::metrics::MetricType;
use torc_ring::{BucketId, Config};

use super::Counter;
use super::scrape::{Out, Scrape, counter};

/// The requests to one bucket name. A re-created bucket may continue the counts of its predecessor.
#[derive(Debug, Default)]
#[doc(hidden)]
pub struct BucketCounts {
    requests: Counter,
    client_errors: Counter,
    server_errors: Counter,
    abandoned: Counter,
}

impl BucketCounts {
    pub(crate) fn add_abandoned(&self) {
        self.requests.add(1);
        self.abandoned.add(1);
    }

    pub(crate) fn add(&self, status: u16) {
        self.requests.add(1);
        if Self::is_error(status) {
            self.add_error(status);
        }
    }

    /// Counts an error of a request that is already counted.
    pub(crate) fn add_error(&self, status: u16) {
        match status {
            429 | 500.. => self.server_errors.add(1),
            _ => self.client_errors.add(1),
        }
    }

    /// A missing key and a failed condition are ordinary results.
    #[doc(hidden)]
    pub fn is_error(status: u16) -> bool {
        !matches!(status, ..400 | 404 | 412)
    }
}

/// The metrics of all buckets.
#[derive(Debug, Default)]
pub(crate) struct BucketMetrics {
    counts: Mutex<BTreeMap<String, Arc<BucketCounts>>>,
    keys: Mutex<BTreeMap<BucketId, u64>>,
}

impl BucketMetrics {
    /// Returns the counters of an existing bucket; keep them, because this takes a lock.
    pub(crate) fn counts(&self, bucket: &str) -> Arc<BucketCounts> {
        Arc::clone(self.counts.lock().entry(bucket.to_owned()).or_default())
    }

    /// Drops the counters of deleted buckets, unless a tenant would use them again after a re-creation.
    pub(crate) fn prune(&self, config: &Config) {
        let mut counts = self.counts.lock();
        counts.retain(|name, it| Arc::strong_count(it) > 1 || config.bucket(name).is_some());
    }

    pub(crate) fn set_keys(&self, keys: BTreeMap<BucketId, u64>) {
        *self.keys.lock() = keys;
    }
}

impl Scrape {
    pub(super) fn buckets(&self, out: &mut Out<'_>) -> fmt::Result {
        let buckets = || self.view.iter().flat_map(|view| &view.config.buckets);
        let counts = self.buckets.counts.lock().clone();
        let used = || buckets().filter_map(|it| Some((it.name.as_str(), counts.get(&it.name)?)));

        let help = "HTTP requests and Redis commands on the bucket's keys; a batch counts once";
        let mut requests = out.family("torc_bucket_requests", help, MetricType::Counter)?;
        for (name, counts) in used() {
            counter(
                &mut requests.encode_family(&[("bucket", name)])?,
                counts.requests.value(),
            )?;
        }
        let help = "Failed requests to the bucket: `server` is 5xx or 429, `client` any other 4xx but 404 and 412, and `abandoned` an HTTP client that left first. A batch counts as its worst line";
        let mut errors = out.family("torc_bucket_errors", help, MetricType::Counter)?;
        for (name, counts) in used() {
            for (kind, count) in [
                ("abandoned", &counts.abandoned),
                ("client", &counts.client_errors),
                ("server", &counts.server_errors),
            ] {
                let labels = [("bucket", name), ("kind", kind)];
                counter(&mut errors.encode_family(&labels)?, count.value())?;
            }
        }
        let help = "Live keys of the whole bucket, estimated from this node's part; average it over the nodes";
        let mut family = out.family("torc_bucket_keys", help, MetricType::Gauge)?;
        let keys = self.buckets.keys.lock().clone();
        for (name, count) in buckets().filter_map(|it| Some((it.name.as_str(), *keys.get(&it.id)?)))
        {
            family
                .encode_family(&[("bucket", name)])?
                .encode_gauge(&(count as f64))?;
        }
        Ok(())
    }
}
