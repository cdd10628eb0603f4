//! The status of a rolling upgrade, and its finalization.

use std::collections::BTreeMap;

use torc_client::{Decided, api};
use torc_protocol::cluster_admin::AdminRequest;
use torc_ring::{ClusterVersion, NodeId};

use super::admin::{self, Failure};
use super::{Handle, Requester, databases, monitor};
use crate::transport::Build;

/// Returns this node's release, commit and kind of build.
pub fn own_binary() -> String {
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

pub async fn status(handle: &Handle) -> Result<api::UpgradeStatus, Failure> {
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

/// Finalizes the upgrade. Each attempt asks the members again, because one may have been rolled back meanwhile.
pub async fn finalize(handle: &Handle, client: Requester) -> Result<Decided, Failure> {
    if let Some(view) = handle.view()
        && databases::predates_implicit(&view.config)
        && let Some(advice) = monitor::ignored_select(handle, &view.config).await
    {
        return Err(Failure::IgnoredSelect(advice));
    }
    let build = || async {
        let supported = supported(handle).await;
        Ok((AdminRequest::Finalize { supported }, ()))
    };
    Ok(admin::decide(handle, client, build).await?.0)
}
