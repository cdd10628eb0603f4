//! Disk usage and compaction.

use http::Method;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use super::Admin;
use crate::api::{Compaction, CompactionReport, Usage};
use crate::error::Error;

impl Admin {
    /// Returns the approximate keys and bytes of each bucket.
    ///
    /// # Errors
    /// Like [`Admin::ring`].
    pub async fn usage(&self) -> Result<Usage, Error> {
        self.get("/usage".to_owned()).await?.json("bucket sizes")
    }

    /// Starts compacting one bucket, or everything, on the node that responds.
    ///
    /// # Errors
    /// Like [`Admin::ring`], and if the bucket is unknown or a requested compaction is still running.
    pub async fn compact(&self, bucket: Option<&str>) -> Result<Compaction, Error> {
        let target = match bucket.map(|name| utf8_percent_encode(name, NON_ALPHANUMERIC)) {
            Some(name) => format!("/compact?bucket={name}"),
            None => "/compact".to_owned(),
        };
        let response = self.send(Method::POST, target, Vec::new()).await?;
        response.json("a compaction")
    }

    /// Returns the state of the last [`Admin::compact`].
    ///
    /// # Errors
    /// Like [`Admin::ring`].
    pub async fn compaction(&self) -> Result<Compaction, Error> {
        self.get("/compact".to_owned()).await?.json("a compaction")
    }

    /// Like [`Admin::compaction`], with its progress. Nodes before 0.6.0 report none.
    ///
    /// # Errors
    /// Like [`Admin::ring`].
    pub async fn compaction_report(&self) -> Result<CompactionReport, Error> {
        self.get("/compact".to_owned()).await?.json("a compaction")
    }
}
