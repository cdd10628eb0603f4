//! Detects when this process must exit because it may not use its node id.

use std::time::Duration;

use torc_ring::Config;

use crate::error::NodeError;
use crate::transport::{Reason, Transport};

/// How long a node that has moved waits for a response from its old address.
const OLD_ADDRESS_TIMEOUT: Duration = Duration::from_secs(2);
/// A serving process outlasts a duplicate that has briefly taken one of its connections.
const DUPLICATE_GRACE: Duration = Duration::from_secs(10);

/// Fails if this node is still running at its recorded `address`, which makes this process a copy.
pub(crate) async fn check_vacated(transport: &Transport, address: &str) -> Result<(), NodeError> {
    match tokio::time::timeout(OLD_ADDRESS_TIMEOUT, transport.dial(address)).await {
        Ok(Err(error)) if error.reason() == Some(Reason::OwnId) => Err(NodeError::Duplicate {
            evidence: format!("it responds at {address}"),
        }),
        _ => Ok(()),
    }
}

/// Fails if handshakes have shown that this process is excluded, a duplicate, or bootstrapped by mistake.
pub(super) fn check(
    transport: &Transport,
    config: &Config,
    serving: bool,
) -> Result<(), NodeError> {
    // A cluster of several nodes never stops because of a non-member's claim; it only reports a finding.
    if let [only] = &config.current[..]
        && config.last_change.is_none()
        && transport.conflicts().claimed.is_some()
    {
        return Err(NodeError::SecondCluster {
            name: only.name.clone(),
        });
    }
    let mut refusals = transport.refusals();
    if let Some(refusal) = refusals.iter().find(|r| r.reason == Reason::Excluded) {
        return Err(NodeError::Excluded {
            by: refusal.member.clone(),
        });
    }
    refusals.retain(|r| {
        r.reason == Reason::DuplicateId && (!serving || r.last - r.first > DUPLICATE_GRACE)
    });
    let connected = || {
        transport
            .peers()
            .iter()
            .filter(|peer| peer.member && peer.rtt.is_some())
            .count()
    };
    match refusals.first() {
        Some(refusal) if !serving || refusals.len() >= connected() => Err(NodeError::Duplicate {
            evidence: format!("`{}` is connected to it", refusal.member),
        }),
        _ => Ok(()),
    }
}
