//! Plans a running change again when it waits for members that are down.
//!
//! Invariant: an amendment removes no member. It only lets absent members keep their partitions, and drops absent
//! joiners, which join again when they return. It is proposed only if the change then waits for fewer members.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use torc_ring::change::{Participants, stage_around};
use torc_ring::{Config, ConfigVersion, NodeId, RingChange};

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
    /// An attempt for which no better plan exists.
    in_vain: Option<Attempt>,
    forecast: RefCell<Option<Forecast>>,
    /// The members that could not copy from a leaving one, in the change that began at this time.
    avoided: (Option<Mono>, BTreeSet<NodeId>),
}

/// The members that an amendment plans around.
#[derive(Debug, PartialEq, Eq)]
struct Attempt {
    absent: BTreeSet<NodeId>,
    /// The removals of absent joiners.
    dropped: Vec<RingChange>,
}

/// The result that an attempt will have once it is due.
#[derive(Debug)]
struct Forecast {
    version: ConfigVersion,
    attempt: Attempt,
    /// The members that the amended change waits for; `None` if no better plan exists.
    awaited: Option<BTreeSet<NodeId>>,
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
        if began.is_some() && began != self.avoided.0 {
            self.avoided = (began, BTreeSet::new());
        }
        let blockers = reports.blockers(cx, latest);
        let is_overdue = |since: Mono| {
            let ran_for = began.map_or(0, |began| since.since(began));
            cx.now.mono.since(since) > ran_for.clamp(PATIENCE.0, PATIENCE.1)
        };
        if !blockers.values().any(|&since| is_overdue(since)) {
            return None;
        }
        let hindered = reports.hindered_by_leavers(cx, latest);
        self.avoided.1.extend(hindered);
        let attempt = Attempt::new(cx, latest, &blockers, &self.avoided.1, is_overdue);
        if self.in_vain.as_ref() == Some(&attempt) {
            return None;
        }
        let next = attempt.plan(reports, latest).map(|(next, _)| next);
        if next.is_none() {
            self.in_vain = Some(attempt);
        }
        next
    }

    /// Returns the members that the change waits for now, but that an amendment will do without if they stay away.
    pub(super) fn dispensable(
        &self,
        cx: &Context,
        reports: &Reports,
        latest: &Config,
    ) -> BTreeSet<NodeId> {
        if !latest.is_amendable() || !cx.reaches_majority(latest) {
            return BTreeSet::new();
        }
        let blockers = reports.blockers(cx, latest);
        if blockers.is_empty() {
            return BTreeSet::new();
        }
        let avoided = &self.avoided.1 | &reports.hindered_by_leavers(cx, latest);
        let attempt = Attempt::new(cx, latest, &blockers, &avoided, |_| true);
        let mut cached = self.forecast.borrow_mut();
        cached.take_if(|it| it.version != latest.version || it.attempt != attempt);
        let forecast = cached.get_or_insert_with(|| Forecast {
            version: latest.version,
            awaited: attempt.plan(reports, latest).map(|(_, awaited)| awaited),
            attempt,
        });
        let Some(awaited) = &forecast.awaited else {
            return BTreeSet::new();
        };
        let blockers = blockers.into_keys();
        blockers.filter(|node| !awaited.contains(node)).collect()
    }
}

impl Attempt {
    fn new(
        cx: &Context,
        latest: &Config,
        blockers: &BTreeMap<NodeId, Mono>,
        avoided: &BTreeSet<NodeId>,
        is_overdue: impl Fn(Mono) -> bool,
    ) -> Self {
        // Other parts of the change may depend on a joiner's capacity.
        let only_joins = latest.departing().next().is_none()
            && latest.target_n.is_empty()
            && latest.target_regions.is_empty();
        let dropped = blockers
            .iter()
            .filter(|&(&node, &since)| only_joins && latest.is_joining(node) && is_overdue(since))
            .map(|(&node, _)| RingChange::Remove { node })
            .collect();
        let mut absent = cx.absent_members(latest);
        // No plan can do without a member that leaves, so it avoids the other end of a cut link.
        let stays = |node: &&NodeId| latest.departing().all(|it| it != **node);
        absent.extend(blockers.keys().filter(stays).chain(avoided));
        Self { absent, dropped }
    }

    /// Returns the amended config and the members that it still waits for, if those are fewer than before.
    fn plan(&self, reports: &Reports, latest: &Config) -> Option<(Config, BTreeSet<NodeId>)> {
        let before = reports.participants(latest).awaited(&self.absent);
        let next = stage_around(latest, &self.dropped, &BTreeMap::new(), &self.absent).ok()?;
        let after = Participants::of(&next).awaited(&self.absent);
        (after.len() < before.len() && after.is_subset(&before)).then_some((next, after))
    }
}
