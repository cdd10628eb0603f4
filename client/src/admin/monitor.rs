//! Recent metrics, hot keys and slow operations.

use super::Admin;
use crate::api::{MetricsHistory, Top};
use crate::error::Error;
use crate::text::encode;

impl Admin {
    /// Returns the points of the last hour that are after `since_ms`, for the cluster or one member.
    ///
    /// # Errors
    /// Like [`Admin::ring`], and if `node` is not a member.
    pub async fn metrics_history(
        &self,
        node: Option<&str>,
        since_ms: u64,
    ) -> Result<MetricsHistory, Error> {
        let target = format!("/metrics/history?since_ms={since_ms}{}", node_param(node));
        self.get(target).await?.json("a history of metrics")
    }

    /// Returns the busiest keys and partitions and the slowest operations, `limit` (1 to 100) of each, for the cluster
    /// or one member.
    ///
    /// # Errors
    /// Like [`Admin::metrics_history`].
    pub async fn top(&self, node: Option<&str>, limit: usize) -> Result<Top, Error> {
        let target = format!("/top?limit={limit}{}", node_param(node));
        self.get(target).await?.json("the busiest keys")
    }
}

fn node_param(node: Option<&str>) -> String {
    node.map_or_else(String::new, |name| {
        format!("&node={}", encode(name.as_bytes()))
    })
}
