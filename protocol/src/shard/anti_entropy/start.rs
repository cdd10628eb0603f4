//! Chooses and starts repair sessions, within the limit for each purpose.

use std::collections::BTreeSet;

use torc_ring::{BucketId, PartitionId};

use super::serve::SyncRequest;
use super::session::Session;
use super::{AntiEntropy, Purpose, SessionCx, catch_up, schedule, transfer};
use crate::shard::local::LocalCx;
use crate::shard::local::floors::GcSessionRequest;
use crate::wire::sync::SyncAsk;

/// Maximum number of concurrent anti-entropy and catch-up sessions, within one region.
const COMPARES_MAX: usize = 4;
/// Maximum number of concurrent transfer sessions, within one region.
const COVERS_MAX: usize = 8;
/// Maximum number of concurrent GC sessions.
const FLOORS_MAX: usize = 4;

impl AntiEntropy {
    pub(super) fn begin_sessions(&mut self, cx: &mut LocalCx<'_>) {
        if !cx.topo.may_tend() || self.ring != cx.topo.ring_version() {
            return;
        }
        loop {
            let running = |purpose: Purpose| {
                self.sessions
                    .values()
                    .filter(move |session| session.purpose == purpose)
            };
            let cover = match &self.coverage {
                Some(coverage)
                    if running(Purpose::Cover).count() < self.shared.window.scale(COVERS_MAX)
                        && !self.shared.allowance.is_paused() =>
                {
                    coverage.next(cx, &cx.floors.covering)
                }
                _ => None,
            };
            if let Some((pair, buckets)) = cover {
                self.begin(cx, Purpose::Cover, pair, buckets);
                continue;
            }
            let floors = self
                .sessions
                .values()
                .filter(|session| matches!(session.purpose, Purpose::Floor(_)));
            // Two sessions with one cursor would do the same work twice.
            let is_free = |wanted: &GcSessionRequest| {
                let mut sessions = self.sessions.values();
                !sessions.any(|it| {
                    (it.partition, it.peer) == (wanted.tree.1, wanted.peer)
                        && it.task_bucket() == Some(wanted.tree.0)
                })
            };
            if floors.count() < FLOORS_MAX
                && let Some(at) = cx.floors.wanted.iter().position(is_free)
                && let Some(GcSessionRequest { why, tree, peer }) = cx.floors.wanted.remove(at)
            {
                let pair = (tree.1, peer);
                self.begin(cx, Purpose::Floor(why), pair, vec![tree.0]);
                continue;
            }
            if cx.topo.has_journals()
                && running(Purpose::Audit).next().is_none()
                && let Some((tree, peer)) = self.shared.audit.next(cx)
            {
                self.begin(cx, Purpose::Audit, (tree.1, peer), vec![tree.0]);
                continue;
            }
            let Some((purpose, pair)) = self.next_comparison(cx) else {
                return;
            };
            let mut buckets = schedule::shared_buckets(cx, pair);
            if purpose == Purpose::CatchUp {
                buckets.extend(self.moving.of(pair));
            }
            self.begin(cx, purpose, pair, buckets);
        }
    }

    /// Returns whether a session of a peer in this region must wait, because this replica is fetching the partition from
    /// another region, or has begun to catch up and goes first. The peer would fetch the same records from there.
    pub(super) fn postpones(&self, cx: &LocalCx<'_>, request: &SyncRequest) -> bool {
        let is_first = matches!(
            request.ask,
            SyncAsk::Roots { .. } | SyncAsk::Heads { .. } | SyncAsk::Inventory { .. }
        );
        if !is_first || cx.topo.is_remote(request.from) {
            return false;
        }
        let position = |node| catch_up::position(cx, request.partition, node);
        self.sessions.values().any(|session| {
            (session.partition, session.purpose) == (request.partition, Purpose::CatchUp)
                && !cx.topo.dead.contains(&session.peer)
                && (cx.topo.is_remote(session.peer)
                    || position(cx.topo.node()) < position(request.from))
        })
    }

    /// Returns the next catch-up or anti-entropy session. Catching up goes first, but leaves one slot to anti-entropy.
    /// A partition has one session at a time, because two would transfer the same keys twice.
    fn next_comparison(&mut self, cx: &LocalCx<'_>) -> Option<(Purpose, schedule::PairId)> {
        let running = |purpose| {
            self.sessions
                .values()
                .filter(move |it| it.purpose == purpose)
        };
        let all = running(Purpose::Compare).chain(running(Purpose::CatchUp));
        let mut busy: BTreeSet<PartitionId> = all.map(|it| it.partition).collect();
        let limit = self.shared.window.scale(COMPARES_MAX);
        if busy.len() >= limit {
            return None;
        }
        busy.extend(self.shared.walks.blocked());
        let catch_ups = running(Purpose::CatchUp).count();
        let catch_up = self.catch_up.next(cx, &busy);
        let catch_up = catch_up.map(|pair| (Purpose::CatchUp, pair));
        if catch_up.is_some() && catch_ups < (limit - 1).max(1) {
            return catch_up;
        }
        let compare = self.schedule.poll(cx, &busy);
        compare.map(|pair| (Purpose::Compare, pair)).or(catch_up)
    }

    fn begin(
        &mut self,
        cx: &mut LocalCx<'_>,
        purpose: Purpose,
        pair: schedule::PairId,
        buckets: Vec<BucketId>,
    ) {
        let (partition, peer) = pair;
        // Only the first session does a bulk transfer; records that a rebuild has fetched need not be sent again.
        let mut young = self.young.take(partition, &buckets);
        if purpose == Purpose::Cover {
            cx.floors.covering.insert(partition);
            cx.floors.cover_begun.insert(partition);
        }
        // A copy from another new replica begins with the roots, which show whether that one is complete.
        let is_seed = |&bucket: &BucketId| transfer::is_seed(cx.topo, (bucket, partition), peer);
        if purpose != Purpose::Cover || buckets.iter().any(is_seed) {
            young.clear();
        }
        let inventory = match purpose {
            Purpose::Floor(_) | Purpose::Audit => None,
            Purpose::Compare | Purpose::CatchUp | Purpose::Cover => {
                self.inventories.request(cx, pair, &buckets)
            }
        };
        let session_cx = &mut SessionCx {
            local: cx,
            shared: &mut self.shared,
            coverage: self.coverage.as_ref(),
        };
        let session = Session::new(session_cx, purpose, peer, partition, buckets, &young);
        let id = session.id;
        self.sessions.insert(id, session);
        self.drive(cx, id, |session, cx| session.begin(cx, inventory));
    }
}
