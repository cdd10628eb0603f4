//! Collects every member's lag report, hints and shared settings, for the cluster's status.
//!
//! Invariant: the reports are made after the request arrives, and a member without one makes the lag unknown.

mod backlog;
mod settings;

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use torc_client::api;
use torc_protocol::io::lag::{Lag, LagReport};
use torc_protocol::time::SECOND;
use torc_ring::rates::Rate;
use torc_ring::{Config, Feature, Member, NodeId};

use super::{MonitorQuery, gather};
use crate::runtime::RuntimeHandle;
use crate::service::{Handle, databases};
use crate::status::{Estimates, State};

/// The wait for the members, beyond a round trip. It leaves time to respond within a client's default timeout.
const WAIT: Duration = Duration::from_secs(1);

/// A member's response, as JSON. Fields may only be added.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct MemberReport {
    lag: LagReport,
    /// Its hints: target, count, bytes.
    hints: Vec<(NodeId, u64, u64)>,
    /// The time since all of its replicas were verified; `None` if some have not been yet.
    verified: Option<Duration>,
    /// Empty before 0.4.0.
    #[serde(default)]
    settings: settings::SharedSettings,
    /// Whether `lag` covers all of its shards. False before 0.6.0.
    #[serde(default)]
    has_all_lags: bool,
    /// See [`databases::ignored_select`]. Absent before 0.6.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    ignored_select: Option<String>,
    /// Absent before 0.6.0.
    #[serde(default)]
    estimates: Option<Estimates>,
}

impl MemberReport {
    /// Returns this node's report; `None` while it has no config.
    pub(super) fn of(handle: &RuntimeHandle) -> Option<Self> {
        Some(Self {
            estimates: Some(handle.estimates()),
            has_all_lags: handle.has_all_lags(),
            ignored_select: databases::ignored_select(handle),
            lag: handle.lag(&handle.view()?.config),
            hints: handle.state().hints,
            verified: handle.verified_age(),
            settings: settings::shared(handle.settings()),
        })
    }
}

/// Returns the members' reports, and the members that are too old to give one.
async fn gather_reports(
    handle: &Handle,
    members: &[&Member],
) -> (BTreeMap<NodeId, MemberReport>, Vec<NodeId>) {
    let (mut reports, mut outdated) = (BTreeMap::new(), Vec::new());
    let take =
        |member: &Member, response: Result<Option<MemberReport>, &'static str>| match response {
            Ok(Some(report)) => _ = reports.insert(member.id, report),
            Err("unsupported") => outdated.push(member.id),
            Ok(None) | Err(_) => {}
        };
    let wait = WAIT + handle.keys().runtime().wan_round_trip();
    // The members that have not responded by then count as silent.
    let _ = tokio::time::timeout(wait, gather(handle, members, MonitorQuery::Sync, take)).await;
    (reports, outdated)
}

/// Returns the lag for which the responding members account, and the members that have not responded with this ring
/// version. The lag says nothing about the older writes that a transfer or a recovery brings.
pub(crate) async fn reported_lag(handle: &Handle, config: &Config) -> (LagReport, Vec<NodeId>) {
    let members: Vec<&Member> = config.all_members().collect();
    let mut reports = gather_reports(handle, &members).await.0;
    reports.retain(|_, report| report.lag.ring == config.ring_version);
    let ids = members.iter().map(|it| it.id);
    let silent = ids.filter(|id| !reports.contains_key(id)).collect();
    let is_complete = reports.values().all(|it| it.has_all_lags);
    let mut lag = LagReport::combine(config, reports.into_values().map(|report| Some(report.lag)));
    // Filling any replica makes the common lag unknown, but leaves the other replicas as they are.
    lag.all.known |= is_complete;
    (lag, silent)
}

/// Returns the advice of any member that has a Redis client which ignores a failed `SELECT`.
pub(crate) async fn ignored_select(handle: &Handle, config: &Config) -> Option<String> {
    let (members, mut advice): (Vec<&Member>, _) = (config.all_members().collect(), None);
    let take = |_: &Member, response: Result<Option<MemberReport>, &'static str>| {
        if let Ok(Some(report)) = response {
            advice = advice.take().or(report.ignored_select);
        }
    };
    gather(handle, &members, MonitorQuery::Sync, take).await;
    advice
}

/// Returns the limits of background work that each member has in force.
pub async fn rates(handle: &Handle, config: &Config) -> api::Rates {
    let members: Vec<&Member> = config.all_members().collect();
    let mut reports = gather_reports(handle, &members).await.0;
    let mut rates = api::Rates::default();
    let set = |rate: Rate| Some((rate.name().to_owned(), config.extensions.rates.of(rate)?));
    rates.cluster = Rate::ALL.into_iter().filter_map(set).collect();
    for member in members {
        let estimates = reports.remove(&member.id).and_then(|it| it.estimates);
        let mut node = api::NodeRates::default();
        (node.name, node.limits) = (member.name.clone(), estimates.unwrap_or_default().limits);
        rates.nodes.push(node);
    }
    rates.nodes.sort_by(|a, b| a.name.cmp(&b.name));
    rates
}

/// Adds the lag, the hints and the notes of the members' reports to one node's view of the cluster.
pub async fn add_sync(handle: &Handle, config: &Config, seen: &mut api::ClusterDetails) {
    let members: Vec<&Member> = config.all_members().collect();
    let (reports, outdated) = gather_reports(handle, &members).await;

    let state = handle.state();
    let lags = members
        .iter()
        .map(|it| Some(reports.get(&it.id)?.lag.clone()));
    let mut lag = LagReport::combine(config, lags);
    lag.all.age_us = lag.all.age_us.max(longest_dead(config, &state));
    let mut sync = api::SyncStatus::default();
    sync.supported = config.supports(Feature::CatchUp);
    let highest = lag.of(members.iter().map(|it| it.id));
    sync.lag_seconds = seconds(highest);
    let mut missing = members.clone();
    missing.retain(|it| !reports.contains_key(&it.id));
    sync.lag_unknown = (!highest.known).then(|| unknown_reason(config, &missing));
    missing.retain(|it| !state.dead.contains(&it.id) && !outdated.contains(&it.id));
    sync.silent = names(&missing);
    let verified = members.iter().map(|it| reports.get(&it.id)?.verified);
    let verified: Option<Vec<Duration>> = verified.collect();
    let oldest = verified.and_then(|ages| ages.into_iter().max());
    sync.agreement_age_seconds = oldest.map(|age| age.as_secs_f64());

    let hints = || reports.values().flat_map(|report| &report.hints);
    sync.hints_waiting = hints().map(|&(_, count, _)| count).sum();
    for member in &members {
        let (mut node, lag) = (api::NodeSync::default(), lag.of([member.id]));
        (node.id, node.name) = (member.id.to_string(), member.name.clone());
        (node.lag_seconds, node.lag_unknown) = (seconds(lag), !lag.known);
        for (_, count, bytes) in hints().filter(|it| it.0 == member.id) {
            node.hints_waiting += count;
            node.hint_bytes += bytes;
        }
        let own = reports.get(&member.id).and_then(|it| it.estimates.as_ref());
        node.transfer = own.and_then(|it| it.transfer);
        let is_complete = sync.silent.is_empty() && outdated.is_empty();
        node.backlog = Some(backlog::of(member.id, &node, &reports, is_complete));
        // Gossip cannot tell whether the replicas have been verified at all.
        let gossiped = seen
            .cluster
            .nodes
            .iter_mut()
            .find(|it| it.member.id == node.id);
        if let Some((gossiped, report)) = gossiped.zip(reports.get(&member.id)) {
            gossiped.agreement_age_seconds = report.verified.map(|age| age.as_secs());
        }
        sync.nodes.push(node);
    }
    sync.transfer =
        backlog::transfer(config, &reports, &state.dead).filter(|_| outdated.is_empty());
    sync.nodes.sort_by(|a, b| a.name.cmp(&b.name));
    for region in &mut seen.regions.regions {
        let lag = lag.of_region(config, &region.name);
        region.lag_unknown = !lag.known;
        region.lag_seconds = if sync.supported {
            whole_seconds(lag)
        } else {
            // Older members only gossip their lag.
            region.lag_seconds.max(lag.age_us / SECOND)
        };
    }
    seen.sync = Some(sync);

    let shared = members
        .iter()
        .filter_map(|it| Some((it.name.as_str(), &reports.get(&it.id)?.settings)));
    let differences = settings::differences(shared).into_iter();
    let ignored = reports.values().find_map(|it| it.ignored_select.clone());
    let notes = differences.map(|it| (settings::FINDING_KIND, it));
    for (kind, message) in notes.chain(ignored.map(|it| ("select-ignored", it))) {
        seen.cluster.findings.push(api::Finding {
            kind: kind.to_owned(),
            node: handle.settings().name.clone(),
            message,
            unhealthy: false,
        });
    }
}

/// Returns for how many microseconds a member has been dead. It may have acknowledged writes all that time.
pub(super) fn longest_dead(config: &Config, state: &State) -> u64 {
    let since = config
        .all_members()
        .filter_map(|it| state.dead_since.get(&it.id));
    since
        .min()
        .map_or(0, |&it| Instant::from_std(it).elapsed().as_micros() as u64)
}

fn seconds(lag: Lag) -> f64 {
    lag.age_us as f64 / SECOND as f64
}

/// Rounds up, except that a known lag below a second is 0. A client that ignores `lag_unknown` then never reads a false 0.
fn whole_seconds(lag: Lag) -> u64 {
    if lag.known && lag.age_us < SECOND {
        return 0;
    }
    lag.age_us.div_ceil(SECOND).max(1)
}

fn names(members: &[&Member]) -> Vec<String> {
    let mut names: Vec<String> = members.iter().map(|it| it.name.clone()).collect();
    names.sort();
    names
}

fn unknown_reason(config: &Config, missing: &[&Member]) -> String {
    if !config.supports(Feature::CatchUp) {
        "the upgrade is not finalized".to_owned()
    } else if !missing.is_empty() {
        format!("{} did not report", names(missing).join(", "))
    } else if config.target.is_some() {
        "the ring is changing".to_owned()
    } else if !config.recovering.is_empty() {
        "a node is recovering lost writes".to_owned()
    } else {
        "replicas are being compared after a restart or a config change".to_owned()
    }
}
