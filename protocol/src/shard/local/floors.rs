//! The floor of each partition, and the rules by which it admits and hides versions. Garbage collection
//! (`shard/gc.rs`) raises floors and states their invariants.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::{BufMut, Bytes, BytesMut};
use torc_ring::{ConflictMode, NodeId};

use crate::conflict::sibling_set::{may_die_at, without_collected};
use crate::io::store::{CommitId, StateKey, Sync, Write};
use crate::mutant::Mutant;
use crate::shard::effects::Owner;
use crate::shard::local::LocalCx;
use crate::shard::topology::{Placement, Topology, TreeId};
use crate::types::hlc::Hlc;
use crate::types::record::Record;
use crate::types::time::{Mono, Now};
use crate::types::version::{Digest, Version};
use crate::wire::message::{Cursor, OpId, RecordKey, Refusal, WritePurpose};

mod ages;
mod expiry;

pub(crate) use self::ages::Ages;

/// Keys that one rebuild may drop.
pub(crate) const DOOMED_MAX: usize = 262_144;

/// Keys that may be written to while a copy is watched; more end the watch.
const TOUCHED_MAX: usize = 65_536;
/// Length of an encoded [`Mark`].
const MARK_LEN: usize = 24;

/// What a node must not forget about a bucket's partition: three timestamps that only rise as long as it
/// owns the partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Mark {
    /// Everything dead up to here has been collected. 0 where the node is no owner.
    pub floor: Hlc,
    /// Versions up to here come only from other owners.
    pub close: Hlc,
    /// No counted hint up to here is held, created or taken.
    pub promise: Hlc,
}

impl Mark {
    /// For the disk: three numbers, big endian.
    #[must_use]
    pub fn encode(self) -> Bytes {
        let mut out = BytesMut::with_capacity(MARK_LEN);
        out.put_u64(self.floor.0);
        out.put_u64(self.close.0);
        out.put_u64(self.promise.0);
        out.freeze()
    }

    /// What [`Self::encode`] made; `None` for anything else.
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

/// Why a session is held for a floor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Why {
    /// That comparison of a raise to this timestamp: both sides get what they lack up to there.
    Raise(OpId, Hlc),
    /// This side has a lower floor than the other, and wants to know what to drop.
    Rebuild(Hlc),
}

/// A session that is wanted, or over.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Wanted {
    pub(crate) why: Why,
    pub(crate) tree: TreeId,
    pub(crate) peer: NodeId,
}

/// A record up to the new floor that the owner with the higher floor does not hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Doomed {
    pub(crate) digest: Digest,
    /// What that owner holds instead.
    pub(crate) instead: Option<Record>,
}

/// What a rebuild will drop, by key.
pub(crate) type Doom = BTreeMap<Cursor, Doomed>;

/// A session for a floor that is over; with what it found, if all went well.
#[derive(Debug)]
pub(crate) struct Over {
    pub(crate) wanted: Wanted,
    pub(crate) found: Option<Doom>,
}

/// What a shard knows about floors; shared by its machines.
#[derive(Debug, Default)]
pub(crate) struct Floors {
    places: BTreeMap<TreeId, Place>,
    /// Partitions for which another replica has reported a higher floor: the highest, and that replica.
    behind: BTreeMap<TreeId, (Hlc, NodeId)>,
    /// Gained partitions of which the closes of the owners before are not known yet: nothing of them is
    /// complete.
    pub(crate) inheriting: BTreeSet<TreeId>,
    /// Copies that a session of a ring change brings something to now. None of them is rebuilt meanwhile, and
    /// none that is rebuilt is covered: what a rebuild refuses would count as covered.
    pub(crate) covering: BTreeSet<TreeId>,
    /// Sessions that somebody should hold.
    pub(crate) wanted: VecDeque<Wanted>,
    /// Sessions that are over.
    pub(crate) over: VecDeque<Over>,
    /// The latest `role_since` of all places.
    newest_role: Hlc,
    /// How far floors are ahead of physical time, in microseconds.
    clock_offset: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Place {
    pub(crate) mark: Mark,
    /// Versions up to here are taken only from owners with at least such a floor: the floor, or the one that
    /// a rebuild is going to have.
    intake: Hlc,
    rebuilding: bool,
    /// This node has been able to stand in for an owner since then.
    role_since: Hlc,
    /// It can stand in, and has not asked the owners yet how far they had closed before it could.
    role_unasked: bool,
    /// Keys that were written to since the watch began, with the greatest version.
    watch: Option<Watch>,
    pub(crate) dying: Dying,
    /// When the records that were counted are dead.
    pub(crate) ages: Ages,
    /// The same of the last look, while the records are looked at anew.
    pub(crate) ages_before: Option<Ages>,
    no_room: Option<NoRoom>,
}

/// Records were refused because the disk was full.
#[derive(Clone, Copy, Debug)]
struct NoRoom {
    since: Mono,
    /// The least of their versions: this copy may lack some from there on.
    oldest: Hlc,
}

#[derive(Debug, Default)]
struct Watch {
    touched: BTreeMap<Cursor, Hlc>,
    overflowed: bool,
}

/// What is known of records that will be dead at some floor.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Dying {
    /// Everything that was stored before has been looked at.
    pub(crate) known: bool,
    /// The least floor at which one of them is dead; `None` when there are none.
    pub(crate) earliest: Option<Hlc>,
}

impl Floors {
    pub(crate) fn place(&self, tree: TreeId) -> Option<&Place> {
        self.places.get(&tree)
    }

    fn place_mut(&mut self, tree: TreeId) -> &mut Place {
        self.places.entry(tree).or_default()
    }

    pub(crate) fn mark(&self, tree: TreeId) -> Mark {
        self.place(tree).map(|place| place.mark).unwrap_or_default()
    }

    pub(crate) fn floor(&self, tree: TreeId) -> Hlc {
        self.mark(tree).floor
    }

    /// The floor that a sender must have for versions up to it.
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

    pub(crate) fn dying(&self, tree: TreeId) -> Dying {
        self.place(tree)
            .map(|place| place.dying)
            .unwrap_or_default()
    }

    /// Takes over what an earlier life has stored.
    pub(crate) fn restore(&mut self, tree: TreeId, mark: Mark) {
        self.behind.remove(&tree);
        let place = self.place_mut(tree);
        place.mark = mark;
        place.intake = mark.floor;
    }

    /// An owner has said which floor it has.
    pub(crate) fn hear(&mut self, tree: TreeId, from: NodeId, floor: Hlc) {
        if floor > self.floor(tree) {
            let known = self.behind.entry(tree).or_insert((floor, from));
            if known.0 <= floor {
                *known = (floor, from);
            }
        }
    }

    /// Whether a state is to be left out of what is read.
    pub(crate) fn is_dead(&self, tree: TreeId, dead_at: Option<Hlc>) -> bool {
        dead_at.is_some_and(|at| at <= self.floor(tree))
    }

    // ---- what changes

    /// Returns the trees with any state whose bucket the latest config moved or deleted.
    pub(crate) fn changed_trees(&self, placement: &Placement) -> BTreeSet<TreeId> {
        let places = placement.changed_keys(&self.places).into_iter();
        places.chain(placement.changed_keys(&self.behind)).collect()
    }

    pub(crate) fn forget(&mut self, tree: TreeId) {
        self.places.remove(&tree);
        self.unhear(tree);
    }

    /// The node does not own it any more, or may lack records of it: answers whether it had a floor.
    pub(crate) fn fall(&mut self, tree: TreeId) -> bool {
        self.unhear(tree);
        let place = self.place_mut(tree);
        let had = place.mark.floor > Hlc(0);
        (place.mark.floor, place.intake) = (Hlc(0), Hlc(0));
        (place.dying, place.watch) = (Dying::default(), None);
        (place.ages, place.ages_before) = (Ages::default(), None);
        had
    }

    pub(crate) fn take_role(&mut self, tree: TreeId, since: Hlc) {
        let place = self.place_mut(tree);
        place.role_since = place.role_since.max(since);
        place.role_unasked = true;
        self.newest_role = self.newest_role.max(since);
    }

    /// Roles that are said to begin later than `latest` were taken while the clock was ahead: they begin `now`.
    pub(crate) fn mend_roles(&mut self, now: Hlc, latest: Hlc) {
        if self.newest_role <= latest {
            return;
        }
        for place in self.places.values_mut() {
            assert!(
                place.role_since <= self.newest_role,
                "`newest_role` bounds every role"
            );
            if place.role_since > latest {
                place.role_since = now;
            }
        }
        self.newest_role = latest.max(now);
    }

    /// Whether this node has to ask how far the owners have closed before it may stand in.
    pub(crate) fn is_role_unasked(&self, tree: TreeId) -> bool {
        self.place(tree).is_some_and(|place| place.role_unasked)
    }

    pub(crate) fn promise(&mut self, tree: TreeId, to: Hlc) {
        let mark = &mut self.place_mut(tree).mark;
        mark.promise = mark.promise.max(to);
    }

    pub(crate) fn close(&mut self, tree: TreeId, to: Hlc) {
        let mark = &mut self.place_mut(tree).mark;
        mark.close = mark.close.max(to);
    }

    pub(crate) fn raise(&mut self, tree: TreeId, to: Hlc) {
        let place = self.place_mut(tree);
        let mark = &mut place.mark;
        mark.floor = mark.floor.max(to);
        mark.close = mark.close.max(to);
        place.intake = place.intake.max(mark.floor);
        let floor = mark.floor;
        if self.behind.get(&tree).is_some_and(|known| known.0 <= floor) {
            self.unhear(tree);
        }
    }

    /// Partitions of which another owner has a higher floor.
    pub(crate) fn behind(&self) -> Vec<(TreeId, (Hlc, NodeId))> {
        let behind = self.behind.iter();
        behind
            .map(|(&tree, &(floor, peer))| {
                assert!(floor > self.floor(tree), "a rebuild only raises the floor");
                (tree, (floor, peer))
            })
            .collect()
    }

    pub(crate) fn is_behind(&self, tree: TreeId) -> bool {
        self.behind.contains_key(&tree)
    }

    pub(crate) fn unhear(&mut self, tree: TreeId) {
        self.behind.remove(&tree);
    }

    pub(crate) fn begin_rebuild(&mut self, tree: TreeId, floor: Hlc) {
        self.close(tree, floor);
        self.watch(tree);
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

    /// These partitions, and no others, wait for the closes of other owners.
    pub(crate) fn inherit_only(&mut self, trees: BTreeSet<TreeId>) {
        self.inheriting = trees;
    }

    pub(crate) fn inherited(&mut self, tree: TreeId) {
        self.inheriting.remove(&tree);
        if let Some(place) = self.places.get_mut(&tree) {
            place.role_unasked = false;
        }
    }

    /// What others have said of their floors belongs to an older ring.
    pub(crate) fn unhear_all(&mut self) {
        self.behind.clear();
    }

    /// What will be dead one day is counted from here on, while the records are looked at.
    pub(crate) fn begin_count(&mut self, tree: TreeId) {
        let place = self.place_mut(tree);
        place.dying = Dying::default();
        let ages = std::mem::take(&mut place.ages);
        place.ages_before.get_or_insert(ages);
    }

    /// The looking has ended early.
    pub(crate) fn uncounted(&mut self, tree: TreeId) {
        self.place_mut(tree).dying.known = false;
    }

    pub(crate) fn counted(&mut self, tree: TreeId, earliest: Option<Hlc>, ages: &Ages) {
        let place = self.place_mut(tree);
        place.ages.add_all(ages);
        place.ages_before = None;
        let dying = &mut place.dying;
        dying.known = true;
        let both = [dying.earliest, earliest];
        dying.earliest = both.into_iter().flatten().min();
    }

    // ---- watching what is written

    pub(crate) fn watch(&mut self, tree: TreeId) {
        self.place_mut(tree).watch = Some(Watch::default());
    }

    pub(crate) fn unwatch(&mut self, tree: TreeId) {
        self.place_mut(tree).watch = None;
    }

    /// What was written to since the watch began; `None` when too much was.
    pub(crate) fn touched(&self, tree: TreeId) -> Option<&BTreeMap<Cursor, Hlc>> {
        let watch = self.place(tree)?.watch.as_ref()?;
        assert!(watch.touched.len() <= TOUCHED_MAX, "a watch is bounded");
        (!watch.overflowed).then_some(&watch.touched)
    }

    /// A record is about to be written: every way of writing records comes by here.
    pub(crate) fn touch(&mut self, tree: TreeId, key: &RecordKey, record: &Record) {
        let dead_at = self.dead_at(record);
        let place = self.place_mut(tree);
        if let Some(dead_at) = dead_at.or_else(|| may_die_at(record)) {
            let earliest = place.dying.earliest.unwrap_or(dead_at);
            place.dying.earliest = Some(earliest.min(dead_at));
            place.ages.add(dead_at, 1);
        }
        if let Some(watch) = &mut place.watch {
            if watch.touched.len() >= TOUCHED_MAX {
                watch.overflowed = true;
                return;
            }
            let at = Cursor {
                token: key.token,
                key: crate::wire::Blob(key.detached().key),
            };
            let version = record.version().hlc;
            let seen = watch.touched.entry(at).or_insert(version);
            *seen = version.max(*seen);
        }
    }
}

impl LocalCx<'_> {
    /// The record, unless it is dead by the floor.
    pub(crate) fn alive(&self, tree: TreeId, record: Option<Record>) -> Option<Record> {
        record.filter(|record| !self.floors.is_dead(tree, self.floors.dead_at(record)))
    }

    /// Merges a sibling set that was read at `floor` into the stored one, without the values that were
    /// collected here. `None` during a rebuild that cannot tell yet whether a value was.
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

    /// Stores the mark of a partition as it is now in memory.
    pub(crate) fn store_mark(&mut self, tree: TreeId) -> CommitId {
        self.store_mark_as(tree, self.floors.mark(tree), Vec::new())
    }

    pub(crate) fn store_mark_as(
        &mut self,
        (bucket, partition): TreeId,
        mark: Mark,
        with: Vec<Write>,
    ) -> CommitId {
        let mut writes = with;
        writes.push(Write::StatePut {
            key: StateKey::Floor(bucket, partition),
            value: mark.encode(),
        });
        self.commit(Owner::Gc, writes, Sync::Fsync)
    }

    /// Whether a version may be taken that comes this way, with that floor.
    ///
    /// # Errors
    /// Says why not.
    pub(crate) fn admit_version(
        &self,
        tree: TreeId,
        version: Version,
        purpose: WritePurpose,
        floor: Hlc,
    ) -> Result<(), Refusal> {
        match purpose {
            WritePurpose::Client | WritePurpose::Hint => {
                if self.floors.inheriting.contains(&tree) {
                    return Err(Refusal::Inheriting);
                }
                let close = self.floors.mark(tree).close;
                if version.hlc <= close && !self.topo.has(Mutant::FloorBeforeCloses) {
                    return Err(Refusal::Closed);
                }
            }
            WritePurpose::Repair => {
                if !self.takes(tree, version, floor) && !self.topo.has(Mutant::ReadIgnoresFloor) {
                    return Err(Refusal::Closed);
                }
            }
        }
        Ok(())
    }

    /// Whether a version that an owner with that floor holds may be taken.
    pub(crate) fn takes(&self, tree: TreeId, version: Version, floor: Hlc) -> bool {
        let intake = self.intake(tree);
        version.hlc > intake || floor >= intake
    }

    /// Versions up to it are taken only from owners whose floor is at least as high.
    pub(crate) fn intake(&self, tree: TreeId) -> Hlc {
        if self.topo.has(Mutant::LowerFloorTrusted) {
            return Hlc(0);
        }
        self.floors.intake(tree)
    }

    /// Whether this node may take a counted hint of that version.
    pub(crate) fn may_promise(&self, tree: TreeId, version: Version) -> bool {
        let role = self.floors.place(tree).map_or(Hlc(0), |p| p.role_since);
        version.hlc > self.floors.mark(tree).promise.max(role)
    }

    /// The greatest timestamp that this node would close in that partition now, by its own clock. A copy on a full
    /// disk lacks what was refused, and cannot take it: but what was deleted or has expired before that can go, and
    /// makes room.
    pub(crate) fn limit(&self, tree: TreeId) -> Hlc {
        let limit = limit_of(self.topo, self.now, self.floors.place(tree));
        let bucket = self.topo.view.as_ref().and_then(|view| view.bucket(tree.0));
        if bucket.is_none_or(|bucket| bucket.conflict != ConflictMode::Linearizable) {
            return limit;
        }
        // A deleted register still holds its idempotency keys.
        let leap = self.topo.recent_leap(self.now.wall);
        Hlc::from_micros(limit.micros().saturating_sub(leap))
    }

    /// There was no room for a record of that version.
    pub(crate) fn note_full(&mut self, tree: TreeId, version: Hlc) {
        let known = self.floors.place(tree).and_then(|place| place.no_room);
        let new = NoRoom {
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

/// Whether it says anything still. What was refused long ago may have come since, and then a raise must not wait
/// for it; if it has not, the raise fails, and says so anew.
fn is_of_late(topo: &Topology, now: Now, full: &NoRoom) -> bool {
    now.mono.since(full.since) <= 2 * topo.settings.floor_interval
}

#[cfg(test)]
mod tests;
