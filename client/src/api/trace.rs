//! The trace of a request, which the header `X-Torc-Trace` carries.

use std::ops::Not;

use serde::{Deserialize, Serialize};

/// What the coordinator of a request did.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Trace {
    /// The name of the node that received the request.
    pub coordinator: String,
    /// The key's partition. Absent if the request needed no replica.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub partition: Option<u16>,
    /// The key's replicas in order of preference, followed by those that a ring change adds.
    pub replicas: Vec<String>,
    /// The steps, in the order in which they began.
    pub steps: Vec<TraceStep>,
    /// The number of steps that did not fit.
    pub omitted: usize,
}

/// A request to one node, or a moment of the whole request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct TraceStep {
    /// The kind of step, such as `read`, `write`, `quorum`, `repair` or `hint`. Later releases may add others.
    pub action: String,
    /// The node that was asked.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The replica for which a hint is stored.
    #[serde(rename = "for", skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// Whether the node was asked because another was slow.
    #[serde(skip_serializing_if = "Not::not")]
    pub hedge: bool,
    /// When it began, in microseconds after the request arrived.
    pub start_us: u64,
    /// When it ended. Absent if the node did not respond.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub end_us: Option<u64>,
    /// The result, for display.
    pub result: String,
    /// The version that the node reported. A later version sorts after an earlier one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// Whether the result is a refusal or a failure.
    #[serde(skip_serializing_if = "Not::not")]
    pub failed: bool,
}
