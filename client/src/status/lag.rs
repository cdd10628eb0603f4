//! The part of the verdict that concerns hints and replication lag.

use super::{NodeStatus, Status, Verdict};
use crate::api::{RegionStatus, SyncStatus};
use crate::text::plural;

/// The lag from which a node or a region counts as behind. Writes in flight cause less.
pub(super) const BEHIND_SECONDS: u32 = 10;

/// Returns a sentence about a region that lacks writes, unless a dead node explains it.
pub(super) fn region_reason(region: &RegionStatus) -> Option<String> {
    let (name, lag) = (&region.name, region.lag_seconds);
    let is_behind = lag >= u64::from(BEHIND_SECONDS) && !region.lag_unknown;
    (is_behind && region.alive == region.nodes.len())
        .then(|| format!("Region {name} is {lag} s behind: its `local` reads may miss writes."))
}

/// Returns a sentence about pending hints, if there are any.
pub(super) fn hints_reason(nodes: &[NodeStatus], sync: Option<&SyncStatus>) -> Option<String> {
    let for_members = nodes.iter().map(|node| node.hints_waiting).sum();
    let waiting = sync.map_or(for_members, |sync| sync.hints_waiting);
    let hints = plural(waiting, "hint");
    (waiting > 0).then(|| format!("{hints} pending for nodes that missed writes."))
}

impl Status {
    /// Replaces the responding node's own figures with those of all members, and adds the reasons that follow.
    pub(super) fn add_sync(&mut self, sync: &SyncStatus, regions: &mut [RegionStatus]) {
        for node in &mut self.nodes {
            if let Some(seen) = sync.nodes.iter().find(|it| it.id == node.id) {
                (node.hints_waiting, node.hint_bytes) = (seen.hints_waiting, seen.hint_bytes);
            }
        }
        for region in regions.iter_mut() {
            let nodes = sync
                .nodes
                .iter()
                .filter(|it| region.nodes.contains(&it.name));
            region.hints_waiting = nodes.clone().map(|it| it.hints_waiting).sum();
            region.hint_bytes = nodes.map(|it| it.hint_bytes).sum();
        }
        self.agreement_age_seconds = sync.agreement_age_seconds;
        if !sync.silent.is_empty() {
            let names = sync.silent.join(", ");
            self.reasons
                .push(format!("No report on hints and lag came from {names}."));
        }
        // Any other reason explains a lag. Within one region, a brief unknown one follows every restart and ring change.
        if self.reasons.is_empty() && sync.supported {
            let unknown = sync.lag_unknown.as_ref().filter(|_| regions.len() > 1);
            self.reasons.extend(unknown.map(|reason| {
                format!("The lag is unknown, so `local` reads may miss writes: {reason}.")
            }));
            let nodes = sync.nodes.iter();
            let nodes = nodes.filter(|it| it.lag_seconds >= f64::from(BEHIND_SECONDS));
            for node in nodes.filter(|it| !it.lag_unknown || unknown.is_none()) {
                let (name, lag) = (&node.name, node.lag_seconds.ceil());
                self.reasons.push(if node.lag_unknown {
                    format!("{name} is catching up, and may be more than {lag} s behind.")
                } else {
                    format!("{name} is {lag} s behind.")
                });
            }
        }
        if self.verdict == Verdict::Healthy && !self.reasons.is_empty() {
            self.verdict = Verdict::Degraded;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{ClusterDetails, NodeSync, RingRegions};
    use crate::ring::tests::view;
    use crate::{RingReport, StatusReport};

    fn judge(regions: usize, edit: fn(&mut SyncStatus)) -> Status {
        let ring = view(3);
        let mut sync = SyncStatus {
            supported: true,
            nodes: vec![NodeSync {
                id: ring.members[2].id.clone(),
                name: "node-3".to_owned(),
                ..NodeSync::default()
            }],
            ..SyncStatus::default()
        };
        edit(&mut sync);
        let mut seen = ClusterDetails::default();
        seen.regions.regions = vec![RegionStatus::default(); regions];
        seen.sync = Some(sync);
        let regions = RingRegions::default();
        StatusReport::judge(&RingReport { ring, regions }, seen, None, Some(9.0)).status
    }

    #[test]
    fn hints_on_other_nodes_degrade_the_cluster() {
        let status = judge(0, |sync| {
            (sync.hints_waiting, sync.nodes[0].hints_waiting) = (29, 29);
        });
        assert_eq!(status.verdict, Verdict::Degraded);
        assert_eq!(
            status.reasons,
            ["29 hints pending for nodes that missed writes."]
        );
        assert_eq!(status.nodes[2].hints_waiting, 29);
    }

    #[test]
    fn silent_or_lagging_node_degrades_the_cluster() {
        let silent = judge(0, |sync| sync.silent = vec!["node-3".to_owned()]);
        let behind = judge(0, |sync| sync.nodes[0].lag_seconds = 11.2);
        assert_eq!([silent.verdict, behind.verdict], [Verdict::Degraded; 2]);
        assert_eq!(behind.reasons, ["node-3 is 12 s behind."]);
        let restarted = judge(0, |sync| {
            sync.lag_unknown = Some("a reason".to_owned());
            (sync.nodes[0].lag_seconds, sync.nodes[0].lag_unknown) = (26.4, true);
        });
        assert_eq!(restarted.verdict, Verdict::Degraded);
    }

    #[test]
    fn unknown_lag_degrades_a_finalized_cluster_with_regions() {
        let unknown = |sync: &mut SyncStatus| sync.lag_unknown = Some("a reason".to_owned());
        assert_eq!(judge(2, unknown).verdict, Verdict::Degraded);
        let one_region = judge(0, unknown);
        assert_eq!(one_region.verdict, Verdict::Healthy);
        assert_eq!(one_region.agreement_age_seconds, None);
        let old = judge(2, |sync| {
            (sync.supported, sync.lag_unknown) = (false, Some("a reason".to_owned()));
        });
        assert_eq!(old.verdict, Verdict::Healthy);
    }
}
