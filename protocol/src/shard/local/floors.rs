//! The floor of each partition, and the rules by which it admits and hides versions. Garbage collection
//! (`shard/gc.rs`) raises floors and states their invariants.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::{BufMut, Bytes, BytesMut};
use torc_ring::{BucketId, NodeId, PartitionId};

use crate::conflict::sibling_set::{may_die_at, without_collected};
use crate::io::shard::View;
use crate::io::store::{CommitId, StateKey, Sync, Write};
use crate::mutant::Mutant;
use crate::shard::effects::Owner;
use crate::shard::local::LocalCx;
use crate::shard::topology::{Placement, Topology, TreeId, TreeSet};
use crate::types::hlc::Hlc;
use crate::types::partition_set::PartitionSet;
use crate::types::record::Record;
use crate::types::time::{Mono, Now};
use crate::types::version::{Digest, Version};
use crate::wire::message::{Cursor, OpId, RecordKey, Refusal, WritePurpose};

mod ages;
mod estimate;
mod expiry;
mod filling;
mod kept;
mod occupancy;
mod roles;
mod watch;

pub(crate) use self::ages::Size;
pub(crate) use self::estimate::{Counts, Estimate, Probed};
use self::expiry::Expiry;
use self::filling::Filling;
use self::kept::KeptQueue;
use self::occupancy::Occupancy;
use self::roles::FallbackRoles;
pub(crate) use self::watch::{Touched, Watch};

/// Stands for all buckets, in messages and in the keys of marks. No bucket has this id.
pub(crate) const ALL_BUCKETS: BucketId = BucketId(0);

/// Length of an encoded [`Mark`].
const MARK_LEN: usize = 24;

/// The durable GC state of a bucket's partition: three timestamps that only rise while the node is a replica of it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Mark {
    /// All dead records up to this timestamp are collected. 0 if the node is not a replica.
    pub floor: Hlc,
    /// Versions up to this timestamp are accepted only from other replicas.
    pub close: Hlc,
    /// The node holds, creates and accepts no counted hint up to this timestamp.
    pub promise: Hlc,
}

impl Mark {
    /// Encodes the mark for storage, as three big-endian integers.
    #[must_use]
    pub fn encode(self) -> Bytes {
        let mut out = BytesMut::with_capacity(MARK_LEN);
        out.put_u64(self.floor.0);
        out.put_u64(self.close.0);
        out.put_u64(self.promise.0);
        out.freeze()
    }

    /// Decodes the output of [`Self::encode`]; returns `None` for any other length.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes: &[u8; MARK_LEN] = bytes.try_into().ok()?;
        let number = |at: usize| {
            let mut word = [0; 8];
            word.copy_from_slice(&bytes[at..at + 8]);
            Hlc(u64::from_be_bytes(word))
        };
        Some(Self {
            floor: number(0),
            close: number(8),
            promise: number(16),
        })
    }
}

/// The purpose of a repair session that GC requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum GcSessionPurpose {
    /// The compare step of a raise to this timestamp: both sides get the records up to it that they lack.
    Raise(OpId, Hlc),
    /// This replica has a lower floor than its peer, and needs to find the records to drop.
    Rebuild(Hlc),
}

/// A repair session that GC has requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct GcSessionRequest {
    pub(crate) why: GcSessionPurpose,
    pub(crate) tree: TreeId,
    pub(crate) peer: NodeId,
}

/// A record up to the new floor that the replica with the higher floor does not hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RecordToDrop {
    pub(crate) digest: Digest,
    /// The record that the other replica holds instead.
    pub(crate) instead: Option<Record>,
}

/// The records that a rebuild will drop.
#[derive(Debug, Default)]
pub(crate) struct DropSet {
    pub(crate) records: BTreeMap<Cursor, RecordToDrop>,
    /// There are more than these.
    pub(crate) overflowed: bool,
}

/// A finished GC session; `found` is `None` if it failed.
#[derive(Debug)]
pub(crate) struct GcSessionResult {
    pub(crate) wanted: GcSessionRequest,
    pub(crate) found: Option<DropSet>,
}

/// A shard's floor state, shared by its components.
#[derive(Debug, Default)]
pub(crate) struct Floors {
    places: BTreeMap<TreeId, Place>,
    pub(crate) occupancy: Occupancy,
    /// Whether a ring change is running.
    is_joint: bool,
    /// The trees whose mark is not all zero.
    marked: TreeSet,
    /// An upper bound of the quick promises of each partition's previous replicas, in all buckets.
    inherited_promises: BTreeMap<PartitionId, Hlc>,
    /// Partitions for which another replica has reported a higher floor: the highest, and that replica.
    behind: BTreeMap<TreeId, (Hlc, NodeId)>,
    /// Gained partitions that have not inherited the previous replicas' close yet. Their transfer is not
    /// complete until they have.
    pub(crate) inheriting: TreeSet,
    /// Partitions that are receiving a transfer. A transfer and a rebuild of one partition exclude each
    /// other, because records that the rebuild refuses would count as transferred.
    pub(crate) covering: BTreeSet<PartitionId>,
    /// Partitions whose transfer has had a session under this ring version. A gained partition is not rebuilt before that,
    /// because the rebuild would fetch all records, and the transfer would copy them again.
    pub(crate) cover_begun: BTreeSet<PartitionId>,
    /// Sessions for the repair component to start.
    pub(crate) wanted: VecDeque<GcSessionRequest>,
    /// Finished sessions, for GC to process.
    pub(crate) over: VecDeque<GcSessionResult>,
    pub(crate) roles: FallbackRoles,
    pub(crate) kept: KeptQueue,
    /// The trees whose estimate has changed since it was saved.
    changed: BTreeSet<TreeId>,
    /// The trees with a register in `kept`, of which their stored estimate does not know.
    pub(crate) newly_kept: BTreeSet<TreeId>,
    /// How far floors are ahead of physical time, in microseconds.
    clock_offset: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Place {
    pub(crate) mark: Mark,
    /// The stored floor of a partition with a hole. It is not in force, because a missing record is no deletion there.
    suspended: Hlc,
    /// Versions up to this timestamp are accepted only from replicas with at least this floor. It equals
    /// the floor, or the target floor during a rebuild.
    intake: Hlc,
    /// The highest floor that another replica has reported. It stays known when a rebuild to it fails.
    heard: Hlc,
    pub(crate) rebuilding: bool,
    /// Saves each write a lookup in [`Occupancy`].
    is_occupied: bool,
    /// Set if the tree was vacant until the running ring change.
    filling: Option<Box<Filling>>,
    watch: Option<Watch>,
    estimate: Estimate,
    /// Saves each write a lookup in [`Floors::changed`].
    is_changed: bool,
    stored: Stored,
    expiry: Expiry,
    /// The highest version that was written since this node started.
    pub(crate) newest: Hlc,
    no_room: Option<DiskFullGap>,
}

/// Records were refused because the disk was full.
#[derive(Clone, Copy, Debug)]
struct DiskFullGap {
    since: Mono,
    /// The lowest refused version. This replica may lack records from there on.
    oldest: Hlc,
}

/// The partition's estimate on disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stored {
    #[default]
    Nothing,
    WithoutKept,
    /// After a restart, it causes a scan for the registers whose receipts keep values.
    WithKept,
}

impl Floors {
    pub(crate) fn place(&self, tree: TreeId) -> Option<&Place> {
        self.places.get(&tree)
    }

    fn place_mut(&mut self, tree: TreeId) -> &mut Place {
        self.places.entry(tree).or_default()
    }

    /// Returns the place of a tree that is about to get a record or a floor.
    fn occupy(&mut self, tree: TreeId) -> &mut Place {
        let place = self.places.entry(tree).or_default();
        if !std::mem::replace(&mut place.is_occupied, true) {
            if self.occupancy.is_vacant(tree) {
                // All of its records will be tracked, so no scan has to count them.
                place.estimate.is_known = true;
                place.filling = self.is_joint.then(Box::default);
                self.occupancy.unwritten.insert(tree);
            }
            self.occupancy.insert(tree);
        }
        place
    }

    pub(crate) fn on_config(&mut self, topo: &Topology, view: &View) {
        let was_joint = std::mem::replace(&mut self.is_joint, view.config.target.is_some());
        if was_joint && !self.is_joint {
            for place in self.places.values_mut() {
                place.filling = None;
            }
        }
        self.occupancy.on_config(topo, view);
        self.roles.retain_existing(view);
        self.marked.retain_existing(view);
        self.inheriting.retain_existing(view);
    }

    pub(crate) fn marked(&self) -> &TreeSet {
        &self.marked
    }

    /// Returns the timestamp up to which all ballots count as promised.
    pub(crate) fn ballot_close(&self, tree: TreeId) -> Hlc {
        self.mark(tree).close.max(self.inherited_promise(tree.1))
    }

    pub(crate) fn inherited_promise(&self, partition: PartitionId) -> Hlc {
        self.inherited_promises
            .get(&partition)
            .copied()
            .unwrap_or_default()
    }

    /// Promises all ballots of the partition up to `to`. Returns the write that persists this.
    pub(crate) fn inherit_promise(&mut self, partition: PartitionId, to: Hlc) -> Write {
        let close = self.inherited_promise(partition).max(to);
        self.inherited_promises.insert(partition, close);
        let mark = Mark {
            close,
            ..Mark::default()
        };
        Write::StatePut {
            key: StateKey::Floor(ALL_BUCKETS, partition),
            value: mark.encode(),
        }
    }

    pub(crate) fn mark(&self, tree: TreeId) -> Mark {
        self.place(tree).map(|place| place.mark).unwrap_or_default()
    }

    pub(crate) fn floor(&self, tree: TreeId) -> Hlc {
        self.mark(tree).floor
    }

    /// Returns the floor that a sender must have for its versions up to that floor to be accepted.
    pub(crate) fn intake(&self, tree: TreeId) -> Hlc {
        self.place(tree).map_or(Hlc(0), |place| {
            assert!(
                place.intake >= place.mark.floor,
                "a collected version needs a sender with that floor"
            );
            place.intake
        })
    }

    pub(crate) fn is_rebuilding(&self, tree: TreeId) -> bool {
        self.place(tree).is_some_and(|place| place.rebuilding)
    }

    /// Restores a mark that was persisted before the restart.
    pub(crate) fn restore(&mut self, tree: TreeId, mark: Mark) {
        if tree.0 == ALL_BUCKETS {
            self.inherited_promises.insert(tree.1, mark.close);
            return;
        }
        if mark != Mark::default() {
            self.marked.insert(tree);
        }
        if mark.floor > Hlc(0) {
            self.occupancy.insert(tree);
        }
        self.behind.remove(&tree);
        let place = self.place_mut(tree);
        place.mark = mark;
        place.intake = mark.floor;
    }

    /// Records the floor that another replica has reported.
    pub(crate) fn hear(&mut self, tree: TreeId, from: NodeId, floor: Hlc) {
        if floor > self.floor(tree) {
            let heard = &mut self.place_mut(tree).heard;
            *heard = floor.max(*heard);
            let known = self.behind.entry(tree).or_insert((floor, from));
            if known.0 <= floor {
                *known = (floor, from);
            }
        }
    }

    /// Returns the timestamp up to which copies from a replica at `floor` need no change log entry. The sender's own
    /// floor is not enough, because a replica that has lost data reports 0.
    pub(crate) fn logged_up_to(&self, tree: TreeId, floor: Hlc) -> Hlc {
        self.place(tree).map_or(floor, |it| it.heard.max(floor))
    }

    /// Whether a record is collected at the current floor, and must be hidden from reads.
    pub(crate) fn is_dead(&self, tree: TreeId, dead_at: Option<Hlc>) -> bool {
        dead_at.is_some_and(|at| at <= self.floor(tree))
    }

    // ---- updates

    /// Returns the trees with any state whose bucket the latest config moved or deleted.
    pub(crate) fn changed_trees(&self, placement: &Placement) -> BTreeSet<TreeId> {
        let places = placement.changed_keys(&self.places).into_iter();
        places.chain(placement.changed_keys(&self.behind)).collect()
    }

    pub(crate) fn forget(&mut self, tree: TreeId) {
        let place = self.places.remove(&tree);
        if place.is_some_and(|it| it.stored != Stored::Nothing) {
            self.changed.insert(tree);
        } else {
            self.changed.remove(&tree);
        }
        self.newly_kept.remove(&tree);
        self.unhear(tree);
    }

    /// Resets the floor, when the node is no longer a replica or may have lost records. Returns whether it had one.
    pub(crate) fn fall(&mut self, tree: TreeId) -> bool {
        self.unhear(tree);
        let place = self.place_mut(tree);
        let had = place.mark.floor.max(place.suspended) > Hlc(0);
        (place.mark.floor, place.intake, place.suspended) = (Hlc(0), Hlc(0), Hlc(0));
        (place.expiry, place.watch) = (Expiry::default(), None);
        *self.estimate_mut(tree) = Estimate::default();
        had
    }

    /// Resets the floor in memory only, until [`Self::resume`]. The replica then rebuilds from one without a hole, if there
    /// is any. Otherwise the floor would be lost with the other replicas' floors, and revisions could start again.
    pub(crate) fn suspend(&mut self, tree: TreeId) {
        let floor = self.floor(tree);
        self.fall(tree);
        self.place_mut(tree).suspended = floor;
    }

    /// Puts a suspended floor in force again, now that the hole is refilled.
    pub(crate) fn resume(&mut self, tree: TreeId) {
        let suspended = self
            .places
            .get_mut(&tree)
            .map(|it| std::mem::take(&mut it.suspended));
        if let Some(floor) = suspended.filter(|&it| it > self.floor(tree)) {
            self.raise(tree, floor);
        }
    }

    /// Whether this node must inherit the replicas' close before it may act as a fallback replica.
    pub(crate) fn is_role_unasked(&self, tree: TreeId) -> bool {
        self.roles.unasked.contains(tree)
    }

    pub(crate) fn promise(&mut self, tree: TreeId, to: Hlc) {
        self.marked.insert(tree);
        let mark = &mut self.place_mut(tree).mark;
        mark.promise = mark.promise.max(to);
    }

    pub(crate) fn close(&mut self, tree: TreeId, to: Hlc) {
        self.marked.insert(tree);
        let mark = &mut self.place_mut(tree).mark;
        mark.close = mark.close.max(to);
    }

    pub(crate) fn raise(&mut self, tree: TreeId, to: Hlc) {
        self.marked.insert(tree);
        let place = self.occupy(tree);
        let mark = &mut place.mark;
        mark.floor = mark.floor.max(to);
        mark.close = mark.close.max(to);
        place.intake = place.intake.max(mark.floor);
        let floor = mark.floor;
        for counts in place.estimate.all_counts() {
            counts.dead.join_upto(floor);
        }
        if self.behind.get(&tree).is_some_and(|known| known.0 <= floor) {
            self.unhear(tree);
        }
    }

    /// Returns the partitions for which another replica has a higher floor.
    pub(crate) fn behind(&self) -> Vec<(TreeId, (Hlc, NodeId))> {
        let behind = self.behind.iter();
        behind
            .map(|(&tree, &(floor, peer))| {
                assert!(floor > self.floor(tree), "a rebuild only raises the floor");
                (tree, (floor, peer))
            })
            .collect()
    }

    pub(crate) fn count_behind(&self) -> usize {
        self.behind.len()
    }

    pub(crate) fn unhear(&mut self, tree: TreeId) {
        self.behind.remove(&tree);
    }

    pub(crate) fn begin_rebuild(&mut self, tree: TreeId, floor: Hlc, watch: Watch) {
        self.close(tree, floor);
        self.watch(tree, watch);
        let place = self.place_mut(tree);
        place.rebuilding = true;
        place.intake = place.intake.max(floor);
    }

    pub(crate) fn end_rebuild(&mut self, tree: TreeId) {
        self.unwatch(tree);
        let place = self.place_mut(tree);
        place.rebuilding = false;
        place.intake = place.mark.floor;
    }

    pub(crate) fn inherited(&mut self, tree: TreeId) {
        self.inheriting.remove(tree);
        self.role_inherited(tree);
    }

    pub(crate) fn inherited_all(&mut self, bucket: BucketId, partitions: &PartitionSet) {
        self.inheriting.remove_all(bucket, partitions);
        self.roles.unasked.remove_all(bucket, partitions);
    }

    pub(crate) fn role_inherited(&mut self, tree: TreeId) {
        self.roles.unasked.remove(tree);
    }

    /// Forgets the floors that peers reported under an older ring.
    pub(crate) fn unhear_all(&mut self) {
        self.behind.clear();
    }

    // ---- estimates

    pub(crate) fn estimate(&self, tree: TreeId) -> Option<&Estimate> {
        self.place(tree).map(|place| &place.estimate)
    }

    /// Returns the counts, if they cover the records of earlier runs.
    pub(crate) fn known_counts(&self, tree: TreeId) -> Option<&Counts> {
        let known = self.estimate(tree).filter(|it| it.is_known);
        known.map(|it| &it.counts)
    }

    /// Returns the estimate for a change, which will be saved.
    pub(crate) fn estimate_mut(&mut self, tree: TreeId) -> &mut Estimate {
        let place = self.places.entry(tree).or_default();
        if !std::mem::replace(&mut place.is_changed, true) {
            self.changed.insert(tree);
        }
        &mut place.estimate
    }

    /// Returns since when the partition has waited for a scan, which is `now` at the latest.
    pub(crate) fn begin_waiting(&mut self, tree: TreeId, now: u64) -> u64 {
        let since = self.estimate(tree).and_then(|it| it.waiting_since);
        let since = since.filter(|&since| since <= now);
        since.unwrap_or_else(|| *self.estimate_mut(tree).waiting_since.insert(now))
    }

    /// Restores an estimate that was persisted before the restart. The partition of an unreadable one is counted again.
    pub(crate) fn restore_estimate(&mut self, tree: TreeId, estimate: Option<Estimate>) {
        self.occupancy.insert(tree);
        self.place_mut(tree).stored = Stored::WithoutKept;
        *self.estimate_mut(tree) = estimate.unwrap_or_default();
    }

    pub(crate) fn is_estimate_stored(&self, tree: TreeId) -> bool {
        self.place(tree)
            .is_some_and(|place| place.stored != Stored::Nothing)
    }

    pub(crate) fn on_estimate_stored(&mut self, tree: TreeId, has_kept: bool) {
        self.place_mut(tree).stored = if has_kept {
            Stored::WithKept
        } else {
            Stored::WithoutKept
        };
    }

    pub(crate) fn mark_changed(&mut self, tree: TreeId) {
        self.changed.insert(tree);
    }

    pub(crate) fn mark_all_changed(&mut self) {
        self.changed.extend(self.places.keys());
    }

    pub(crate) fn take_changed(&mut self) -> BTreeSet<TreeId> {
        for tree in &self.changed {
            if let Some(place) = self.places.get_mut(tree) {
                place.is_changed = false;
            }
        }
        std::mem::take(&mut self.changed)
    }

    // ---- write tracking

    pub(crate) fn watch(&mut self, tree: TreeId, watch: Watch) {
        self.place_mut(tree).watch = Some(watch);
    }

    pub(crate) fn unwatch(&mut self, tree: TreeId) {
        self.place_mut(tree).watch = None;
    }

    pub(crate) fn watched(&self, tree: TreeId) -> Option<&Watch> {
        self.place(tree)?.watch.as_ref()
    }

    /// Tracks a record that is about to be written. Every write path must call this.
    pub(crate) fn touch(&mut self, tree: TreeId, key: &RecordKey, record: &Record) {
        if let Some(filling) = &mut self.track(tree, key, record).filling {
            filling.on_write(key.token);
        }
    }

    /// Like [`Self::touch`], for a record of a transfer. Returns whether its key certainly has no record yet.
    pub(crate) fn touch_transferred(
        &mut self,
        tree: TreeId,
        key: &RecordKey,
        record: &Record,
    ) -> bool {
        let filling = self.track(tree, key, record).filling.as_mut();
        filling.is_some_and(|it| it.on_transferred(key.token))
    }

    fn track(&mut self, tree: TreeId, key: &RecordKey, record: &Record) -> &mut Place {
        let dead_at = self.dead_at(record).or_else(|| may_die_at(record));
        let (version, times) = (record.version().hlc, record.expiry_times());
        let size = Size::of_record(key.key.len() + record.len());
        self.track_expiry(tree, key, times);
        for counts in self.estimate_mut(tree).all_counts() {
            counts.add_written(size, dead_at.is_some() && record.is_deletion());
            counts.add_garbage(size, dead_at, times);
        }
        let place = self.occupy(tree);
        place.newest = place.newest.max(version);
        if let Some(watch) = &mut place.watch {
            watch.on_write(key, version);
        }
        place
    }
}

impl LocalCx<'_> {
    /// Returns the record, unless it is collected at the current floor.
    pub(crate) fn alive(&self, tree: TreeId, record: Option<Record>) -> Option<Record> {
        record.filter(|record| !self.floors.is_dead(tree, self.floors.dead_at(record)))
    }

    /// Merges a sibling set that was read at `floor` into the stored one, without the values that were collected here.
    /// Returns `None` during a rebuild if it is not yet known whether a value was collected.
    pub(crate) fn merge_siblings(
        &self,
        tree: TreeId,
        stored: Option<&Record>,
        incoming: &Record,
        floor: Hlc,
    ) -> Option<Record> {
        let mut merged = match stored {
            Some(stored) => stored.clone().merge(incoming.clone()).ok()?,
            None => incoming.clone(),
        };
        let (own, intake) = (self.floors.floor(tree), self.intake(tree));
        if floor < own.min(intake) {
            merged = without_collected(&merged, own, stored);
        }
        let is_certain =
            floor.max(own) >= intake || without_collected(&merged, intake, stored) == merged;
        is_certain.then_some(merged)
    }

    /// Persists the partition's current in-memory mark.
    pub(crate) fn store_mark(&mut self, tree: TreeId) -> CommitId {
        self.store_mark_as(tree, self.floors.mark(tree), Vec::new())
    }

    pub(crate) fn store_mark_as(
        &mut self,
        (bucket, partition): TreeId,
        mark: Mark,
        with: Vec<Write>,
    ) -> CommitId {
        let place = self.floors.place((bucket, partition));
        let floor = place.map_or(mark.floor, |it| it.suspended.max(mark.floor));
        let mut writes = with;
        writes.push(Write::StatePut {
            key: StateKey::Floor(bucket, partition),
            value: Mark { floor, ..mark }.encode(),
        });
        self.commit_with_floor(Owner::Gc, writes, Sync::Fsync, mark.floor)
    }

    /// Checks whether a version may be accepted for `purpose` from a sender at `floor`.
    ///
    /// # Errors
    /// Returns the reason for refusing it.
    pub(crate) fn admit_version(
        &self,
        tree: TreeId,
        version: Version,
        purpose: WritePurpose,
        floor: Hlc,
    ) -> Result<(), Refusal> {
        match purpose {
            WritePurpose::Client | WritePurpose::Hint => {
                if self.floors.inheriting.contains(tree) {
                    return Err(Refusal::Inheriting);
                }
                let is_closed = version.hlc <= self.floors.mark(tree).close;
                if is_closed && !self.topo.has(Mutant::FloorBeforeCloses) {
                    return Err(Refusal::Closed);
                }
            }
            WritePurpose::Repair => {
                if !self.takes(tree, version, floor) && !self.topo.has(Mutant::ReadIgnoresFloor) {
                    return Err(Refusal::Closed);
                }
                if floor == Hlc(0) && self.awaits_floors(tree) {
                    return Err(Refusal::Inheriting);
                }
            }
        }
        Ok(())
    }

    /// Whether a new replica cannot tell yet which copies to log. It learns the replicas' floors with their closes.
    pub(crate) fn awaits_floors(&self, tree: TreeId) -> bool {
        self.floors.inheriting.contains(tree) && self.topo.has_change_log(tree.0)
    }

    /// Whether a version may be accepted from a replica at `floor`.
    pub(crate) fn takes(&self, tree: TreeId, version: Version, floor: Hlc) -> bool {
        let intake = self.intake(tree);
        version.hlc > intake || floor >= intake
    }

    /// Returns the timestamp up to which versions are accepted only from replicas with at least that floor.
    pub(crate) fn intake(&self, tree: TreeId) -> Hlc {
        if self.topo.has(Mutant::LowerFloorTrusted) {
            return Hlc(0);
        }
        self.floors.intake(tree)
    }

    /// Whether this node may accept a counted hint with this version.
    pub(crate) fn may_promise(&self, tree: TreeId, version: Version) -> bool {
        let role = self.floors.roles.since(tree);
        version.hlc > self.floors.mark(tree).promise.max(role)
    }

    /// Returns the highest timestamp that this node would close in the partition now, by its own clock. On
    /// a full disk the limit stays below the refused records, which the replica lacks and cannot store.
    /// Older tombstones and expired values can still be collected, which frees space.
    pub(crate) fn limit(&self, tree: TreeId) -> Hlc {
        let limit = limit_of(self.topo, self.now, self.floors.place(tree));
        if !self.topo.has_registers(tree.0) {
            return limit;
        }
        // A deleted register still holds its idempotency keys.
        let leap = self.topo.recent_leap(self.now.wall);
        Hlc::from_micros(limit.micros().saturating_sub(leap))
    }

    /// Returns whether a write that this node's full disk has refused keeps the partition's floor down.
    pub(crate) fn is_limited_by_full_disk(&self, tree: TreeId) -> bool {
        let full = self.floors.place(tree).and_then(|place| place.no_room);
        full.is_some_and(|full| is_of_late(self.topo, self.now, &full))
    }

    /// Records that a write of `version` was refused because the disk is full.
    pub(crate) fn note_full(&mut self, tree: TreeId, version: Hlc) {
        let known = self.floors.place(tree).and_then(|place| place.no_room);
        let new = DiskFullGap {
            since: self.now.mono,
            oldest: version,
        };
        let mut full = known
            .filter(|full| is_of_late(self.topo, self.now, full))
            .unwrap_or(new);
        full.oldest = full.oldest.min(version);
        self.floors.place_mut(tree).no_room = Some(full);
    }
}

/// [`LocalCx::limit`] for callers without a context.
pub(crate) fn limit_of(topo: &Topology, now: Now, place: Option<&Place>) -> Hlc {
    let full = place.and_then(|place| place.no_room.filter(|full| is_of_late(topo, now, full)));
    let refused = full.map_or(u64::MAX, |full| full.oldest.micros());
    let upto = now.wall.0.min(refused);
    Hlc::from_micros(upto.saturating_sub(topo.settings.floor_margin))
}

/// Whether a disk-full refusal is recent enough to limit the floor. An old one may have been repaired
/// since, and must not block a raise; if it has not, the raise fails and records the refusal again.
fn is_of_late(topo: &Topology, now: Now, full: &DiskFullGap) -> bool {
    now.mono.since(full.since) <= 2 * topo.settings.floor_interval
}

#[cfg(test)]
mod tests;
