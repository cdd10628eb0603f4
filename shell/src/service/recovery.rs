//! Plans and forces a recovery after the loss of a majority.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use torc_client::{Decided, api};
use torc_protocol::cluster_admin::{
    AdminError, AdminReply, AdminRequest, RecoveryRefusal, RecoveryRequest,
};
use torc_ring::recovery::Recovery;
use torc_ring::{Config, ConfigVersion, ConflictMode, NodeId, PartitionId, Quorum, Ring};

use super::admin::{self, Failure, Names};
use super::{Handle, Requester, quorums, upgrade};
use crate::logs::warn;

/// A plan waits this long for the node to notice recent failures and to catch up with the other survivors.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(8);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

async fn resolve(
    handle: &Handle,
    request: &api::RecoveryOptions,
    commit: Option<ConfigVersion>,
) -> Result<RecoveryRequest, Failure> {
    let config = admin::status(handle).await?.config;
    let names = Names::new(&config, &[]);
    let keep = request
        .keep
        .iter()
        .map(|name| names.find(name))
        .collect::<Result<_, _>>()?;
    Ok(RecoveryRequest {
        keep,
        supported: upgrade::supported(handle).await,
        commit,
        bump_revision: request.bump_revision.unwrap_or(0),
    })
}

pub async fn plan(
    handle: &Handle,
    request: api::RecoveryOptions,
) -> Result<api::RecoveryPreview, Failure> {
    let deadline = Instant::now() + SETTLE_TIMEOUT;
    loop {
        let request = resolve(handle, &request, None).await?;
        let members = handle.view().map_or(0, |view| view.config.current.len());
        let majority_responds = 2 * request.supported.len() > members;
        match admin::ask(handle, AdminRequest::Recover(request)).await {
            Ok(AdminReply::Planned { present, joint }) => {
                return Ok(tokio::task::spawn_blocking(move || describe(&present, &joint)).await?);
            }
            Ok(_) => return Err(Failure::Internal),
            Err(Failure::Refused {
                error: AdminError::Recovery(refusal),
                ..
            }) if Instant::now() < deadline
                && !matches!(refusal, RecoveryRefusal::BumpTooLarge { .. })
                && !(majority_responds && refusal == RecoveryRefusal::MajorityReachable) => {}
            Err(failure) => return Err(failure),
        }
        sleep(RETRY_INTERVAL).await;
    }
}

pub async fn force(
    handle: &Handle,
    client: Requester,
    request: api::RecoveryOptions,
) -> Result<Decided, Failure> {
    let Some(version) = request.config_version else {
        return Err(Failure::Invalid(
            "`config_version` is required: take it from POST /ring/recover/plan".to_owned(),
        ));
    };
    let resolved = resolve(handle, &request, Some(ConfigVersion(version))).await?;
    // It needs no majority and is tied to the version of its plan, so it neither waits for other changes nor retries.
    let recover = AdminRequest::Recover(resolved).by(client.credential);
    let decided = admin::decided(admin::ask(handle, recover).await?)?;
    warn!(keep = ?request.keep, version = decided.config_version, "forced a recovery");
    Ok(decided)
}

pub(super) fn record(recovery: &Recovery) -> api::RecoveryRecord {
    let mut excluded: Vec<_> = recovery
        .excluded
        .iter()
        .map(|(_, name)| name.clone())
        .collect();
    excluded.sort();
    api::RecoveryRecord {
        config_version: recovery.version.0,
        at_ms: recovery.at_micros / 1_000,
        excluded,
    }
}

fn describe(present: &Config, forced: &Config) -> api::RecoveryPreview {
    let ring = Ring::compute(present);
    let buckets = present.buckets.iter().map(|bucket| {
        let mut loss = api::BucketLoss {
            name: bucket.name.clone(),
            partitions_lost: 0,
            partitions_at_risk: 0,
        };
        for partition in 0..ring.partitions() {
            let owners = ring
                .owners_of(bucket, PartitionId(partition as u16))
                .current;
            let is_gone = |id: &&NodeId| forced.abandoned.binary_search(id).is_ok();
            let gone = |nodes: &[NodeId]| nodes.iter().filter(is_gone).count();
            let loses_quorum = |nodes: &[NodeId]| gone(nodes) >= bucket.w.required(nodes.len());
            let may_roll_back = match bucket.w {
                Quorum::LOCAL => ring.by_region(owners).any(loses_quorum),
                Quorum::EACH if bucket.conflict != ConflictMode::Linearizable => {
                    ring.by_region(owners).all(loses_quorum)
                }
                _ => loses_quorum(owners),
            };
            if gone(owners) == owners.len() {
                loss.partitions_lost += 1;
            } else if bucket.sloppy || may_roll_back {
                loss.partitions_at_risk += 1;
            }
        }
        loss
    });
    let recovery = forced.extensions.recoveries.0.last();
    let plan = api::RecoveryPlan {
        config_version: present.version.0,
        excluded: recovery
            .map(|recovery| record(recovery).excluded)
            .unwrap_or_default(),
        finalizes_upgrade: forced.cluster_version > present.cluster_version,
        partitions: ring.partitions(),
        buckets: buckets.collect(),
    };
    let mut preview = api::RecoveryPreview::new(plan, forced.extensions.revision_floors.of_all());
    preview.quorums = quorums::planned(present, forced);
    preview
}
