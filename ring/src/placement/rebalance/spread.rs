//! Spreads the partitions that a node shares over all other nodes, so that its failure falls on them evenly.
//!
//! Two partitions exchange an owner if that lowers the sum of the squares of what each pair of nodes shares, relative to
//! their loads. No load changes. Unless moves are free, no more data moves either: both owners are new, or one
//! of them gives away another of its partitions than it would have.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{NOBODY, Rebalancer};

/// How many exchanges are tried for each replica.
const ROUNDS: u64 = 24;
/// Maximum exchanges that are tried in all, which bounds the time.
const TRIES_MAX: usize = 1 << 18;
/// A pair is crowded if it shares more than one and a half times what chance would give it, plus this many partitions.
const SLACK: u64 = 4;

/// The number of partitions that each pair of sites shares.
struct Shared {
    counts: Vec<u32>,
    loads: Vec<u64>,
    partitions: u64,
}

impl Shared {
    fn of(placement: &Rebalancer<'_>) -> Self {
        let sites = placement.sites.len();
        let mut shared = Self {
            counts: vec![0; sites * sites],
            loads: placement.held.iter().map(|it| it.len() as u64).collect(),
            partitions: placement.partitions as u64,
        };
        for row in placement.rows.chunks(placement.each) {
            for (at, &site) in row.iter().enumerate() {
                for &other in &row[..at] {
                    shared.add(site, other, 1);
                }
            }
        }
        shared
    }

    fn index(&self, a: u32, b: u32) -> usize {
        a.min(b) as usize * self.loads.len() + a.max(b) as usize
    }

    fn load_product(&self, a: u32, b: u32) -> u64 {
        self.loads[a as usize] * self.loads[b as usize]
    }

    /// Changes a pair's count by one, and returns the change of the sum.
    fn add(&mut self, a: u32, b: u32, change: i32) -> i64 {
        let index = self.index(a, b);
        let before = self.counts[index];
        self.counts[index] = before.saturating_add_signed(change);
        let weight = (1 << 44) / self.load_product(a, b);
        (2 * i64::from(before) * i64::from(change) + 1) * weight.cast_signed()
    }

    /// Gives the place of `old` in `row` to `new`, or with a `direction` of -1 undoes that. Returns the change of the sum.
    fn replace(&mut self, row: &[u32], (old, new): (u32, u32), direction: i32) -> i64 {
        let others = row.iter().filter(|&&site| site != old);
        others
            .map(|&other| self.add(old, other, -direction) + self.add(new, other, direction))
            .sum()
    }

    fn is_crowded(&self, a: u32, b: u32) -> bool {
        let by_chance = self.load_product(a, b) / self.partitions;
        a != b && u64::from(self.counts[self.index(a, b)]) > by_chance * 3 / 2 + SLACK
    }
}

impl Rebalancer<'_> {
    /// Step 4.
    pub(super) fn spread(&mut self) {
        if !self.constraints.spreads || self.each < 2 || self.sites.len() <= self.each {
            return;
        }
        let mut shared = Shared::of(self);
        self.exchange_all(&mut shared, true);
        // Joiners that amend a change get the partitions that are left, which are the same ones for all of them.
        if !self.constraints.earlier.is_empty() {
            self.exchange_all(&mut shared, false);
        }
    }

    fn exchange_all(&mut self, shared: &mut Shared, keeps_plan: bool) {
        let is_open = |this: &Self, slot| !(keeps_plan && this.is_planned(slot));
        let mut slots: Vec<usize> = (0..self.rows.len())
            .filter(|&slot| (self.is_free || self.is_gained(slot)) && is_open(self, slot))
            .collect();
        let count = slots.len();
        let tries = (0..ROUNDS).flat_map(|round| (0..count).map(move |at| (round, at)));
        for (round, at) in tries.take(TRIES_MAX.max(2 * count)) {
            let slot = slots[at];
            let hash = xxh3_64_with_seed(&(slot as u64).to_le_bytes(), round) as usize;
            if self.is_free || round.is_multiple_of(2) {
                self.try_exchange(shared, slot, slots[hash % count]);
            } else if let Some(kept) = self.kept_by_donor(slot, hash)
                && self.try_exchange(shared, kept, slot)
            {
                slots[at] = kept;
            }
        }
    }

    fn former_owners(&self, partition: usize) -> &[u32] {
        let width = self.former.len() / self.partitions;
        &self.former[partition * width..][..width]
    }

    fn is_gained(&self, slot: usize) -> bool {
        !self
            .former_owners(slot / self.each)
            .contains(&self.rows[slot])
    }

    /// Returns whether the slot's owner may have copied its partition already, under the plan that is being amended.
    fn is_planned(&self, slot: usize) -> bool {
        let earlier = self.constraints.earlier.get(slot / self.each);
        let id = self.sites[self.rows[slot] as usize].id;
        earlier.is_some_and(|it| it.contains(&id)) && self.is_gained(slot)
    }

    /// Returns a slot that a node which loses the partition of `slot` could give away instead.
    fn kept_by_donor(&self, slot: usize, hash: usize) -> Option<usize> {
        let (row, former) = (
            self.row(slot / self.each),
            self.former_owners(slot / self.each),
        );
        let around = former.iter().cycle().skip(hash % former.len());
        let mut around = around.take(former.len()).copied();
        let donor = around.find(|site| *site != NOBODY && !row.contains(site))?;
        let held = &self.held[donor as usize];
        let partition = *held.get(hash / former.len() % held.len().max(1))? as usize;
        let owners = self.row(partition);
        let kept = partition * self.each + owners.iter().position(|&site| site == donor)?;
        // A partition with an absent replica must not begin to depend on a joiner.
        let is_intact = owners.iter().all(|&site| !self.is_pinned(site));
        (is_intact && !self.is_gained(kept)).then_some(kept)
    }

    /// Returns whether it has exchanged the owners of the two slots.
    fn try_exchange(&mut self, shared: &mut Shared, slot: usize, other: usize) -> bool {
        let (first, second) = (slot / self.each, other / self.each);
        let (a, b) = (self.rows[slot], self.rows[other]);
        // A replica that would otherwise stay, or may be copied already, moves only to part a crowded pair.
        let is_loose = |slot| self.is_gained(slot) && !self.is_planned(slot);
        let parts_crowded_pair = || {
            let is_parted = |&site: &u32| !self.row(second).contains(&site);
            let mut others = self.row(first).iter().copied().filter(is_parted);
            others.any(|site| shared.is_crowded(a, site))
        };
        let is_allowed = ((is_loose(slot) && is_loose(other)) || parts_crowded_pair())
            && self.may_move(first, a, b)
            && self.may_move(second, b, a);
        if !is_allowed {
            return false;
        }
        let mut exchange = |direction| {
            shared.replace(self.row(first), (a, b), direction)
                + shared.replace(self.row(second), (b, a), direction)
        };
        if exchange(1) >= 0 {
            exchange(-1);
            return false;
        }
        self.put(first, a, b);
        self.put(second, b, a);
        true
    }
}
