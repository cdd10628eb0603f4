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
    /// The running ring change on all members together. Absent while one of them is older than 0.6.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transfer: Option<TransferEstimate>,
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
    /// What it has yet to catch up. Nodes before 0.6.0 omit this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backlog: Option<Backlog>,
    /// Its part of the running ring change, if it has reported that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transfer: Option<TransferEstimate>,
}

/// What a node has yet to catch up, apart from a ring change. A figure that is unknown is null.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Backlog {
    /// Pairs of one of its partitions and a live replica that it must compare, because they may differ.
    #[schema(required)]
    pub pairs: Option<u64>,
    /// The bytes of the hints for it, plus an estimate of what those comparisons will fetch.
    #[schema(required)]
    pub bytes: Option<u64>,
    /// An estimate of the time that this takes, from the recent progress.
    #[schema(required)]
    pub seconds: Option<u64>,
}

/// The progress of a ring change in bytes. A figure that is unknown is null.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct TransferEstimate {
    /// Bytes received since the change began, or since the receiver restarted.
    pub bytes: u64,
    /// An estimate of the bytes that have yet to be copied. Replicas may still be compared when it is 0.
    #[schema(required)]
    pub bytes_left: Option<u64>,
    /// An estimate of the time that copying them takes.
    #[schema(required)]
    pub seconds_left: Option<u64>,
}

impl TransferEstimate {
    /// Returns the percentage of the bytes that have arrived; `None` if that is unknown, or there are none to copy.
    #[must_use]
    pub fn percent(&self) -> Option<u64> {
        let total = self.bytes.saturating_add(self.bytes_left?);
        self.bytes.saturating_mul(100).checked_div(total)
    }

    /// Returns the seconds that the whole change has left. Once all is copied, that is `by_partitions`: the estimate of
    /// [`crate::ChangeView::seconds_left`].
    #[must_use]
    pub fn seconds_left_or(&self, by_partitions: Option<u64>) -> Option<u64> {
        match self.bytes_left {
            Some(0) => by_partitions,
            Some(_) | None => self.seconds_left,
        }
    }
}

impl SyncStatus {
    /// Returns whether every replica has all writes that were acknowledged at least `age` before the request was sent.
    #[must_use]
    pub fn is_synced(&self, age: Duration) -> bool {
        self.lag_unknown.is_none() && self.lag_seconds < age.as_secs_f64()
    }
}
