//! Restores, and the limits that they check.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A restore that is running or was interrupted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct UnfinishedRestore {
    /// The id of its backup.
    pub backup: String,
    /// Identifies its choice of buckets and keys, so that the same command resumes it.
    pub job: String,
}

impl UnfinishedRestore {
    /// Describes a restore. Both identifiers are 1 to 64 letters, digits and hyphens.
    pub fn new(backup: String, job: String) -> Self {
        Self { backup, job }
    }
}

/// The unfinished restores of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Restores {
    /// By the name of the target bucket, which need not exist yet.
    pub restores: BTreeMap<String, UnfinishedRestore>,
}

/// The start or end of a restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct RestoreReport {
    /// Its target buckets.
    pub buckets: Vec<String>,
    /// The restore that starts; omitted when it has ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restore: Option<UnfinishedRestore>,
}

/// The configurable limits of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Limits {
    /// Maximum size of a value in bytes: the setting `limits.value_bytes`.
    pub value_bytes: u64,
    /// The time by which keys expire, in milliseconds since 1970; omitted while the node distrusts its clock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_ms: Option<u64>,
}
