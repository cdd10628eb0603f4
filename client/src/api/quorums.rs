//! The inputs from which a client computes which failures the cluster tolerates.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use torc_ring::availability::QuorumRules;
use torc_ring::{ConflictMode, ReadRepair};
use utoipa::ToSchema;

use super::{BucketDetails, RingRegion};
use crate::RingMember;

/// The settings of a bucket that determine its quorums.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct BucketQuorums {
    /// The bucket.
    pub bucket: String,
    /// Its default read quorum.
    pub r: String,
    /// Its default write quorum.
    pub w: String,
    /// Its conflict mode.
    pub conflict: String,
    /// Its read repair mode.
    pub read_repair: String,
    /// Whether it refuses writes.
    pub read_only: bool,
    /// Whether it has a change stream.
    pub changes: bool,
    /// The partitions that each healing member is refilling, by the member's id. Each range is a first and a last partition.
    /// The member serves reads of its other partitions, but no snapshots.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub holes: BTreeMap<String, Vec<[u16; 2]>>,
}

impl BucketQuorums {
    /// Returns `None` if a setting has a value that this release does not know.
    pub(crate) fn rules(&self) -> Option<QuorumRules> {
        Some(QuorumRules {
            r: self.r.parse().ok()?,
            w: self.w.parse().ok()?,
            conflict: serde_json::from_value::<ConflictMode>(self.conflict.as_str().into()).ok()?,
            read_repair: serde_json::from_value::<ReadRepair>(self.read_repair.as_str().into())
                .ok()?,
            read_only: self.read_only,
            changes: self.changes,
        })
    }
}

impl From<BucketDetails> for BucketQuorums {
    fn from(details: BucketDetails) -> Self {
        let settings = details.bucket.settings;
        Self {
            bucket: settings.name,
            r: settings.r,
            w: settings.w,
            conflict: settings.conflict,
            read_repair: settings.read_repair,
            read_only: details.read_only,
            changes: details.changes.is_some(),
            holes: BTreeMap::new(),
        }
    }
}

/// The ring that a running change leads to.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct TargetRing {
    /// Its members, with their new zones and weights.
    pub members: Vec<RingMember>,
    /// The placement in each region, even if there is only `default`.
    pub regions: Vec<RingRegion>,
    /// Ids of the recovering members of both rings. The `state` of a joining or leaving one does not show that.
    pub recovering: Vec<String>,
}
