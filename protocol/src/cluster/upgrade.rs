//! Finalizing an upgrade, and the data format that this node's commits need.
//!
//! Invariant: a higher cluster version is proposed only while every member is reachable and supports it.

use std::collections::BTreeMap;
use std::sync::Arc;

use torc_ring::{ClusterVersion, Config, NodeId};

use super::Cluster;
use crate::io::admin::AdminError;
use crate::types::time::Now;

impl Cluster {
    /// Returns the data format of the commits issued so far. The shell durably raises the data directory's
    /// format mark to it before it performs a commit.
    #[must_use]
    pub fn data_format(&self) -> ClusterVersion {
        self.data_format
    }

    /// Records that `config` is about to be stored, as a vote or as a decision.
    pub(super) fn will_store(&mut self, config: &Config) {
        self.data_format = self.data_format.max(config.cluster_version);
    }

    /// Returns the config that finalizes the upgrade, given the newest version that each peer supports.
    pub(super) fn finalized(
        &self,
        latest: &Arc<Config>,
        supported: &BTreeMap<NodeId, ClusterVersion>,
        now: Now,
    ) -> Result<Config, AdminError> {
        let target = ClusterVersion::LATEST;
        if latest.cluster_version == target {
            // Proposing an unchanged config only confirms it with a majority.
            return Ok(latest.with_extensions(latest.extensions.clone()));
        }
        if latest.target.is_some() {
            return Err(AdminError::Busy(Box::new(self.status(latest, now))));
        }
        let peers = latest.current.iter().filter(|m| m.id != self.node);
        let reasons: Vec<String> = peers
            .filter_map(|member| {
                let name = &member.name;
                match supported.get(&member.id).filter(|_| self.is_alive(member.id, now)) {
                    None => Some(format!("`{name}` is unreachable: start it or remove it")),
                    Some(&newest) if newest < target => Some(format!(
                        "`{name}` supports cluster version {newest}, not {target}: upgrade its binary"
                    )),
                    Some(_) => None,
                }
            })
            .collect();
        if reasons.is_empty() {
            Ok(latest.finalized(target))
        } else {
            Err(AdminError::UpgradeBlocked { reasons })
        }
    }
}
