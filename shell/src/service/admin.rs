//! Ring changes and bucket settings. Nodes are named by name or id; the cluster machine takes every decision.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::task::JoinError;
use torc_client::api::{RegionChange, RingEdit};
use torc_client::{Change, Decided, PlanView, api};
use torc_protocol::cluster_admin::{
    AdminError, AdminReply, AdminRequest, BucketChange, ChangePhase, Status,
};
use torc_ring::{
    Bucket, Config, ConfigError, ConfigVersion, Feature, Member, NodeId, Plan, RingChange,
    RingVersion,
};

use super::bucket_update::ParsedUpdate;
use super::plan_space::{self, Shortage};
use super::{
    Handle, Requester, config_update, plans, quorums, quotas, read_only, regions, registers,
    tokens, views,
};
use crate::config::format_size;
use crate::logs::error;

/// Maximum changes in one plan.
const CHANGES_MAX: usize = 256;

/// The failure of an admin request.
#[derive(Debug)]
pub enum Failure {
    /// The cluster machine refused it; `detail` is its message with node names in place of ids.
    Refused {
        error: AdminError,
        detail: String,
    },
    /// A later step was refused after an earlier one had taken effect.
    Incomplete {
        done: &'static str,
        error: AdminError,
    },
    /// `read_only` is stored, but the members with these names have not confirmed it.
    Unconfirmed(Vec<String>),
    /// These members lack the disk space for a ring change.
    DiskSpace(Vec<Shortage>),
    /// Finalizing would hide the keys of a Redis client. It has the advice.
    IgnoredSelect(String),
    Invalid(String),
    UnknownNode(String),
    BucketExists(String),
    /// A bug or a shutdown; the outcome is unknown.
    Internal,
}

impl From<AdminError> for Failure {
    fn from(error: AdminError) -> Self {
        Self::Refused {
            detail: error.to_string(),
            error,
        }
    }
}

impl From<ConfigError> for Failure {
    fn from(error: ConfigError) -> Self {
        Self::Invalid(error.to_string())
    }
}

impl From<JoinError> for Failure {
    fn from(error: JoinError) -> Self {
        error!(%error, "admin task failed");
        Self::Internal
    }
}

/// Sends a request to the cluster machine. Changes go through [`decide`].
pub(super) async fn ask(handle: &Handle, request: AdminRequest) -> Result<AdminReply, Failure> {
    match handle.admin(request).await {
        Ok(reply) => Ok(reply),
        Err(error) => Err(explain(handle, error).await),
    }
}

/// Adds node names and advice to an error of the cluster machine.
async fn explain(handle: &Handle, error: AdminError) -> Failure {
    let mut detail = error.to_string();
    if matches!(
        error,
        AdminError::NotServing | AdminError::NoMajority | AdminError::Unknown { .. }
    ) && handle.view().is_none_or(|view| !view.ring.has_regions())
        && handle
            .state()
            .findings
            .iter()
            .any(|f| f.kind == "majority-lost")
    {
        detail.push_str("; if the majority is permanently lost, see `torc ring recover --help`");
    }
    if detail.contains("node ")
        && let Ok(AdminReply::Status(status)) = handle.admin(AdminRequest::Status).await
    {
        for member in status.waiting.iter().chain(status.config.all_members()) {
            detail = detail.replace(
                &format!("node {}", member.id),
                &format!("`{}`", member.name),
            );
        }
    }
    Failure::Refused { error, detail }
}

/// Commits a change of the config with [`config_update::commit`], if that config authorizes `client`.
pub(super) async fn decide<T, F: Future<Output = Result<(AdminRequest, T), Failure>>>(
    handle: &Handle,
    client: Requester,
    build: impl Fn() -> F,
) -> Result<(Decided, T), Failure> {
    match config_update::commit(handle, client, build).await {
        Ok((reply, value)) => Ok((decided(reply)?, value)),
        Err(Failure::Refused { error, .. }) => Err(explain(handle, error).await),
        Err(failure) => Err(failure),
    }
}

pub(super) fn decided(reply: AdminReply) -> Result<Decided, Failure> {
    match reply {
        AdminReply::Committed { version, ring } => Ok(Decided {
            config_version: version.0,
            ring_version: ring.0,
        }),
        other => Err(unexpected(&other)),
    }
}

pub async fn status(handle: &Handle) -> Result<Status, Failure> {
    match ask(handle, AdminRequest::Status).await? {
        AdminReply::Status(status) => Ok(*status),
        other => Err(unexpected(&other)),
    }
}

fn unexpected(reply: &AdminReply) -> Failure {
    error!(?reply, "unexpected reply from the cluster state machine");
    Failure::Internal
}

pub async fn plan(handle: &Handle, request: api::RingEdits) -> Result<api::PlanReport, Failure> {
    let changes = resolve(handle, request.changes).await?;
    match ask(handle, AdminRequest::Plan(changes)).await? {
        AdminReply::Planned { present, joint } => {
            let warnings = [
                crate::zones::missing_zone_warning(&joint),
                crate::regions::shortage_warning(&joint),
                crate::regions::majority_warning(&joint),
            ];
            let mut warnings: Vec<_> = warnings.into_iter().flatten().collect();
            warnings.extend(crate::regions::loss_warnings(&joint));
            let replicas = regions::planned(&joint);
            let members = views::planned_members(&joint);
            let planned_quorums = quorums::planned(&present, &joint);
            warnings.extend(quorums::warnings(&planned_quorums));
            let joint: Arc<Config> = Arc::from(joint);
            let plan = plans::compute(Arc::clone(&joint)).await?.unwrap_or(Plan {
                partitions: 0,
                layouts: Vec::new(),
            });
            let shortages = plan_space::shortages(handle, &plan).await;
            if !shortages.is_empty() && !request.force {
                return Err(Failure::DiskSpace(shortages));
            }
            warnings.extend(plan_space::warning(&shortages));
            let absent = status(handle).await?.absent;
            let of_absent = move || crate::absence::plan_warnings(&joint, &absent);
            warnings.extend(tokio::task::spawn_blocking(of_absent).await?);
            let plan = PlanView {
                config_version: present.version.0,
                estimated_bytes: estimate(handle, &present, &plan),
                ..views::plan(&plan)
            };
            let mut report = api::PlanReport::new(plan, warnings);
            report.replicas = replicas;
            report.members = members;
            report.quorums = planned_quorums;
            Ok(report)
        }
        other => Err(unexpected(&other)),
    }
}

pub async fn commit(
    handle: &Handle,
    client: Requester,
    request: api::RingEdits,
) -> Result<Decided, Failure> {
    let version = request.config_version.map(ConfigVersion);
    let build = || async {
        let changes = resolve(handle, request.changes.clone()).await?;
        if !request.force {
            check_space(handle, changes.clone()).await?;
        }
        Ok((AdminRequest::Commit { changes, version }, ()))
    };
    Ok(decide(handle, client, build).await?.0)
}

/// Fails if members lack the disk space for these changes. Other faults are left to the commit.
async fn check_space(handle: &Handle, changes: Vec<RingChange>) -> Result<(), Failure> {
    let Ok(AdminReply::Planned { joint, .. }) = handle.admin(AdminRequest::Plan(changes)).await
    else {
        return Ok(());
    };
    if let Some(plan) = plans::compute(Arc::from(joint)).await? {
        let shortages = plan_space::shortages(handle, &plan).await;
        if !shortages.is_empty() {
            return Err(Failure::DiskSpace(shortages));
        }
    }
    Ok(())
}

/// Returns the ring change that gives an existing bucket the replicas of `updated`, unless it has them.
fn replica_change(config: &Config, updated: &Bucket) -> Option<RingChange> {
    let (before, bucket) = (config.bucket(&updated.name)?, updated.name.clone());
    if before.replicas == updated.replicas {
        let n = updated.n;
        return (before.n != n).then_some(RingChange::Replicas { bucket, n });
    }
    Some(RingChange::Regions {
        bucket,
        replicas: updated.replicas.clone(),
        r: Some(updated.r),
        w: Some(updated.w),
    })
}

/// Aborts the running ring change. A retry does not abort one that has started meanwhile.
pub async fn abort(handle: &Handle, client: Requester) -> Result<Decided, Failure> {
    let previous = handle.view().and_then(|view| view.config.last_change);
    let is_retry = AtomicBool::new(false);
    let build = || async {
        if is_retry.swap(true, Ordering::Relaxed) {
            let config = status(handle).await?.config;
            if config.last_change != previous {
                let version = config.version;
                return Err(AdminError::Overtaken { version }.into());
            }
        }
        Ok((AdminRequest::Abort, ()))
    };
    Ok(decide(handle, client, build).await?.0)
}

pub async fn delete_bucket(handle: &Handle, client: Requester, name: &str) -> Result<(), Failure> {
    let build = || async {
        let name = name.to_owned();
        Ok((AdminRequest::Bucket(BucketChange::Delete { name }), ()))
    };
    decide(handle, client, build).await.map(drop)
}

pub async fn change(handle: &Handle) -> Result<api::ChangeReport, Failure> {
    let status = status(handle).await?;
    let plan = if status.phase == ChangePhase::Idle {
        None
    } else {
        handle.0.plans.running(&status.config).await?
    };
    let (waits, state) = (status.waits.iter(), handle.state());
    let waits = waits.map(|&wait| {
        let is_dispensable = status.dispensable.contains(&wait.node());
        crate::absence::describe(&status.config, &state, wait, is_dispensable)
    });
    let change = views::change(handle, &status, plan.as_deref());
    Ok(api::ChangeReport::new(change, waits.collect()))
}

/// Creates or updates a bucket. A new one has no id in the result: the proposer assigns it.
pub(crate) async fn put_bucket(
    handle: &Handle,
    client: Requester,
    name: String,
    update: api::BucketUpdate,
) -> Result<api::BucketDetails, Failure> {
    let (parsed, written) = (ParsedUpdate::new(&name, &update)?, &update.settings);
    let build = || async {
        // Use the newest config, even if not yet applied here, so that omitted settings keep their latest values.
        let config = status(handle).await?.config;
        let created = config.bucket(&name).is_none();
        let (bucket, settings) = parsed.apply(&config)?;
        if let Some(change) = replica_change(&config, &bucket) {
            check_space(handle, vec![change]).await?;
        }
        let change = BucketChange::Put {
            name: name.clone(),
            settings,
            version: Some(config.version),
        };
        Ok((AdminRequest::Bucket(change), (config, bucket, created)))
    };
    let (reply, (config, bucket, created)) = decide(handle, client, build).await?;
    let mut details = views::bucket(handle, &config, &bucket);
    details
        .warnings
        .extend(crate::regions::consensus_warning(&bucket));
    details
        .warnings
        .extend(quorums::excess_warning(&bucket, "w", bucket.w));
    let moved = config
        .bucket(&name)
        .and_then(|before| quorums::compare(before, &bucket));
    details.warnings.extend(moved.and_then(|it| it.warning));
    let result = &mut details.bucket;
    let is_ordered_by_default = created && config.supports(Feature::OrderedKeys);
    result.ordered = written
        .ordered
        .unwrap_or(result.ordered || is_ordered_by_default);
    result.colocate = written.colocate.unwrap_or(result.colocate);
    if let Some(floor) = written.revision_floor
        && Some(floor) > result.revision_floor
    {
        let raised = registers::raise_revision_floor(handle, client, &name, floor).await;
        result.revision_floor = Some(raised.map_err(|error| Failure::Incomplete {
            done: "the bucket's other settings were stored, but raising `revision_floor` failed",
            error,
        })?);
    }
    result.settings.config_version = Some(reply.config_version);
    if created {
        result.settings.id = None;
        // The client's next request may go to another node.
        tokens::await_propagation(handle, config.version).await;
    }
    if let Some(bytes) = parsed.changes {
        details.changes = (bytes > 0).then(|| format_size(bytes));
    }
    if let Some(bytes) = parsed
        .quota
        .filter(|bytes| bytes.map(format_size) != details.quota)
    {
        let stored = quotas::set(handle, client, &name, bytes).await;
        stored.map_err(|error| Failure::Incomplete {
            done: "the bucket's other settings were stored, but setting `quota` failed",
            error,
        })?;
        details.quota = bytes.map(format_size);
    }
    if let Some(wanted) = update.read_only {
        // An unchanged `true` waits too, since an earlier request may have given up.
        if !created && (wanted || details.read_only) {
            let ring = RingVersion(reply.ring_version);
            read_only::wait(handle, &config, bucket.id, ring, wanted).await?;
        }
        details.read_only = wanted;
    }
    Ok(details)
}

/// Resolves the node names in the changes to ids.
async fn resolve(handle: &Handle, written: Vec<RingEdit>) -> Result<Vec<RingChange>, Failure> {
    if written.is_empty() || written.len() > CHANGES_MAX {
        let detail = format!("`changes` must have 1 to {CHANGES_MAX} entries");
        return Err(Failure::Invalid(detail));
    }
    let status = status(handle).await?;
    let names = Names::new(&status.config, &status.waiting);
    written
        .into_iter()
        .map(|edit| {
            let change = match edit {
                RingEdit::Change(change) => change,
                RingEdit::Regions(RegionChange::Replicas { bucket, replicas }) => {
                    let (r, w) = (None, None);
                    return Ok(RingChange::Regions {
                        bucket,
                        replicas,
                        r,
                        w,
                    });
                }
                RingEdit::Balance(_) => return Ok(RingChange::Rebalance),
                _ => return Err(Failure::Internal),
            };
            Ok(match change {
                Change::Join { node } => RingChange::Join {
                    node: names.find(&node)?,
                },
                Change::Leave { node } => RingChange::Leave {
                    node: names.find(&node)?,
                },
                Change::Remove { node } => RingChange::Remove {
                    node: names.find(&node)?,
                },
                Change::Replace { dead, by } => RingChange::Replace {
                    dead: names.find(&dead)?,
                    by: names.find(&by)?,
                },
                Change::Reweigh { node, weight } => RingChange::Reweigh {
                    node: names.find(&node)?,
                    weight,
                },
                Change::Rezone { node, zone } => RingChange::Rezone {
                    node: names.find(&node)?,
                    zone,
                },
                Change::Replicas { bucket, n } => RingChange::Replicas { bucket, n },
            })
        })
        .collect()
}

/// Looks up members and nodes waiting to join, by name or id.
pub(super) struct Names<'a>(BTreeMap<&'a str, NodeId>, Vec<NodeId>);

impl<'a> Names<'a> {
    pub(super) fn new(config: &'a Config, waiting: &'a [Member]) -> Self {
        // Members come last, so they win: names are unique only among members.
        let all = || waiting.iter().chain(config.all_members());
        Self(
            all().map(|m| (m.name.as_str(), m.id)).collect(),
            all().map(|m| m.id).collect(),
        )
    }

    pub(super) fn find(&self, given: &str) -> Result<NodeId, Failure> {
        let by_id = || self.1.iter().copied().find(|id| id.to_string() == given);
        self.0
            .get(given)
            .copied()
            .or_else(by_id)
            .ok_or_else(|| Failure::UnknownNode(given.to_owned()))
    }
}

/// Estimates the bytes that the plan would transfer, by extrapolating from this node's data size.
fn estimate(handle: &Handle, config: &Config, plan: &Plan) -> Option<u64> {
    let properties = handle.parts()?.store.properties();
    let own = handle.node();
    let bytes = properties.disk_bytes + properties.memtable_bytes;
    let held: u32 = plan
        .layouts
        .iter()
        .flat_map(|layout| &layout.nodes)
        .filter(|node| node.node == own && config.is_current(own))
        .map(|node| node.before)
        .sum();
    let moved: u32 = plan.layouts.iter().map(|layout| layout.moved).sum();
    (held > 0).then(|| bytes.saturating_mul(u64::from(moved)) / u64::from(held))
}
