//! The responder side of a repair session. It keeps no state beyond the requests in progress.

use std::collections::BTreeMap;

use torc_ring::{BucketId, NodeId, PartitionId, RingVersion, Token};

use super::diff::{cursor, record_key};
use super::{Continuation, Reader, Requester, SessionCx, receive, walk};
use crate::io::store::{DigestEntry, Found, Query, StoreError};
use crate::shard::effects::{Owner, Step};
use crate::shard::local::LocalCx;
use crate::shard::local::trees::Ended;
use crate::shard::topology::TreeId;
use crate::types::hlc::Hlc;
use crate::types::partition_set::Stripe;
use crate::types::time::{MS, Mono, SECOND};
use crate::wire::journal::{ENTRIES_MAX, PageRequest};
use crate::wire::message::{Cursor, OpId, PeerBody};
use crate::wire::sync::{
    DIGEST_BYTES, DIGESTS_MAX, KEYS_MAX, Root, SUMS_MAX, SYNC_BYTES_MAX, SyncAnswer, SyncAsk,
    SyncBody, SyncEntry, SyncMessage, SyncRefusal,
};

mod journal;

/// Maximum number of requests that wait for tree refreshes. Further ones get `Busy`.
const WAITERS_MAX: usize = 256;
/// Maximum number of disk operations in flight. Further requests that need the disk get `Busy`.
const ANSWERS_MAX: usize = 64;
/// The pause after a postponed request, in microseconds.
const POSTPONED_FOR: u64 = 200 * MS;

/// A request that waits for tree refreshes.
#[derive(Debug)]
pub(super) struct Waiter {
    asker: Requester,
    buckets: Vec<BucketId>,
    missing: BTreeMap<BucketId, u64>,
}

impl Waiter {
    pub(super) fn ring(&self) -> RingVersion {
        self.asker.ring
    }
}

/// The response that a disk read becomes.
#[derive(Debug)]
pub(super) enum Response {
    /// Its digests or records.
    Plain,
    Sums,
    Vote,
    Journal(PageRequest),
}

/// A peer's sync request.
#[derive(Debug)]
pub(super) struct SyncRequest {
    pub(super) from: NodeId,
    pub(super) session: OpId,
    pub(super) number: u32,
    pub(super) ring: RingVersion,
    pub(super) partition: PartitionId,
    pub(super) remaining_us: u32,
    /// The sender's floor.
    pub(super) floor: Hlc,
    pub(super) ask: SyncAsk,
}

impl Requester {
    fn new(cx: &LocalCx<'_>, question: &SyncRequest) -> Self {
        Self {
            node: question.from,
            session: question.session,
            number: question.number,
            ring: question.ring,
            partition: question.partition,
            bucket: question.ask.bucket(),
            deadline: cx.now.mono.plus(u64::from(question.remaining_us)),
            reckoned: 0,
            floor: Hlc(0),
        }
    }

    /// Returns the local floor in the request's bucket.
    fn floor_now(&self, cx: &LocalCx<'_>) -> Hlc {
        let floor = |bucket| cx.floors.floor((bucket, self.partition));
        self.bucket.map_or(Hlc(0), floor)
    }

    pub(super) fn answer(&self, cx: &mut LocalCx<'_>, answer: SyncAnswer) {
        let floor = self.floor_now(cx);
        let message = SyncMessage {
            session: self.session,
            number: self.number,
            ring: self.ring,
            partition: self.partition,
            floor,
            body: SyncBody::Answer(answer),
        };
        cx.fx.send(self.node, PeerBody::Sync(message));
    }
}

/// Tells the peer to repeat its request later.
pub(super) fn postpone(cx: &mut LocalCx<'_>, question: &SyncRequest) {
    Requester::new(cx, question).answer(cx, busy(POSTPONED_FOR));
}

/// Responds to a request to catch up: this replica has all that the others held at the time `covered`.
pub(super) fn confirm(cx: &mut SessionCx<'_, '_>, question: &SyncRequest, covered: Mono) {
    let age_us = cx.local.now.mono.since(covered);
    let admitted = admit(cx, question);
    let answer = admitted.map_or_else(SyncAnswer::Refused, |()| SyncAnswer::CaughtUp { age_us });
    Requester::new(cx.local, question).answer(cx.local, answer);
}

/// Handles a request. One that must wait for tree refreshes is added to `waiters`.
pub(super) fn on_question(
    cx: &mut SessionCx<'_, '_>,
    waiters: &mut Vec<Waiter>,
    question: SyncRequest,
) {
    let asker = Requester::new(cx.local, &question);
    if let Err(refusal) = admit(cx, &question) {
        asker.answer(cx.local, SyncAnswer::Refused(refusal));
        return;
    }
    let partition = question.partition;
    match question.ask {
        SyncAsk::Roots { buckets } => await_roots(cx, waiters, asker, (partition, buckets)),
        SyncAsk::Sums {
            bucket,
            depth,
            nodes,
        } => {
            let answer = tree_sums(cx.local, (bucket, partition), depth, &nodes);
            asker.answer(cx.local, answer);
        }
        SyncAsk::Digests {
            bucket,
            range: (first, last),
            after,
        } => {
            let query = Query::Digests {
                bucket,
                first,
                last,
                after: after.map(|at| (at.token, at.key.0)),
                limit: DIGESTS_MAX,
            };
            read(cx, asker, query, Response::Plain);
        }
        SyncAsk::Heads { buckets } => {
            let answer = journal::heads(cx, &asker, &buckets);
            asker.answer(cx.local, answer);
        }
        SyncAsk::Journal(request) => {
            let journals = &cx.local.known.journals;
            if request.fingerprints.is_empty()
                && let Some(page) = journals.recent_page((request.bucket, partition), request.after)
            {
                let (bytes, now) = (size_of_val(&page.fingerprints[..]), cx.local.now.mono);
                cx.shared
                    .budgets
                    .handing_out(cx.local)
                    .take(bytes as u64, now);
                return asker.answer(cx.local, SyncAnswer::Journal(Some(page)));
            }
            let query = Query::Journal {
                bucket: request.bucket,
                partition,
                first: request.after.number,
            };
            read(cx, asker, query, Response::Journal(request));
        }
        SyncAsk::Ranges { bucket, after, .. } => {
            let query = Query::Digests {
                bucket,
                first: after.token,
                last: partition.last_token(cx.local.topo.partition_bits()),
                after: Some((after.token, after.key.0)),
                limit: DIGESTS_MAX,
            };
            read(cx, asker, query, Response::Sums);
        }
        SyncAsk::Pull { bucket, keys } => read_keys(cx, asker, bucket, &keys, Response::Plain),
        SyncAsk::Vote { bucket, keys } => read_keys(cx, asker, bucket, &keys, Response::Vote),
        SyncAsk::Page { bucket, after } => {
            let bits = cx.local.topo.partition_bits();
            let query = Query::Page {
                bucket,
                first: partition.first_token(bits),
                last: partition.last_token(bits),
                after: after.map(|at| (at.token, at.key.0)),
                bytes: cx.shared.budgets.handing_out(cx.local).piece() as usize,
            };
            read(cx, asker, query, Response::Plain);
        }
        SyncAsk::Push { bucket, entries } => {
            let (tree, then) = ((bucket, partition), Continuation::Answer(asker.clone()));
            if let Step::Done = cx.store(tree, asker.node, question.floor, false, entries, then) {
                asker.answer(cx.local, SyncAnswer::Refused(SyncRefusal::Failed));
            }
        }
        // The schedules have already handled these.
        SyncAsk::Verified { .. } | SyncAsk::Doubt { .. } => {
            asker.answer(cx.local, SyncAnswer::Noted);
        }
        SyncAsk::CatchUp { .. } | SyncAsk::CatchUpStripe { .. } => {}
        SyncAsk::Inventory { with_stripe, .. } => {
            let occupancy = &cx.local.floors.occupancy;
            let buckets = occupancy.buckets_of(partition).into_iter().collect();
            let stripe = occupancy
                .in_stripe(Stripe::of(partition))
                .filter(|_| with_stripe);
            asker.answer(cx.local, SyncAnswer::Inventory { buckets, stripe });
        }
    }
}

/// Answers with the roots, now or once their trees are refreshed.
fn await_roots(
    cx: &mut SessionCx<'_, '_>,
    waiters: &mut Vec<Waiter>,
    asker: Requester,
    (partition, buckets): (PartitionId, Vec<BucketId>),
) {
    let mut missing = BTreeMap::new();
    for &bucket in &buckets {
        if let Some(round) = cx.shared.refresher.refresh(cx.local, (bucket, partition)) {
            missing.insert(bucket, round);
        }
    }
    let waiter = Waiter {
        asker,
        buckets,
        missing,
    };
    if waiter.missing.is_empty() {
        answer_roots(cx, &waiter);
    } else if waiters.len() < WAITERS_MAX {
        waiters.push(waiter);
    } else {
        waiter.asker.answer(cx.local, busy(SECOND));
    }
}

fn tree_sums(cx: &LocalCx<'_>, id: TreeId, depth: u8, nodes: &[u16]) -> SyncAnswer {
    match cx.trees.root(id) {
        None => SyncAnswer::Refused(SyncRefusal::Failed),
        Some(root) => {
            let sum = |&node: &u16| cx.trees.sum(id, depth, usize::from(node));
            let sums: Option<Vec<u128>> = nodes.iter().map(sum).collect();
            SyncAnswer::Sums {
                depth: root.depth,
                sums: sums.unwrap_or_default(),
            }
        }
    }
}

fn busy(after: u64) -> SyncAnswer {
    SyncAnswer::Refused(SyncRefusal::Busy {
        after_us: after.min(5 * SECOND) as u32,
    })
}

fn read_keys(
    cx: &mut SessionCx<'_, '_>,
    asker: Requester,
    bucket: BucketId,
    keys: &[Cursor],
    response: Response,
) {
    let query = Query::Keys {
        keys: keys.iter().map(|at| record_key(bucket, at)).collect(),
        bytes: cx.shared.budgets.handing_out(cx.local).piece() as usize,
    };
    read(cx, asker, query, response);
}

fn read(cx: &mut SessionCx<'_, '_>, mut asker: Requester, query: Query, response: Response) {
    let budget = cx.shared.budgets.handing_out(cx.local);
    asker.reckoned = budget.piece();
    budget.take(asker.reckoned, cx.local.now.mono);
    asker.floor = asker.floor_now(cx.local);
    let id = cx.local.fx.read(Owner::Repair, query);
    cx.shared.reads.insert(id, Reader::Answer(asker, response));
}

/// Checks that a request is valid, has this ring version, concerns a local replica, and can be served now.
fn admit(cx: &mut SessionCx<'_, '_>, question: &SyncRequest) -> Result<(), SyncRefusal> {
    if matches!(question.ask, SyncAsk::Doubt { .. }) {
        return Ok(());
    }

    let has_other_config = match question.ask {
        SyncAsk::Inventory { config, .. } => cx.local.topo.is_behind(config),
        SyncAsk::Roots { .. } | SyncAsk::Sums { .. } => cx.local.topo.has_journals(),
        SyncAsk::Heads { .. }
        | SyncAsk::Journal(_)
        | SyncAsk::Ranges { .. }
        | SyncAsk::Vote { .. } => !cx.local.topo.has_journals(),
        _ => false,
    };
    if question.ring != cx.local.topo.ring_version() || has_other_config {
        let config = cx
            .local
            .topo
            .view
            .as_ref()
            .map(|view| view.config.version)
            .unwrap_or_default();
        return Err(SyncRefusal::RingVersion { config });
    }
    if !cx.local.topo.is_settled() {
        return Err(SyncRefusal::NotDrained);
    }
    let later = |us: u64| SyncRefusal::Busy {
        after_us: us.min(5 * SECOND) as u32,
    };
    if !cx.local.topo.serving {
        return Err(later(SECOND));
    }
    let partition = question.partition;
    let owns = |bucket: BucketId| cx.owns(bucket, partition);
    let owned = match &question.ask {
        SyncAsk::Roots { buckets } | SyncAsk::Heads { buckets } => {
            buckets.iter().all(|&bucket| owns(bucket))
        }
        SyncAsk::Sums { bucket, .. }
        | SyncAsk::Digests { bucket, .. }
        | SyncAsk::Pull { bucket, .. }
        | SyncAsk::Vote { bucket, .. }
        | SyncAsk::Push { bucket, .. }
        | SyncAsk::Journal(PageRequest { bucket, .. })
        | SyncAsk::Ranges { bucket, .. }
        | SyncAsk::Page { bucket, .. } => owns(*bucket),
        SyncAsk::Verified { .. }
        | SyncAsk::Doubt { .. }
        | SyncAsk::CatchUp { .. }
        | SyncAsk::CatchUpStripe { .. }
        | SyncAsk::Inventory { .. } => true,
    };
    if !owned {
        return Err(SyncRefusal::NotOwner);
    }
    let bits = cx.local.topo.partition_bits();
    let inside = |token: Token| token.partition(bits) == partition;
    let sound = match &question.ask {
        SyncAsk::Sums { nodes, .. } => nodes.len() <= SUMS_MAX,
        SyncAsk::Digests { range, .. } => range.0 <= range.1 && inside(range.0) && inside(range.1),
        SyncAsk::Journal(request) => request.fingerprints.len() <= ENTRIES_MAX,
        SyncAsk::Ranges { after, .. } => inside(after.token),
        SyncAsk::Pull { keys, .. } | SyncAsk::Vote { keys, .. } => {
            keys.len() <= KEYS_MAX
                && keys
                    .iter()
                    .all(|at| inside(at.token) && super::is_key(&at.key.0))
        }
        _ => true,
    };
    if !sound {
        return Err(SyncRefusal::Failed);
    }
    let costs = matches!(
        question.ask,
        SyncAsk::Digests { .. }
            | SyncAsk::Pull { .. }
            | SyncAsk::Vote { .. }
            | SyncAsk::Page { .. }
            | SyncAsk::Push { .. }
            | SyncAsk::Journal(_)
            | SyncAsk::Ranges { .. }
    );
    if costs {
        if cx.shared.reads.len() + cx.shared.commits.len() >= ANSWERS_MAX {
            return Err(later(50 * MS));
        }
        if matches!(question.ask, SyncAsk::Push { .. }) && !cx.may_store() {
            return Err(later(SECOND));
        }
        let now = cx.local.now.mono;
        let budget = cx.shared.budgets.handing_out(cx.local);
        let is_urgent = matches!(
            question.ask,
            SyncAsk::Journal(_) | SyncAsk::Pull { .. } | SyncAsk::Vote { .. }
        );
        if !budget.admits(now, is_urgent) {
            return Err(later(budget.appoint(now)));
        }
    }
    Ok(())
}

fn answer_roots(cx: &mut SessionCx<'_, '_>, waiter: &Waiter) {
    let root = |&bucket: &BucketId| cx.root((bucket, waiter.asker.partition));
    let roots: Option<Vec<Root>> = waiter.buckets.iter().map(root).collect();
    let answer = roots.map_or(SyncAnswer::Refused(SyncRefusal::Failed), SyncAnswer::Roots);
    waiter.asker.answer(cx.local, answer);
}

/// Handles a finished tree refresh, and responds to the requests that waited for no other tree.
pub(super) fn on_tree(cx: &mut SessionCx<'_, '_>, waiters: &mut Vec<Waiter>, ended: &Ended) {
    let mut still = Vec::with_capacity(waiters.len());
    for mut waiter in std::mem::take(waiters) {
        if !waiter.asker.is_waiting(cx) {
            continue;
        }
        let awaited = waiter.asker.partition == ended.id.1
            && waiter
                .missing
                .get(&ended.id.0)
                .is_some_and(|&round| round <= ended.round);
        if awaited && !ended.ok {
            let refused = SyncAnswer::Refused(SyncRefusal::Failed);
            waiter.asker.answer(cx.local, refused);
            continue;
        }
        if awaited {
            waiter.missing.remove(&ended.id.0);
        }
        if waiter.missing.is_empty() {
            answer_roots(cx, &waiter);
        } else {
            still.push(waiter);
        }
    }
    *waiters = still;
}

/// Responds to a request with the result of its disk read.
pub(super) fn on_read(
    cx: &mut SessionCx<'_, '_>,
    asker: &Requester,
    response: &Response,
    result: Result<Found, StoreError>,
) {
    let used = match &result {
        Ok(Found::Digests { bytes, entries, .. }) if cx.local.topo.is_moving() => {
            cx.shared
                .budgets
                .reading(cx.local)
                .take(*bytes, cx.local.now.mono);
            DIGEST_BYTES * entries.len() as u64
        }
        Ok(found) => found.bytes(),
        Err(_) => 0,
    };
    let budget = cx.shared.budgets.handing_out(cx.local);
    budget.correct(asker.reckoned, used, cx.local.now.mono);
    if matches!(response, Response::Sums) {
        budget.lend(cx.local.now.mono);
    }
    if !asker.is_waiting(cx) {
        return;
    }
    if asker.floor != asker.floor_now(cx.local) {
        // Records read at the old floor may be dead at the new one.
        asker.answer(cx.local, busy(0));
        return;
    }
    let tree = asker.bucket.map(|bucket| (bucket, asker.partition));
    let answer = match (result, response) {
        (Ok(Found::Journal(entries)), Response::Journal(request)) => {
            journal::page(cx.local, request, &entries)
        }
        // A walk takes the cursor past the damage.
        (Err(StoreError::Corrupt), Response::Journal(_)) => SyncAnswer::Journal(None),
        (
            Ok(Found::Digests {
                entries, reached, ..
            }),
            Response::Sums,
        ) => {
            let reached = reached.map(|(token, key)| cursor(token, key));
            let sums = tree.map(|tree| walk::sums(cx.local, tree, &entries, reached));
            SyncAnswer::Ranges(sums.unwrap_or_default())
        }
        (
            Ok(Found::Digests {
                entries, reached, ..
            }),
            _,
        ) => {
            let floor = tree.map_or(Hlc(0), |tree| cx.local.floors.floor(tree));
            let alive = |entry: &DigestEntry| entry.dead_at.is_none_or(|at| at > floor);
            digests(entries.into_iter().filter(alive).collect(), reached)
        }
        (Ok(Found::Records { entries, reached }), Response::Vote) => SyncAnswer::Vote {
            entries: entries.into_iter().map(receive::entry).collect(),
            reached: reached.map(|(token, key)| cursor(token, key)),
            is_copy: tree.is_none_or(|tree| cx.local.is_copy(tree)),
        },
        (Ok(Found::Records { entries, reached }), _) => {
            let entries: Vec<SyncEntry> = match tree {
                Some(tree) => cx.entries(tree, entries),
                None => Vec::new(),
            };
            SyncAnswer::Records {
                entries,
                reached: reached.map(|(token, key)| cursor(token, key)),
            }
        }
        (Ok(_) | Err(_), _) => SyncAnswer::Refused(SyncRefusal::Failed),
    };
    asker.answer(cx.local, answer);
}

/// Builds a response with as many digests as fit into a message.
fn digests(found: Vec<DigestEntry>, reached: Option<(Token, bytes::Bytes)>) -> SyncAnswer {
    let mut reached = reached.map(|(token, key)| cursor(token, key));
    let count = found.len();
    let mut entries: Vec<(Cursor, crate::types::version::Digest)> = Vec::with_capacity(count);
    let mut bytes = 0;
    for entry in found {
        bytes += entry.key.len() + 48;
        entries.push((cursor(entry.token, entry.key), entry.digest));
        if bytes >= SYNC_BYTES_MAX && entries.len() < count {
            reached = entries.last().map(|(at, _)| at.clone());
            break;
        }
    }
    SyncAnswer::Digests { entries, reached }
}

impl Requester {
    /// Whether the request still has the current ring version and has not expired.
    pub(super) fn is_waiting(&self, cx: &SessionCx<'_, '_>) -> bool {
        self.ring == cx.local.topo.ring_version() && cx.local.now.mono < self.deadline
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{local_cx, tombstone};
    use crate::io::store::ReadId;
    use crate::shard::anti_entropy::AntiEntropy;
    use crate::wire::Blob;

    /// Returns the refusal, if any, of a request for the second of four partitions, with `waiting` reads in flight.
    fn refusal(ask: SyncAsk, waiting: u64) -> Option<SyncRefusal> {
        let mut cx = local_cx(3);
        crate::fixture::edit(&mut cx.topo, |topo| {
            (topo.applied, topo.drained) = (topo.ring_version(), topo.ring_version());
        });
        let mut shared = AntiEntropy::new(&cx.topo.settings, cx.now).shared;
        for id in 0..waiting {
            shared
                .reads
                .insert(ReadId(id), Reader::Ours(OpId::new(0, id)));
        }
        let question = SyncRequest {
            from: NodeId(1),
            session: OpId::new(0, 1),
            number: 1,
            ring: cx.topo.ring_version(),
            partition: PartitionId(1),
            remaining_us: 1_000_000,
            floor: Hlc(0),
            ask,
        };
        let mut cx = SessionCx {
            local: &mut cx,
            shared: &mut shared,
            coverage: None,
        };
        admit(&mut cx, &question).err()
    }

    #[test]
    fn malformed_requests_are_refused() {
        let bucket = BucketId(1);
        let failed = Some(SyncRefusal::Failed);
        let (first, last) = (1 << 62, (2 << 62) - 1);
        let range = |first, last| {
            let range = (Token(first), Token(last));
            let after = None;
            refusal(
                SyncAsk::Digests {
                    bucket,
                    range,
                    after,
                },
                0,
            )
        };
        assert_eq!(range(first, last), None);
        assert_eq!(
            range(first - 1, last),
            failed,
            "it begins before the partition"
        );
        assert_eq!(range(first, last + 1), failed, "it ends too late");
        assert_eq!(range(last, first), failed, "it ends before it begins");
        let sums = |count| {
            let (depth, nodes) = (12, vec![0; count]);
            refusal(
                SyncAsk::Sums {
                    bucket,
                    depth,
                    nodes,
                },
                0,
            )
        };
        assert_eq!([sums(SUMS_MAX), sums(SUMS_MAX + 1)], [None, failed]);
        let pull = |count: usize, token: u64, key: &'static [u8]| {
            let at = Cursor {
                token: Token(token),
                key: Blob(bytes::Bytes::from_static(key)),
            };
            let keys = vec![at; count];
            refusal(SyncAsk::Pull { bucket, keys }, 0)
        };
        assert_eq!(
            [pull(KEYS_MAX, first, b"k"), pull(KEYS_MAX + 1, first, b"k")],
            [None, failed]
        );
        assert_eq!(
            [pull(1, last + 1, b"k"), pull(1, first, b"")],
            [failed, failed]
        );
        let page = |bucket| {
            refusal(
                SyncAsk::Page {
                    bucket,
                    after: None,
                },
                0,
            )
        };
        assert_eq!(
            [page(bucket), page(BucketId(9))],
            [None, Some(SyncRefusal::NotOwner)]
        );
    }

    #[test]
    fn full_disk_queue_responds_busy() {
        let bucket = BucketId(1);
        let page = |waiting| {
            refusal(
                SyncAsk::Page {
                    bucket,
                    after: None,
                },
                waiting,
            )
        };
        assert_eq!(page(ANSWERS_MAX as u64 - 1), None);
        let after_us = 50 * MS as u32;
        assert_eq!(
            page(ANSWERS_MAX as u64),
            Some(SyncRefusal::Busy { after_us })
        );
        for (after, said) in [(7, 7), (99 * SECOND, 5 * SECOND)] {
            let after_us = said as u32;
            assert_eq!(
                busy(after),
                SyncAnswer::Refused(SyncRefusal::Busy { after_us })
            );
        }
    }

    #[test]
    fn oversized_digest_page_is_cut_with_cursor() {
        let page = |count: u64| {
            let entry = |token| DigestEntry {
                len: 0,
                token: Token(token),
                key: vec![b'k'; 1_024].into(),
                digest: tombstone(1).digest(),
                dead_at: None,
                last_expiry: None,
                expiry_times: crate::record::ExpiryTimes::default(),
            };
            match digests((1..=count).map(entry).collect(), None) {
                SyncAnswer::Digests { entries, reached } => {
                    (entries.len() as u64, reached.map(|at| at.token.0))
                }
                other => panic!("no digests: {other:?}"),
            }
        };
        let fit = (SYNC_BYTES_MAX as u64).div_ceil(1_024 + 48);
        assert_eq!(page(fit), (fit, None));
        assert_eq!(page(fit + 1), (fit, Some(fit)));
    }
}
