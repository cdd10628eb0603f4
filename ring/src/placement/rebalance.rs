//! Computes the next owners of all partitions as a small edit of the current ones.
//!
//! 1. Drop owners that cannot stay: former members, owners beyond n, and a zone's extra owners if another zone
//!    needs a replica.
//! 2. In an amendment, give new replicas their earlier partitions again, up to their fair share. Fill the remaining
//!    gaps with the nodes that are furthest below theirs.
//! 3. Nodes whose fair share grew take the difference from the most loaded nodes. Nodes whose fair share
//!    shrank, and nodes above their bound, give replicas to the least loaded.
//! 4. Owners [exchange](spread) their partitions, so that no two nodes share too many.
//! 5. Keep the order of preference, except to put distinct zones first and to spread first owners evenly.
//!
//! Invariant: the result depends on the current owners and both member sets, but not on the order of the
//! members. The node that plans a change computes it once; all others read it from the config.
//!
//! Each move in step 3 brings two nodes closer to their fair shares, so loads stay within one replica of them
//! and leave headroom for the next change. Zone diversity comes first, then leaving the partitions of absent members
//! alone unless they would keep half of a partition, then load.

use std::collections::BTreeSet;

use crate::config::NodeId;
use crate::placement::Site;
use crate::placement::fair::{ONE, fair_shares};
use crate::placement::walk::node_hash;

mod spread;

/// One replica, in this module's fixed-point format.
const REPLICA: i64 = 1 << 32;
/// Precision of fair shares.
const ROUNDING: i64 = REPLICA / 1000;
const NOBODY: u32 = u32::MAX;
/// Maximum number of partitions among which one without an absent replica is sought.
const CANDIDATES_MAX: usize = 64;
/// Maximum node pairs that all `find_move_chain` searches examine together, which bounds their time.
const TRIES_MAX: usize = 1 << 16;
/// Maximum rounds of swapping first owners.
const ROUNDS_MAX: usize = 32;

/// The current placement.
pub(crate) struct CurrentPlacement<'a> {
    pub(crate) sites: &'a [Site],
    /// Owners of each partition as positions in `sites`, in order of preference.
    pub(crate) rows: &'a [u32],
    /// Number of owners per partition.
    pub(crate) each: usize,
    /// Whether all loads are evened out: the cluster has no data to copy, or the operator has asked for it.
    pub(crate) is_empty: bool,
}

/// What limits the moves. An empty list limits nothing.
#[derive(Default)]
pub(crate) struct Constraints {
    /// By site: it gains or loses a partition only if zones or the replica count leave no choice.
    pub(crate) pinned: Vec<bool>,
    /// By partition: it moves only if an owner cannot stay.
    pub(crate) frozen: Vec<bool>,
    /// By partition: its owners in the plan that is being amended, which may have copied it already.
    pub(crate) earlier: Vec<Vec<NodeId>>,
    /// Whether step 4 runs. Until [`crate::Feature::SpreadPlacement`], every member must plan as the older ones do.
    pub(crate) spreads: bool,
}

/// The owners of each partition among `sites`, `n` each or as many as there are sites.
pub(crate) fn rebalance(
    present: &CurrentPlacement<'_>,
    sites: &[Site],
    n: usize,
    bits: u8,
    constraints: &Constraints,
) -> Vec<u32> {
    let mut shift = Rebalancer::new(present, sites, n, bits, constraints);
    shift.drop_invalid_owners();
    shift.repeat_earlier_moves();
    shift.fill_gaps();
    shift.take();
    shift.give();
    shift.relieve();
    shift.spread();
    shift.zones_first();
    shift.balance_first_owners();
    shift.rows
}

/// Number of owners that a partition can keep, if `owners` of them are still members and span `zones` zones.
pub(crate) fn max_kept_owners(
    owners: usize,
    zones: usize,
    each: usize,
    zones_each: usize,
) -> usize {
    owners.min(each - zones_each.saturating_sub(zones).min(each))
}

struct Rebalancer<'a> {
    sites: &'a [Site],
    constraints: &'a Constraints,
    each: usize,
    zones_each: usize,
    /// `each` slots per partition; before step 1, the previous number if that is larger.
    rows: Vec<u32>,
    partitions: usize,
    /// `rows` before step 1.
    former: Vec<u32>,
    /// Whether each slot of `rows` has a new owner.
    is_new: Vec<bool>,
    /// Number of slots with a new owner.
    moved: usize,
    /// Limit on `moved`, exceeded only to relieve a node above its bound.
    budget: usize,
    /// Whether moves are free, because there is no data to copy.
    is_free: bool,
    /// The partitions of each site.
    held: Vec<Vec<u32>>,
    /// Fair shares, in replicas.
    fair: Vec<i64>,
    /// Fair shares before the change, in replicas.
    fair_before: Vec<i64>,
    ties: Vec<u32>,
    /// Sites by replicas above the fair share.
    levels: BTreeSet<Level>,
}

/// Sort key: replicas above the fair share, a hash of the node id as tie-breaker, and the site.
type Level = (i64, u32, u32);

impl<'a> Rebalancer<'a> {
    fn new(
        present: &CurrentPlacement<'_>,
        sites: &'a [Site],
        n: usize,
        bits: u8,
        constraints: &'a Constraints,
    ) -> Self {
        let each = n.min(sites.len());
        let partitions = 1_usize << bits;
        let zones = sites.iter().map(|site| site.zone + 1).max().unwrap_or(0);
        let place = |old: &u32| {
            let id = present.sites[*old as usize].id;
            let found = sites.binary_search_by_key(&id, |site| site.id);
            found.map_or(NOBODY, |at| at as u32)
        };
        let width = each.max(present.each);
        let mut rows = vec![NOBODY; partitions * width];
        for (row, old) in rows
            .chunks_mut(width.max(1))
            .zip(present.rows.chunks(present.each.max(1)))
        {
            let stay = old.iter().map(place).filter(|&site| site != NOBODY);
            row.iter_mut().zip(stay).for_each(|(to, site)| *to = site);
        }
        let in_replicas = |share: u64| {
            (u128::from(share) * partitions as u128 * REPLICA as u128 / u128::from(ONE)) as i64
        };
        let fair = fair_shares(sites, each);
        let before = fair_shares(present.sites, present.each);
        let fair_before = sites.iter().map(|site| {
            match present.sites.binary_search_by_key(&site.id, |old| old.id) {
                Ok(at) if !present.is_empty => in_replicas(before[at].share),
                _ => 0,
            }
        });
        Self {
            sites,
            constraints,
            each,
            zones_each: zones.min(each),
            former: rows.clone(),
            rows,
            partitions,
            is_new: Vec::new(),
            moved: 0,
            budget: 0,
            is_free: present.is_empty,
            held: vec![Vec::new(); sites.len()],
            fair: fair.iter().map(|fair| in_replicas(fair.share)).collect(),
            fair_before: fair_before.collect(),
            ties: sites.iter().map(|site| node_hash(site.id) as u32).collect(),
            levels: BTreeSet::new(),
        }
    }

    /// Step 1. Afterwards each row has `each` slots, some possibly empty.
    fn drop_invalid_owners(&mut self) {
        let width = self.rows.len() / self.partitions;
        let mut loads = vec![0_i64; self.sites.len()];
        for &site in self.rows.iter().filter(|&&site| site != NOBODY) {
            loads[site as usize] += REPLICA;
        }
        let mut rows = Vec::with_capacity(self.rows.len());
        for row in self.rows.chunks(width.max(1)) {
            let mut row: Vec<u32> = row.iter().copied().filter(|&s| s != NOBODY).collect();
            while row.len()
                > max_kept_owners(row.len(), self.zones_of(&row), self.each, self.zones_each)
            {
                // Drop the most loaded owner, from a zone with several owners if there is one.
                let is_second = |site: u32| {
                    let zone = self.zone(site);
                    row.iter()
                        .filter(|&&other| self.zone(other) == zone)
                        .count()
                        > 1
                };
                let repeats = self.zones_of(&row) < row.len();
                // With fewer replicas, keeping the absent ones could leave no majority.
                let pinned = row.iter().filter(|&&site| self.is_pinned(site)).count();
                let drops_pinned = width > self.each && 2 * pinned >= self.each;
                let goes = (0..row.len())
                    .filter(|&at| !repeats || is_second(row[at]))
                    .max_by_key(|&at| {
                        let site = row[at] as usize;
                        let is_preferred = self.is_pinned(row[at]) == drops_pinned;
                        (is_preferred, loads[site] - self.fair[site], self.ties[site])
                    });
                let Some(goes) = goes else { break };
                loads[row.remove(goes) as usize] -= REPLICA;
            }
            row.resize(self.each, NOBODY);
            rows.append(&mut row);
        }
        self.rows = rows;
        self.is_new = vec![false; self.rows.len()];
        let gaps = whole(self.rows.iter().filter(|&&site| site == NOBODY).count());
        let gains = self.fair.iter().zip(&self.fair_before);
        let gains: i64 = gains.map(|(after, before)| (after - before).max(0)).sum();
        let unavoidable = gains.max(gaps * REPLICA);
        self.budget = floor(unavoidable + unavoidable / 10).max(0) as usize;
        for (partition, row) in self.rows.chunks(self.each.max(1)).enumerate() {
            for &site in row.iter().filter(|&&site| site != NOBODY) {
                self.held[site as usize].push(partition as u32);
            }
        }
        self.levels = (0..self.sites.len()).map(|site| self.level(site)).collect();
    }

    /// Step 2, in an amendment. Transfers run in the order of the partitions, so the first ones are most likely copied.
    fn repeat_earlier_moves(&mut self) {
        for (partition, earlier) in self.constraints.earlier.iter().enumerate() {
            for node in earlier {
                let Ok(taker) = self.sites.binary_search_by_key(node, |site| site.id) else {
                    continue;
                };
                let has_room = self.load(taker) < floor(self.fair[taker]);
                let taker = taker as u32;
                if has_room
                    && !self.is_pinned(taker)
                    && let Some(donor) = self.donor_in(partition, taker, earlier)
                {
                    self.put(partition, donor, taker);
                }
            }
        }
    }

    /// Returns the slot that `taker` can have: a gap, or an owner above its fair share, preferably the earlier donor.
    fn donor_in(&self, partition: usize, taker: u32, earlier: &[NodeId]) -> Option<u32> {
        if self.admits(partition, NOBODY, taker) {
            return Some(NOBODY);
        }
        let can_give = |&donor: &u32| {
            donor != NOBODY
                && self.load(donor as usize) > ceil(self.fair[donor as usize])
                && self.may_move(partition, donor, taker)
        };
        let donors = self.row(partition).iter().copied().filter(can_give);
        donors.max_by_key(|&donor| {
            let has_lost = !earlier.contains(&self.sites[donor as usize].id);
            (has_lost, self.level(donor as usize))
        })
    }

    /// Step 2.
    fn fill_gaps(&mut self) {
        for partition in 0..self.partitions {
            while self.row(partition).contains(&NOBODY) {
                let sites = self.levels.iter().map(|&(.., site)| site);
                let mut eligible = sites.filter(|&site| self.admits(partition, NOBODY, site));
                let free = eligible.clone().find(|&site| !self.is_pinned(site));
                let lowest = free.or_else(|| eligible.next());
                // While a slot is empty, an eligible site exists: outside the row and, if needed, in a missing zone.
                let Some(site) = lowest else { break };
                self.put(partition, NOBODY, site);
            }
        }
    }

    /// Step 3, the nodes whose share has grown, lowest first.
    fn take(&mut self) {
        let wanted = |site: usize| {
            let missing = floor(self.fair[site]) - self.load(site);
            missing.min(floor(self.fair[site] - self.fair_before[site]))
        };
        let mut wants: Vec<i64> = (0..self.sites.len()).map(wanted).collect();
        let mut takers: BTreeSet<Level> = self
            .levels
            .iter()
            .copied()
            .filter(|&(.., site)| wants[site as usize] > 0)
            .collect();
        while let Some((level, _, taker)) = takers.pop_first() {
            if self.moved >= self.budget {
                return;
            }
            let donors = self
                .levels
                .iter()
                .rev()
                .take_while(|donor| donor.0 - level > REPLICA);
            let found = donors
                .map(|&(.., donor)| donor)
                .find_map(|donor| Some((donor, self.passes(donor, taker)?)));
            let Some((donor, partition)) = found else {
                continue;
            };
            self.put(partition, donor, taker);
            let left = &mut wants[taker as usize];
            *left -= 1;
            if *left > 0 {
                takers.insert(self.level(taker as usize));
            }
        }
    }

    /// Step 3, the nodes whose share has shrunk, highest first.
    fn give(&mut self) {
        let owed = |site: usize| {
            let over = self.load(site) - ceil(self.fair[site]);
            if self.is_free {
                over
            } else {
                over.min(floor(self.fair_before[site] - self.fair[site]))
            }
        };
        let mut owes: Vec<i64> = (0..self.sites.len()).map(owed).collect();
        let mut givers: BTreeSet<Level> = self
            .levels
            .iter()
            .copied()
            .filter(|&(.., site)| owes[site as usize] > 0)
            .collect();
        while let Some((level, _, giver)) = givers.pop_last() {
            if self.moved >= self.budget {
                return;
            }
            let takers = self
                .levels
                .iter()
                .take_while(|taker| level - taker.0 > REPLICA);
            let found = takers
                .map(|&(.., taker)| taker)
                .find_map(|taker| Some((taker, self.passes(giver, taker)?)));
            let Some((taker, partition)) = found else {
                continue;
            };
            self.put(partition, giver, taker);
            let left = &mut owes[giver as usize];
            *left -= 1;
            if *left > 0 {
                givers.insert(self.level(giver as usize));
            }
        }
    }

    /// Step 3, the nodes above their bound, highest first. Each gives a replica to the least loaded node that
    /// can take it, or through a chain of nodes if zones allow no direct move.
    fn relieve(&mut self) {
        let mut tries = TRIES_MAX;
        let highest: Vec<u32> = self.levels.iter().rev().map(|&(.., site)| site).collect();
        for giver in highest {
            while self.load(giver as usize) > self.bound(giver as usize) {
                let Some(steps) = self.find_move_chain(giver, &mut tries) else {
                    break;
                };
                for (partition, from, to) in steps {
                    self.put(partition, from, to);
                }
            }
        }
    }

    /// Finds the shortest chain of (partition, from, to) moves from `giver` to a node below its bound.
    fn find_move_chain(&self, giver: u32, tries: &mut usize) -> Option<Vec<(usize, u32, u32)>> {
        let mut from: Vec<Option<(usize, u32)>> = vec![None; self.sites.len()];
        let mut queue = vec![giver];
        let mut next = 0;
        while let Some(&donor) = queue.get(next) {
            next += 1;
            for &(.., taker) in &self.levels {
                if taker == giver || from[taker as usize].is_some() {
                    continue;
                }
                *tries = tries.checked_sub(1)?;
                let Some(partition) = self.passes(donor, taker) else {
                    continue;
                };
                from[taker as usize] = Some((partition, donor));
                queue.push(taker);
                if self.load(taker as usize) < self.bound(taker as usize) {
                    return trace_move_chain(taker, giver, &from);
                }
            }
        }
        None
    }

    /// Maximum replicas of a site: 1.10 times its fair share, or the share rounded up if that is more.
    fn bound(&self, site: usize) -> i64 {
        let fair = self.fair[site];
        floor(fair + fair / 10).max(ceil(fair))
    }

    /// Finds a partition that can move from `donor` to `taker`. The search starts at an offset derived from
    /// both, so that a new node does not share all its partitions with the same peers.
    ///
    /// It prefers a partition without an absent replica, whose quorums then do not depend on the taker.
    fn passes(&self, donor: u32, taker: u32) -> Option<usize> {
        let held = &self.held[donor as usize];
        let salt = self.ties[taker as usize] ^ self.ties[donor as usize].rotate_left(16);
        let turn = (salt as usize).wrapping_add(self.held[taker as usize].len().wrapping_mul(7919));
        let start = turn % held.len().max(1);
        let around = held[start..].iter().chain(&held[..start]);
        let mut movable = around
            .map(|&partition| partition as usize)
            .filter(|&partition| self.may_move(partition, donor, taker))
            .peekable();
        let first = movable.peek().copied();
        let is_intact = |&it: &usize| self.row(it).iter().all(|&site| !self.is_pinned(site));
        movable.take(CANDIDATES_MAX).find(is_intact).or(first)
    }

    /// Whether the partition may move from `donor` to `taker` for the sake of their loads.
    fn may_move(&self, partition: usize, donor: u32, taker: u32) -> bool {
        let is_frozen = self.constraints.frozen.get(partition) == Some(&true);
        !is_frozen
            && !self.is_pinned(donor)
            && !self.is_pinned(taker)
            && self.admits(partition, donor, taker)
    }

    fn is_pinned(&self, site: u32) -> bool {
        self.constraints.pinned.get(site as usize) == Some(&true)
    }

    /// Whether `new` may replace `old` (or fill an empty slot): it is not an owner yet, and the required zones
    /// can still be covered.
    fn admits(&self, partition: usize, old: u32, new: u32) -> bool {
        let row = self.row(partition);
        if row.contains(&new) {
            return false;
        }
        let mut zones = 1;
        let mut empty = 0;
        let mut replaced = false;
        for (at, &site) in row.iter().enumerate() {
            if site == old && !replaced {
                replaced = true;
            } else if site == NOBODY {
                empty += 1;
            } else {
                let zone = self.zone(site);
                let is_known = zone == self.zone(new)
                    || row[..at]
                        .iter()
                        .any(|&other| other != NOBODY && other != old && self.zone(other) == zone);
                zones += usize::from(!is_known);
            }
        }
        replaced && zones + empty >= self.zones_each
    }

    fn put(&mut self, partition: usize, old: u32, new: u32) {
        let start = partition * self.each;
        let row = &mut self.rows[start..start + self.each];
        let Some(place) = row.iter().position(|&site| site == old) else {
            return;
        };
        row[place] = new;
        self.moved += usize::from(!self.is_new[start + place]);
        self.is_new[start + place] = true;
        if old != NOBODY {
            self.levels.remove(&self.level(old as usize));
            let held = &mut self.held[old as usize];
            if let Some(at) = held.iter().position(|&p| p as usize == partition) {
                held.swap_remove(at);
            }
            self.levels.insert(self.level(old as usize));
        }
        self.levels.remove(&self.level(new as usize));
        self.held[new as usize].push(partition as u32);
        self.levels.insert(self.level(new as usize));
    }

    /// Step 5: moves the first owner of each zone ahead of all other owners.
    fn zones_first(&mut self) {
        for row in self.rows.chunks_mut(self.each.max(1)) {
            let zone = |site: u32| self.sites[site as usize].zone;
            let old = row.to_vec();
            let is_second = |at: usize| old[..at].iter().any(|&s| zone(s) == zone(old[at]));
            let firsts = (0..old.len()).filter(|&at| !is_second(at));
            let seconds = (0..old.len()).filter(|&at| is_second(at));
            let order: Vec<u32> = firsts.chain(seconds).map(|at| old[at]).collect();
            row.copy_from_slice(&order);
        }
    }

    /// Step 5: swaps a node that is first too often with a later owner.
    fn balance_first_owners(&mut self) {
        let each = self.each.max(1);
        let firsts = |fair: &i64| -(fair / whole(each));
        let mut levels: Vec<i64> = self.fair.iter().map(firsts).collect();
        for row in self.rows.chunks(each) {
            levels[row[0] as usize] += REPLICA;
        }
        let zones_each = self.zones_each.max(1);
        // Each swap narrows the gap between two nodes; a few rounds are enough in practice.
        for _ in 0..ROUNDS_MAX {
            let mut settled = true;
            for row in self.rows.chunks_mut(each) {
                let zone = |at: usize| self.sites[row[at] as usize].zone;
                // The swap must keep distinct zones at the front of the row.
                let may_lead = |at: &usize| *at < zones_each || zone(*at) == zone(0);
                let lowest = (1..each)
                    .filter(may_lead)
                    .min_by_key(|&at| (levels[row[at] as usize], row[at]));
                let Some(at) = lowest else { continue };
                let (first, next) = (row[0] as usize, row[at] as usize);
                if levels[first] - levels[next] > REPLICA {
                    levels[first] -= REPLICA;
                    levels[next] += REPLICA;
                    row.swap(0, at);
                    settled = false;
                }
            }
            if settled {
                return;
            }
        }
    }

    fn row(&self, partition: usize) -> &[u32] {
        &self.rows[partition * self.each..][..self.each]
    }

    fn zone(&self, site: u32) -> usize {
        self.sites[site as usize].zone
    }

    fn zones_of(&self, row: &[u32]) -> usize {
        let is_new = |at: &usize| {
            !row[..*at]
                .iter()
                .any(|&s| self.zone(s) == self.zone(row[*at]))
        };
        (0..row.len()).filter(is_new).count()
    }

    fn load(&self, site: usize) -> i64 {
        whole(self.held[site].len())
    }

    fn level(&self, site: usize) -> Level {
        let above = self.load(site) * REPLICA - self.fair[site];
        (above, self.ties[site], site as u32)
    }
}

/// Returns the chain of moves that ends at `taker`. `None` if two moves involve the same partition, since the
/// first might invalidate the second.
fn trace_move_chain(
    taker: u32,
    giver: u32,
    from: &[Option<(usize, u32)>],
) -> Option<Vec<(usize, u32, u32)>> {
    let mut steps: Vec<(usize, u32, u32)> = Vec::new();
    let mut at = taker;
    while at != giver {
        let (partition, donor) = from[at as usize]?;
        if steps.iter().any(|&(other, ..)| other == partition) {
            return None;
        }
        steps.push((partition, donor, at));
        at = donor;
    }
    Some(steps)
}

fn whole(count: usize) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

/// Converts from fixed point to whole replicas, rounding down.
fn floor(replicas: i64) -> i64 {
    (replicas + ROUNDING).div_euclid(REPLICA)
}

/// Converts from fixed point to whole replicas, rounding up.
fn ceil(replicas: i64) -> i64 {
    -(ROUNDING - replicas).div_euclid(REPLICA)
}
