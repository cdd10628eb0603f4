//! Reachability probes. Before a join is proposed, each member reports to the change's leader
//! (possibly itself) which joiners it can reach at their advertised addresses.

use std::collections::{BTreeMap, BTreeSet};

use torc_ring::{Member, NodeId};

use super::context::Context;
use crate::io::cluster::ClusterOutput;
use crate::types::time::{Mono, SECOND};
use crate::wire::cluster::{ClusterMessage, JOINERS_MAX};

/// Maximum number of concurrent probes. Others are dropped, and their senders retry.
const PROBES_MAX: usize = 8;
/// Lifetime of a probe, in microseconds. It exceeds the leader's timeout.
const PROBE_AGE_MAX: u64 = 10 * SECOND;

#[derive(Debug, Default)]
pub(super) struct Probes {
    /// Keyed by requester and change id.
    asked: BTreeMap<(NodeId, u64), Probe>,
    /// Joiners that the shell is dialling; a subset of the probes' joiners.
    dialling: BTreeSet<NodeId>,
}

#[derive(Debug)]
struct Probe {
    joiners: BTreeSet<NodeId>,
    reached: BTreeSet<NodeId>,
    /// Set by the next `drop_old_probes`.
    since: Option<Mono>,
}

impl Probes {
    pub(super) fn on_probe(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        change: u64,
        joiners: Vec<Member>,
    ) {
        let Some(latest) = cx.acting() else {
            return;
        };
        if !latest.is_current(from) || joiners.len() > JOINERS_MAX {
            return;
        }
        if let Some(probe) = self.asked.get(&(from, change)) {
            let missing: Vec<Member> = joiners
                .into_iter()
                .filter(|joiner| !probe.reached.contains(&joiner.id))
                .collect();
            self.answer_probe(cx, from, change);
            self.dial(cx, missing);
            return;
        }
        if self.asked.len() >= PROBES_MAX {
            return;
        }
        let probe = Probe {
            joiners: joiners.iter().map(|joiner| joiner.id).collect(),
            reached: BTreeSet::new(),
            since: None,
        };
        self.asked.insert((from, change), probe);
        self.dial(cx, joiners);
    }

    fn dial(&mut self, cx: &mut Context, joiners: Vec<Member>) {
        for joiner in joiners {
            if self.dialling.insert(joiner.id) {
                cx.fx.output(ClusterOutput::Dial(joiner));
            }
        }
    }

    fn answer_probe(&mut self, cx: &mut Context, to: NodeId, change: u64) {
        let Some(probe) = self.asked.get(&(to, change)) else {
            return;
        };
        let reached = probe.reached.iter().copied().collect();
        cx.fx.send(to, ClusterMessage::Probed { change, reached });
    }

    pub(super) fn on_dialled(&mut self, cx: &mut Context, node: NodeId, reached: bool) {
        if !self.dialling.remove(&node) || !reached {
            return;
        }
        let mut answer = Vec::new();
        for ((asker, change), probe) in &mut self.asked {
            if probe.joiners.contains(&node) && probe.reached.insert(node) {
                answer.push((*asker, *change));
            }
        }
        for (asker, change) in answer {
            self.answer_probe(cx, asker, change);
        }
    }

    pub(super) fn drop_old_probes(&mut self, cx: &Context) {
        self.asked.retain(|_, probe| {
            let since = *probe.since.get_or_insert(cx.now.mono);
            cx.now.mono.since(since) <= PROBE_AGE_MAX
        });
        let asked = &self.asked;
        self.dialling
            .retain(|node| asked.values().any(|probe| probe.joiners.contains(node)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::Cluster;

    use crate::fixture::{START, config, member};

    fn dialled(cluster: &mut Cluster) -> Vec<u64> {
        let dialled = cluster.outputs().filter_map(|output| match output {
            ClusterOutput::Dial(member) => Some(member.id.0),
            _ => None,
        });
        dialled.collect()
    }

    #[test]
    fn probes_need_a_member_and_limit_joiners() {
        let joiners = |count: usize| (10..10 + count as u64).map(member).collect::<Vec<_>>();
        for (from, count, expected) in [
            (2, JOINERS_MAX, JOINERS_MAX),
            (2, JOINERS_MAX + 1, 0),
            (9, 1, 0),
        ] {
            let mut cluster = Cluster::serving(&config(3));
            cluster
                .probes
                .on_probe(&mut cluster.cx, NodeId(from), 1, joiners(count));
            assert_eq!(dialled(&mut cluster).len(), expected);
        }
    }

    #[test]
    fn probe_redials_unreached_joiners_and_expires() {
        let mut cluster = Cluster::serving(&config(3));
        let joiners = vec![member(10), member(11)];
        cluster
            .probes
            .on_probe(&mut cluster.cx, NodeId(2), 1, joiners.clone());
        assert_eq!(dialled(&mut cluster), [10, 11]);
        cluster.probes.on_dialled(&mut cluster.cx, NodeId(10), true);
        cluster
            .probes
            .on_dialled(&mut cluster.cx, NodeId(11), false);
        cluster
            .probes
            .on_probe(&mut cluster.cx, NodeId(2), 1, joiners);
        assert_eq!(dialled(&mut cluster), [11]);

        cluster.probes.drop_old_probes(&cluster.cx);
        cluster.cx.now.mono = START.mono.plus(PROBE_AGE_MAX);
        cluster.probes.drop_old_probes(&cluster.cx);
        assert_eq!(cluster.probes.asked.len(), 1);
        cluster.cx.now.mono = cluster.cx.now.mono.plus(1);
        cluster.probes.drop_old_probes(&cluster.cx);
        assert!(cluster.probes.asked.is_empty() && cluster.probes.dialling.is_empty());
    }
}
