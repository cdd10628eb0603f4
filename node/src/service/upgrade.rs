//! The status of a rolling upgrade, and its finalization.

use std::collections::BTreeMap;

use tokio::time::Instant;
use torc_client::{Decided, api};
use torc_protocol::cluster_admin::{AdminError, AdminRequest, ChangePhase};
use torc_ring::auth::Credential;
use torc_ring::{ClusterVersion, NodeId};

use super::Handle;
use super::admin::{self, Failure};
use super::config_update::{RETRY_TIMEOUT, back_off};
use crate::transport::Build;

/// Returns this node's release, commit and kind of build.
pub(crate) fn own_binary() -> String {
    Build::own().binary
}

async fn builds(handle: &Handle) -> BTreeMap<NodeId, Build> {
    let mut builds = BTreeMap::from([(handle.node(), Build::own())]);
    if let Some(parts) = handle.parts() {
        builds.extend(parts.transport.probe_builds().await);
    }
    builds
}

/// Returns the newest cluster version that each reachable member supports.
pub(super) async fn supported(handle: &Handle) -> BTreeMap<NodeId, ClusterVersion> {
    let builds = builds(handle).await.into_iter();
    builds.map(|(node, build)| (node, build.newest)).collect()
}

pub(crate) async fn status(handle: &Handle) -> Result<api::UpgradeStatus, Failure> {
    let builds = builds(handle).await;
    let config = admin::status(handle).await?.config;
    let nodes = config.all_members().map(|member| {
        let build = builds.get(&member.id);
        api::NodeVersion {
            name: member.name.clone(),
            binary: build.map(|build| build.binary.clone()),
            oldest_version: build.map(|build| build.oldest.0),
            newest_version: build.map(|build| build.newest.0),
        }
    });
    let mut nodes: Vec<_> = nodes.collect();
    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    let newest = builds
        .values()
        .map(|build| build.newest)
        .fold(config.cluster_version, Ord::max);
    Ok(api::UpgradeStatus {
        cluster_version: config.cluster_version.0,
        newest_version: newest.0,
        finalized: config.cluster_version == newest,
        nodes,
    })
}

/// Finalizes the upgrade. Retries after a collision with another config change: a node that has just restarted
/// may be publishing its addresses.
pub(crate) async fn finalize(handle: &Handle, client: Credential) -> Result<Decided, Failure> {
    let deadline = Instant::now() + RETRY_TIMEOUT;
    loop {
        let supported = supported(handle).await;
        match admin::decide(handle, client, AdminRequest::Finalize { supported }).await {
            Err(Failure::Refused { error, .. })
                if is_collision(&error) && Instant::now() < deadline =>
            {
                back_off().await;
            }
            result => return result,
        }
    }
}

fn is_collision(error: &AdminError) -> bool {
    match error {
        AdminError::Overtaken { .. } => true,
        AdminError::Busy(status) => status.phase == ChangePhase::Proposing,
        _ => false,
    }
}
