//! Counts the replicas that hold a version, for the clients' checks.

use torc_protocol::hlc::Hlc;
use torc_protocol::message::RecordKey;
use torc_protocol::version::{Digest, Version};
use torc_ring::{ConfigVersion, PartitionId};

use crate::check::order::Part;
use crate::place::Set;
use crate::world::{BUCKET, Fate, Node, World, number_of_bytes, place_of};

impl World {
    /// Records that all current replicas of the key hold this version or a later one, or have collected it. The
    /// replicas of a target ring receive it before the switch.
    pub(crate) fn note_on_all_replicas(&mut self, node: usize, key: &RecordKey, version: Version) {
        let mut slots = self.nodes[node].slots.iter();
        let Some(placed) = slots.find_map(|slot| slot.placed.clone()) else {
            return;
        };
        if self.plan.forgets() {
            return;
        }
        let all: Vec<Part> = placed
            .groups(key)
            .iter()
            .filter(|set| !set.id.target)
            .map(|set| Part {
                set: set.id,
                of: set.nodes.len(),
                count: set.nodes.len(),
            })
            .collect();
        self.raise(number_of_bytes(&key.key), &all, version);
    }

    /// Counts the replicas of a set that hold this state or a later one. Includes fallback replicas if `sloppy`, and
    /// only fsynced data if `fsync`. A replica also counts if it may have had the state: it has lost its data, or knows
    /// a later config in which it is not a replica.
    pub(crate) fn copies(
        &self,
        key: &RecordKey,
        digest: Digest,
        set: &Set<'_>,
        version: ConfigVersion,
        sloppy: bool,
        fsync: bool,
    ) -> usize {
        let has = |at: usize| {
            let disk = &self.nodes[at].disk;
            let store = if fsync { disk.durable() } else { &disk.visible };
            let stored = store.records.get(key).is_some_and(|r| r.digest() >= digest);
            stored
                || self.is_collected(at, key, digest.version)
                || self.nodes[at].fate != Fate::Stays
                || self.nodes[at].disk.lost
                || self.awaits_rebuild(at, key.token.partition(self.plan.bits))
                || self.may_have_dropped(at, key, version)
        };
        let has_hint = |node: &Node| {
            let mut hints = node.disk.durable().hints.values();
            sloppy && hints.any(|hint| hint.key == *key && hint.record.digest() >= digest)
        };
        // Each disk counts once. A new replica that acts as a fallback stores a hint instead of the record.
        let counts = |at: usize| has(at) || (set.id.target && has_hint(&self.nodes[at]));
        let owners = set
            .nodes
            .iter()
            .filter(|id| self.index_of(**id).is_none_or(counts));
        let is_fallback = |node: &&Node| {
            let region = self.plan.region_of(place_of(node.member.id));
            !set.nodes.contains(&node.member.id)
                && set.region().is_none_or(|own| own == region)
                && has_hint(node)
        };
        owners.count() + self.nodes.iter().filter(is_fallback).count()
    }

    /// Returns whether a node has lost a file, which reset its floor, and has not rebuilt this partition since.
    pub(crate) fn awaits_rebuild(&self, at: usize, partition: PartitionId) -> bool {
        let node = &self.nodes[at];
        node.relics && node.disk.visible.floor(BUCKET, partition) == Hlc(0)
    }

    /// Adjusts the replica counts of an operation that began at `begun`. If a power cut has happened since, a version
    /// on at most half of a set may have lost one copy.
    pub(crate) fn after_power_cuts(&self, begun: u64, mut parts: Vec<Part>) -> Vec<Part> {
        if self.cut_at.is_some_and(|at| at >= begun) {
            for part in &mut parts {
                part.count -= usize::from(2 * part.count <= part.of && part.count > 0);
            }
        }
        parts
    }

    /// Reduces a read's replica counts to the replicas that have not lost a file.
    pub(crate) fn without_damaged_replicas(
        &self,
        mut asked: Vec<Part>,
        sets: &[Set<'_>],
    ) -> Vec<Part> {
        for (part, set) in asked.iter_mut().zip(sets) {
            let of = |node: &&Node| node.relics && set.nodes.contains(&node.member.id);
            part.count = part
                .count
                .saturating_sub(self.nodes.iter().filter(of).count());
        }
        asked
    }
}
