//! Compares all records of a partition with a peer's, in key order, without state in memory between its steps.
//!
//! In each step the peer reads one page, and sends a sum for every few keys. This replica sums the same ranges, and
//! compares keys only where the sums differ. Bounds: [`WALKS_MAX`] walks for anti-entropy, so that cursors get their turn.

use std::collections::{BTreeSet, VecDeque};

use torc_ring::{BucketId, PartitionId};

use super::diff::{KeySpan, cursor};
use super::session::{Flow, Session, Stage};
use super::task::Step;
use super::{Purpose, SessionCx};
use crate::io::shard::Event;
use crate::io::store::{DigestEntry, Found, Query, StoreError};
use crate::shard::local::LocalCx;
use crate::shard::topology::TreeId;
use crate::types::hlc::Hlc;
use crate::wire::journal::RangeSum;
use crate::wire::message::Cursor;
use crate::wire::sync::{DIGESTS_MAX, SyncAsk};

/// The number of keys in a range.
const RANGE_KEYS: usize = 32;
/// The number of a shard's walks at which anti-entropy starts no further one.
const WALKS_MAX: usize = 2;

/// Counts the running walks.
#[derive(Debug, Default)]
pub(super) struct Walks {
    running: usize,
    /// The partitions that have found no free slot.
    postponed: BTreeSet<PartitionId>,
}

impl Walks {
    /// Takes a slot. Transfers and floors have limits of their own.
    pub(super) fn begin(&mut self, purpose: Purpose, partition: PartitionId) -> bool {
        let is_limited = matches!(
            purpose,
            Purpose::Compare | Purpose::CatchUp | Purpose::Audit
        );
        if is_limited && !self.has_room() {
            self.postponed.insert(partition);
            return false;
        }
        self.postponed.remove(&partition);
        self.running += 1;
        true
    }

    pub(super) fn has_room(&self) -> bool {
        self.running < WALKS_MAX
    }

    pub(super) fn end(&mut self) {
        self.running -= 1;
        if self.running == 0 {
            self.postponed.clear();
        }
    }

    /// Returns the partitions in which a session would be postponed again.
    pub(super) fn blocked(&self) -> impl Iterator<Item = PartitionId> {
        let all = (!self.has_room()).then_some(&self.postponed);
        all.into_iter().flatten().copied()
    }
}

/// One step of a walk.
#[derive(Debug)]
pub(super) struct Ranges {
    /// The key before the first range.
    after: Cursor,
    /// The peer's sums, minus the hashes of the local records so far. Empty until they arrive.
    sums: Vec<RangeSum>,
}

fn alive_hash(cx: &LocalCx<'_>, tree: TreeId, entry: &DigestEntry) -> u128 {
    if cx.floors.is_dead(tree, entry.dead_at) {
        return 0;
    }
    cx.hash(entry.token, &entry.key, &entry.digest)
}

/// Returns the sums of a page that ends at `reached`, or else with its partition.
pub(super) fn sums(
    cx: &LocalCx<'_>,
    tree: TreeId,
    entries: &[DigestEntry],
    reached: Option<Cursor>,
) -> Vec<RangeSum> {
    let sum = |range: &[DigestEntry]| RangeSum {
        last: range.last().map(|it| cursor(it.token, it.key.clone())),
        sum: range
            .iter()
            .fold(0, |sum, it| sum.wrapping_add(alive_hash(cx, tree, it))),
    };
    let mut sums: Vec<RangeSum> = entries.chunks(RANGE_KEYS).map(sum).collect();
    let last = sums.pop().map_or(0, |it| it.sum);
    sums.push(RangeSum {
        last: reached,
        sum: last,
    });
    sums
}

impl Session {
    pub(super) fn ask_for_ranges(
        &mut self,
        cx: &mut SessionCx<'_, '_>,
        bucket: BucketId,
        after: Cursor,
    ) -> Flow {
        self.stage = Stage::Walk(Ranges {
            after: after.clone(),
            sums: Vec::new(),
        });
        let is_audit = !self.is_walking || self.audit.is_some_and(|steps| steps > 0);
        if !is_audit {
            cx.shared.budgets.pace.on_behind(cx.local.now.mono);
        }
        self.ask(
            cx,
            SyncAsk::Ranges {
                bucket,
                after,
                is_audit,
            },
        )
    }

    pub(super) fn on_ranges(&mut self, cx: &mut SessionCx<'_, '_>, sums: Vec<RangeSum>) -> Flow {
        let Stage::Walk(ranges) = &mut self.stage else {
            return Flow::Failed("peer");
        };
        let end = self.partition.last_token(cx.local.topo.partition_bits());
        let mut previous = Some(&ranges.after);
        let is_ordered = sums.iter().all(|range| {
            let before = std::mem::replace(&mut previous, range.last.as_ref());
            before.is_some() && previous.is_none_or(|it| Some(it) > before && it.token <= end)
        });
        if sums.is_empty() || !is_ordered {
            return Flow::Failed("peer");
        }
        ranges.sums = sums;
        let after = ranges.after.clone();
        self.read_range(cx, after)
    }

    fn read_range(&mut self, cx: &mut SessionCx<'_, '_>, after: Cursor) -> Flow {
        let (Some(bucket), Stage::Walk(ranges)) = (self.task_bucket(), &self.stage) else {
            return Flow::Failed("peer");
        };
        let end = self.partition.last_token(cx.local.topo.partition_bits());
        let last = ranges.sums.last().and_then(|it| it.last.as_ref());
        let query = Query::Digests {
            bucket,
            first: after.token,
            last: last.map_or(end, |it| it.token),
            after: Some((after.token, after.key.0)),
            limit: DIGESTS_MAX,
        };
        self.read(cx, query)
    }

    /// Handles a page of local digests.
    pub(super) fn on_walk_read(
        &mut self,
        cx: &mut SessionCx<'_, '_>,
        result: Result<Found, StoreError>,
    ) -> Flow {
        let (Some(task), Stage::Walk(ranges)) = (&self.task, &mut self.stage) else {
            return Flow::Failed("peer");
        };
        let Ok(Found::Digests {
            entries,
            reached,
            bytes,
        }) = result
        else {
            return Flow::Failed("storage");
        };
        if task.cursor.walk.is_none() {
            // The peer has read as much.
            cx.shared.audit.charge(cx.local, 2 * bytes);
            cx.local.fx.event(Event::Audited { bytes });
        }
        for entry in &entries {
            let at = (entry.token, &entry.key);
            let is_before = |it: &RangeSum| {
                let last = it.last.as_ref();
                last.is_some_and(|last| (last.token, &last.key.0) < at)
            };
            let index = ranges.sums.partition_point(is_before);
            if let Some(range) = ranges.sums.get_mut(index) {
                let hash = alive_hash(cx.local, task.tree, entry);
                range.sum = range.sum.wrapping_sub(hash);
            }
        }
        let last = ranges.sums.last().and_then(|it| it.last.as_ref());
        match reached.map(|(token, key)| cursor(token, key)) {
            Some(reached) if last.is_none_or(|last| reached < *last) => {
                self.read_range(cx, reached)
            }
            _ => self.compare_ranges(cx),
        }
    }

    fn compare_ranges(&mut self, cx: &mut SessionCx<'_, '_>) -> Flow {
        let stage = std::mem::replace(&mut self.stage, Stage::Closing);
        let (Some(task), Stage::Walk(Ranges { after, sums })) = (&mut self.task, stage) else {
            return Flow::Failed("peer");
        };
        let end = self.partition.last_token(cx.local.topo.partition_bits());
        let mut differing: VecDeque<KeySpan> = VecDeque::new();
        let mut previous = Some(after);
        for RangeSum { last, sum } in sums {
            let after = std::mem::replace(&mut previous, last.clone());
            let (Some(after), true) = (after, sum != 0) else {
                continue;
            };
            let is_adjacent = differing
                .back()
                .is_some_and(|it| it.upto.as_ref() == Some(&after));
            let adjacent = is_adjacent.then(|| differing.pop_back()).flatten();
            let after = adjacent.and_then(|it| it.after).unwrap_or(after);
            differing.push_back(KeySpan {
                tokens: (after.token, last.as_ref().map_or(end, |it| it.token)),
                after: Some(after),
                upto: last,
            });
        }
        let (bucket, is_audit) = (task.tree.0, task.cursor.walk.is_none());
        task.step = Some(Step::Keys(previous));
        if differing.is_empty() {
            self.complete_step(cx);
            return self.advance(cx);
        }
        if is_audit && self.audit != Some(1) {
            // The journal may explain this by now. The next session follows it first.
            self.audit = None;
            return self.advance(cx);
        }
        let mut diff = self.new_diff(cx, bucket, differing);
        if is_audit {
            // A later write may still be on its way.
            let margin = cx.local.topo.settings.floor_margin;
            diff.lacked_before = Hlc::from_micros(cx.local.now.wall.0.saturating_sub(margin));
        }
        self.stage = Stage::Diff(diff);
        self.go_on(cx)
    }

    /// Starts the audit's next step, or ends the session if that is not due yet.
    pub(super) fn audit_next(&mut self, cx: &mut SessionCx<'_, '_>) -> Flow {
        let place = cx.shared.audit.place_if_due(cx.local);
        let (Some(((bucket, _), after)), Some(steps)) = (place, &mut self.audit) else {
            self.audit = None;
            return self.advance(cx);
        };
        *steps += 1;
        self.ask_for_ranges(cx, bucket, after)
    }
}
