//! The ring and its changes.

use serde::de::{Deserializer, Error as _};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

use super::BucketBrief;
use crate::{Change, Owner, OwnersView, PlanView, RingMember, RingTable};

/// The ring, with everything that a client needs to compute the replicas of a key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Ring {
    /// Identity of the cluster.
    pub cluster: String,
    /// Identity of the responding node.
    pub node: String,
    /// Version of the applied configuration.
    pub config_version: u64,
    /// Version of the ring.
    pub ring_version: u64,
    /// Number of partitions as a power of two.
    pub partition_bits: u8,
    /// Seed of the key hash, 16 hexadecimal digits.
    pub token_seed: String,
    /// Whether a ring change is running.
    pub changing: bool,
    /// The responding node's progress in that change.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub transfer: Option<Transfer>,
    /// Members and joining nodes.
    pub members: Vec<RingMember>,
    /// Buckets, by name.
    pub buckets: Vec<BucketBrief>,
    /// Replica placement by replica count; without a table, it is computed from the members.
    pub tables: Vec<RingTable>,
}

/// One node's progress in a ring change.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Transfer {
    /// Bucket partitions that are complete.
    pub done: u64,
    /// Bucket partitions that it gains or must check. Each partition counts once per bucket.
    pub total: u64,
    /// Bytes received.
    pub bytes: u64,
}

/// The replicas of a key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Owners {
    /// Its replicas in the current ring.
    #[serde(flatten)]
    pub current: OwnersView,
    /// Its replicas after the running ring change.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_owners: Option<Vec<Owner>>,
}

/// The effect of ring changes, with warnings about the resulting ring.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct PlanReport {
    /// The data that would move.
    #[serde(flatten)]
    pub plan: PlanView,
    /// Likely mistakes, each with its remedy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

impl PlanReport {
    /// Combines a plan and its warnings.
    #[must_use]
    pub fn new(plan: PlanView, warnings: Vec<String>) -> Self {
        Self { plan, warnings }
    }
}

/// Ring changes to plan or commit.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RingChanges {
    /// The changes.
    #[serde(deserialize_with = "strict_changes")]
    #[schema(min_items = 1, max_items = 256)]
    pub changes: Vec<Change>,
    /// Commit only if the configuration still has this version.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub config_version: Option<u64>,
}

/// Refuses unknown fields, which a `Change` on its own ignores.
fn strict_changes<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<Change>, D::Error> {
    let parse = |given: Value| {
        let change = Change::deserialize(&given).map_err(D::Error::custom)?;
        let known = serde_json::json!(change);
        let mut fields = given.as_object().into_iter().flatten();
        match fields.find(|(name, _)| known.get(name).is_none()) {
            Some((name, _)) => Err(D::Error::custom(format!("unknown field `{name}`"))),
            None => Ok(change),
        }
    };
    Vec::deserialize(from)?.into_iter().map(parse).collect()
}
