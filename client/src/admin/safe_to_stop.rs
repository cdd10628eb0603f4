//! Whether the cluster keeps serving without some of its nodes.

use std::collections::BTreeSet;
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

/// Selects all members of a zone. No node's name has a colon.
const ZONE_PREFIX: &str = "zone:";

/// The result of [`Admin::safe_to_stop_together`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StopVerdict {
    /// The names of the selected members, sorted. Empty if the selection is invalid.
    pub nodes: Vec<String>,
    /// The reason why they are not safe to stop, or why that is unknown; `None` if they are safe to stop.
    pub reason: Option<String>,
}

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
        let verdict = self.safe_to_stop_together(&[node]).await?;
        Ok(verdict.reason.map_or(Ok(()), Err))
    }

    /// Like [`Admin::safe_to_stop`], for members that stop at the same time. Each entry of `nodes` is a name, an id, or
    /// `zone:NAME` for the members of that zone in all regions. Members that are already down count as stopped, whether
    /// they are listed or not. An empty list and an entry that matches no member are not safe.
    ///
    /// # Errors
    /// Like [`Admin::ring`].
    pub async fn safe_to_stop_together(
        &self,
        nodes: &[impl AsRef<str>],
    ) -> Result<StopVerdict, Error> {
        let mut rounds = 1;
        loop {
            let reports = Reports {
                responsive: self.responsive_members().await?,
                ring: self.ring_report().await?,
                seen: self.cluster_with_quorums().await?,
            };
            let mut seen = reports.seen.cluster.nodes.iter();
            let is_complete = !seen.any(|it| it.member.alive && has_no_report(it));
            if (is_complete && reports.are_current()) || rounds == ROUNDS_MAX {
                return Ok(reports.judge(nodes));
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

    /// Returns the indexes of the members that `nodes` names.
    fn select(&self, nodes: &[impl AsRef<str>]) -> Result<BTreeSet<usize>, String> {
        let members = &self.ring.ring.members;
        let mut selected = BTreeSet::new();
        for entry in nodes.iter().map(AsRef::as_ref) {
            let zone = entry.strip_prefix(ZONE_PREFIX);
            let is_named = |at: &usize| match zone {
                Some(zone) => members[*at].zone == zone,
                None => members[*at].name == entry || members[*at].id == entry,
            };
            let named: Vec<usize> = (0..members.len()).filter(is_named).collect();
            if named.is_empty() {
                let zones: BTreeSet<&str> = members.iter().map(|it| it.zone.as_str()).collect();
                return Err(match zone {
                    Some(zone) => {
                        let zones = Vec::from_iter(zones).join(", ");
                        format!("no member is in zone `{zone}`; the zones are {zones}")
                    }
                    None if zones.contains(entry) => format!(
                        "no member has the name or id `{entry}`; for the zone, write `{ZONE_PREFIX}{entry}`"
                    ),
                    None => format!("no member has the name or id `{entry}`"),
                });
            }
            selected.extend(named);
        }
        if selected.is_empty() {
            return Err("no member is named".to_owned());
        }
        Ok(selected)
    }

    fn judge(&self, nodes: &[impl AsRef<str>]) -> StopVerdict {
        let (stopped, reason) = match self.select(nodes) {
            Ok(stopped) => {
                let reason = self.check(&stopped).err();
                (stopped, reason)
            }
            Err(reason) => (BTreeSet::new(), Some(reason)),
        };
        let name = |at: usize| self.ring.ring.members[at].name.clone();
        let names: BTreeSet<String> = stopped.into_iter().map(name).collect();
        StopVerdict {
            nodes: names.into_iter().collect(),
            reason,
        }
    }

    fn check(&self, stopped: &BTreeSet<usize>) -> Result<(), String> {
        let ring = &self.ring.ring;
        if ring.changing {
            return Err("the ring is changing; wait with `torc ring follow`".to_owned());
        }
        let Some(sets) = ReplicaSets::of(ring, &self.ring.regions.regions, &self.seen) else {
            return Err("the node reports an invalid ring".to_owned());
        };
        let mut faults = self.faults();
        for &member in stopped {
            faults.worsen(member, Condition::Down);
        }
        let may_serve_unseen = |at: &&usize| sets.may_serve_unseen(**at, |it| self.is_silent(it));
        let mut reason = if !self.are_current() {
            "the config is changing, or the responding node is behind; try again".to_owned()
        } else if let Some(shortage) = sets.shortage(&faults) {
            shortage
        } else if let Some(bucket) = sets.unknown_bucket {
            format!("the quorums of bucket `{bucket}` are unknown; ask another node")
        } else if let Some(&member) = stopped.iter().find(may_serve_unseen) {
            format!(
                "the region of {} does not respond, but may be cut off and still serving; ask a node there",
                ring.members[member].name
            )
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

/// A node that cannot coordinate writes may have failing storage. One with damaged files lacks some keys, and will stop.
fn suspected_condition(finding: &Finding) -> Condition {
    match finding.kind.as_str() {
        "writes-refused" => Condition::NoWrites,
        "store-damaged" => Condition::Unconfirmed,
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
            holes: [].into(),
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
        let is_safe = |number: &usize| reports.judge(&[format!("node-{number}")]).reason.is_none();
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
        let reason = reports
            .judge(&["node-6"])
            .reason
            .expect("it may be serving");
        assert!(reason.contains("may be cut off"), "{reason}");
    }

    /// Returns six nodes in the zones `z1` (node-1 and node-4), `z2` and `z0`.
    fn three_zones() -> Reports {
        let mut reports = healthy(&[6], 3, "quorum", "quorum");
        for (at, member) in reports.ring.ring.members.iter_mut().enumerate() {
            member.zone = format!("z{}", (at + 1) % 3);
        }
        reports
    }

    #[test]
    fn nodes_are_judged_together() {
        let reports = three_zones();
        let verdict = reports.judge(&["zone:z1", "node-4"]);
        assert_eq!(verdict.nodes, ["node-1", "node-4"]);
        assert_eq!(verdict.reason, None);
        assert_eq!(stoppable(&reports), [1, 2, 3, 4, 5, 6]);
        for nodes in [["node-1", "node-2"], ["zone:z1", "zone:z2"]] {
            let reason = reports.judge(&nodes).reason.expect("two zones");
            assert!(
                reason.contains("no quorum without node-1, node-2"),
                "{reason}"
            );
        }
    }

    #[test]
    fn dead_node_counts_whether_it_is_listed_or_not() {
        let mut reports = three_zones();
        reports.responsive.remove(3);
        reports.seen.cluster.nodes[3].member.alive = false;
        for nodes in [&["zone:z1"][..], &["node-1", "node-4"], &["node-4"]] {
            assert_eq!(reports.judge(nodes).reason, None, "{nodes:?}");
        }
        let reason = reports.judge(&["zone:z2"]).reason.expect("two zones");
        assert!(reason.contains("node-2, node-4, node-5"), "{reason}");
    }

    #[test]
    fn unknown_names_approve_nothing() {
        let reports = three_zones();
        for (nodes, expected) in [
            (&["node-1", "node-7"][..], "name or id `node-7`"),
            (&["zone:a"], "zone `a`; the zones are z0, z1, z2"),
            (&["zone:"], "zone ``"),
            (&["z1"], "write `zone:z1`"),
            (&[], "no member is named"),
        ] {
            let verdict = reports.judge(nodes);
            assert!(verdict.nodes.is_empty());
            let reason = verdict.reason.expect("a reason");
            assert!(reason.contains(expected), "{reason}");
        }
    }
}
