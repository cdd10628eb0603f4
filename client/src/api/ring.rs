//! The ring and its changes.

use std::collections::BTreeMap;

use serde::de::{Deserializer, Error as _};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use torc_ring::Replicas;
use utoipa::ToSchema;

use super::{BucketBrief, PlannedQuorums};
use crate::{Change, ChangeView, Owner, OwnersView, PlanView, RingMember, RingTable, plural};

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
    /// In a cluster with regions, the buckets whose replica counts would change.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replicas: Vec<PlannedReplicas>,
    /// The quorums of the buckets whose replicas would change. Their warnings are in `warnings` too.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub quorums: Vec<PlannedQuorums>,
    /// The members of the resulting ring. Nodes before 0.4.0 omit them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<PlannedMember>,
}

/// The place of a member after a ring change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct PlannedMember {
    /// Its identity.
    pub id: String,
    /// Its zone.
    pub zone: String,
    /// Its region.
    pub region: String,
}

/// The distribution of the buckets that have the same replica counts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Ownership {
    /// The names of the buckets.
    pub buckets: Vec<String>,
    /// The number of partitions of each bucket.
    pub partitions: u32,
    /// By member id, the number of partitions of which it is a replica. Members of other regions are omitted.
    pub replicas: BTreeMap<String, u32>,
}

/// A bucket's replica counts by region, before and after a ring change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct PlannedReplicas {
    /// The bucket.
    pub bucket: String,
    /// The present counts.
    #[schema(value_type = BTreeMap<String, u8>)]
    pub before: Replicas,
    /// The new counts.
    #[schema(value_type = BTreeMap<String, u8>)]
    pub after: Replicas,
}

impl PlannedReplicas {
    /// Describes the change of one bucket.
    #[must_use]
    pub fn new(bucket: String, before: Replicas, after: Replicas) -> Self {
        Self {
            bucket,
            before,
            after,
        }
    }
}

impl PlanReport {
    /// Combines a plan and warnings, and adds those that follow from the plan's figures unless they are present.
    #[must_use]
    pub fn new(plan: PlanView, mut warnings: Vec<String>) -> Self {
        for layout in &plan.layouts {
            let (n, buckets) = (layout.n_after, layout.buckets.join(", "));
            let have = layout.replicas_after / plan.partitions.max(1);
            let too_few = (have < u32::from(n)).then(|| {
                format!(
                    "too few nodes would remain for n = {n} ({buckets}): each key would have {}.",
                    plural(have, "replica")
                )
            });
            let abandoned = layout.partitions_majority_abandoned;
            let loss = (abandoned > 0).then(|| {
                format!(
                    "{} would lose a majority of replicas ({buckets}): writes that only the removed \
                     nodes acknowledged would be lost. If possible, restart those nodes and use \
                     `torc ring leave` instead.",
                    plural(abandoned, "partition")
                )
            });
            for warning in too_few.into_iter().chain(loss) {
                if !warnings.contains(&warning) {
                    warnings.push(warning);
                }
            }
        }
        Self {
            plan,
            warnings,
            replicas: Vec::new(),
            quorums: Vec::new(),
            members: Vec::new(),
        }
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

fn strict_changes<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<Change>, D::Error> {
    let changes = Vec::<Value>::deserialize(from)?;
    changes.iter().map(strict_change).collect()
}

/// Refuses unknown fields, which a `Change` on its own ignores.
fn strict_change<E: serde::de::Error>(given: &Value) -> Result<Change, E> {
    let change = Change::deserialize(given).map_err(E::custom)?;
    let known = serde_json::json!(change);
    let mut fields = given.as_object().into_iter().flatten();
    match fields.find(|(name, _)| known.get(name).is_none()) {
        Some((name, _)) => Err(E::custom(format!("unknown field `{name}`"))),
        None => Ok(change),
    }
}

/// Ring changes to plan or commit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = RingChanges)]
#[non_exhaustive]
pub struct RingEdits {
    /// The changes.
    #[schema(min_items = 1, max_items = 256)]
    pub changes: Vec<RingEdit>,
    /// Commit only if the configuration still has this version.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub config_version: Option<u64>,
    /// Go ahead even if members lack the disk space. Nodes before 0.5.0 refuse this field.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
}

impl RingEdits {
    /// Creates a request for these changes, at any config version and without `force`.
    #[must_use]
    pub fn new(changes: Vec<RingEdit>) -> Self {
        Self {
            changes,
            ..Self::default()
        }
    }
}

/// The status of a ring change, with what it waits for.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ChangeReport {
    /// Its phase and progress.
    #[serde(flatten)]
    pub change: ChangeView,
    /// What keeps it from finishing. Nodes before 0.5.0 omit this.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub waits: Vec<ChangeWait>,
}

impl ChangeReport {
    /// Combines a change and its waits.
    #[must_use]
    pub fn new(change: ChangeView, waits: Vec<ChangeWait>) -> Self {
        Self { change, waits }
    }
}

/// A reason why a ring change cannot finish.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ChangeWait {
    /// `down`, `stalled`, `unreachable` or `disk-space`.
    pub reason: String,
    /// The name of the member that it waits for.
    pub node: String,
    /// An explanation, with the commands that end the wait.
    pub message: String,
}

impl ChangeWait {
    /// Describes one wait.
    #[must_use]
    pub fn new(reason: &str, node: String, message: String) -> Self {
        let reason = reason.to_owned();
        Self {
            reason,
            node,
            message,
        }
    }
}

/// A ring change of any kind.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(untagged)]
#[non_exhaustive]
pub enum RingEdit {
    /// A change of the members, or of a bucket's `n`.
    Change(Change),
    /// A change of a bucket's regions.
    Regions(RegionChange),
    /// A change of the members' shares.
    Balance(BalanceChange),
}

/// A ring change that names no node or bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(tag = "change", rename_all = "lowercase")]
#[non_exhaustive]
pub enum BalanceChange {
    /// Even out the members' shares, after changes with members down.
    Rebalance,
}

/// A ring change that names regions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(tag = "change", rename_all = "lowercase")]
#[non_exhaustive]
pub enum RegionChange {
    /// Set a bucket's replica count in each region.
    Replicas {
        /// Name of the bucket.
        bucket: String,
        /// The new counts, such as `{"eu":3,"us":3}`. A region that is omitted loses its replicas.
        #[schema(value_type = BTreeMap<String, u8>)]
        replicas: Replicas,
    },
}

impl RingEdit {
    /// The change that evens out the members' shares.
    pub const REBALANCE: Self = Self::Balance(BalanceChange::Rebalance);

    /// Creates the change that gives `bucket` these replicas.
    pub fn replicas(bucket: impl Into<String>, replicas: Replicas) -> Self {
        let bucket = bucket.into();
        Self::Regions(RegionChange::Replicas { bucket, replicas })
    }
}

impl From<Change> for RingEdit {
    fn from(change: Change) -> Self {
        Self::Change(change)
    }
}

impl<'de> Deserialize<'de> for RingEdit {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        /// A `Value` would sort the regions.
        #[derive(Deserialize)]
        #[serde(expecting = "a ring change")]
        struct Fields {
            replicas: Option<Replicas>,
            #[serde(flatten)]
            others: serde_json::Map<String, Value>,
        }
        let Fields { replicas, others } = Fields::deserialize(from)?;
        if replicas.is_none() && others.get("change").is_some_and(|it| it == "rebalance") {
            return match others.keys().find(|name| *name != "change") {
                Some(name) => Err(D::Error::custom(format!("unknown field `{name}`"))),
                None => Ok(Self::REBALANCE),
            };
        }
        let Some(replicas) = replicas else {
            return strict_change(&Value::Object(others)).map(Self::Change);
        };
        let text = |name: &str| others.get(name).and_then(Value::as_str);
        match (text("change"), text("bucket"), others.len()) {
            (Some("replicas"), Some(bucket), 2) => Ok(Self::replicas(bucket, replicas)),
            _ => Err(D::Error::custom(
                "a change with `replicas` has only two other fields: `bucket`, and `change` with the value `replicas`",
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn edits_take_a_count_or_regions_but_not_both() {
        let parse = serde_json::from_str::<RingEdit>;
        for text in [
            r#"{"change":"replicas","bucket":"b","replicas":{"us":3,"eu":2}}"#,
            r#"{"change":"replicas","bucket":"b","n":3}"#,
        ] {
            let edit = parse(text).expect("valid");
            assert_eq!(serde_json::to_string(&edit).expect("JSON"), text);
        }
        for bad in [
            r#"{"change":"replicas","bucket":"b","n":3,"replicas":{"eu":3}}"#,
            r#"{"change":"leave","bucket":"b","replicas":{"eu":3}}"#,
            r#"{"change":"leave","node":"a","force":true}"#,
        ] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }
}
