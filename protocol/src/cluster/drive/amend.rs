//! Plans a running change again when it waits for members that are down.
//!
//! Invariant: an amendment removes no member. It only lets absent members keep their partitions, and drops absent
//! joiners, which join again when they return. It is proposed only if the change then waits for fewer members.

use std::collections::{BTreeMap, BTreeSet};

use torc_ring::change::{Participants, stage_around};
use torc_ring::{Config, NodeId, RingChange};

use super::reports::Reports;
use crate::cluster::context::Context;
use crate::mutant::Mutant;
use crate::types::time::{Mono, SECOND};

/// The range of the time that a change waits for a member, in microseconds. Within it, the change waits for as long
/// as it had been running, because an amendment discards the copies that involve this member.
const PATIENCE: (u64, u64) = (10 * SECOND, 600 * SECOND);

/// Computes amendments, and remembers the last attempt, because each takes several computations of the ring.
#[derive(Debug, Default)]
pub(super) struct Amender {
    /// The absent members and the dropped joiners for which no better plan exists.
    in_vain: Option<(BTreeSet<NodeId>, Vec<RingChange>)>,
}

impl Amender {
    /// Returns the config that amends `latest`, if it has waited for some member for too long. `began` is when this
    /// node learned of the change; with `None` it waits only for the minimum time.
    pub(super) fn next(
        &mut self,
        cx: &Context,
        reports: &Reports,
        latest: &Config,
        began: Option<Mono>,
    ) -> Option<Config> {
        if !latest.is_amendable() || cx.fx.has(Mutant::ChangeNotAmended) {
            return None;
        }
        let blockers = reports.blockers(cx, latest);
        let is_overdue = |since: Mono| {
            let ran_for = began.map_or(0, |began| since.since(began));
            cx.now.mono.since(since) > ran_for.clamp(PATIENCE.0, PATIENCE.1)
        };
        if !blockers.values().any(|&since| is_overdue(since)) {
            return None;
        }
        // Other parts of the change may depend on a joiner's capacity.
        let only_joins = latest.departing().next().is_none()
            && latest.target_n.is_empty()
            && latest.target_regions.is_empty();
        let dropped = blockers
            .iter()
            .filter(|&(&node, &since)| only_joins && latest.is_joining(node) && is_overdue(since))
            .map(|(&node, _)| RingChange::Remove { node });
        let mut absent = cx.absent_members(latest);
        absent.extend(blockers.keys());
        let attempt = (absent, dropped.collect());
        if self.in_vain.as_ref() == Some(&attempt) {
            return None;
        }
        let (absent, changes) = &attempt;
        let before = reports.participants(latest).awaited(absent);
        let is_better = |next: &Config| {
            let after = Participants::of(next).awaited(absent);
            after.len() < before.len() && after.is_subset(&before)
        };
        let next = stage_around(latest, changes, &BTreeMap::new(), absent).ok();
        let next = next.filter(is_better);
        if next.is_none() {
            self.in_vain = Some(attempt);
        }
        next
    }
}
