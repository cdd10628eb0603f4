//! Rolling upgrades and forced recovery.

use std::time::{Duration, Instant};

use super::Admin;
use crate::api::{
    ClusterView, Finding, RecoveryOptions, RecoveryPlan, RecoveryPreview, UpgradeStatus,
};
use crate::status::spare;
use crate::{Decided, Error, Status};

/// How long members get to show that they are alive, for every 64 of them: three rounds of pings.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

impl Admin {
    /// Returns the cluster as one node sees it.
    ///
    /// # Errors
    /// Like [`Admin::ring`].
    pub async fn cluster(&self) -> Result<ClusterView, Error> {
        self.get("/cluster".to_owned())
            .await?
            .json("the cluster's state")
    }

    /// Returns the cluster version and each member's binary.
    ///
    /// # Errors
    /// Like [`Admin::ring`]. A node of the first release responds with 404.
    pub async fn upgrade_status(&self) -> Result<UpgradeStatus, Error> {
        self.get("/upgrade".to_owned())
            .await?
            .json("the upgrade status")
    }

    /// Raises the cluster version. Older binaries cannot be used afterwards.
    ///
    /// # Errors
    /// Like [`Admin::commit`]; also while a member is old or unreachable.
    pub async fn finalize_upgrade(&self) -> Result<Decided, Error> {
        self.post("/upgrade/finalize", &serde_json::Map::new())
            .await?
            .json("a committed change")
    }

    /// Returns what a forced recovery may lose, without changing anything.
    ///
    /// # Errors
    /// Like [`Admin::plan`]; also unless `keep` names exactly the reachable members, a minority.
    pub async fn plan_recovery(&self, keep: &[String]) -> Result<RecoveryPlan, Error> {
        let options = RecoveryOptions::new(keep.to_vec());
        Ok(self.plan_recovery_with(&options).await?.plan)
    }

    /// Like [`Admin::plan_recovery`], with options and the resulting revision floor.
    ///
    /// # Errors
    /// Like [`Admin::plan_recovery`]; also when the bump is too large, or the node is too old for it.
    pub async fn plan_recovery_with(
        &self,
        options: &RecoveryOptions,
    ) -> Result<RecoveryPreview, Error> {
        self.post("/ring/recover/plan", options)
            .await?
            .json("a recovery plan")
    }

    /// Excludes all members but `keep` for good. Acknowledged writes may be lost.
    ///
    /// # Errors
    /// Like [`Admin::plan_recovery`]; also when `plan` is outdated.
    pub async fn force_recovery(
        &self,
        keep: &[String],
        plan: &RecoveryPlan,
    ) -> Result<Decided, Error> {
        self.force_recovery_with(&RecoveryOptions::new(keep.to_vec()), plan)
            .await
    }

    /// Like [`Admin::force_recovery`], with options.
    ///
    /// # Errors
    /// Like [`Admin::plan_recovery_with`]; also when `plan` is outdated.
    pub async fn force_recovery_with(
        &self,
        options: &RecoveryOptions,
        plan: &RecoveryPlan,
    ) -> Result<Decided, Error> {
        let request = RecoveryOptions {
            config_version: Some(plan.config_version),
            ..options.clone()
        };
        self.post("/ring/recover", &request)
            .await?
            .json("a committed change")
    }

    /// Checks that every partition, and the membership, keeps a majority without `node` (a name or an id).
    /// The inner error is the reason why not. Also works against nodes of the first release.
    ///
    /// # Errors
    /// Like [`Admin::ring`].
    pub async fn safe_to_stop(&self, node: &str) -> Result<Result<(), String>, Error> {
        let responsive = self.responsive_members().await?;
        let (ring, cluster) = (self.ring().await?, self.cluster().await?);
        let Some(stopped) = ring.members.iter().find(|m| m.name == node || m.id == node) else {
            return Ok(Err("no member has this name or id".to_owned()));
        };
        if ring.changing {
            return Ok(Err(
                "the ring is changing; wait with `torc ring follow`".to_owned()
            ));
        }
        let mut nodes = Status::judge(&ring, &cluster, None, None).nodes;
        for other in &mut nodes {
            let refuses_writes = |f: &Finding| {
                f.node == other.name && (f.kind == Finding::NOT_READY || f.kind == "store-corrupt")
            };
            let impaired = cluster.findings.iter().any(refuses_writes)
                || cluster
                    .nodes
                    .iter()
                    .any(|n| n.member.id == other.id && n.disk_full == Some(true))
                || (other.id == cluster.seen_from.id && (!cluster.ready || cluster.disk_full));
            other.alive &= other.id != stopped.id && !impaired && responsive.contains(&other.id);
        }
        let down: Vec<&str> = nodes
            .iter()
            .filter(|n| !n.alive)
            .map(|n| n.name.as_str())
            .collect();
        let has_quorums = spare(&ring, &nodes).map_or(ring.buckets.is_empty(), |spare| spare >= 0);
        Ok(if !has_quorums {
            Err(format!(
                "some partitions have no quorum without {}",
                down.join(", ")
            ))
        } else if 2 * down.len() >= nodes.len() {
            Err(format!(
                "the members have no majority without {}",
                down.join(", ")
            ))
        } else {
            Ok(())
        })
    }

    /// Returns the ids of the members heard from after this call began. The failure detector alone would
    /// still count a node that was stopped a moment ago.
    async fn responsive_members(&self) -> Result<Vec<String>, Error> {
        let began = Instant::now();
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let waited = began.elapsed();
            let mut nodes = self.change().await?.nodes;
            let members = nodes.len();
            nodes.retain(|node| {
                node.silent_ms
                    .is_some_and(|ms| Duration::from_millis(ms) + POLL_INTERVAL <= waited)
            });
            if nodes.len() == members || waited > HEARTBEAT_TIMEOUT * (1 + members as u32 / 64) {
                return Ok(nodes.into_iter().map(|node| node.id).collect());
            }
        }
    }
}
