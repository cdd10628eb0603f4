//! The limits of background work.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The limits of background work on each member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Rates {
    /// The limits that are set for the whole cluster, by setting, in bytes per second.
    pub cluster: BTreeMap<String, u64>,
    /// Members and joining nodes, by name.
    pub nodes: Vec<NodeRates>,
}

/// The limits of background work on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct NodeRates {
    /// Its name.
    pub name: String,
    /// Its limits; empty if it did not report them.
    pub limits: Vec<RateLimit>,
}

/// One limit on one node. Rates are in bytes per second, and 0 means the same as in the setting.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct RateLimit {
    /// The name of the setting.
    pub setting: String,
    /// Where the limit is set: `cluster`, `node` or `default`.
    pub source: String,
    /// The highest value that the limit can have.
    pub maximum: u64,
    /// The limit now, which depends on what is behind and on clients' latency; null while the node is starting.
    #[schema(required)]
    pub current: Option<u64>,
}

/// A change of the cluster's limits: `antientropy.rate`, `antientropy.scan_rate`, `hints.rate` and `transfer_rate`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct RatesUpdate {
    /// New limits per second and node, such as `{"transfer_rate":"128MiB"}`. They override the nodes' own settings.
    #[serde(default)]
    pub set: BTreeMap<String, String>,
    /// The limits that return to each node's own setting, or to the default.
    #[serde(default)]
    pub reset: Vec<String>,
}
