//! Chooses which of a snapshot's nodes a read asks, and when.

use std::collections::BTreeSet;

use torc_ring::NodeId;

use super::quorums::Groups;
use super::{Cx, Progress};
use crate::io::client::ClientError;
use crate::types::time::{MS, Mono};
use crate::wire::snapshot::SnapshotError;

/// The time after which the remaining nodes are asked, and the interval at which silent ones are asked again.
const HEDGE: u64 = 100 * MS;
const RESEND: u64 = 500 * MS;

#[derive(Debug)]
pub(super) struct Readers {
    pub(super) groups: Groups,
    asked: BTreeSet<NodeId>,
    /// The nodes that no longer hold the snapshot.
    lost: BTreeSet<NodeId>,
    due: Option<Mono>,
}

impl Readers {
    pub(super) fn new(groups: Groups) -> Self {
        Self {
            groups,
            asked: BTreeSet::new(),
            lost: BTreeSet::new(),
            due: None,
        }
    }

    pub(super) fn has_started(&self) -> bool {
        self.due.is_some()
    }

    pub(super) fn on_lost(&mut self, node: NodeId) {
        self.lost.insert(node);
        self.due = Some(Mono(0));
    }

    /// Asks all nodes again at once, for another kind of response.
    pub(super) fn restart(&mut self) {
        self.asked.clear();
        self.due = Some(Mono(0));
    }

    /// Returns whether every node that was asked has answered.
    pub(super) fn is_idle(&self, has_answered: impl Fn(NodeId) -> bool) -> bool {
        self.has_started() && self.asked.iter().all(|&node| has_answered(node))
    }

    pub(super) fn is_due(&self, now: Mono) -> bool {
        self.due.is_some_and(|due| due <= now)
    }

    /// Returns the nodes to ask now, nearest first, and what the read does next.
    pub(super) fn next(
        &mut self,
        cx: &Cx<'_, '_>,
        has_answered: impl Fn(NodeId) -> bool,
    ) -> (Vec<NodeId>, Progress) {
        let topo = cx.shard.topo;
        let is_member = |node| topo.view.iter().any(|it| it.config.member(node).is_some());
        let mut open: Vec<NodeId> = self.groups.nodes().into_iter().collect();
        open.retain(|&node| !has_answered(node) && !self.lost.contains(&node) && is_member(node));
        if open.is_empty()
            || !self
                .groups
                .is_met(|it| has_answered(it) || open.contains(&it))
        {
            return (Vec::new(), SnapshotError::Gone.into());
        }
        if cx.is_late() {
            return (Vec::new(), self.groups.timeout(has_answered).into());
        }
        let wait = match self.due {
            Some(due) if cx.now() < due => return (Vec::new(), Progress::Wait(due)),
            Some(_) => {
                if !open.iter().all(|node| self.asked.contains(node)) {
                    open.retain(|node| !self.asked.contains(node));
                } else if open.iter().all(|&node| cx.is_dead(node)) {
                    let alive = self
                        .groups
                        .nodes()
                        .into_iter()
                        .filter(|&it| has_answered(it));
                    let alive = alive.count().min(u8::MAX.into()) as u8;
                    let required = alive.saturating_add(1);
                    return (
                        Vec::new(),
                        ClientError::Unavailable { required, alive }.into(),
                    );
                }
                RESEND
            }
            None => {
                let latency = &*cx.shard.latency;
                open.sort_by_key(|&it| (cx.is_dead(it), it != topo.node(), latency.round_trip(it)));
                open.retain(|&node| {
                    self.groups.needs(node, |it| self.asked.contains(&it))
                        && self.asked.insert(node)
                });
                HEDGE
            }
        };
        self.asked.extend(&open);
        let due = *self.due.insert(cx.after(wait, open.iter().copied()));
        (open, Progress::Wait(due))
    }
}
