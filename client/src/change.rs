//! Ring changes and bucket settings, as the admin API accepts and returns them.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// One ring change. Nodes are identified by name or id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = RingChange)]
#[serde(tag = "change", rename_all = "lowercase")]
pub enum Change {
    /// Add a node that is waiting to join.
    Join {
        /// Name or id of the node.
        node: String,
    },
    /// Decommission a member: it transfers its data and leaves.
    Leave {
        /// Name or id of the node.
        node: String,
    },
    /// Remove a dead member.
    Remove {
        /// Name or id of the node.
        node: String,
    },
    /// Replace a dead member with a node that is waiting to join.
    Replace {
        /// Name or id of the dead member.
        dead: String,
        /// Name or id of the new node.
        by: String,
    },
    /// Change a member's weight.
    Reweigh {
        /// Name or id of the node.
        node: String,
        /// The new weight, 1 to 10,000.
        weight: u32,
    },
    /// Move a member to another zone.
    Rezone {
        /// Name or id of the node.
        node: String,
        /// The new zone.
        zone: String,
    },
    /// Change a bucket's replica count.
    Replicas {
        /// Name of the bucket.
        bucket: String,
        /// The new replica count, 1 to 16.
        n: u8,
    },
}

/// The effect of ring changes, from `POST /ring/plan`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = Plan)]
pub struct PlanView {
    /// The config version that the plan is based on; 0 in a running change.
    #[serde(default)]
    pub config_version: u64,
    /// Number of partitions.
    pub partitions: u32,
    /// Estimated bytes to transfer, if known.
    #[serde(default)]
    pub estimated_bytes: Option<u64>,
    /// The data movement for each replica count.
    pub layouts: Vec<LayoutView>,
}

/// The data movement in buckets with the same replica count.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = Layout)]
pub struct LayoutView {
    /// Replicas per key before the change.
    pub n_before: u8,
    /// Replicas per key after the change.
    pub n_after: u8,
    /// The buckets.
    pub buckets: Vec<String>,
    /// Partitions whose replica set changes.
    pub partitions_moving: u32,
    /// Partitions that lose a majority of their replicas to dead nodes. Writes stored only on those
    /// nodes are lost.
    #[serde(default)]
    #[schema(required)]
    pub partitions_majority_abandoned: u32,
    /// Partition replicas before the change.
    pub replicas_before: u32,
    /// Partition replicas after the change.
    pub replicas_after: u32,
    /// Partition replicas to transfer.
    pub replicas_moved: u32,
    /// The theoretical minimum of partition replicas to transfer.
    pub unavoidable: f64,
    /// The fullest node's replicas as a multiple of its fair share, before the change.
    #[serde(default)]
    #[schema(required)]
    pub fullest_before: f64,
    /// The fullest node's replicas as a multiple of its fair share, after the change.
    #[serde(default)]
    #[schema(required)]
    pub fullest_after: f64,
    /// The effect on each node.
    pub nodes: Vec<NodePlanView>,
}

/// The effect of a plan on a node, in partition replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodePlanView {
    /// Identity.
    pub id: String,
    /// Name.
    pub name: String,
    /// Replicas before the change.
    pub before: u32,
    /// Replicas after the change.
    pub after: u32,
    /// Replicas gained.
    pub gains: u32,
    /// Replicas lost.
    pub loses: u32,
}

/// The status of a ring change, from `GET /ring/change`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = Change)]
pub struct ChangeView {
    /// `idle`, `proposing`, `moving` or `switching`.
    pub phase: String,
    /// Version of the configuration.
    pub config_version: u64,
    /// Version of the ring.
    pub ring_version: u64,
    /// Seconds since the responding node learned of the running change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub running_seconds: Option<f64>,
    /// Every member of both rings.
    pub nodes: Vec<ChangeNode>,
    /// The data movement; null if there is none.
    #[schema(required)]
    pub plan: Option<PlanView>,
    /// How the last change ended.
    #[schema(required)]
    pub last: Option<LastView>,
    /// Nodes waiting to join.
    pub waiting: Vec<WaitingView>,
}

/// A member's part in a ring change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ChangeNode {
    /// Identity.
    pub id: String,
    /// Name.
    pub name: String,
    /// `stays`, `joins`, `leaves` or `removed`.
    pub role: String,
    /// Milliseconds since its last contact.
    #[schema(required)]
    pub silent_ms: Option<u64>,
    /// The latest config version that it is known to have.
    pub config_version: u64,
    /// Its progress.
    #[schema(required)]
    pub progress: Option<ProgressView>,
}

/// A member's progress in a ring change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ProgressView {
    /// Whether it has durably stored all partitions that it gains.
    pub covered: bool,
    /// Bucket partitions that are complete.
    pub done: u64,
    /// Bucket partitions that it gains or must check. Each partition counts once per bucket.
    pub total: u64,
    /// Bytes received.
    pub bytes: u64,
}

/// How the last change ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LastView {
    /// The ring version under which it began. Amendments do not change it.
    pub ring_version: u64,
    /// `switched`, `aborted` or `no_target_quorum`.
    pub end: String,
}

/// A node waiting to join.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = WaitingNode)]
pub struct WaitingView {
    /// Identity.
    pub id: String,
    /// Name.
    pub name: String,
    /// Its peer address.
    pub peer: String,
}

/// A committed change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Decided {
    /// Version of the configuration.
    pub config_version: u64,
    /// Version of the ring.
    pub ring_version: u64,
}

/// The time after which a change's remaining duration is estimated. Earlier estimates are mostly wrong.
const ESTIMATE_AFTER_SECONDS: f64 = 5.0;

impl ChangeView {
    /// Returns whether no change is proposed or running.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.phase == "idle"
    }

    /// Returns the names of the members that the change waits for, because they have not reported completion.
    pub fn incomplete(&self) -> impl Iterator<Item = &str> {
        self.nodes
            .iter()
            .filter(|node| node.role != "removed" && node.progress.is_none_or(|p| !p.covered))
            .map(|node| node.name.as_str())
    }

    /// Returns the completed partitions, total partitions and received bytes, summed over all nodes.
    #[must_use]
    pub fn progress(&self) -> ProgressView {
        let reported = self.nodes.iter().filter_map(|node| node.progress);
        reported.fold(ProgressView::default(), |sum, node| ProgressView {
            covered: false,
            done: sum.done + node.done,
            total: sum.total + node.total,
            bytes: sum.bytes + node.bytes,
        })
    }

    /// Estimates the remaining seconds from the slowest node's rate so far. Returns `None` if there is too little data.
    #[must_use]
    pub fn seconds_left(&self) -> Option<u64> {
        let elapsed = self
            .running_seconds
            .filter(|it| *it >= ESTIMATE_AFTER_SECONDS)?;
        let reported = self.nodes.iter().filter_map(|node| node.progress);
        let unfinished = reported.filter(|it| it.done < it.total);
        let seconds = unfinished.map(|it| elapsed * (it.total - it.done) as f64 / it.done as f64);
        let longest = seconds.reduce(f64::max).filter(|it| it.is_finite())?;
        Some(longest.ceil() as u64)
    }
}

/// A bucket with all of its settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BucketView {
    /// Name.
    pub name: String,
    /// Identity; null in the response that creates the bucket.
    #[serde(default)]
    pub id: Option<u32>,
    /// The config version of the change; only in the response to a change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub config_version: Option<u64>,
    /// Replicas of each key.
    pub n: u8,
    /// Replicas that a read waits for.
    pub r: String,
    /// Replicas that a write waits for.
    pub w: String,
    /// Conflict mode.
    pub conflict: String,
    /// Default time to live.
    #[schema(required)]
    pub ttl: Option<String>,
    /// `blocking`, `async` or `off`.
    pub read_repair: String,
    /// Whether other nodes may substitute for replicas that are down (sloppy quorum).
    pub sloppy: bool,
}

/// Bucket settings to change. A field that is `None` keeps its value, or gets its default in a new bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct BucketWish {
    /// Replicas of each key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub n: Option<u8>,
    /// The read quorum: `one`, `quorum`, `all`, `local`, `each` or a number.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub r: Option<String>,
    /// The write quorum, in the same format as `r`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub w: Option<String>,
    /// The conflict mode, such as `lww`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub conflict: Option<String>,
    /// The default time to live. `Some(None)` removes it.
    #[allow(clippy::option_option)] // `null` differs from an omitted field
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl: Option<Option<String>>,
    /// `blocking`, `async` or `off`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub read_repair: Option<String>,
    /// Whether fallback replicas may substitute for replicas that are down.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sloppy: Option<bool>,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn time_left_follows_the_slowest_node() {
        let node = |done: u64| {
            let progress = json!({"covered": false, "done": done, "total": 100, "bytes": 0});
            json!({"id": "", "name": "", "role": "", "config_version": 1, "progress": progress})
        };
        for (done, expected) in [(10, Some(90)), (0, None), (100, None)] {
            let view = json!({
                "phase": "moving", "config_version": 1, "ring_version": 1, "running_seconds": 10.0,
                "nodes": [node(100), node(100), node(done)], "waiting": [],
            });
            let view: ChangeView = serde_json::from_value(view).expect("a change");
            assert_eq!(view.seconds_left(), expected);
        }
    }
}
