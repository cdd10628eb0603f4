//! The health verdict on a cluster, from one node's view and the other nodes' reports to it.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::api::{
    ClusterDetails, ClusterNode, ClusterView, Finding, RegionOverview, RegionStatus, SyncStatus,
    TransferEstimate,
};
use crate::change::ChangeView;
use crate::quorums::{RECOVERING, ReplicaSets, Tolerance};
use crate::ring::{RingReport, RingView};
use crate::text::plural;

mod backlog;
mod lag;

const NO_REDUNDANCY: &str =
    "This cluster has one node and no redundancy: if its disk fails, the data is lost.";

/// The overall health of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// Every member is alive, and nothing is pending.
    Healthy,
    /// Every key can be read and written with its bucket's default quorums, but there is a problem.
    Degraded,
    /// Some keys cannot be read or written with their bucket's default quorums.
    Unavailable,
}

/// The output of `torc status`. Its JSON format is a public interface.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Status {
    /// The overall health.
    pub verdict: Verdict,
    /// The reasons that the cluster is not healthy, as complete sentences.
    pub reasons: Vec<String>,
    /// The number of additional nodes, whichever they are, that may fail while every key can still be read and written
    /// through all others, with its bucket's default quorums.
    pub failures_survived: u32,
    /// The node whose view this is.
    pub seen_from: String,
    /// Version of the configuration.
    pub config_version: u64,
    /// The running ring change, if any.
    pub change: Option<ChangeStatus>,
    /// Seconds since anti-entropy verified the least recently verified replica; `None` if that is unknown.
    pub agreement_age_seconds: Option<f64>,
    /// Members, in order of their names.
    pub nodes: Vec<NodeStatus>,
}

/// A running ring change, in a [`Status`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeStatus {
    /// `proposing`, `moving` or `switching`.
    pub phase: String,
    /// Completed partitions, summed over all nodes.
    pub done: u64,
    /// Partitions to complete in total.
    pub total: u64,
    /// Bytes received.
    pub bytes: u64,
    /// The estimated remaining seconds; `None` while there is no estimate.
    pub seconds_left: Option<u64>,
    /// Names of the nodes that have not finished.
    pub waits_for: Vec<String>,
}

impl From<&ChangeView> for ChangeStatus {
    fn from(seen: &ChangeView) -> Self {
        let progress = seen.progress();
        Self {
            phase: seen.phase.clone(),
            done: progress.done,
            total: progress.total,
            bytes: progress.bytes,
            seconds_left: seen.seconds_left(),
            waits_for: seen.incomplete().map(str::to_owned).collect(),
        }
    }
}

/// A member in a [`Status`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// Name.
    pub name: String,
    /// Identity.
    pub id: String,
    /// Failure domain.
    pub zone: String,
    /// Data listener.
    pub http: String,
    /// Whether it is believed to be alive.
    pub alive: bool,
    /// Share of all replicas, 0..=1.
    pub share: f64,
    /// Hints for it on all nodes.
    pub hints_waiting: u64,
    /// Size of those hints in bytes.
    pub hint_bytes: u64,
    /// HTTP requests that it serves per second; `None` until it has reported them.
    pub requests_per_second: Option<u64>,
    /// Size of its store on disk in bytes; `None` until it has reported it.
    pub disk_bytes: Option<u64>,
}

/// A status with the state of the regions.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StatusReport {
    /// The verdict. A bucket that defaults to `local` is judged by its replicas in the responding node's region.
    #[serde(flatten)]
    pub status: Status,
    /// The state of the regions.
    #[serde(flatten)]
    pub regions: RegionOverview,
    /// The replication lag; `None` from a node older than 0.4.0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sync: Option<SyncStatus>,
    /// Conditions that do not affect the verdict, as complete sentences.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notices: Vec<String>,
    /// Unless the cluster is healthy, what the nodes that are furthest behind have left, as complete sentences.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub backlogs: Vec<String>,
}

impl StatusReport {
    /// Computes the status from one node's view.
    #[must_use]
    pub fn judge(
        ring: &RingReport,
        seen: ClusterDetails,
        change: Option<&ChangeView>,
        agreement_age_seconds: Option<f64>,
    ) -> Self {
        let sets = ReplicaSets::of(&ring.ring, &ring.regions.regions, &seen);
        let (cluster, mut regions, sync) = (seen.cluster, seen.regions, seen.sync);
        let mut status = Status::of(
            &ring.ring,
            sets,
            &regions.regions,
            sync.as_ref(),
            &cluster,
            change,
            agreement_age_seconds,
        );
        if let Some(sync) = &sync {
            status.add_sync(sync, &mut regions.regions);
        }
        let findings = cluster.findings.into_iter();
        let findings = findings.filter(|it| !it.unhealthy && it.kind != Finding::NOT_READY);
        let mut notices: BTreeSet<String> = findings.map(|it| it.message).collect();
        notices.extend((status.nodes.len() == 1).then(|| NO_REDUNDANCY.to_owned()));
        Self {
            backlogs: backlog::sentences(&status, sync.as_ref()),
            status,
            regions,
            sync,
            notices: notices.into_iter().collect(),
        }
    }
}

impl Status {
    /// Computes the status from one node's view of a cluster without regions, assuming r = w = quorum.
    /// [`StatusReport::judge`] works for any cluster.
    #[must_use]
    pub fn judge(
        ring: &RingView,
        cluster: &ClusterView,
        change: Option<&ChangeView>,
        agreement_age_seconds: Option<f64>,
    ) -> Self {
        let sets = ReplicaSets::of(ring, &[], &ClusterDetails::default());
        Self::of(
            ring,
            sets,
            &[],
            None,
            cluster,
            change,
            agreement_age_seconds,
        )
    }

    fn of(
        ring: &RingView,
        sets: Option<ReplicaSets<'_>>,
        regions: &[RegionStatus],
        sync: Option<&SyncStatus>,
        cluster: &ClusterView,
        change: Option<&ChangeView>,
        agreement_age_seconds: Option<f64>,
    ) -> Self {
        let mut change = change
            .filter(|seen| !seen.is_idle())
            .map(ChangeStatus::from);
        let transfer = sync.and_then(|it| it.transfer);
        if let Some((change, transfer)) = change.as_mut().zip(transfer) {
            change.seconds_left = transfer.seconds_left_or(change.seconds_left);
        }
        if let Some(change) = &mut change
            && cluster
                .findings
                .iter()
                .any(|it| it.kind == "ring-change-waiting")
        {
            change.seconds_left = None;
        }
        let nodes = nodes(ring, cluster);
        let tolerance = sets.map_or_else(Tolerance::default, |sets| sets.tolerance(cluster));
        let (spare, margin) = (tolerance.spare, tolerance.failures);
        let mut reasons = dead_node_reasons(&nodes, regions, &cluster.findings);
        let recovering = ring.members.iter().filter(|m| m.state == RECOVERING);
        for member in recovering {
            reasons.push(format!(
                "{} may have lost writes in a power failure, to damaged files or through another program: it is \
                 recovering them from other replicas, and is excluded from their reads until then.",
                member.name
            ));
        }
        if ring.buckets.is_empty() {
            reasons.push("No buckets exist: run `torc bucket create default`.".to_owned());
        } else if spare.is_none_or(|spare| spare < 0) {
            reasons.push("Some keys have too few live replicas for a quorum.".to_owned());
            reasons.extend(tolerance.shortage);
        }
        // With regions, a finding names the one that is too small. A single node has a notice instead.
        let counts_nodes = regions.is_empty() && nodes.len() > 1;
        let under_replicated = ring
            .buckets
            .iter()
            .filter(|bucket| counts_nodes && usize::from(bucket.n) > nodes.len());
        for bucket in under_replicated {
            reasons.push(format!(
                "Bucket `{}` needs {} replicas, but the cluster has {}.",
                bucket.name,
                bucket.n,
                plural(nodes.len(), "node")
            ));
        }
        reasons.extend(lag::hints_reason(&nodes, sync));
        reasons.extend(regions.iter().filter_map(lag::region_reason));
        let own_name = &cluster.seen_from.name;
        if let Some(reason) = &cluster.not_ready {
            reasons.push(format!("{own_name} is not ready: {reason}."));
        }
        let is_alive = |name: &str| nodes.iter().any(|node| node.alive && node.name == name);
        for finding in cluster.findings.iter().filter(|finding| finding.unhealthy) {
            // A dead node has its own reason.
            let is_current = finding.unreachable_peer().is_none_or(is_alive);
            if is_current && !reasons.contains(&finding.message) {
                reasons.push(finding.message.clone());
            }
        }
        // The other nodes' reports are a few seconds old.
        let reports = cluster.nodes.iter().filter_map(|report| {
            let mut live = nodes.iter().filter(|node| node.alive);
            Some((&live.find(|node| node.id == report.member.id)?.name, report))
        });
        let reports: Vec<(&String, &ClusterNode)> = reports.collect();
        let others = reports
            .iter()
            .filter(|(name, report)| *name != own_name && report.disk_full == Some(true));
        let full = others.map(|(name, _)| *name);
        for name in full.chain(cluster.disk_full.then_some(own_name)) {
            reasons.push(format!("The disk of {name} is full: it refuses writes. Enlarge the disk, delete data (`torc bucket list`, `torc bucket delete NAME`), or run `torc compact` on that node. Expired values are freed after a few minutes (plus queue.lifetime with a queue), if a majority of the members is up."));
        }
        if cluster.clock_trusted == Some(false) {
            reasons.push(format!(
                "The clock of {own_name} exceeds the allowed drift: it refuses new writes."
            ));
        }
        if ring.changing {
            reasons.push(change_reason(change.as_ref(), transfer));
        }
        let ages = reports
            .iter()
            .filter_map(|(_, report)| report.agreement_age_seconds);
        let oldest = ages
            .map(|seconds| seconds as f64)
            .chain(agreement_age_seconds);
        let verdict = match spare {
            Some(0..) if reasons.is_empty() => Verdict::Healthy,
            Some(0..) => Verdict::Degraded,
            None if ring.buckets.is_empty() => Verdict::Degraded,
            _ => Verdict::Unavailable,
        };
        Self {
            verdict,
            reasons,
            failures_survived: margin,
            seen_from: own_name.clone(),
            config_version: ring.config_version,
            change,
            agreement_age_seconds: oldest.reduce(f64::max),
            nodes,
        }
    }
}

/// Returns the members in order of their names.
fn nodes(ring: &RingView, cluster: &ClusterView) -> Vec<NodeStatus> {
    let mut nodes: Vec<NodeStatus> = ring
        .members
        .iter()
        .map(|member| {
            let seen = cluster
                .nodes
                .iter()
                .find(|node| node.member.id == member.id);
            NodeStatus {
                name: member.name.clone(),
                id: member.id.clone(),
                zone: member.zone.clone(),
                http: member.http.clone(),
                alive: seen.map_or(member.alive, |node| node.member.alive),
                share: member.share,
                hints_waiting: seen.map_or(0, |node| node.hints_waiting),
                hint_bytes: seen.map_or(0, |node| node.hint_bytes),
                requests_per_second: seen.and_then(|node| node.requests_per_second),
                disk_bytes: seen.and_then(|node| node.disk_bytes),
            }
        })
        .collect();
    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    nodes
}

/// Returns a sentence about each dead node, unless a finding covers its whole region.
fn dead_node_reasons(
    nodes: &[NodeStatus],
    regions: &[RegionStatus],
    findings: &[Finding],
) -> Vec<String> {
    let is_reported = findings
        .iter()
        .any(|it| it.kind == Finding::REGION_UNREACHABLE);
    let is_covered = |name: &String| {
        let mut unreachable = regions.iter().filter(|region| region.alive == 0);
        is_reported && unreachable.any(|region| region.nodes.contains(name))
    };
    let dead = nodes
        .iter()
        .filter(|node| !node.alive && !is_covered(&node.name));
    dead.map(|node| format!("{} ({}) is down.", node.name, node.http))
        .collect()
}

/// Returns a sentence about a running ring change.
fn change_reason(change: Option<&ChangeStatus>, transfer: Option<TransferEstimate>) -> String {
    let Some(change) = change else {
        return "The ring is changing.".to_owned();
    };
    let waits = if change.waits_for.is_empty() {
        String::new()
    } else {
        format!("; waiting for {}", change.waits_for.join(", "))
    };
    let left = change
        .seconds_left
        .map(|seconds| format!(", about {seconds} s left"))
        .unwrap_or_default();
    let share = transfer.map(backlog::share).unwrap_or_default();
    format!(
        "The ring is changing: {}, {} of {} bucket partitions complete, {:.1} MiB received{share}{left}{waits}.",
        change.phase,
        change.done,
        change.total,
        change.bytes as f64 / f64::from(1 << 20)
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{BucketPlacement, RingRegion, RingRegions};
    use crate::ring::tests::view;

    #[test]
    fn full_cluster_is_healthy_and_tolerates_one_failure() {
        let status = Status::judge(&view(3), &ClusterView::default(), None, None);
        assert_eq!(
            (status.verdict, status.failures_survived),
            (Verdict::Healthy, 1)
        );
        assert!(status.reasons.is_empty());
    }

    #[test]
    fn one_dead_node_degrades_and_two_make_keys_unavailable() {
        let mut ring = view(3);
        ring.members[1].alive = false;
        let status = Status::judge(&ring, &ClusterView::default(), None, None);
        assert_eq!(
            (status.verdict, status.failures_survived),
            (Verdict::Degraded, 0)
        );
        assert_eq!(status.reasons, ["node-2 (127.0.0.1:8082) is down."]);
        ring.members[2].alive = false;
        let status = Status::judge(&ring, &ClusterView::default(), None, None);
        assert_eq!(status.verdict, Verdict::Unavailable);
        assert!(
            status
                .reasons
                .iter()
                .any(|reason| reason.contains("too few live replicas"))
        );
    }

    #[test]
    fn a_stalled_disk_or_a_cut_link_uses_up_the_tolerated_failure() {
        let cut = Finding::peer_unreachable("node-3", "node-2");
        let stalled = Finding {
            kind: Finding::DISK_STALLED.to_owned(),
            message: "The disk of node-3 hangs.".to_owned(),
            ..cut.clone()
        };
        for (finding, without_node_2) in [(cut, Verdict::Degraded), (stalled, Verdict::Unavailable)]
        {
            let mut ring = view(3);
            let cluster = ClusterView {
                findings: vec![finding.clone()],
                ..ClusterView::default()
            };
            let status = Status::judge(&ring, &cluster, None, None);
            assert_eq!(
                (status.verdict, status.failures_survived, status.reasons),
                (Verdict::Degraded, 0, vec![finding.message])
            );
            ring.members[1].alive = false;
            let status = Status::judge(&ring, &cluster, None, None);
            assert_eq!(status.verdict, without_node_2);
            assert!(!status.reasons.concat().contains("cannot reach"));
        }
    }

    /// Returns the verdict and tolerated failures for two regions of three nodes, as node-1 sees them.
    fn two_regions(quorum: &str, dead: &[usize]) -> (Verdict, u32) {
        let mut ring = view(6);
        ring.buckets[0].n = 6;
        for number in dead {
            ring.members[number - 1].alive = false;
        }
        let regions = ring.members.chunks(3).map(|members| RingRegion {
            members: members.iter().map(|m| m.id.clone()).collect(),
            buckets: [("default".to_owned(), 3)].into(),
            ..RingRegion::default()
        });
        let regions = RingRegions {
            region: None,
            regions: regions.collect(),
        };
        let mut seen = ClusterDetails::default();
        seen.cluster.seen_from.name = "node-1".to_owned();
        seen.regions.placement.push(BucketPlacement {
            bucket: "default".to_owned(),
            quorum: quorum.to_owned(),
            ..BucketPlacement::default()
        });
        let status = StatusReport::judge(&RingReport { ring, regions }, seen, None, None).status;
        (status.verdict, status.failures_survived)
    }

    #[test]
    fn regions_are_judged_by_the_quorum_of_the_bucket() {
        use Verdict::{Degraded, Healthy, Unavailable};
        for (quorum, dead, expected) in [
            ("local", &[][..], (Healthy, 1)),
            ("local", &[4, 5, 6], (Degraded, 1)),
            ("local", &[4, 5], (Degraded, 0)),
            ("local", &[2, 3], (Unavailable, 0)),
            ("quorum", &[], (Healthy, 2)),
            ("quorum", &[2, 3], (Degraded, 0)),
            ("quorum", &[4, 5, 6], (Unavailable, 0)),
            ("each", &[2, 4], (Degraded, 0)),
            ("each", &[4, 5], (Unavailable, 0)),
        ] {
            assert_eq!(
                two_regions(quorum, dead),
                expected,
                "{quorum} without {dead:?}"
            );
        }
    }

    #[test]
    fn a_region_that_is_behind_degrades_the_cluster() {
        let judge = |lag_seconds| {
            let mut seen = ClusterDetails::default();
            seen.regions.regions.push(RegionStatus {
                name: "us".to_owned(),
                lag_seconds,
                ..RegionStatus::default()
            });
            let (ring, regions) = (view(3), RingRegions::default());
            StatusReport::judge(&RingReport { ring, regions }, seen, None, None).status
        };
        assert_eq!(
            judge(u64::from(lag::BEHIND_SECONDS) - 1).verdict,
            Verdict::Healthy
        );
        let status = judge(20);
        assert_eq!(status.verdict, Verdict::Degraded);
        assert!(status.reasons[0].starts_with("Region us is 20 s behind"));
    }

    #[test]
    fn missing_buckets_are_reported() {
        let mut ring = view(3);
        ring.buckets.clear();
        let status = Status::judge(&ring, &ClusterView::default(), None, None);
        assert_eq!(status.verdict, Verdict::Degraded);
        assert!(status.reasons[0].contains("torc bucket create default"));
    }

    #[test]
    fn recovering_node_is_reported_and_excluded_from_reads() {
        let mut ring = view(3);
        ring.members[1].state = RECOVERING.into();
        let status = Status::judge(&ring, &ClusterView::default(), None, None);
        assert_eq!(
            (status.verdict, status.failures_survived),
            (Verdict::Degraded, 0)
        );
        assert!(
            status.reasons[0].starts_with("node-2 may have lost writes"),
            "{:?}",
            status.reasons
        );
        ring.members[0].state = RECOVERING.into();
        let status = Status::judge(&ring, &ClusterView::default(), None, None);
        assert_eq!(status.verdict, Verdict::Unavailable);
    }

    #[test]
    fn pending_hints_and_too_few_nodes_are_reported() {
        let cluster = ClusterView {
            nodes: vec![ClusterNode {
                member: view(2).members[0].clone(),
                hints_waiting: 3,
                ..ClusterNode::default()
            }],
            ..ClusterView::default()
        };
        let status = Status::judge(&view(2), &cluster, None, None);
        assert_eq!(status.verdict, Verdict::Degraded);
        assert!(status.reasons[0].contains("needs 3 replicas, but the cluster has 2 nodes"));
        assert!(status.reasons[1].contains("3 hints pending"));
    }

    #[test]
    fn only_reports_of_live_nodes_count() {
        let mut ring = view(3);
        ring.members[2].alive = false;
        let node = |id: u64, age: u64| ClusterNode {
            member: ring.members[id as usize - 1].clone(),
            agreement_age_seconds: Some(age),
            disk_full: Some(true),
            disk_bytes: Some(id),
            ..ClusterNode::default()
        };
        let cluster = ClusterView {
            nodes: vec![node(2, 90), node(3, 700)],
            ..ClusterView::default()
        };
        let status = Status::judge(&ring, &cluster, None, Some(2.5));
        assert_eq!(status.agreement_age_seconds, Some(90.0));
        assert_eq!(status.nodes[1].disk_bytes, Some(2));
        let full: Vec<_> = status
            .reasons
            .iter()
            .filter(|r| r.contains("full"))
            .collect();
        assert_eq!(
            full,
            [
                "The disk of node-2 is full: it refuses writes. Enlarge the disk, delete data (`torc bucket list`, `torc bucket delete NAME`), or run `torc compact` on that node. Expired values are freed after a few minutes (plus queue.lifetime with a queue), if a majority of the members is up."
            ]
        );
    }

    #[test]
    fn running_change_lists_unfinished_nodes() {
        let text = r#"{"phase":"moving","config_version":4,"ring_version":4,"plan":null,"last":null,"waiting":[],
            "nodes":[{"id":"4","name":"node-4","role":"joins","silent_ms":3,"config_version":4,
               "progress":{"covered":false,"done":5,"total":15,"bytes":1572864}}]}"#;
        let change: ChangeView = serde_json::from_str(text).expect("a change");
        let mut ring = view(3);
        ring.changing = true;
        let status = Status::judge(&ring, &ClusterView::default(), Some(&change), Some(2.5));
        assert_eq!(status.verdict, Verdict::Degraded);
        assert_eq!(
            status.reasons,
            [
                "The ring is changing: moving, 5 of 15 bucket partitions complete, 1.5 MiB received; waiting for node-4."
            ]
        );
        assert_eq!(status.change.map(|change| change.done), Some(5));
    }

    #[test]
    fn status_json_is_stable() {
        let status = Status::judge(&view(1), &ClusterView::default(), None, None);
        let expected = concat!(
            r#"{"verdict":"healthy","reasons":[],"#,
            r#""failures_survived":0,"seen_from":"","config_version":3,"change":null,"#,
            r#""agreement_age_seconds":null,"nodes":[{"name":"node-1","id":"0000000000000001","#,
            r#""zone":"a","http":"127.0.0.1:8081","alive":true,"share":0.2,"hints_waiting":0,"hint_bytes":0,"#,
            r#""requests_per_second":null,"disk_bytes":null}]}"#
        );
        assert_eq!(
            serde_json::to_string(&status).ok().as_deref(),
            Some(expected)
        );
    }
}
