//! The schedule of catch-up sessions, in which this replica merges from the other replicas of a partition.
//!
//! Invariant: only a session that this node started shows what it has, because only then is its start known on this
//! clock. A value crosses into a region about once: sessions only fetch, and one replica in a region fetches for the
//! others. Where that fails, they take each partition in turn, and each asks the others just before another region.
//! Bounds: one entry per pair.

use std::collections::{BTreeMap, BTreeSet};

use torc_ring::{NodeId, PartitionId};

use self::delegation::Delegation;
use super::inventory::Inventories;
use super::schedule::{PairId, backoff};
use crate::mutant::Mutant;
use crate::shard::local::LocalCx;
use crate::shard::topology::shard_partitions;
use crate::types::partition_set::Stripe;
use crate::types::rng::Rng;
use crate::types::time::{Mono, SECOND};

mod delegation;

/// Requests within this many microseconds share a turn in the queue.
const TURN: u64 = 4 * SECOND;
/// The time for which the set of dead members must be unchanged before their writes are fetched, in microseconds.
const DEAD_FOR: u64 = 3 * SECOND;
/// The longest pause within a [`Series`], in microseconds.
const PAUSE_MAX: u64 = SECOND / 4;

/// A position in the queue: the turn, this replica's [`position`], a number that orders partitions differently on each
/// node, and whether the peer is in another region.
type Rank = (u64, usize, u64, bool);

#[derive(Debug, Default)]
pub(super) struct CatchUp {
    /// The time up to which this replica has merged from each peer, directly or through a delegate.
    merged: BTreeMap<PairId, Mono>,
    /// Sessions that began up to this time may have left out a bucket.
    valid_after: Mono,
    wanted: BTreeMap<PairId, Wanted>,
    queue: BTreeSet<(Rank, PairId)>,
    /// The time and the busy partitions of a search that found nothing, until another could find something. Thousands of
    /// requests can arrive in one turn of the shard, and must not each search the whole queue.
    searched_in_vain: Option<(Mono, BTreeSet<PartitionId>)>,
    series: BTreeMap<PartitionId, Series>,
    delegations: BTreeMap<PartitionId, Delegation>,
    stripes: BTreeMap<Stripe, StripeProgress>,
    /// When to fetch the writes that dead coordinators have left without hints.
    orphans_due: Option<Mono>,
}

#[derive(Clone, Copy, Debug)]
struct Wanted {
    /// The session must begin after this time.
    after: Mono,
    rank: Rank,
    not_before: Mono,
    failures: u32,
}

/// The result of the latest pass over a stripe. Every member repeats its requests, and most need no new pass.
#[derive(Debug)]
struct StripeProgress {
    covered: Option<Mono>,
    /// The session that was queued to get each peer's inventory.
    inventories: BTreeMap<NodeId, PartitionId>,
}

/// The latest sessions of a partition that followed each other without a pause, successful or not.
#[derive(Debug, Default)]
struct Series {
    peers: BTreeSet<NodeId>,
    ended: Mono,
}

impl Series {
    fn continues_at(&self, time: Mono) -> bool {
        time.since(self.ended) <= PAUSE_MAX
    }
}

impl CatchUp {
    /// Returns a time after `at` such that this replica has all that the others held then. Otherwise begins to fetch it.
    pub(super) fn request(
        &mut self,
        cx: &mut LocalCx<'_>,
        partition: PartitionId,
        at: Mono,
    ) -> Option<Mono> {
        let (peers, at) = (peers(cx, partition)?, at.max(self.valid_after));
        let merged = |&peer: &NodeId| self.merged.get(&(partition, peer)).copied();
        let Some(covered) = peers.iter().map(merged).min() else {
            return Some(cx.now.mono);
        };
        if covered > Some(at) {
            self.forget_delegation(partition);
            return covered;
        }
        if !self.delegate(cx, partition, at) {
            for peer in peers {
                self.want(cx, (partition, peer), at);
            }
        }
        None
    }

    /// Like [`Self::request`], for all partitions of a stripe. For those that may be vacant everywhere, it queues only one
    /// session with each peer. That gets an inventory, and the repeated request then fetches what is left.
    pub(super) fn request_stripe(
        &mut self,
        cx: &mut LocalCx<'_>,
        inventories: &Inventories,
        stripe: Stripe,
        at: Mono,
    ) -> Option<Mono> {
        if cx.topo.has(Mutant::StripeConfirmedEarly) {
            return Some(cx.now.mono);
        }
        if stripe.partitions(cx.topo.partition_bits()).count() == 1 {
            // An inventory would save nothing, and this can be delegated.
            return self.request(cx, stripe.first(), at);
        }
        let at = at.max(self.valid_after);
        if let Some(progress) = self.stripes.get(&stripe) {
            let is_imminent = |(&peer, &partition): (&NodeId, &PartitionId)| {
                let wanted = self.wanted.get(&(partition, peer));
                !cx.topo.dead.contains(&peer)
                    && wanted.is_some_and(|it| {
                        it.failures == 0 && inventories.time((partition, peer)) <= Some(it.after)
                    })
            };
            if progress.covered > Some(at) || progress.inventories.iter().any(is_imminent) {
                return progress.covered;
            }
        }
        let (mut covered, mut asked) = (Some(cx.now.mono), BTreeMap::new());
        for partition in stripe.partitions(cx.topo.partition_bits()) {
            let Some(mut lacking) = peers(cx, partition) else {
                covered = None;
                continue;
            };
            lacking.retain(|&peer| {
                self.merged
                    .get(&(partition, peer))
                    .is_none_or(|&it| it <= at)
            });
            let awaits_inventory = |&peer: &NodeId| {
                let pair = (partition, peer);
                inventories.time(pair) <= Some(at) && inventories.may_be_vacant(cx, pair)
            };
            if lacking.is_empty() || !lacking.iter().all(awaits_inventory) {
                covered = covered.min(self.request(cx, partition, at));
            } else {
                covered = None;
                for peer in lacking {
                    asked.entry(peer).or_insert(partition);
                }
            }
        }
        for (&peer, &partition) in &asked {
            self.want(cx, (partition, peer), at);
        }
        self.stripes.insert(
            stripe,
            StripeProgress {
                covered,
                inventories: asked,
            },
        );
        covered
    }

    /// Returns the pairs that need a session.
    pub(super) fn wanted(&self) -> impl Iterator<Item = PairId> {
        self.wanted.keys().copied()
    }

    /// Returns whether a session has succeeded that began after `after`.
    pub(super) fn has_merged(&self, id: PairId, after: Mono) -> bool {
        self.merged.get(&id) > Some(&after.max(self.valid_after))
    }

    /// Forgets the pair's earlier sessions, because they have left out a bucket.
    pub(super) fn forget(&mut self, id: PairId) {
        self.merged.remove(&id);
    }

    /// Queues a session, unless one has succeeded that began after `after`.
    pub(super) fn want(&mut self, cx: &LocalCx<'_>, id: PairId, after: Mono) {
        let after = after.max(self.valid_after);
        if self.has_merged(id, after) {
            return;
        }
        let wanted = self.wanted.entry(id).or_insert_with(|| {
            let shuffled =
                Rng::new(cx.topo.node().0.rotate_left(16) ^ u64::from(id.0.0)).next_u64();
            let (turn, is_remote) = (cx.now.mono.0 / TURN, cx.topo.is_remote(id.1));
            let position = position(cx, id.0, cx.topo.node());
            let rank = (turn, position, shuffled, is_remote);
            self.queue.insert((rank, id));
            if after < cx.now.mono && !cx.topo.dead.contains(&id.1) {
                self.searched_in_vain = None;
            }
            Wanted {
                after,
                rank,
                not_before: Mono(0),
                failures: 0,
            }
        });
        wanted.after = wanted.after.max(after);
    }

    /// Returns the next pair whose partition has no running session.
    pub(super) fn next(
        &mut self,
        cx: &LocalCx<'_>,
        busy: &BTreeSet<PartitionId>,
    ) -> Option<PairId> {
        if matches!(&self.searched_in_vain, Some((at, then)) if *at == cx.now.mono && then == busy)
        {
            return None;
        }
        let found = self.search(cx, busy);
        self.searched_in_vain = found.is_none().then(|| (cx.now.mono, busy.clone()));
        found
    }

    fn search(&self, cx: &LocalCx<'_>, busy: &BTreeSet<PartitionId>) -> Option<PairId> {
        let now = cx.now.mono;
        let may_start = |wanted: &Wanted| wanted.not_before <= now && wanted.after < now;
        let (partition, peer) = self.queue.iter().map(|&(_, id)| id).find(|id| {
            !busy.contains(&id.0)
                && !cx.topo.dead.contains(&id.1)
                && self.wanted.get(id).is_some_and(may_start)
        })?;
        if !cx.topo.is_remote(peer) {
            return Some((partition, peer));
        }
        // The request may be as old as a cut. Another replica in this region may have fetched the writes since.
        let series = self.series.get(&partition);
        let series = series.filter(|it| it.continues_at(now));
        let mut peers = peers(cx, partition).into_iter().flatten();
        let unasked = peers.find(|node| {
            !cx.topo.is_remote(*node)
                && !cx.topo.dead.contains(node)
                && series.is_none_or(|it| !it.peers.contains(node))
        });
        Some((partition, unasked.unwrap_or(peer)))
    }

    /// Records the end of a session that this node started. Returns the pairs from which this replica has now merged,
    /// each with the time up to which it has.
    pub(super) fn ended(
        &mut self,
        cx: &LocalCx<'_>,
        id: PairId,
        started: Mono,
        succeeded: bool,
    ) -> Vec<(PairId, Mono)> {
        let series = self.series.entry(id.0).or_default();
        if !series.continues_at(started) {
            series.peers.clear();
        }
        series.peers.insert(id.1);
        series.ended = cx.now.mono;
        if !succeeded {
            if let Some(wanted) = self.wanted.get_mut(&id) {
                wanted.not_before = cx.now.mono.plus(backoff(wanted.failures));
                wanted.failures += 1;
            }
            return Vec::new();
        }
        self.succeeded(cx, id, started)
    }

    /// Records that this replica has all that the peer held at `started`. Returns the same as [`Self::ended`].
    pub(super) fn succeeded(
        &mut self,
        cx: &LocalCx<'_>,
        id: PairId,
        started: Mono,
    ) -> Vec<(PairId, Mono)> {
        let mut merged = vec![(id, started)];
        if let Some(covers) = self.complete_delegation(id, started) {
            let peers = peers(cx, id.0).into_iter().flatten();
            merged.extend(peers.map(|peer| ((id.0, peer), covers)));
        }
        for &(id, time) in &merged {
            self.record(id, time);
        }
        merged
    }

    /// Records that this replica has all that the peer held at this time.
    fn record(&mut self, id: PairId, time: Mono) {
        let merged = self.merged.entry(id).or_default();
        *merged = time.max(*merged);
        let Some(wanted) = self.wanted.get_mut(&id) else {
            return;
        };
        wanted.failures = 0;
        if time > wanted.after {
            self.queue.remove(&(wanted.rank, id));
            self.wanted.remove(&id);
        }
    }

    /// Applies a config. Earlier sessions no longer count if it creates or moves a bucket.
    pub(super) fn on_config(&mut self, cx: &LocalCx<'_>) {
        if !cx.topo.own.has_moved() {
            return;
        }
        self.valid_after = cx.now.mono;
        self.merged.clear();
        self.stripes.clear();
        self.delegations.clear();
        self.queue.clear();
        for id in std::mem::take(&mut self.wanted).into_keys() {
            if peers(cx, id.0).is_some_and(|peers| peers.contains(&id.1)) {
                self.want(cx, id, cx.now.mono);
            }
        }
    }

    /// Handles a change of the dead members. `before` are the previous ones.
    pub(super) fn on_liveness(&mut self, cx: &LocalCx<'_>, before: &BTreeSet<NodeId>) {
        if *before == cx.topo.dead {
            return;
        }
        self.searched_in_vain = None;
        self.orphans_due = (!cx.topo.dead.is_empty()).then(|| cx.now.mono.plus(DEAD_FOR));
        for (id, wanted) in &mut self.wanted {
            if before.contains(&id.1) {
                (wanted.not_before, wanted.failures) = (Mono(0), 0);
            }
        }
    }

    /// Fetches from other regions once a member has stayed dead. Only that member knows which of its writes have not
    /// left their region, and `local` reads here would miss them until the regular round.
    pub(super) fn housekeeping(&mut self, cx: &LocalCx<'_>) {
        let now = cx.now.mono;
        let is_due = self.orphans_due.take_if(|due| *due <= now).is_some();
        let Some(view) = cx.topo.view.as_ref().filter(|_| is_due) else {
            return;
        };
        for partition in shard_partitions(&cx.topo.settings, view) {
            let mut peers = peers(cx, partition).unwrap_or_default();
            peers.retain(|peer| !cx.topo.dead.contains(peer));
            if peers.iter().any(|&peer| cx.topo.is_remote(peer)) {
                for peer in peers {
                    self.want(cx, (partition, peer), now);
                }
            }
        }
    }
}

/// Returns how many replicas in this region should fetch the partition from other regions before `node`. Each is
/// first for an equal share of the partitions.
pub(super) fn position(cx: &LocalCx<'_>, partition: PartitionId, node: NodeId) -> usize {
    let replicas = peers(cx, partition)
        .into_iter()
        .flatten()
        .chain([cx.topo.node()]);
    let (remote, local): (Vec<_>, Vec<_>) = replicas.partition(|&it| cx.topo.is_remote(it));
    if remote.is_empty() {
        return 0;
    }
    let index = local.iter().filter(|&&it| it < node).count();
    // Shuffled, because a shard's partitions are evenly spaced.
    let offset = Rng::new(u64::from(partition.0)).next_u64() as u16;
    (index + usize::from(offset)) % local.len()
}

/// Returns the nodes that share a bucket's partition with this one; `None` while one of these partitions moves.
fn peers(cx: &LocalCx<'_>, partition: PartitionId) -> Option<BTreeSet<NodeId>> {
    let node = cx.topo.node();
    let mut peers = BTreeSet::new();
    for owners in cx.topo.all_owners(partition).filter(|it| it.contains(node)) {
        if owners.target.is_some() {
            return None;
        }
        peers.extend(owners.current.iter().filter(|&&peer| peer != node));
    }
    Some(peers)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::local_cx;

    #[test]
    fn search_is_repeated_only_if_it_can_succeed() {
        let (mut catch_up, mut cx) = (CatchUp::default(), local_cx(3));
        let (idle, earlier) = (BTreeSet::new(), cx.now.mono);
        cx.now.mono = earlier.plus(1);
        let pair = |partition| (PartitionId(partition), NodeId(3));
        catch_up.want(&cx, pair(0), cx.now.mono);
        assert_eq!(catch_up.next(&cx, &idle), None);
        catch_up.want(&cx, pair(1), cx.now.mono);
        assert!(catch_up.searched_in_vain.is_some());

        catch_up.want(&cx, pair(2), earlier);
        assert_eq!(catch_up.next(&cx, &idle), Some(pair(2)));
        let busy = BTreeSet::from([PartitionId(1), PartitionId(2)]);
        assert_eq!(catch_up.next(&cx, &busy), None);
        assert_eq!(catch_up.next(&cx, &idle), Some(pair(2)));
        assert_eq!(catch_up.next(&cx, &busy), None);
        cx.now.mono = earlier.plus(2);
        assert_eq!(catch_up.next(&cx, &busy), Some(pair(0)));
    }
}
