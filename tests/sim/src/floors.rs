//! Checks the floor marks that reach disks, and injects faults at those moments.

use std::collections::BTreeMap;

use torc_protocol::floor::Mark;
use torc_protocol::floor_message::{FloorAnswer, FloorAsk, FloorBody};
use torc_protocol::hlc::Hlc;
use torc_protocol::message::{PeerBody, PeerMessage, RecordKey, RequestKind};
use torc_protocol::record::Record;
use torc_protocol::register::AcceptorRequest;
use torc_protocol::store::{StateKey, Write};
use torc_protocol::time::MS;
use torc_ring::{BucketId, Config, ConfigVersion, NodeId, PartitionId, RingVersion};

use crate::check::floors;
use crate::moves::Act;
use crate::world::{BUCKET, Ev, FaultEnd, Place, World, number_of_bytes};

/// The change in a mark since the previous one on the same disk.
#[derive(Clone, Copy, Debug)]
enum MarkChange {
    None,
    Closed,
    Raised,
}

impl World {
    /// Handles a stored mark. The first replica that raises its floor shows what all replicas hold by then.
    pub(crate) fn note_mark(&mut self, node: usize, write: &Write) {
        let Write::StatePut {
            key: StateKey::Floor(bucket, partition),
            value,
        } = write
        else {
            return;
        };
        self.crash_at_floor(node);
        if *bucket == BUCKET {
            let mark = Mark::decode(value).unwrap_or_default();
            match self.mark_on_disk(node, *partition, mark) {
                MarkChange::None => {}
                MarkChange::Closed => self.inject_fault_at_mark(node, self.faults.halfway),
                MarkChange::Raised => self.inject_fault_at_mark(node, 3 * self.faults.halfway),
            }
        }
    }

    /// Handles the marks that a node finds at startup. It may have crashed after storing a mark and before the checker
    /// saw it.
    pub(crate) fn note_marks_found(&mut self, node: usize) {
        let found: Vec<(PartitionId, Mark)> = self.nodes[node]
            .disk
            .visible
            .floors()
            .filter(|(bucket, ..)| *bucket == BUCKET)
            .map(|(_, partition, mark)| (partition, Mark::decode(mark).unwrap_or_default()))
            .collect();
        if std::mem::take(&mut self.nodes[node].disk.cut_short) {
            let marks = found.iter().map(|&(at, mark)| (at.0, mark)).collect();
            self.marks.unsynced(self.nodes[node].member.id, &marks);
        }
        for (partition, mark) in found {
            self.mark_on_disk(node, partition, mark);
        }
    }

    fn mark_on_disk(&mut self, node: usize, partition: PartitionId, mark: Mark) -> MarkChange {
        let place = (self.nodes[node].member.id, partition.0);
        let version = self.version_at(node, partition);
        let before = self.marks.of(place);
        // The mark may have been in flight since the previous config.
        let since = ConfigVersion(before.map_or(0, |(_, since)| since.saturating_sub(2)));
        // If records may be lost, so is the floor that covered them.
        let lost = self.nodes[node].disk.lost_any;
        let was_dropped = lost || self.has_dropped(node, BUCKET, partition, since);
        let risen = self.marks.stored(
            self.nodes[node].member.id,
            partition.0,
            mark,
            version,
            was_dropped,
        );
        let before = before.unwrap_or_default().0;
        match risen {
            Ok(true) => {
                self.floor_on_disk(node, partition, mark.floor);
                MarkChange::Raised
            }
            Ok(false) if mark.close > before.close => MarkChange::Closed,
            Ok(false) => MarkChange::None,
            Err(violation) => {
                self.fail(violation);
                MarkChange::None
            }
        }
    }

    /// Returns the config version that the partition's shard uses, or 0 if it has none.
    pub(crate) fn version_at(&self, node: usize, partition: PartitionId) -> u64 {
        let slots = &self.nodes[node].slots;
        let slot = slots.get(usize::from(partition.0) % slots.len().max(1));
        let placed = slot.and_then(|slot| slot.placed.as_ref());
        placed.map_or(0, |placed| placed.view.config.version.0)
    }

    /// Returns whether a node knows a config after this version in which it does not own the partition.
    pub(crate) fn has_dropped(
        &self,
        node: usize,
        bucket: BucketId,
        partition: PartitionId,
        since: ConfigVersion,
    ) -> bool {
        let (id, disk) = (self.nodes[node].member.id, &self.nodes[node].disk);
        let mut later = (since.0 + 1..=disk.visible.decided()).map(ConfigVersion);
        later.any(|version| {
            let placed = self.places.at(version);
            placed.is_some_and(|placed| !placed.view.keeps(id, bucket, partition))
        })
    }

    /// Handles a raised floor. The node's data must be complete up to it, as must that of other nodes with such a
    /// floor.
    fn floor_on_disk(&mut self, node: usize, partition: PartitionId, floor: Hlc) {
        let first = self.deleted.raised(partition.0, floor);
        for (key, record) in self.records_of(node, partition) {
            let (number, version) = (number_of_bytes(&key.key), record.version());
            if record.dead_at().is_none_or(|at| at > floor) {
                self.check_alive(node, &key, floor);
                continue;
            }
            self.deleted.bury(number, version);
            if first {
                self.count("rare: tombstone below the floor");
                self.note_on_all_replicas(node, &key, version);
            }
            for other in 0..self.nodes.len() {
                let theirs = self.nodes[other].disk.visible.floor(BUCKET, partition);
                self.check_alive(other, &key, theirs);
            }
        }
        if first {
            self.check_no_hint_below(partition, floor);
        }
        if first && self.nodes[node].is_up() {
            self.check_raised(node, partition, floor);
        }
    }

    fn records_of(&self, node: usize, partition: PartitionId) -> Vec<(RecordKey, Record)> {
        if self.has_registers() || self.has_siblings() {
            // The checks of single records need one version for each write. Histories are checked instead.
            return Vec::new();
        }
        let bits = self.plan.bits;
        let (first, last) = (partition.first_token(bits), partition.last_token(bits));
        let records = self.nodes[node].disk.visible.between(BUCKET, first, last);
        records
            .map(|(key, record)| (key.clone(), record.clone()))
            .collect()
    }

    /// Checks that a node's record of a key was not deleted at or below its floor.
    fn check_alive(&mut self, node: usize, key: &RecordKey, floor: Hlc) {
        let disk = &self.nodes[node].disk;
        let stored = disk.visible.records.get(key);
        let is_hidden =
            |it: &Record| it.is_deletion() && it.dead_at().is_some_and(|at| at <= floor);
        let Some(record) = stored.filter(|it| !disk.lost && !is_hidden(it)) else {
            return;
        };
        let alive = self.deleted.holds(
            number_of_bytes(&key.key),
            self.nodes[node].member.id,
            record.version(),
            floor,
        );
        self.check(alive);
    }

    /// Checks the first raise of a floor: the other replicas have closed, and all hold the same data up to it.
    fn check_raised(&mut self, node: usize, partition: PartitionId, floor: Hlc) {
        let version = ConfigVersion(self.version_at(node, partition));
        let Some(placed) = self.places.at(version) else {
            return;
        };
        let Some(bucket) = placed.view.bucket(BUCKET) else {
            return;
        };
        let owners = placed.view.ring.owners_of(bucket, partition);
        let is_intact = |at: usize| {
            self.has_its_data(at)
                && !self.nodes[at].disk.lost
                && !self.awaits_rebuild(at, partition)
        };
        if owners.target.is_some() || !is_intact(node) {
            return;
        }
        let since = ConfigVersion(version.0.saturating_sub(1));
        let others: Vec<usize> = owners
            .current
            .iter()
            .filter_map(|&id| self.index_of(id))
            .filter(|&at| at != node && is_intact(at))
            .filter(|&at| !self.has_dropped(at, BUCKET, partition, since))
            .collect();
        for other in others {
            let close = self.nodes[other].disk.visible.close(BUCKET, partition);
            let closed = floors::closed(self.nodes[other].member.id, partition.0, floor, close);
            self.check(closed);
            if !self.plan.forgets() {
                self.check_compared(node, other, partition, floor);
                self.check_compared(other, node, partition, floor);
            }
        }
    }

    /// Checks that the other replica holds everything that one holds up to the floor.
    fn check_compared(&mut self, one: usize, other: usize, partition: PartitionId, floor: Hlc) {
        let id = self.nodes[other].member.id;
        for (key, record) in self.records_of(one, partition) {
            let required = record.version();
            if required.hlc > floor || self.is_collected(other, &key, required) {
                continue;
            }
            let has = self.nodes[other].disk.visible.records.get(&key);
            let has = has.map(Record::version);
            let equal = floors::compared(id, number_of_bytes(&key.key), required, has);
            self.check(equal);
        }
    }

    // ---- ring changes and fallback replicas

    /// Returns, for each moving partition, the close that enough current replicas have stored for every majority to
    /// know it.
    pub(crate) fn closes_of(&mut self, joint: &Config) -> BTreeMap<u16, Hlc> {
        let placed = self.placed(joint);
        let Some(bucket) = joint.bucket_by_id(BUCKET) else {
            return BTreeMap::new();
        };
        let mut all = BTreeMap::new();
        for index in 0..placed.view.ring.partitions() {
            let partition = PartitionId(index as u16);
            let owners = placed.view.ring.owners_of(bucket, partition);
            if owners.target.is_none() {
                continue;
            }
            let close = |id: &NodeId| {
                let disk = self.index_of(*id).map(|at| &self.nodes[at].disk.visible);
                disk.map_or(Hlc(0), |disk| disk.close(BUCKET, partition))
            };
            // Every majority includes a replica at or above the median.
            let median = |owners: &[NodeId]| {
                let mut closes: Vec<Hlc> = owners.iter().map(close).collect();
                closes.sort_unstable();
                closes.get(owners.len() / 2).copied().unwrap_or_default()
            };
            // A majority of one region suffices.
            let regions = placed.view.ring.by_region(owners.current);
            let least = regions.chain([owners.current]).map(median).min();
            all.insert(partition.0, least.unwrap_or_default());
        }
        all
    }

    /// Checks that a shard that reports having all the data it gains in a ring change also has the closes.
    pub(crate) fn check_inherited(&mut self, at: Place, ring: RingVersion) {
        let Some(moving) = self.moving.as_ref().filter(|moving| moving.ring == ring) else {
            return;
        };
        let Some(placed) = self.places.at(moving.version) else {
            return;
        };
        let Some(bucket) = placed.view.bucket(BUCKET) else {
            return;
        };
        let this = &self.nodes[at.node];
        let (id, shards) = (this.member.id, this.slots.len().max(1));
        let gains = |partition: PartitionId| {
            let owners = placed.view.ring.owners_of(bucket, partition);
            let target = owners.target.is_some_and(|target| target.contains(&id));
            target && !owners.current.contains(&id)
        };
        let inherited = moving
            .closes
            .iter()
            .map(|(&partition, &required)| (PartitionId(partition), required))
            .filter(|(partition, _)| usize::from(partition.0) % shards == usize::from(at.shard))
            .filter(|(partition, _)| gains(*partition))
            .try_for_each(|(partition, required)| {
                let close = this.disk.visible.close(BUCKET, partition);
                floors::inherited(id, partition.0, required, close)
            });
        self.check(inherited);
    }

    /// Checks that a node that is about to keep a counted hint has promised the floors of the other nodes.
    pub(crate) fn check_fallback_promise(&mut self, node: usize, write: &Write) {
        let Write::HintPut { hint, .. } = write else {
            return;
        };
        if !hint.counted || hint.key.bucket != BUCKET {
            return;
        }
        let partition = hint.key.token.partition(self.plan.bits);
        let promise = self.nodes[node].disk.visible.promise(BUCKET, partition);
        let floor = self.deleted.floor(partition.0);
        let promised = floors::stands_in(self.nodes[node].member.id, partition.0, floor, promise);
        self.check(promised);
    }

    // ---- faults at these moments

    /// After a close or a floor is stored, sometimes fills the disk, so that it cannot store missing data, or changes
    /// the ring before the raise finishes.
    fn inject_fault_at_mark(&mut self, node: usize, halfway: u64) {
        let full = self.faults.full_at_close;
        if full > 0 && self.rng.chance(full) {
            self.count("fault: disk full at a close");
            self.note(format_args!("n{node} disk full"));
            self.nodes[node].disk.full = true;
            let span = self.rng.tailed(100 * MS);
            self.schedule(span, Ev::EndFault(FaultEnd::Full(node)));
        }
        let is_ring_stable = self.agreed.latest().is_some_and(|c| c.target.is_none());
        if halfway > 0 && is_ring_stable && self.rng.chance(halfway) {
            self.count("fault: ring changed while a floor rises");
            let by = self.rng.below(self.nodes.len() as u64) as usize;
            self.schedule(0, Ev::Operate(Act::ReplaceMembers(by)));
        }
    }

    /// Returns whether a message is lost because of its kind: a floor message, a write, or a repeated read request.
    pub(crate) fn loses(&mut self, node: usize, to: NodeId, message: &PeerMessage) -> bool {
        let permille = match &message.body {
            PeerBody::Floor(message) => {
                // Prefer to lose the last step of a raise, so that only some replicas have the floor, and messages
                // about inherited closes, of which only a majority must arrive.
                let late = matches!(
                    message.body,
                    FloorBody::Ask(
                        FloorAsk::Inherit | FloorAsk::InheritStripe | FloorAsk::Raise { .. }
                    ) | FloorBody::Marks(_)
                        | FloorBody::Answer(
                            FloorAnswer::Closed { .. } | FloorAnswer::Promised { .. }
                        )
                );
                let raises = matches!(message.body, FloorBody::Ask(FloorAsk::Raise { .. }));
                self.faults.floor_loss * if late { 2 } else { 1 }
                    + if raises { self.faults.raise_loss } else { 0 }
            }
            PeerBody::Request(request)
                if matches!(
                    request.kind,
                    RequestKind::Write { .. }
                        | RequestKind::Acceptor {
                            request: AcceptorRequest::Accept { .. },
                            ..
                        }
                ) =>
            {
                self.faults.write_loss
            }
            PeerBody::Relay(_) => self.faults.write_loss,
            PeerBody::Request(request) if self.faults.again > 0 => {
                let reads = matches!(
                    request.kind,
                    RequestKind::Read { .. } | RequestKind::ReadPart { .. }
                );
                let life = self.nodes[node].life;
                let again = reads && !self.asked.insert((node, life, request.op, to));
                if again { self.faults.again } else { 0 }
            }
            _ => 0,
        };
        permille > 0 && self.rng.chance(permille)
    }

    /// Returns a node that has just begun to take over partitions, if there is one, so that clients can target it.
    pub(crate) fn newcomer(&mut self) -> Option<usize> {
        if self.faults.again == 0 || !self.rng.chance(300) {
            return None;
        }
        (0..self.nodes.len())
            .find(|&at| self.nodes[at].serving && self.nodes[at].slow_until > self.now)
    }

    /// Sometimes slows the disk of a node that begins to take over partitions.
    pub(crate) fn slow_while_it_gains(&mut self, node: usize) {
        let permille = self.faults.slow_gain;
        if permille > 0 && self.rng.chance(permille) {
            self.count("fault: slow disk of a node that gains");
            let span = self.rng.below(2_000 * MS);
            self.nodes[node].slow_until = self.now + span;
            self.note(format_args!("n{node} writes slowly for {span}"));
        }
    }
}
