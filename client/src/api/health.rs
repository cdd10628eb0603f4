//! Health checks.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The response of a liveness or readiness probe.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = Status)]
pub struct Probe {
    /// `alive` or `ready`.
    pub status: String,
}

/// A node's health.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Health {
    /// `down` if the node does not serve, `degraded` if any component is impaired.
    pub status: HealthStatus,
    /// The status of each component.
    pub components: Components,
    /// Conditions that this node reports, each with its remedy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub findings: Vec<super::Finding>,
}

/// The components of a node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Components {
    /// The local store.
    pub store: Component,
    /// Its view of the other members.
    pub membership: Membership,
    /// Its clock.
    pub clock: Component,
    /// The read cache.
    pub cache: Component,
    /// The write queue.
    pub queue: Component,
}

/// The health of one component.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Component {
    /// Its status.
    pub status: HealthStatus,
    /// Why it is impaired.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// The health of the membership; the counts are absent while it is down.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Membership {
    /// Its status.
    #[serde(flatten)]
    pub health: Component,
    /// Members of the ring.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub members: Option<usize>,
    /// Members believed to be alive.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub alive: Option<usize>,
    /// Members that are recovering lost writes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub recovering: Option<usize>,
}

/// Whether a node or component works.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum HealthStatus {
    /// It works.
    Ok,
    /// It works in part.
    Degraded,
    /// It does not work.
    Down,
    /// It is not configured.
    Absent,
}

impl From<HealthStatus> for Component {
    fn from(status: HealthStatus) -> Self {
        Self {
            status,
            reason: None,
        }
    }
}
