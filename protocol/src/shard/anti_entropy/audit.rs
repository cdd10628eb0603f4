//! The audit: a slow walk through every partition, which finds the differences that no journal knows of, such as damage.
//!
//! Each replica compares itself with the next live one in the partition's order, and fetches what it lacks. So a
//! record that any replica has reaches the previous one, and from that one's journal the others. A partition without
//! another replica is only read. The place is stored with each partition, and survives restarts.
//! Bounds: one partition at a time, within `scan_rate`.

use std::collections::VecDeque;

use torc_ring::{NodeId, Token};

use super::diff::cursor;
use super::task::before;
use crate::io::shard::Event;
use crate::io::store::{Found, Query, ReadId, StoreError};
use crate::shard::effects::Owner;
use crate::shard::local::LocalCx;
use crate::shard::topology::TreeId;
use crate::types::time::{Mono, SECOND};
use crate::wire::message::Cursor;
use crate::wire::sync::DIGESTS_MAX;

/// The minimum interval between audits of a partition, as a multiple of the target age.
const ROUND: u64 = 6;
/// The default rate is raised until a pass takes at most this many seconds.
const PASS_SECONDS_MAX: u64 = 6 * 24 * 3_600;
/// The cost of a step in bytes, however little it reads.
const STEP_BYTES: u64 = 16 << 10;
/// The interval at which all partitions are checked for a due audit, in microseconds.
const PLAN_EVERY: u64 = 5 * SECOND;
/// Maximum number of partitions that one check queues.
const QUEUE_MAX: usize = 4_096;
/// The interval at which the place is stored, in microseconds.
const STORE_EVERY: u64 = 10 * SECOND;
/// The pause after a failure, in microseconds.
const PAUSE: u64 = SECOND;

#[derive(Debug, Default)]
pub(super) struct Audit {
    /// The partitions that are due, the longest first.
    queue: VecDeque<TreeId>,
    /// The current partition, and the last key that is complete.
    place: Option<(TreeId, Cursor)>,
    /// The read of a partition that has no other replica.
    reading: Option<ReadId>,
    next_step: Mono,
    /// The setting at which `next_step` was computed.
    rate: u64,
    next_plan: Mono,
    stored_at: Mono,
    /// The physical time of the first plan, which stands for the last audit of a partition without state.
    started: Option<u64>,
}

impl Audit {
    /// Queues the partitions that are due, and reports the age of the oldest audit.
    pub(super) fn plan(&mut self, cx: &mut LocalCx<'_>) {
        let topo = cx.topo;
        if std::mem::replace(&mut self.rate, topo.settings.scrub_rate) != self.rate {
            self.next_step = Mono(0);
        }
        if cx.now.mono < self.next_plan || !topo.may_tend() || !topo.clock_fit {
            return;
        }
        self.next_plan = cx.now.mono.plus(PLAN_EVERY);
        let journal_bytes = cx.known.journals.bytes();
        let report = |audit_age_us| Event::Upkeep {
            audit_age_us,
            journal_bytes,
        };
        if topo.settings.scrub_rate == 0 {
            *self = Self {
                next_plan: self.next_plan,
                ..Self::default()
            };
            return cx.fx.event(report(0));
        }
        let started = *self.started.get_or_insert(topo.physical.0);
        let trees = cx.floors.occupancy.own(topo, |_| true);
        let ages = trees.iter().map(|tree| {
            let audited_at = cx.known.progress.of(tree).map(|it| it.audited_at);
            // A time from a clock that was ahead must not postpone the audit.
            let age = topo.physical.0.abs_diff(audited_at.unwrap_or(started));
            (std::cmp::Reverse(age), tree)
        });
        let mut ages: Vec<_> = ages.collect();
        let oldest = ages.iter().map(|it| it.0.0).max();
        cx.fx.event(report(oldest.unwrap_or(0)));
        if self.queue.is_empty() && self.place.is_none() {
            ages.retain(|it| it.0.0 >= ROUND * topo.settings.antientropy_age_target);
            ages.sort_unstable();
            self.queue = ages.iter().take(QUEUE_MAX).map(|it| it.1).collect();
        }
    }

    /// Returns the place of the next step, if the rate allows one now.
    pub(super) fn place_if_due(&self, cx: &LocalCx<'_>) -> Option<(TreeId, Cursor)> {
        let is_due = cx.now.mono >= self.next_step && cx.topo.settings.scrub_rate > 0;
        self.place.clone().filter(|_| is_due)
    }

    /// Returns the partition and the peer of the next session. Reads a partition without peers itself.
    pub(super) fn next(&mut self, cx: &mut LocalCx<'_>) -> Option<(TreeId, NodeId)> {
        while cx.now.mono >= self.next_step && self.reading.is_none() {
            if self.place.is_none() {
                let tree = self.queue.pop_front()?;
                let first = tree.1.first_token(cx.topo.partition_bits());
                let stored = cx.known.progress.of(tree).map(|it| it.audit_token);
                self.place = Some((tree, before(stored.unwrap_or(first).max(first))));
            }
            let (tree, after) = self.place_if_due(cx)?;
            let (node, owners) = (cx.topo.node(), cx.topo.steady_owners(tree));
            if owners == Some(&[node]) {
                self.read_alone(cx, tree, after);
                break;
            }
            let owners = owners.unwrap_or_default();
            let own = owners.iter().position(|&it| it == node).unwrap_or(0);
            let mut others = owners.iter().cycle().skip(own).take(owners.len()).skip(1);
            match others.find(|it| !cx.topo.dead.contains(it)) {
                Some(&peer) => return Some((tree, peer)),
                None => self.place = None,
            }
        }
        None
    }

    fn read_alone(&mut self, cx: &mut LocalCx<'_>, (bucket, partition): TreeId, after: Cursor) {
        let query = Query::Digests {
            bucket,
            first: after.token,
            last: partition.last_token(cx.topo.partition_bits()),
            after: Some((after.token, after.key.0)),
            limit: DIGESTS_MAX,
        };
        self.reading = Some(cx.fx.read(Owner::Repair, query));
    }

    /// Handles a read's result. Returns the bytes read, or `None` if the read is not the audit's.
    pub(super) fn on_read(
        &mut self,
        cx: &mut LocalCx<'_>,
        id: ReadId,
        result: &Result<Found, StoreError>,
    ) -> Option<u64> {
        self.reading.take_if(|it| *it == id)?;
        let Ok(Found::Digests { reached, bytes, .. }) = result else {
            self.on_failure(cx.now.mono);
            return Some(0);
        };
        self.charge(cx, *bytes);
        cx.fx.event(Event::Audited { bytes: *bytes });
        self.on_step(cx, reached.clone().map(|(token, key)| cursor(token, key)));
        Some(*bytes)
    }

    /// Delays the next step by the time that these bytes take at the audit's rate.
    pub(super) fn charge(&mut self, cx: &LocalCx<'_>, bytes: u64) {
        let settings = &cx.topo.settings;
        // A node reads its data twice: for its own audit, and for a peer's.
        let needed = 2 * cx.known.journals.stored_bytes / PASS_SECONDS_MAX;
        let rate = if settings.is_scrub_rate_set {
            settings.scrub_rate
        } else {
            settings.scrub_rate.max(needed)
        };
        // Time that has passed unused counts only briefly. It makes up for the interval of housekeeping.
        let earliest = Mono(cx.now.mono.0.saturating_sub(SECOND / 4));
        let cost = bytes.max(STEP_BYTES).saturating_mul(SECOND) / rate.max(1);
        self.next_step = self.next_step.max(earliest).plus(cost);
    }

    /// Moves the place to `last`, or completes the partition.
    pub(super) fn on_step(&mut self, cx: &mut LocalCx<'_>, last: Option<Cursor>) {
        let Some((tree, _)) = self.place.take() else {
            return;
        };
        if !cx.topo.owns_both(tree, cx.topo.node()) {
            return;
        }
        let (now, physical) = (cx.now.mono, cx.topo.physical.0);
        let progress = cx.progress_mut(tree);
        progress.audit_token = last.as_ref().map_or(Token(0), |it| it.token);
        if last.is_none() {
            progress.audited_at = physical;
        }
        if last.is_none() || now.since(self.stored_at) >= STORE_EVERY {
            self.stored_at = now;
            cx.store_progress(tree);
        }
        self.place = last.map(|last| (tree, last));
    }

    /// Leaves the current partition to the next plan, so that it does not hold up the others.
    pub(super) fn on_failure(&mut self, now: Mono) {
        self.place = None;
        self.next_step = self.next_step.max(now.plus(PAUSE));
    }
}
