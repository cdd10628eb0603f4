//! Dialling the addresses of `--join`.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::mpsc;
use torc_protocol::cluster_io::ClusterInput;
use torc_ring::NodeId;

use crate::error::NodeError;
use crate::logs::warn;
use crate::runtime::RuntimeHandle;
use crate::runtime::cluster_task::ClusterMail;
use crate::transport::{Reason, Transport, TransportError};

/// How long a dial may take.
const DIAL_TIMEOUT: Duration = Duration::from_secs(3);
/// Longest pause between rounds.
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// Dials each address until it has been reached once, and keeps redialling silent ones while the node has no config,
/// since contacts may have restarted. An address with a permanent error is dropped. The node exits when none is left,
/// or when it belongs to another cluster.
pub(crate) async fn contact(
    transport: Transport,
    addresses: Vec<String>,
    member_addresses: Vec<String>,
    mail: mpsc::UnboundedSender<ClusterMail>,
    handle: RuntimeHandle,
) {
    let mut candidates = addresses;
    let mut left = candidates.clone();
    let mut reached: Vec<NodeId> = Vec::new();
    let mut found: BTreeMap<String, NodeId> = BTreeMap::new();
    let mut pause = Duration::from_millis(50);
    loop {
        let mut still = Vec::new();
        for address in left {
            if found
                .get(&address)
                .is_some_and(|id| transport.is_responsive(*id))
            {
                continue;
            }
            match tokio::time::timeout(DIAL_TIMEOUT, transport.dial(&address)).await {
                Ok(Ok(id)) => {
                    found.insert(address, id);
                    if !reached.contains(&id) {
                        reached.push(id);
                    }
                    let contacts = ClusterInput::Contacts(reached.clone());
                    if mail.send(ClusterMail::Input(contacts)).is_err() {
                        return;
                    }
                }
                Ok(Err(error)) if is_final(&error) => {
                    warn!(%address, %error, "cannot join through this address");
                    candidates.retain(|candidate| *candidate != address);
                    // At a known member's address, it is the other node that is in the wrong cluster.
                    let foreign = error.reason() == Some(Reason::OtherCluster)
                        && !member_addresses.contains(&address)
                        && !has_member_at(&handle, &address);
                    let barred = matches!(
                        error.reason(),
                        Some(Reason::Excluded | Reason::DuplicateId | Reason::OwnId)
                    );
                    if foreign
                        || (barred && handle.ready().is_err())
                        || (candidates.is_empty()
                            && member_addresses.is_empty()
                            && handle.view().is_none())
                    {
                        // The receiver is gone only when the node stops anyway.
                        let _ =
                            mail.send(ClusterMail::Fatal(Box::new(NodeError::Transport(error))));
                        return;
                    }
                }
                Ok(Err(error)) => {
                    warn!(%address, %error, "cannot reach the join address; retrying");
                    still.push(address);
                }
                Err(_) => {
                    warn!(%address, "join request timed out; retrying");
                    still.push(address);
                }
            }
        }
        if !member_addresses.is_empty() || handle.view().is_some() {
            return rediscover(&transport, &candidates, &mail).await;
        }
        tokio::time::sleep(pause).await;
        // Without this, a node that has joined during the pause would exit if its contact has been wiped since.
        if still.is_empty() && handle.view().is_some() {
            return rediscover(&transport, &candidates, &mail).await;
        }
        pause = (pause * 2).min(PAUSE_MAX);
        left = if still.is_empty() {
            candidates.clone()
        } else {
            still
        };
    }
}

fn has_member_at(handle: &RuntimeHandle, address: &str) -> bool {
    let view = handle.view();
    view.is_some_and(|view| view.config.all_members().any(|it| it.peer == address))
}

/// Dials `addresses` whenever a member has no connection: all recorded addresses may be stale.
async fn rediscover(
    transport: &Transport,
    addresses: &[String],
    mail: &mpsc::UnboundedSender<ClusterMail>,
) {
    let mut found: BTreeMap<&str, NodeId> = BTreeMap::new();
    while !mail.is_closed() {
        tokio::time::sleep(PAUSE_MAX).await;
        for address in addresses {
            let peers = transport.peers();
            let missing = peers
                .iter()
                .filter(|peer| peer.member && peer.rtt.is_none())
                .count();
            let members = 1 + peers.iter().filter(|peer| peer.member).count();
            // A DNS name may resolve to several nodes, so redial it while there is no majority.
            let connected = found
                .get(address.as_str())
                .is_some_and(|&node| transport.address_of(node).is_some());
            if missing > 0
                && (!connected || 2 * missing >= members)
                && let Ok(Ok(node)) =
                    tokio::time::timeout(DIAL_TIMEOUT, transport.dial(address)).await
            {
                found.insert(address, node);
                let _ = mail.send(ClusterMail::Input(ClusterInput::Contacts(vec![node])));
            }
        }
    }
}

/// Returns whether the error is permanent, so that a retry cannot help.
fn is_final(error: &TransportError) -> bool {
    matches!(
        error.reason(),
        Some(
            Reason::WireVersion
                | Reason::Certificate
                | Reason::OtherCluster
                | Reason::CertificateName
                | Reason::OwnId
                | Reason::SelfDial
                | Reason::Excluded
                | Reason::DuplicateId
        )
    )
}
