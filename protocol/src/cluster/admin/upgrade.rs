//! Finalizing an upgrade.
//!
//! Invariant: a higher cluster version is proposed only while every member is reachable and supports it.

use std::collections::BTreeMap;
use std::sync::Arc;

use torc_ring::{ClusterVersion, Config, NodeId};

use super::Handler;
use crate::io::admin::AdminError;

impl Handler<'_> {
    /// Returns the config that finalizes the upgrade, given the newest version that each peer supports.
    pub(super) fn finalized(
        &self,
        latest: &Arc<Config>,
        supported: &BTreeMap<NodeId, ClusterVersion>,
    ) -> Result<Config, AdminError> {
        let target = ClusterVersion::LATEST;
        if latest.cluster_version == target {
            // Proposing an unchanged config only confirms it with a majority.
            return Ok(latest.with_extensions(latest.extensions.clone()));
        }
        if latest.target.is_some() {
            return Err(AdminError::Busy(Box::new(self.status(latest))));
        }
        let peers = latest.current.iter().filter(|m| m.id != self.cx.node);
        let reasons: Vec<String> = peers
            .filter_map(|member| {
                let name = &member.name;
                match supported.get(&member.id).filter(|_| self.cx.is_alive(member.id)) {
                    None => Some(format!("`{name}` is unreachable: start it or remove it")),
                    Some(&newest) if newest < target => Some(format!(
                        "`{name}` supports cluster version {newest}, not {target}: upgrade its binary"
                    )),
                    Some(_) => None,
                }
            })
            .collect();
        if reasons.is_empty() {
            let mut next = latest.finalized(target);
            next.keep_unrecorded_quorums(latest);
            Ok(next)
        } else {
            Err(AdminError::UpgradeBlocked { reasons })
        }
    }
}
