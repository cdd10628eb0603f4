//! List coordinator: one page of the live keys of a partition, merged from `r` replicas.
//!
//! Invariant: a page covers no keys beyond the position that every responding replica has reached.

use std::collections::{BTreeMap, BTreeSet};

use torc_ring::{Bucket, BucketId, NodeId, PartitionId, Quorum, RingVersion};

use crate::io::client::{ClientReply, ListedKey};
use crate::mutant::Mutant;
use crate::shard::coordinator::context::{OpCx, OpHeader};
use crate::shard::coordinator::quorum::fanout::{Fanout, Query, RetryCause, ValueFrom, no_quorum};
use crate::shard::effects::Step;
use crate::types::hlc::Hlc;
use crate::types::quorum::{Need, Tally, Verdict};
use crate::types::time::MS;
use crate::types::version::Digest;
use crate::wire::Blob;
use crate::wire::message::{Cursor, ListEntry, Listed, Refusal, ReplyKind, RequestKind};

/// How long to wait for a replica before hedging, in microseconds.
const HEDGE: u64 = 200 * MS;

/// The parameters of a listing.
#[derive(Clone, Debug)]
pub(crate) struct ListParams {
    pub(crate) bucket: BucketId,
    pub(crate) partition: PartitionId,
    pub(crate) after: Option<Cursor>,
    pub(crate) prefix: Blob,
    pub(crate) limit: usize,
    pub(crate) r: Option<Quorum>,
}

impl Query for ListParams {
    type Response = ();

    fn request(fanout: &Fanout<Self>, _: &OpCx<'_>, _: NodeId, _: bool) -> RequestKind {
        let params = &fanout.query;
        RequestKind::List {
            bucket: params.bucket,
            partition: params.partition,
            after: params.after.clone(),
            prefix: params.prefix.clone(),
            limit: params.limit as u32,
        }
    }
}

/// One page request in flight.
#[derive(Debug)]
pub(crate) struct List {
    pub(crate) header: OpHeader,
    need: Need,
    fanout: Fanout<ListParams>,
    /// Each replica's page, with its floor. A resend goes to all replicas, so those that `fanout` did not ask count too.
    pages: Vec<(NodeId, Hlc, Listed)>,
}

impl List {
    pub(crate) fn start(
        cx: &mut OpCx<'_>,
        header: OpHeader,
        params: ListParams,
        need: Need,
    ) -> Self {
        let mut list = Self {
            header,
            fanout: Fanout::new(params, cx.best_first(&need)),
            need,
            pages: Vec::new(),
        };
        list.ask_enough(cx);
        list.arm(cx);
        list
    }

    /// Starts again under another ring version.
    pub(crate) fn restart(&mut self, cx: &mut OpCx<'_>, ring: RingVersion, bucket: &Bucket) {
        self.header.request.ring = ring;
        self.need = cx.list_need(bucket, self.fanout.query.partition, self.fanout.query.r);
        self.fanout.reset(cx.best_first(&self.need));
        self.pages.clear();
        self.ask_enough(cx);
        self.arm(cx);
    }

    fn ask_enough(&mut self, cx: &mut OpCx<'_>) {
        let header = &self.header.request;
        let expected = &mut [self.fanout.expected(&self.need)];
        let last = self.fanout.ask_enough(cx, header, expected, ValueFrom::All);
        if last.is_some() {
            self.delay_hedge(cx);
        }
    }

    fn delay_hedge(&mut self, cx: &OpCx<'_>) {
        let crossing = cx.latency.crossing(self.fanout.asked(), 0);
        self.fanout.hedge_at = cx.now.mono.plus(HEDGE + crossing);
    }

    fn has_page(&self, node: NodeId) -> bool {
        self.pages.iter().any(|(of, ..)| *of == node)
    }

    /// Tallies the pages and refusals received so far.
    fn responded(&self) -> Tally {
        let mut tally = self.fanout.tally(&self.need);
        for (node, ..) in &self.pages {
            tally.ack(*node);
        }
        tally
    }

    pub(crate) fn on_reply(
        &mut self,
        cx: &mut OpCx<'_>,
        from: NodeId,
        floor: Hlc,
        kind: ReplyKind,
    ) -> Step {
        match kind {
            ReplyKind::Listed(page) if !self.has_page(from) => self.pages.push((from, floor, page)),
            ReplyKind::Refused(Refusal::RingVersion { config }) => {
                if let Some(cause) = self.fanout.on_ring_mismatch(cx, from, config) {
                    if cause == RetryCause::NotServing {
                        self.ask_enough(cx);
                    }
                    self.arm(cx);
                }
            }
            ReplyKind::Refused(_) if self.fanout.on_refusal(from) => self.ask_enough(cx),
            _ => {}
        }
        let tally = self.responded();
        match tally.verdict() {
            Verdict::Met => {
                let reply = self.merge(cx);
                self.header.respond(cx, tally.required(), reply);
                Step::Done
            }
            Verdict::Unreachable => self.fail(cx),
            Verdict::Pending => Step::Wait,
        }
    }

    fn fail(&mut self, cx: &mut OpCx<'_>) -> Step {
        let tally = self.responded();
        let reply = ClientReply::Failed(no_quorum(tally.required(), tally.received()));
        self.header.respond(cx, tally.required(), reply);
        Step::Done
    }

    fn merge(&mut self, cx: &OpCx<'_>) -> ClientReply {
        let now_micros = cx.topo.physical.0;
        // The merged page ends where the shortest truncated page ends; later keys are not covered.
        let ends = self.pages.iter();
        let ends = ends.filter_map(|(.., page)| page.reached.clone());
        let reached = if cx.topo.has(Mutant::ListOverreaches) {
            ends.max()
        } else {
            ends.min()
        };
        let mut newest: BTreeMap<Cursor, ListEntry> = BTreeMap::new();
        for entry in self.entries() {
            if reached.as_ref().is_some_and(|end| entry.at > *end) {
                continue;
            }
            match newest.get_mut(&entry.at) {
                Some(known) if known.digest >= entry.digest => {}
                Some(known) => *known = entry,
                None => {
                    newest.insert(entry.at.clone(), entry);
                }
            }
        }
        let mut next = reached;
        let mut keys = Vec::new();
        for (at, entry) in newest {
            if !entry.live || (entry.expiry != 0 && entry.expiry <= now_micros) {
                continue;
            }
            if keys.len() == self.fanout.query.limit {
                break;
            }
            keys.push(ListedKey {
                key: at.key.0.clone(),
                digest: entry.digest,
                value_len: entry.value_len,
                expiry: (entry.expiry != 0).then_some(entry.expiry),
            });
            if keys.len() == self.fanout.query.limit {
                next = Some(at);
            }
        }
        ClientReply::Listed { keys, next }
    }

    /// Returns the pages' entries, except versions at or below the highest floor that only replicas with
    /// lower floors hold: below a floor, a missing record means a deleted one.
    fn entries(&mut self) -> Vec<ListEntry> {
        let pages = std::mem::take(&mut self.pages);
        let highest = pages.iter().map(|(_, floor, _)| *floor).max();
        let highest = highest.unwrap_or_default();
        let held: BTreeSet<(Cursor, Digest)> = pages
            .iter()
            .filter(|(_, floor, _)| *floor == highest)
            .flat_map(|(.., page)| &page.entries)
            .filter(|entry| entry.digest.version.hlc <= highest)
            .map(|entry| (entry.at.clone(), entry.digest))
            .collect();
        let counts = |floor: Hlc, entry: &ListEntry| {
            floor == highest
                || entry.digest.version.hlc > highest
                || held.contains(&(entry.at.clone(), entry.digest))
        };
        pages
            .into_iter()
            .flat_map(|(_, floor, page)| page.entries.into_iter().map(move |e| (floor, e)))
            .filter(|(floor, entry)| counts(*floor, entry))
            .map(|(_, entry)| entry)
            .collect()
    }

    /// Returns the nodes whose response is outstanding.
    pub(crate) fn awaited(&self) -> Vec<NodeId> {
        let pending = self.fanout.pending();
        pending.filter(|&node| !self.has_page(node)).collect()
    }

    pub(crate) fn on_timer(&mut self, cx: &mut OpCx<'_>) -> Step {
        self.header.wake = None;
        let now = cx.now.mono;
        if now >= self.header.request.deadline {
            return self.fail(cx);
        }
        let header = &self.header.request;
        self.fanout.send_retries(cx, header);
        if now >= self.fanout.hedge_at {
            let tally = self.responded();
            if self.fanout.ask_next(cx, header, &tally).is_none() {
                for &node in self.fanout.candidates() {
                    self.fanout.send(cx, header, node, true);
                }
            }
            self.delay_hedge(cx);
        }
        self.arm(cx);
        Step::Wait
    }

    fn arm(&mut self, cx: &mut OpCx<'_>) {
        let at = self
            .fanout
            .wake_at(cx.now.mono, self.header.request.deadline);
        self.header.arm(cx, at);
    }
}

#[cfg(test)]
mod tests {
    use torc_ring::ConfigVersion;

    use super::*;
    use crate::fixture::{START, asked, need, op_cx, requested};
    use crate::shard::coordinator::context::OpKind;
    use crate::shard::coordinator::quorum::fanout::RETRY_OLDER;
    use crate::types::time::SECOND;

    /// Starts a listing with r = 2 and n = 3. Also returns the nodes that it contacted.
    fn list(cx: &mut OpCx<'_>) -> (List, Vec<u64>) {
        let params = ListParams {
            bucket: BucketId(1),
            partition: PartitionId(0),
            after: None,
            prefix: Blob::default(),
            limit: 4,
            r: None,
        };
        let header = asked(cx, OpKind::List);
        let list = List::start(cx, header, params, need(2));
        (list, requested(cx))
    }

    fn reply(list: &mut List, cx: &mut OpCx<'_>, from: u64, kind: ReplyKind) -> (Step, Vec<u64>) {
        let step = list.on_reply(cx, NodeId(from), Hlc(0), kind);
        (step, requested(cx))
    }

    fn older(cx: &OpCx<'_>, by: u64) -> ReplyKind {
        let ours = cx.topo.view.as_ref().expect("a config").config.version;
        let config = ConfigVersion((ours.0 + 1) - by);
        ReplyKind::Refused(Refusal::RingVersion { config })
    }

    #[test]
    fn refusing_replica_is_replaced_once() {
        let mut cx = op_cx(3);
        let (mut list, asked) = list(&mut cx);
        assert_eq!(asked, [1, 2]);
        let refused = || ReplyKind::Refused(Refusal::Storage);
        assert_eq!(
            reply(&mut list, &mut cx, 1, refused()),
            (Step::Wait, vec![3])
        );
        assert_eq!(
            reply(&mut list, &mut cx, 1, refused()),
            (Step::Wait, vec![])
        );
        let page = || {
            ReplyKind::Listed(Listed {
                entries: Vec::new(),
                reached: None,
            })
        };
        assert_eq!(reply(&mut list, &mut cx, 2, page()).0, Step::Wait);
        assert_eq!(
            reply(&mut list, &mut cx, 2, page()).0,
            Step::Wait,
            "a duplicate page"
        );
        assert_eq!(reply(&mut list, &mut cx, 3, page()).0, Step::Done);
    }

    #[test]
    fn unready_replica_is_retried_and_replaced() {
        // Per case: how far behind the replica is, the nodes contacted at once, and whether it is retried.
        for (behind, at_once, again) in [(0, vec![], false), (1, vec![3], true)] {
            let mut cx = op_cx(3);
            let (mut list, _) = list(&mut cx);
            let refusal = older(&cx, behind);
            assert_eq!(reply(&mut list, &mut cx, 1, refusal.clone()).1, at_once);
            assert!(reply(&mut list, &mut cx, 1, refusal).1.is_empty());
            let soon = START.mono.plus(RETRY_OLDER);
            assert_eq!(list.header.wake == Some(soon), again);
            cx.now.mono = soon;
            cx.fx.clear_timers();
            assert_eq!(list.on_timer(&mut cx), Step::Wait);
            assert_eq!(requested(&mut cx), if again { vec![1] } else { vec![] });
            list.header.disarm(&mut cx);
            assert!(cx.fx.next_deadline().is_none());
        }
    }

    #[test]
    fn slow_replica_causes_hedge_then_resend() {
        let mut cx = op_cx(3);
        let (mut list, _) = list(&mut cx);
        let mut after = |hedges: u64| {
            cx.now.mono = START.mono.plus(hedges * HEDGE);
            (list.on_timer(&mut cx), requested(&mut cx))
        };
        assert_eq!(after(1), (Step::Wait, vec![3]));
        assert_eq!(after(2), (Step::Wait, vec![1, 2, 3]));
        assert_eq!(after(2 * SECOND / HEDGE).0, Step::Done);
    }
}
