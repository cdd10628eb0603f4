//! Combines the members' estimates of what is left to catch up, and to copy in a ring change.
//!
//! Invariant: a sum with an unknown part is unknown.

use std::collections::BTreeMap;

use torc_client::api::{Backlog, NodeSync, TransferEstimate};
use torc_ring::{Config, NodeId};

use super::MemberReport;

/// Writes in flight explain a lag below this many seconds.
const IN_FLIGHT_SECONDS: f64 = 2.0;

fn longer(one: Option<u64>, other: Option<u64>) -> Option<u64> {
    Some(one?.max(other?))
}

/// Returns what a node has left: its own comparisons, and the members' hints for it. `is_complete` tells that every
/// live member has reported.
pub(super) fn of(
    id: NodeId,
    node: &NodeSync,
    reports: &BTreeMap<NodeId, MemberReport>,
    is_complete: bool,
) -> Backlog {
    let own = reports.get(&id).and_then(|it| it.estimates.as_ref());
    let mut backlog = own.map(|it| it.compare).unwrap_or_default();
    backlog.bytes = backlog.bytes.map(|it| it.saturating_add(node.hint_bytes));
    let has_hints = |it: &&MemberReport| it.hints.iter().any(|it| it.0 == id && it.1 > 0);
    for holder in reports.values().filter(has_hints) {
        let mut targets = holder.estimates.iter().flat_map(|it| &it.hint_seconds);
        let seconds = targets.find(|it| it.0 == id).and_then(|it| it.1);
        backlog.seconds = longer(backlog.seconds, seconds);
    }
    // A node that lags without any work has not been asked to catch up yet, or cannot.
    let is_behind = node.lag_unknown || node.lag_seconds >= IN_FLIGHT_SECONDS;
    for figure in [&mut backlog.bytes, &mut backlog.seconds] {
        figure.take_if(|it| !is_complete || (is_behind && *it == 0));
    }
    backlog
}

/// Returns the progress of the running ring change; `None` if there is none, or a member is too old to estimate it.
pub(super) fn transfer(
    config: &Config,
    reports: &BTreeMap<NodeId, MemberReport>,
    dead: &[NodeId],
) -> Option<TransferEstimate> {
    let mut sum = TransferEstimate::default();
    (sum.bytes_left, sum.seconds_left) = (Some(0), Some(0));
    for member in config.target.as_ref()? {
        let part = match reports.get(&member.id) {
            Some(report) => report.estimates.as_ref()?.transfer.unwrap_or_default(),
            // A change goes on without a member that is down, or else says that it waits for it.
            None if dead.contains(&member.id) && config.is_current(member.id) => continue,
            None => TransferEstimate::default(),
        };
        sum.bytes = sum.bytes.saturating_add(part.bytes);
        sum.bytes_left = sum
            .bytes_left
            .zip(part.bytes_left)
            .map(|(a, b)| a.saturating_add(b));
        sum.seconds_left = longer(sum.seconds_left, part.seconds_left);
    }
    Some(sum)
}
