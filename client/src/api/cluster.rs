//! `GET /cluster`.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::BucketBrief;
use crate::RingMember;

/// The cluster as one node sees it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = Cluster)]
pub struct ClusterView {
    /// Identity of the cluster.
    #[serde(default)]
    #[schema(required)]
    pub cluster: String,
    /// Version of the applied configuration.
    #[serde(default)]
    #[schema(required)]
    pub config_version: u64,
    /// Version of the ring.
    #[serde(default)]
    #[schema(required)]
    pub ring_version: u64,
    /// The responding node.
    #[serde(default)]
    #[schema(required)]
    pub seen_from: SeenFrom,
    /// Whether it serves requests.
    #[serde(default)]
    #[schema(required)]
    pub ready: bool,
    /// Why it is not ready.
    pub not_ready: Option<String>,
    /// Members of the ring.
    #[serde(default)]
    #[schema(required)]
    pub members: usize,
    /// Members believed to be alive.
    #[serde(default)]
    #[schema(required)]
    pub alive: usize,
    /// Replicas of each key in the bucket `default`.
    #[serde(default)]
    #[schema(required)]
    pub replicas: u8,
    /// Whether there are fewer members than replicas.
    #[serde(default)]
    #[schema(required)]
    pub under_replicated: bool,
    /// Whether the responding node's disk is full.
    #[serde(default)]
    #[schema(required)]
    pub disk_full: bool,
    /// Whether its clock is within the allowed drift.
    #[schema(value_type = bool)]
    pub clock_trusted: Option<bool>,
    /// Members and joining nodes.
    #[serde(default)]
    #[schema(required)]
    pub nodes: Vec<ClusterNode>,
    /// Buckets, by name.
    #[serde(default)]
    #[schema(required)]
    pub buckets: Vec<BucketBrief>,
    /// Conditions that the live members report.
    #[serde(default)]
    pub findings: Vec<super::Finding>,
    /// Forced recoveries, oldest first.
    #[serde(default)]
    pub recoveries: Vec<super::RecoveryRecord>,
}

/// The node that responded.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct SeenFrom {
    /// Its identity.
    #[serde(default)]
    #[schema(required)]
    pub id: String,
    /// Its name.
    #[serde(default)]
    #[schema(required)]
    pub name: String,
}

/// A member and its load. The load is absent until the member has gossiped it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = ClusterMember)]
pub struct ClusterNode {
    /// Its place in the ring.
    #[serde(flatten)]
    pub member: RingMember,
    /// How far its clock is ahead of the responding node's.
    #[schema(required)]
    pub clock_offset_us: Option<i64>,
    /// Hints that the responding node holds for it.
    #[serde(default)]
    #[schema(required)]
    pub hints_waiting: u64,
    /// Size of those hints in bytes.
    #[serde(default)]
    #[schema(required)]
    pub hint_bytes: u64,
    /// HTTP requests per second, over the last few seconds; absent for a dead member.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub requests_per_second: Option<u64>,
    /// Time since anti-entropy last verified all of its replicas.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub agreement_age_seconds: Option<u64>,
    /// Size of its store.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_bytes: Option<u64>,
    /// Free disk space.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_free_bytes: Option<u64>,
    /// Whether it refuses writes for lack of space.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_full: Option<bool>,
}
