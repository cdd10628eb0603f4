//! Replication lag and pending hints, from the reports of all members.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// How far the replicas may be behind. The responding node asks every member for it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct SyncStatus {
    /// Whether the cluster can measure its lag. False until the upgrade to 0.4.0 is finalized.
    pub supported: bool,
    /// Unless `lag_unknown` is set, every replica has all writes that were acknowledged at least this long before the request.
    pub lag_seconds: f64,
    /// The reason why a replica may also lack older writes; null if the lag is known.
    #[schema(required)]
    pub lag_unknown: Option<String>,
    /// Names of the members that are believed to be alive, but did not report.
    pub silent: Vec<String>,
    /// Hints on all members that reported.
    pub hints_waiting: u64,
    /// Time since anti-entropy verified the least recently verified replica; null if that is unknown, as after a restart.
    #[schema(required)]
    pub agreement_age_seconds: Option<f64>,
    /// Members and joining nodes.
    pub nodes: Vec<NodeSync>,
}

/// How far the replicas on one node may be behind.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct NodeSync {
    /// Its identity.
    pub id: String,
    /// Its name.
    pub name: String,
    /// The age of the oldest write that it has not confirmed.
    pub lag_seconds: f64,
    /// Whether it may also lack older writes.
    pub lag_unknown: bool,
    /// Hints for it on all members that reported.
    pub hints_waiting: u64,
    /// Size of those hints in bytes.
    pub hint_bytes: u64,
}

impl SyncStatus {
    /// Returns whether every replica has all writes that were acknowledged at least `age` before the request was sent.
    #[must_use]
    pub fn is_synced(&self, age: Duration) -> bool {
        self.lag_unknown.is_none() && self.lag_seconds < age.as_secs_f64()
    }
}
