//! Removes members from the config's hint holders once they have delivered the hints of their former partitions.
//!
//! Invariant: a report counts only under the ring version for which it was made, because the next ring change can list
//! the member for more partitions. Members report to one collector, so that a ring change needs about one more config.
//! Source: protocol, section 7.

use std::collections::BTreeSet;
use std::sync::Arc;

use torc_ring::{NodeId, RingVersion};

use super::context::Context;
use super::vote::Votes;
use crate::mutant::Mutant;
use crate::types::time::{MS, Mono, SECOND};
use crate::wire::cluster::ClusterMessage;

/// Interval at which a listed member repeats its report, in microseconds.
const REPORT_EVERY: u64 = SECOND;
/// Time that the collector waits for the reports of the other live holders, in microseconds.
const COLLECT_WAIT: u64 = 2 * SECOND;
/// Number of reports after which the next member is tried as the collector.
const REPORTS_PER_COLLECTOR: usize = 5;

#[derive(Debug, Default)]
pub(super) struct Holders {
    /// The newest ring version under which this node holds no counted hint of a former partition.
    cleared: RingVersion,
    report_at: Option<Mono>,
    reports_sent: usize,
    collected: Option<Collected>,
}

/// The members that have reported under one ring version.
#[derive(Debug)]
struct Collected {
    ring: RingVersion,
    nodes: BTreeSet<NodeId>,
    propose_at: Mono,
}

impl Holders {
    pub(super) fn deadline(&self) -> Option<Mono> {
        let propose_at = self.collected.as_ref().map(|it| it.propose_at);
        [self.report_at, propose_at].into_iter().flatten().min()
    }

    /// Records that all of this node's shards have reported under `ring`.
    pub(super) fn on_cleared(&mut self, ring: RingVersion) {
        (self.cleared, self.report_at, self.reports_sent) = (ring, None, 0);
    }

    pub(super) fn on_report(&mut self, cx: &Context, from: NodeId, ring: RingVersion) {
        let Some(latest) = cx.acting() else {
            return;
        };
        let is_current = ring == latest.ring_version || cx.fx.has(Mutant::StaleHolderReport);
        let holders = &latest.extensions.hint_holders;
        if !is_current || !holders.contains(from) {
            return;
        }
        let ring = latest.ring_version;
        self.collected.take_if(|it| it.ring != ring);
        let collected = self.collected.get_or_insert_with(|| Collected {
            ring,
            nodes: BTreeSet::new(),
            propose_at: cx.now.mono.plus(COLLECT_WAIT),
        });
        collected.nodes.insert(from);
        let is_awaited = |node: NodeId| {
            cx.is_alive(node) && !cx.sick.contains_key(&node) && !collected.nodes.contains(&node)
        };
        if !holders.nodes().any(is_awaited) {
            collected.propose_at = collected.propose_at.min(cx.now.mono.plus(MS));
        }
    }

    pub(super) fn tick(&mut self, cx: &mut Context, votes: &mut Votes) {
        self.report(cx);
        // If the proposal fails, the next reports start another.
        if let Some(collected) = self.collected.take_if(|it| it.propose_at <= cx.now.mono)
            && let Some(latest) = cx.acting().filter(|it| it.ring_version == collected.ring)
            && votes.is_quiet()
        {
            let next = latest.without_hint_holders(&collected.nodes);
            if next.extensions != latest.extensions {
                votes.propose(cx, Arc::new(next));
            }
        }
    }

    fn report(&mut self, cx: &mut Context) {
        let is_listed = |latest: &Arc<torc_ring::Config>| {
            let is_current = latest.ring_version == self.cleared
                || (cx.fx.has(Mutant::StaleHolderReport) && self.cleared > RingVersion(0));
            is_current && latest.extensions.hint_holders.contains(cx.node)
        };
        let Some(latest) = cx.acting().filter(is_listed) else {
            self.report_at = None;
            return;
        };
        if self.report_at.is_some_and(|at| at > cx.now.mono) {
            return;
        }
        self.report_at = Some(cx.now.mono.plus(REPORT_EVERY));
        let voters = latest.voters().map(|member| member.id);
        let alive: Vec<NodeId> = voters
            .filter(|&node| cx.is_alive(node) && !cx.sick.contains_key(&node))
            .collect();
        let turn = self.reports_sent / REPORTS_PER_COLLECTOR;
        self.reports_sent += 1;
        if let Some(&collector) = alive.get(turn % alive.len().max(1)) {
            let ring = self.cleared;
            cx.fx.send(collector, ClusterMessage::HintsCleared { ring });
        }
    }
}
