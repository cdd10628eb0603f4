//! Rolling upgrades and forced recovery.

use super::Admin;
use crate::api::{
    ClusterDetails, ClusterView, RecoveryOptions, RecoveryPlan, RecoveryPreview, UpgradeStatus,
};
use crate::{Decided, Error};

impl Admin {
    /// Returns the cluster as one node sees it.
    ///
    /// # Errors
    /// Like [`Admin::ring`].
    pub async fn cluster(&self) -> Result<ClusterView, Error> {
        Ok(self.cluster_details().await?.cluster)
    }

    /// Returns [`Admin::cluster`] together with the state of the regions.
    ///
    /// # Errors
    /// Like [`Admin::ring`].
    pub async fn cluster_details(&self) -> Result<ClusterDetails, Error> {
        self.get("/cluster".to_owned())
            .await?
            .json("the cluster's state")
    }

    /// Returns [`Admin::cluster_details`], with the buckets' quorums also from a node that omits them there.
    pub(super) async fn cluster_with_quorums(&self) -> Result<ClusterDetails, Error> {
        let mut seen = self.cluster_details().await?;
        if seen.quorums.is_empty() {
            // A node that is not ready refuses this, and its status is still useful.
            let buckets = self.list_buckets().await.unwrap_or_default();
            seen.quorums = buckets.into_iter().map(Into::into).collect();
        }
        Ok(seen)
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
}
