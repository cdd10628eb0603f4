//! Upgrades, forced recovery and health findings.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A condition that needs an operator's attention.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Finding {
    /// A stable name, such as `certificate-expired`.
    pub kind: String,
    /// The node that reports it.
    pub node: String,
    /// What is wrong and how to fix it.
    pub message: String,
    /// Whether it makes the cluster unhealthy; otherwise it is a notice.
    pub unhealthy: bool,
}

impl Finding {
    /// The kind reported by a node that runs but does not serve.
    pub const NOT_READY: &str = "not-ready";
    /// The kind reported by a node whose disk does not complete writes.
    pub const DISK_STALLED: &str = "disk-stalled";
    /// The kind reported by a node that hears nothing from a live member.
    pub const PEER_UNREACHABLE: &str = "peer-unreachable";
    /// The kind reported by a node that considers all members of another region dead.
    pub const REGION_UNREACHABLE: &str = "region-unreachable";

    /// Creates the finding that `node` cannot reach `peer`.
    ///
    /// Its message begins with `NODE cannot reach PEER:` in every release. Nodes of 0.2.0 relay findings, and would
    /// drop a separate field.
    #[must_use]
    pub fn peer_unreachable(node: &str, peer: &str) -> Self {
        Self {
            kind: Self::PEER_UNREACHABLE.to_owned(),
            node: node.to_owned(),
            message: format!(
                "{node} cannot reach {peer}: check the routes and firewalls between their peer \
                 ports (UDP) in both directions, and whether {peer} hangs."
            ),
            unhealthy: true,
        }
    }

    /// Returns the other end of the link if this is a [`Finding::peer_unreachable`].
    #[must_use]
    pub fn unreachable_peer(&self) -> Option<&str> {
        let rest = self.message.strip_prefix(&self.node)?;
        let (peer, _) = rest.strip_prefix(" cannot reach ")?.split_once(':')?;
        (self.kind == Self::PEER_UNREACHABLE && !peer.contains(' ')).then_some(peer)
    }
}

/// The state of a rolling upgrade.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UpgradeStatus {
    /// The version that the cluster uses.
    pub cluster_version: u32,
    /// The newest version that any reachable member supports.
    pub newest_version: u32,
    /// Whether the two are equal.
    pub finalized: bool,
    /// The members, by name.
    pub nodes: Vec<NodeVersion>,
}

/// A member's binary. All but the name is null while the member is unreachable.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeVersion {
    /// The member.
    pub name: String,
    /// Its release and commit.
    pub binary: Option<String>,
    /// The oldest cluster version that it supports.
    pub oldest_version: Option<u32>,
    /// The newest cluster version that it supports.
    pub newest_version: Option<u32>,
}

/// A request to plan or force a recovery.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RecoveryRequest {
    /// Names or ids of the surviving members.
    pub keep: Vec<String>,
    /// The plan's config version. Required to force the recovery.
    pub config_version: Option<u64>,
}

/// The effect of a forced recovery.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RecoveryPlan {
    /// The config version that it starts from.
    pub config_version: u64,
    /// Names of the members that it excludes.
    pub excluded: Vec<String>,
    /// Whether it also finalizes a pending upgrade.
    pub finalizes_upgrade: bool,
    /// Partitions of each bucket.
    pub partitions: u32,
    /// The possible loss in each bucket.
    pub buckets: Vec<BucketLoss>,
}

/// A [`RecoveryRequest`] with all of its options.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = RecoveryRequest)]
#[non_exhaustive]
pub struct RecoveryOptions {
    /// Names or ids of the surviving members.
    pub keep: Vec<String>,
    /// The plan's config version. Required to force the recovery.
    pub config_version: Option<u64>,
    /// How far revisions in `linearizable` buckets jump. The default and minimum is 1000000000.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bump_revision: Option<u64>,
}

impl RecoveryOptions {
    /// Returns the default options for a recovery that keeps these members.
    #[must_use]
    pub fn new(keep: Vec<String>) -> Self {
        Self {
            keep,
            config_version: None,
            bump_revision: None,
        }
    }
}

/// The effect of a forced recovery, on revisions too.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct RecoveryPreview {
    /// The excluded members and the possible loss.
    #[serde(flatten)]
    pub plan: RecoveryPlan,
    /// New revisions in every `linearizable` bucket will exceed this. Nodes before 0.3.0 omit it.
    pub revision_floor: Option<u64>,
    /// The quorums of the buckets that would lose a region.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub quorums: Vec<super::PlannedQuorums>,
}

impl RecoveryPreview {
    /// Combines a plan with its revision floor.
    #[must_use]
    pub fn new(plan: RecoveryPlan, revision_floor: u64) -> Self {
        Self {
            plan,
            revision_floor: Some(revision_floor),
            quorums: Vec::new(),
        }
    }
}

/// A bucket's possible loss in a forced recovery.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BucketLoss {
    /// The bucket.
    pub name: String,
    /// Partitions without a surviving replica.
    pub partitions_lost: u32,
    /// Other partitions that lose a whole write quorum, so acknowledged writes may roll back.
    pub partitions_at_risk: u32,
}

/// A past forced recovery.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RecoveryRecord {
    /// The config version that it created.
    pub config_version: u64,
    /// Its time, in milliseconds since 1970.
    pub at_ms: u64,
    /// Names of the members that it excluded.
    pub excluded: Vec<String>,
}
