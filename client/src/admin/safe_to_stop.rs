//! Whether the cluster keeps serving without a node.

use std::time::{Duration, Instant};

use super::Admin;
use crate::api::{ClusterDetails, ClusterNode, Finding};
use crate::quorums::{Condition, Faults, ReplicaSets, condition};
use crate::{ChangeNode, Error, RingReport};

/// How long members get to show that they are alive, for every 64 of them: three rounds of pings.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of times that reports are collected while they are incomplete or outdated.
const ROUNDS_MAX: u32 = 4;

/// One node's reports.
struct Reports {
    ring: RingReport,
    seen: ClusterDetails,
    /// The members that were heard from during the check.
    responsive: Vec<ChangeNode>,
}

impl Admin {
    /// Checks that without `node` (a name or an id), every other working node still reaches a majority of the members,
    /// and the replicas that each bucket's default quorums need. The inner error is the reason why not, or why that
    /// is unknown. Also works against nodes of the first release.
    ///
    /// # Errors
    /// Like [`Admin::ring`].
    pub async fn safe_to_stop(&self, node: &str) -> Result<Result<(), String>, Error> {
        let mut rounds = 1;
        loop {
            let reports = Reports {
                responsive: self.responsive_members().await?,
                ring: self.ring_report().await?,
                seen: self.cluster_with_quorums().await?,
            };
            let mut nodes = reports.seen.cluster.nodes.iter();
            let is_complete = !nodes.any(|it| it.member.alive && has_no_report(it));
            if (is_complete && reports.are_current()) || rounds == ROUNDS_MAX {
                return Ok(reports.check(node));
            }
            rounds += 1;
        }
    }

    /// Returns the members that were heard from after this call began, and know the current ring. The failure detector
    /// alone would still count a node that was stopped a moment ago.
    async fn responsive_members(&self) -> Result<Vec<ChangeNode>, Error> {
        let began = Instant::now();
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let waited = began.elapsed();
            let change = self.change().await?;
            let (mut nodes, ring_version) = (change.nodes, change.ring_version);
            let members = nodes.len();
            nodes.retain(|node| {
                let is_recent = |ms| Duration::from_millis(ms) + POLL_INTERVAL <= waited;
                node.silent_ms.is_some_and(is_recent) && node.config_version >= ring_version
            });
            if nodes.len() == members || waited > HEARTBEAT_TIMEOUT * (1 + members as u32 / 64) {
                return Ok(nodes);
            }
        }
    }
}

fn has_no_report(node: &ClusterNode) -> bool {
    node.disk_full.is_none()
}

impl Reports {
    /// Returns whether they describe one config, and no member knows a newer one.
    fn are_current(&self) -> bool {
        let version = self.ring.ring.config_version;
        self.seen.cluster.config_version == version
            && self
                .responsive
                .iter()
                .all(|it| it.config_version <= version)
    }

    fn is_silent(&self, member: usize) -> bool {
        let id = &self.ring.ring.members[member].id;
        self.responsive.iter().all(|it| it.id != *id)
    }

    /// Returns the reported faults, and those that cannot be ruled out.
    fn faults(&self) -> Faults {
        let (ring, cluster) = (&self.ring.ring, &self.seen.cluster);
        let mut faults = Faults::reported(ring, cluster);
        for (at, member) in ring.members.iter().enumerate() {
            let seen = cluster.nodes.iter().find(|it| it.member.id == member.id);
            if !member.alive || self.is_silent(at) || seen.is_none_or(has_no_report) {
                faults.worsen(at, Condition::Unconfirmed);
            }
        }
        for finding in &cluster.findings {
            faults.worsen_named(ring, &finding.node, suspected_condition(finding));
        }
        if !cluster.ready {
            faults.worsen_named(ring, &cluster.seen_from.name, Condition::Down);
        }
        faults
    }

    fn check(&self, node: &str) -> Result<(), String> {
        let ring = &self.ring.ring;
        let Some(stopped) = ring
            .members
            .iter()
            .position(|m| m.name == node || m.id == node)
        else {
            return Err("no member has this name or id".to_owned());
        };
        if ring.changing {
            return Err("the ring is changing; wait with `torc ring follow`".to_owned());
        }
        let Some(sets) = ReplicaSets::of(ring, &self.ring.regions.regions, &self.seen) else {
            return Err("the node reports an invalid ring".to_owned());
        };
        let mut faults = self.faults();
        faults.worsen(stopped, Condition::Down);
        let mut reason = if !self.are_current() {
            "the config is changing, or the responding node is behind; try again".to_owned()
        } else if let Some(shortage) = sets.shortage(&faults) {
            shortage
        } else if let Some(bucket) = sets.unknown_bucket {
            format!("the quorums of bucket `{bucket}` are unknown; ask another node")
        } else if sets.may_serve_unseen(stopped, |at| self.is_silent(at)) {
            "its region does not respond, but may be cut off and still serving; ask a node there"
                .to_owned()
        } else {
            return Ok(());
        };
        let mut separator = ". ";
        for finding in &self.seen.cluster.findings {
            if suspected_condition(finding) != Condition::Working
                || finding.unreachable_peer().is_some()
            {
                reason.push_str(std::mem::replace(&mut separator, " "));
                reason.push_str(&finding.message);
            }
        }
        Err(reason)
    }
}

/// A node that cannot coordinate writes may have failing storage.
fn suspected_condition(finding: &Finding) -> Condition {
    match finding.kind.as_str() {
        "writes-refused" => Condition::NoWrites,
        _ => condition(finding),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{BucketQuorums, RingRegion, RingRegions};
    use crate::ring::tests::view;

    /// Returns the reports of a healthy cluster with regions of these sizes, each with the same number of replicas.
    fn healthy(sizes: &[usize], replicas: u8, r: &str, w: &str) -> Reports {
        let ring = view(sizes.iter().sum::<usize>() as u64);
        let (mut seen, mut regions) = (ClusterDetails::default(), RingRegions::default());
        (seen.cluster.ready, seen.cluster.config_version) = (true, ring.config_version);
        let mut ids = ring.members.iter().map(|it| it.id.clone());
        regions.regions.extend(sizes.iter().map(|size| RingRegion {
            members: ids.by_ref().take(*size).collect(),
            buckets: [("default".to_owned(), replicas)].into(),
            ..RingRegion::default()
        }));
        seen.cluster
            .nodes
            .extend(ring.members.iter().map(|member| ClusterNode {
                member: member.clone(),
                disk_full: Some(false),
                ..ClusterNode::default()
            }));
        seen.quorums.push(BucketQuorums {
            bucket: "default".to_owned(),
            r: r.to_owned(),
            w: w.to_owned(),
            conflict: "lww".to_owned(),
            read_repair: "blocking".to_owned(),
            read_only: false,
            changes: false,
        });
        let responsive = ring.members.iter().map(|member| ChangeNode {
            id: member.id.clone(),
            name: member.name.clone(),
            role: "stays".to_owned(),
            silent_ms: Some(0),
            config_version: ring.config_version,
            progress: None,
        });
        Reports {
            responsive: responsive.collect(),
            ring: RingReport { ring, regions },
            seen,
        }
    }

    /// Returns the numbers of the nodes that are safe to stop.
    fn stoppable(reports: &Reports) -> Vec<usize> {
        let is_safe = |number: &usize| reports.check(&format!("node-{number}")).is_ok();
        (1..=reports.ring.ring.members.len())
            .filter(is_safe)
            .collect()
    }

    fn stoppable_with(members: usize, replicas: u8, findings: Vec<Finding>) -> Vec<usize> {
        let mut reports = healthy(&[members], replicas, "quorum", "quorum");
        reports.seen.cluster.findings = findings;
        stoppable(&reports)
    }

    #[test]
    fn a_cut_link_counts_as_a_lost_replica_at_both_ends() {
        let cut = || vec![Finding::peer_unreachable("node-2", "node-3")];
        assert_eq!(stoppable_with(3, 3, Vec::new()), [1, 2, 3]);
        assert_eq!(stoppable_with(3, 3, cut()), [2, 3]);
        assert_eq!(stoppable_with(5, 3, cut()), [2, 3]);
        assert_eq!(stoppable_with(5, 5, cut()), [1, 2, 3, 4, 5]);
    }

    #[test]
    fn only_the_impaired_node_is_safe_to_stop() {
        for kind in [
            Finding::DISK_STALLED,
            Finding::PEER_UNREACHABLE,
            Finding::NOT_READY,
            "clock-untrusted",
            "writes-refused",
        ] {
            let finding = Finding {
                kind: kind.to_owned(),
                node: "node-3".to_owned(),
                message: "node-3 cannot reach 20 more members.".to_owned(),
                unhealthy: kind != Finding::NOT_READY,
            };
            assert_eq!(stoppable_with(3, 3, vec![finding]), [3], "{kind}");
        }
    }

    #[test]
    fn local_reads_count_beside_quorum_writes() {
        let mut reports = healthy(&[3, 3], 3, "local", "quorum");
        reports.responsive.pop();
        assert_eq!(stoppable(&reports), [1, 2, 3, 6]);
    }

    #[test]
    fn missing_or_outdated_reports_approve_nothing() {
        let stoppable_after = |edit: fn(&mut Reports)| {
            let mut reports = healthy(&[3], 3, "quorum", "quorum");
            edit(&mut reports);
            stoppable(&reports)
        };
        assert_eq!(
            stoppable_after(|it| it.seen.cluster.nodes[2].disk_full = None),
            [3]
        );
        assert!(stoppable_after(|it| it.seen.quorums.clear()).is_empty());
        assert!(stoppable_after(|it| it.seen.quorums[0].r = "new".to_owned()).is_empty());
        assert!(stoppable_after(|it| it.responsive[1].config_version += 1).is_empty());
        assert!(stoppable_after(|it| it.ring.ring.changing = true).is_empty());
    }

    #[test]
    fn nodes_of_a_cut_off_region_are_not_safe_to_stop() {
        let mut reports = healthy(&[5, 3], 3, "local", "local");
        reports.responsive.truncate(5);
        for node in &mut reports.seen.cluster.nodes[5..] {
            node.member.alive = false;
        }
        let reason = reports.check("node-6").expect_err("it may be serving");
        assert!(reason.contains("may be cut off"), "{reason}");
    }
}
