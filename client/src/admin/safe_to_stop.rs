//! Whether the cluster keeps serving without a node.

use std::time::{Duration, Instant};

use super::Admin;
use crate::api::ClusterView;
use crate::quorums::{Names, ReplicaSets, full_disks, impaired_node, lost_by_coordinator};
use crate::{Error, RingReport, RingView};

/// How long members get to show that they are alive, for every 64 of them: three rounds of pings.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

impl Admin {
    /// Checks that without `node` (a name or an id), every other working node still reaches a majority of the members
    /// and of each partition's replicas. The inner error is the reason why not. Also works against nodes of the first
    /// release.
    ///
    /// # Errors
    /// Like [`Admin::ring`].
    pub async fn safe_to_stop(&self, node: &str) -> Result<Result<(), String>, Error> {
        let responsive = self.responsive_members().await?;
        let (RingReport { ring, regions }, seen) =
            (self.ring_report().await?, self.cluster_details().await?);
        let sets = ReplicaSets::of(&ring, &regions.regions, &seen.regions.placement);
        Ok(check(
            &ring,
            sets.as_ref(),
            &seen.cluster,
            &responsive,
            node,
        ))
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

fn check(
    ring: &RingView,
    sets: Option<&ReplicaSets<'_>>,
    cluster: &ClusterView,
    responsive: &[String],
    node: &str,
) -> Result<(), String> {
    let Some(stopped) = ring.members.iter().find(|m| m.name == node || m.id == node) else {
        return Err("no member has this name or id".to_owned());
    };
    if ring.changing {
        return Err("the ring is changing; wait with `torc ring follow`".to_owned());
    }
    let seen = cluster.nodes.iter().map(|node| &node.member);
    let silent = ring.members.iter().chain(seen);
    let silent = silent.filter(|m| !m.alive || !responsive.contains(&m.id));
    let mut lost: Names<'_> = silent.map(|m| m.name.as_str()).collect();
    lost.insert(&stopped.name);
    lost.extend(cluster.findings.iter().filter_map(impaired_node));
    lost.extend(full_disks(cluster));
    lost.extend((!cluster.ready).then_some(cluster.seen_from.name.as_str()));

    let shortage = |lost: &Names<'_>| {
        let spare = sets.and_then(|sets| sets.spare(lost));
        let names = lost.iter().copied().collect::<Vec<_>>().join(", ");
        if !spare.map_or(ring.buckets.is_empty(), |spare| spare >= 0) {
            Some(format!("some partitions have no quorum without {names}"))
        } else if 2 * lost.len() >= ring.members.len() {
            Some(format!("the members have no majority without {names}"))
        } else {
            None
        }
    };
    let reason = shortage(&lost).or_else(|| {
        let mut coordinators = lost_by_coordinator(&cluster.findings, &lost).into_iter();
        coordinators.find_map(|(name, lost)| Some(format!("through {name}, {}", shortage(&lost)?)))
    });
    let Some(mut reason) = reason else {
        return Ok(());
    };
    let mut separator = ". ";
    for finding in &cluster.findings {
        if impaired_node(finding).is_some() || finding.unreachable_peer().is_some() {
            reason.push_str(std::mem::replace(&mut separator, " "));
            reason.push_str(&finding.message);
        }
    }
    Err(reason)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::Finding;
    use crate::ring::tests::view;

    /// Returns the numbers of the nodes that are safe to stop.
    fn stoppable(members: u64, replicas: u8, findings: Vec<Finding>) -> Vec<u64> {
        let mut ring = view(members);
        ring.buckets[0].n = replicas;
        let responsive: Vec<_> = ring.members.iter().map(|m| m.id.clone()).collect();
        let cluster = ClusterView {
            ready: true,
            findings,
            ..ClusterView::default()
        };
        let sets = ReplicaSets::of(&ring, &[], &[]);
        let is_safe = |n: &u64| {
            check(
                &ring,
                sets.as_ref(),
                &cluster,
                &responsive,
                &format!("node-{n}"),
            )
            .is_ok()
        };
        (1..=members).filter(is_safe).collect()
    }

    #[test]
    fn a_cut_link_counts_as_a_lost_replica_at_both_ends() {
        let cut = || vec![Finding::peer_unreachable("node-2", "node-3")];
        assert_eq!(stoppable(3, 3, Vec::new()), [1, 2, 3]);
        assert_eq!(stoppable(3, 3, cut()), [2, 3]);
        assert_eq!(stoppable(5, 3, cut()), [2, 3]);
        assert_eq!(stoppable(5, 5, cut()), [1, 2, 3, 4, 5]);
    }

    #[test]
    fn only_the_impaired_node_is_safe_to_stop() {
        for kind in [Finding::DISK_STALLED, Finding::PEER_UNREACHABLE] {
            let finding = Finding {
                kind: kind.to_owned(),
                node: "node-3".to_owned(),
                message: "node-3 cannot reach 20 more members.".to_owned(),
                unhealthy: true,
            };
            assert_eq!(stoppable(3, 3, vec![finding]), [3], "{kind}");
        }
    }
}
