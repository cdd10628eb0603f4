//! The tombstone GC state machine: leads floor raises, responds to other leaders, and catches up on missed raises.
//!
//! Bounds: [`RAISES_MAX`] raises, [`REBUILDS_MAX`] rebuilds and one collection at a time. Every step has a
//! deadline, and every failure a backoff.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use torc_ring::{Feature, NodeId};

use super::collect::{Collect, CollectQueue};
use super::expire::StubCommit;
use super::inherit::{Inherit, InheritWindow};
use super::kept::KeptValues;
use super::owner::{Compare, Requester, Scan};
use super::raise::Raise;
use super::rebuild::{Pause, Rebuild};
use super::status::Blocker;
use super::stripes::StripeInherit;
use crate::io::shard::{Event, View};
use crate::io::store::{CommitId, Found, ReadId, StateKey, StoreError, Sync, Write};
use crate::mutant::Mutant;
use crate::shard::effects::Owner;
use crate::shard::handoff::Hints;
use crate::shard::local::floors::{ALL_BUCKETS, GcSessionPurpose, GcSessionResult};
use crate::shard::local::{LocalCx, trees};
use crate::shard::settings::ShardSettings;
use crate::shard::topology::{TreeId, TreeSet};
use crate::types::hlc::Hlc;
use crate::types::partition_set::Stripe;
use crate::types::rng::Rng;
use crate::types::time::{Mono, Now, SECOND};
use crate::wire::floor::{FloorAnswer, FloorAsk, FloorBody, FloorMessage, FloorRefusal};
use crate::wire::message::{OpId, PeerBody};

/// Maximum number of concurrent raises that this shard leads.
pub(super) const RAISES_MAX: usize = 4;
/// Maximum number of concurrent rebuilds in this shard.
pub(super) const REBUILDS_MAX: usize = 4;
/// Status report interval, in microseconds. A report visits every occupied partition, so the interval grows by this
/// much for every [`REPORT_TREES`] partitions.
const REPORT_EVERY: u64 = SECOND;
const REPORT_TREES: usize = 8_192;

#[derive(Debug)]
pub(crate) struct TombstoneGc {
    pub(super) raises: BTreeMap<TreeId, Raise>,
    /// Blocked floors that this shard leads.
    pub(super) held: BTreeMap<TreeId, Blocker>,
    /// The next raise check of each occupied partition that this shard leads.
    pub(super) due: BTreeSet<(Mono, TreeId)>,
    /// Closes since this start whose raise is still to come. One found on disk does not count: the disk may have
    /// been rolled back to before the comparison.
    pub(super) closed: BTreeMap<TreeId, Hlc>,
    pub(super) compares: BTreeMap<TreeId, Compare>,
    pub(super) scans: BTreeMap<ReadId, Scan>,
    pub(super) rebuilds: BTreeMap<TreeId, Rebuild>,
    /// Failed rebuilds, until their next attempt.
    pub(super) pauses: BTreeMap<TreeId, Pause>,
    pub(super) inherits: BTreeMap<TreeId, Inherit>,
    pub(super) inherit_window: InheritWindow,
    pub(super) stripes: BTreeMap<Stripe, StripeInherit>,
    /// Inherit requests for a ring version that this node has not applied yet.
    pub(super) early: Vec<Requester>,
    pub(super) collect: Option<Collect>,
    pub(super) uncollected: CollectQueue,
    /// Partitions that a compaction waits for, and the pages that have been read for such partitions.
    pub(super) requested: BTreeSet<TreeId>,
    pub(super) requested_pages: u64,
    pub(super) probes: BTreeMap<ReadId, TreeId>,
    /// Until then, any garbage is worth a scan.
    pub(super) disk_full_until: Mono,
    /// Commits of estimates, with their partitions.
    pub(super) saving: BTreeMap<CommitId, Vec<TreeId>>,
    pub(super) next_save: Mono,
    pub(super) kept: KeptValues,
    /// The partitions in which deletions have replaced early sibling stubs, each with the number of scans that must end
    /// before it walks. The floor may hide such a deletion from the replicas that still have the value. This one then
    /// fetches the value again, which it can only once it has collected the deletion.
    pub(super) scans_until_walk: BTreeMap<TreeId, u8>,
    /// A disk is full, so expired values are not left to floors that may be blocked.
    pub(super) is_expiry_urgent: bool,
    /// The total time for which floors may have been blocked since the start, in microseconds.
    pub(super) blocked_for: u64,
    pub(super) pending: BTreeMap<CommitId, Pending>,
    /// Commits that reset or delete the floor of a partition that this node no longer holds.
    falling: BTreeSet<CommitId>,
    pub(super) budget: crate::shard::budget::Budget,
    pub(super) rng: Rng,
    next_report: Mono,
    /// The time of this node's start. Records from before it are not tracked.
    pub(super) started: Hlc,
    /// Records may have been lost, so the next config resets all floors.
    lost: bool,
}

/// The purpose of a commit in flight.
#[derive(Debug)]
pub(super) enum Pending {
    Promise(Requester, Hlc),
    Close(Requester),
    Raise(Requester, Hlc),
    Inherit(TreeId),
    Stripe(Stripe, OpId),
    Role(TreeId),
    Barrier(TreeId),
    Rebuild(TreeId, Hlc, Vec<crate::wire::message::RecordKey>),
    /// The drops of a rebuild that needs another attempt.
    Drop(TreeId, Vec<crate::wire::message::RecordKey>),
    CollectBarrier(TreeId),
    Remove(TreeId, Vec<crate::wire::message::RecordKey>),
    Stubs(StubCommit),
}

impl Pending {
    /// Returns the partition that the commit belongs to.
    pub(super) fn tree(&self) -> TreeId {
        match self {
            Self::Promise(asker, _) | Self::Close(asker) | Self::Raise(asker, _) => asker.tree,
            Self::Inherit(tree)
            | Self::Role(tree)
            | Self::Barrier(tree)
            | Self::CollectBarrier(tree)
            | Self::Rebuild(tree, ..)
            | Self::Drop(tree, _)
            | Self::Remove(tree, _) => *tree,
            Self::Stripe(stripe, _) => (ALL_BUCKETS, stripe.first()),
            Self::Stubs(commit) => commit.tree,
        }
    }

    /// Whether it raises a floor.
    fn raises(&self, tree: TreeId) -> bool {
        matches!(self, Self::Raise(..) | Self::Rebuild(..)) && self.tree() == tree
    }

    /// Whether it may leave a floor or a record in a partition that this node loses.
    fn must_drain(&self, tree: TreeId) -> bool {
        self.raises(tree) || (matches!(self, Self::Drop(..)) && self.tree() == tree)
    }
}

impl TombstoneGc {
    pub(crate) fn new(settings: &ShardSettings, now: Now) -> Self {
        Self {
            raises: BTreeMap::new(),
            held: BTreeMap::new(),
            due: BTreeSet::new(),
            closed: BTreeMap::new(),
            compares: BTreeMap::new(),
            scans: BTreeMap::new(),
            rebuilds: BTreeMap::new(),
            pauses: BTreeMap::new(),
            inherits: BTreeMap::new(),
            inherit_window: InheritWindow::default(),
            stripes: BTreeMap::new(),
            early: Vec::new(),
            collect: None,
            uncollected: CollectQueue::default(),
            requested: BTreeSet::new(),
            requested_pages: 0,
            probes: BTreeMap::new(),
            disk_full_until: Mono(0),
            saving: BTreeMap::new(),
            next_save: now.mono,
            kept: KeptValues::default(),
            scans_until_walk: BTreeMap::new(),
            is_expiry_urgent: false,
            blocked_for: 0,
            pending: BTreeMap::new(),
            falling: BTreeSet::new(),
            budget: crate::shard::budget::Budget::new(settings.repair_rate),
            rng: Rng::new(settings.seed ^ 0x666c_6f6f),
            next_report: now.mono.plus(REPORT_EVERY),
            started: Hlc::from_micros(now.wall.0),
            lost: settings.lost,
        }
    }

    pub(super) fn send(cx: &mut LocalCx<'_>, to: NodeId, op: OpId, tree: TreeId, body: FloorBody) {
        let message = FloorMessage {
            op,
            ring: cx.topo.ring_version(),
            bucket: tree.0,
            partition: tree.1,
            floor: cx.floors.floor(tree),
            body,
        };
        cx.fx.send(to, PeerBody::Floor(message));
    }

    // ---- inputs

    pub(crate) fn on_message(&mut self, cx: &mut LocalCx<'_>, from: NodeId, message: FloorMessage) {
        let FloorMessage {
            op,
            ring,
            bucket,
            partition,
            floor,
            body,
        } = message;
        let mine = cx.topo.is_in_shard(partition);
        let known = if matches!(
            body,
            FloorBody::Ask(FloorAsk::InheritStripe) | FloorBody::Marks(_)
        ) {
            bucket == ALL_BUCKETS
        } else {
            let view = cx.topo.view.as_ref();
            view.is_some_and(|view| view.bucket(bucket).is_some())
        };
        let tree = (bucket, partition);
        if !mine || (!known && ring == cx.topo.ring_version()) {
            return;
        }
        if ring == cx.topo.ring_version() {
            Self::hear(cx, tree, from, floor);
        }
        match body {
            FloorBody::Ask(ask) => {
                let asker = Requester {
                    node: from,
                    op,
                    ring,
                    tree,
                };
                if ring > cx.topo.ring_version() {
                    let version = torc_ring::ConfigVersion(ring.0);
                    cx.fx
                        .emit(crate::io::shard::Output::NewerConfig(from, version));
                }
                if matches!(ask, FloorAsk::Inherit | FloorAsk::InheritStripe) {
                    self.on_inherit(cx, asker);
                    return;
                }
                let refusal = if ring != cx.topo.ring_version() {
                    Some(FloorRefusal::RingVersion)
                } else if !cx.topo.may_tend() {
                    Some(FloorRefusal::NotReady)
                } else {
                    None
                };
                match refusal {
                    Some(refusal) => asker.refuse(cx, refusal),
                    None => self.on_ask(cx, asker, floor, ask),
                }
            }
            FloorBody::Answer(answer) if ring == cx.topo.ring_version() => {
                self.on_answer(cx, from, op, tree, floor, answer);
            }
            FloorBody::Marks(marks) if ring == cx.topo.ring_version() => {
                self.on_stripe_marks(cx, (from, op), partition, &marks);
            }
            FloorBody::Answer(_) | FloorBody::Marks(_) => {}
        }
    }

    fn on_ask(&mut self, cx: &mut LocalCx<'_>, asker: Requester, floor: Hlc, ask: FloorAsk) {
        match ask {
            FloorAsk::Limit => Self::on_limit(cx, asker),
            FloorAsk::Confirm { to } => self.on_confirm(cx, asker, to),
            FloorAsk::Close { to } => self.on_close(cx, asker, floor, to),
            // Each pair must be covered in both directions, so all replicas must use the same kind of session.
            FloorAsk::Compare { to } | FloorAsk::Fetch { to } => {
                if matches!(ask, FloorAsk::Fetch { .. }) == cx.topo.has_journals() {
                    self.on_compare(cx, asker, floor, to);
                } else {
                    asker.refuse(cx, FloorRefusal::NotReady);
                }
            }
            FloorAsk::Raise { to } => self.on_raise(cx, asker, floor, to),
            FloorAsk::Inherit | FloorAsk::InheritStripe => self.on_inherit(cx, asker),
        }
    }

    fn on_answer(
        &mut self,
        cx: &mut LocalCx<'_>,
        from: NodeId,
        op: OpId,
        tree: TreeId,
        floor: Hlc,
        answer: FloorAnswer,
    ) {
        if self.inherits.get(&tree).is_some_and(|i| i.op == op) {
            self.on_inherited(cx, tree, from, answer);
        } else if self.raises.get(&tree).is_some_and(|raise| raise.op == op) {
            self.on_step(cx, tree, from, floor, answer);
        }
    }

    /// Records the floor that another replica has reported.
    pub(crate) fn hear(cx: &mut LocalCx<'_>, tree: TreeId, from: NodeId, floor: Hlc) {
        if cx.topo.owns_both(tree, from) {
            cx.floors.hear(tree, from, floor);
        }
    }

    /// Handles the result of a commit.
    pub(crate) fn on_committed(
        &mut self,
        cx: &mut LocalCx<'_>,
        hints: &Hints,
        id: CommitId,
        ok: bool,
    ) {
        // If this commit failed, the floor is still correct in memory, and is persisted with the next mark.
        self.falling.remove(&id);
        if let Some(trees) = self.saving.remove(&id).filter(|_| !ok) {
            self.on_save_failed(cx, trees);
        }
        let Some(pending) = self.pending.remove(&id) else {
            return;
        };
        match pending {
            Pending::Promise(asker, to) if ok => self.scan_hints(cx, hints, asker, to),
            Pending::Close(asker) if ok => asker.answer(cx, FloorAnswer::Done),
            Pending::Promise(asker, _) | Pending::Close(asker) => {
                asker.refuse(cx, FloorRefusal::Failed);
            }
            Pending::Raise(asker, to) => self.on_raised(cx, asker, to, ok),
            Pending::Inherit(tree) => self.on_inherit_stored(cx, tree, ok),
            Pending::Stripe(stripe, op) => self.on_stripe_stored(cx, stripe, op, ok),
            Pending::Role(tree) if ok => cx.floors.role_inherited(tree),
            Pending::Role(_) => {}
            Pending::Barrier(tree) => self.on_barrier(cx, tree, ok),
            Pending::Rebuild(tree, floor, keys) => self.on_rebuilt(cx, tree, floor, &keys, ok),
            Pending::Drop(_, keys) => keys.iter().for_each(|key| trees::wrote(cx, key)),
            Pending::CollectBarrier(tree) => self.collect_on(cx, tree, ok),
            Pending::Remove(tree, keys) => self.on_removed(cx, tree, &keys, ok),
            Pending::Stubs(commit) => self.on_stubs_stored(cx, &commit, ok),
        }
    }

    /// Handles the result of a read.
    pub(crate) fn on_read(
        &mut self,
        cx: &mut LocalCx<'_>,
        id: ReadId,
        result: Result<Found, StoreError>,
    ) {
        if let Some(scan) = self.scans.remove(&id) {
            self.on_scanned(cx, scan, &result);
            return;
        }
        if let Some(tree) = self.probes.remove(&id) {
            return Self::on_probed(cx, tree, &result);
        }
        match &self.collect {
            Some(collect) if collect.reads(id) => self.on_collected(cx, result),
            Some(collect) if collect.expiring.reads(id) => self.on_expired_read(cx, result),
            _ => self.kept.on_read(cx, id, result),
        }
    }

    /// Applies a new config; `before` is the previous one. Aborts all work from another ring version.
    pub(crate) fn on_config(&mut self, cx: &mut LocalCx<'_>, before: Option<&Arc<View>>) {
        let Some(view) = cx.topo.view.clone() else {
            return;
        };
        let same = before.is_some_and(|b| b.config.ring_version == view.config.ring_version)
            && !cx.topo.has_begun_journals();
        if !same {
            self.raises.clear();
            self.held.clear();
            self.closed.clear();
            self.compares.clear();
            self.scans.clear();
            self.inherits.clear();
            self.stripes.clear();
            self.inherit_window = InheritWindow::default();
            self.pauses.clear();
            let rebuilding: Vec<TreeId> = self.rebuilds.keys().copied().collect();
            for tree in rebuilding {
                self.end_rebuild(cx, tree);
            }
            cx.floors.wanted.clear();
            cx.floors.over.clear();
            cx.floors.unhear_all();
        }
        Self::take_roles(cx, before);
        let deleted = before.is_some_and(|before| {
            let mut buckets = before.config.buckets.iter();
            buckets.any(|bucket| view.bucket(bucket.id).is_none())
        });
        if deleted {
            self.forget_deleted(&view);
        }
        self.clear_lost(cx, &view, before.is_none());
        self.requested
            .retain(|tree| view.keeps(cx.topo.node(), tree.0, tree.1));
        let saves = |view: &Arc<View>| view.config.supports(Feature::LargeNodes);
        if saves(&view) && !before.is_some_and(saves) {
            cx.floors.mark_all_changed();
        }
        if deleted || !same {
            self.save_changed(cx);
        }
        if !same {
            self.begin_inheriting(cx);
            for asker in std::mem::take(&mut self.early) {
                self.on_inherit(cx, asker);
            }
        }
        self.lead_new(cx);
        if deleted || !same {
            self.lead_moved(cx);
        }
    }

    /// Returns whether this node leads the partition's raises, as its first replica.
    fn leads(cx: &LocalCx<'_>, tree: TreeId) -> bool {
        let owners = cx.topo.steady_owners(tree);
        cx.topo.settings.floor_interval > 0
            && owners.is_some_and(|owners| owners.first() == Some(&cx.topo.node()))
    }

    /// Schedules checks of the partitions that have become occupied. A vacant one has nothing to collect.
    pub(crate) fn lead_new(&mut self, cx: &mut LocalCx<'_>) {
        for tree in cx.floors.occupancy.take_new().iter() {
            if Self::leads(cx, tree) {
                self.look_again(cx, tree);
            }
        }
    }

    /// Updates the checks of the buckets that the latest config moved or deleted. A partition that this node already
    /// led keeps its time, because configs may come more often than checks.
    fn lead_moved(&mut self, cx: &LocalCx<'_>) {
        let has_changed = |bucket| cx.topo.own.has_changed(bucket);
        let moved = cx.floors.occupancy.own(cx.topo, has_changed);
        let mut new: BTreeSet<TreeId> = moved.iter().filter(|&it| Self::leads(cx, it)).collect();
        self.due
            .retain(|(_, tree)| !has_changed(tree.0) || new.remove(tree));
        for tree in new {
            self.look_again(cx, tree);
        }
    }

    /// Records when this node became a fallback replica of a partition. It accepts only writes after that time.
    fn take_roles(cx: &mut LocalCx<'_>, before: Option<&Arc<View>>) {
        let node = cx.topo.node();
        let new = TreeSet::gained(
            cx.topo,
            before.map(Arc::as_ref),
            |view, bucket, partition| view.ring.stand_ins_of(bucket, partition).contains(&node),
        );
        cx.floors.roles.begin(&new, cx.fx.clock.peek(cx.now.wall));
    }

    fn forget_deleted(&mut self, view: &View) {
        let exists = |tree: &TreeId| view.bucket(tree.0).is_some();
        self.inherits.retain(|tree, _| exists(tree));
        self.held.retain(|tree, _| exists(tree));
    }

    /// Resets the floor of partitions that this node no longer holds or may lack records of. Closes and promises stay.
    /// A floor in a hole is only suspended.
    fn clear_lost(&mut self, cx: &mut LocalCx<'_>, view: &View, is_first_config: bool) {
        let node = cx.topo.node();
        // A node with holes serves only once a config lists it as recovering.
        let is_refilled = cx.topo.serving && !view.config.recovers(node);
        let lost = std::mem::take(&mut self.lost);
        for tree in cx.floors.changed_trees(&cx.topo.own) {
            let exists = view.bucket(tree.0).is_some();
            if !exists {
                // A running collection would store the mark again.
                self.drop_collection(cx, tree);
                cx.floors.forget(tree);
                let key = StateKey::Floor(tree.0, tree.1);
                let id = cx
                    .fx
                    .commit(Owner::Gc, Write::StateDelete { key }, Sync::Fsync);
                self.falling.insert(id);
            } else if lost || !view.keeps(node, tree.0, tree.1) {
                if cx.floors.fall(tree) || self.pending.values().any(|p| p.must_drain(tree)) {
                    let id = cx.store_mark(tree);
                    self.falling.insert(id);
                }
            } else if is_first_config {
                if cx.topo.started_with_hole(tree) {
                    cx.floors.suspend(tree);
                }
            } else if is_refilled {
                cx.floors.resume(tree);
            }
        }
    }

    /// Whether a floor reset is still being committed. The node must not report itself drained until then,
    /// or it could load the old floor after regaining the partition.
    pub(crate) fn has_falling(&self) -> bool {
        !self.falling.is_empty()
    }

    /// Whether a higher floor for the partition is being committed. Until then the mark in memory has the
    /// old floor and must not be stored, since that commit would overwrite the new one.
    pub(super) fn is_rising(&self, cx: &LocalCx<'_>, tree: TreeId) -> bool {
        !cx.topo.has(Mutant::FloorOverwritten)
            && self.pending.values().any(|pending| pending.raises(tree))
    }

    /// Whether any GC commit is in flight.
    pub(crate) fn has_writes(&self) -> bool {
        !self.pending.is_empty() || !self.saving.is_empty() || self.has_falling()
    }

    /// Handles finished repair sessions. Called after every input.
    pub(crate) fn settle(&mut self, cx: &mut LocalCx<'_>) {
        while let Some(GcSessionResult { wanted, found }) = cx.floors.over.pop_front() {
            match wanted.why {
                GcSessionPurpose::Raise(..) => self.on_compared(cx, wanted, found.is_some()),
                GcSessionPurpose::Rebuild(floor) => self.on_session(cx, wanted.tree, floor, found),
            }
        }
        self.save_urgent(cx);
    }

    pub(crate) fn housekeeping(&mut self, cx: &mut LocalCx<'_>) {
        self.budget.set_rate(cx.topo.settings.repair_rate);
        self.lead_new(cx);
        self.ask_for_stripes(cx);
        self.go_on_inheriting(cx);
        self.save_periodically(cx);
        if cx.topo.clock_fit {
            let wall = cx.now.wall.0;
            let latest = Hlc::from_micros(wall.saturating_add(cx.topo.settings.drift_max));
            cx.floors
                .roles
                .reset_future_times(Hlc::from_micros(wall), latest);
        }
        if !cx.topo.may_tend() {
            return;
        }
        self.ask_again(cx);
        self.compare_again(cx);
        self.begin_raises(cx);
        self.begin_rebuilds(cx);
        self.begin_collection(cx);
        self.kept.begin_checks(cx);
        self.report(cx);
    }

    fn report(&mut self, cx: &mut LocalCx<'_>) {
        if cx.now.mono < self.next_report {
            return;
        }
        let trees = cx.floors.occupancy.own(cx.topo, |_| true);
        let every = REPORT_EVERY * (1 + (trees.iter().count() / REPORT_TREES) as u64);
        self.next_report = cx.now.mono.plus(every);
        for tree in trees.iter() {
            self.collect_if_due(cx, tree);
        }
        self.find_overdue(cx, &trees, every);
        let status = self.status(cx.floors, cx.topo, cx.now);
        cx.fx.event(Event::Floors(status));
    }
}
