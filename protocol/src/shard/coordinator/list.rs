//! List coordinator: one page of the live keys of a partition, merged from `r` replicas.
//!
//! Invariant: a page covers no keys beyond the position that every responding replica has reached.

use std::collections::{BTreeMap, BTreeSet};

use torc_ring::{BucketId, NodeId, PartitionId, Quorum, RingVersion};

use crate::io::client::{ClientError, ClientReply, ListedKey};
use crate::mutant::Mutant;
use crate::shard::coordinator::put::RETRY_OLDER;
use crate::shard::coordinator::{OpCx, OpHeader};
use crate::shard::effects::Step;
use crate::types::hlc::Hlc;
use crate::types::quorum::{Need, Tally, Verdict};
use crate::types::time::{MS, Mono};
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

/// One page request in flight.
#[derive(Debug)]
pub(crate) struct List {
    pub(crate) header: OpHeader,
    pub(crate) params: ListParams,
    order: Vec<NodeId>,
    need: Need,
    asked: Vec<NodeId>,
    /// Each replica's page, with its floor.
    pages: Vec<(NodeId, Hlc, Listed)>,
    refused: Vec<NodeId>,
    retry: Vec<NodeId>,
    hedge_at: Mono,
}

impl List {
    pub(crate) fn start(
        cx: &mut OpCx<'_>,
        header: OpHeader,
        params: ListParams,
        order: Vec<NodeId>,
        need: Need,
    ) -> Self {
        let mut list = Self {
            header,
            params,
            order,
            need,
            asked: Vec::new(),
            pages: Vec::new(),
            refused: Vec::new(),
            retry: Vec::new(),
            hedge_at: Mono(0),
        };
        list.ask_first(cx);
        list
    }

    /// Starts again under another ring version.
    pub(crate) fn restart(
        &mut self,
        cx: &mut OpCx<'_>,
        ring: RingVersion,
        order: Vec<NodeId>,
        need: Need,
    ) {
        self.header.request.ring = ring;
        (self.order, self.need) = (order, need);
        self.asked.clear();
        self.refused.clear();
        self.pages.clear();
        self.retry.clear();
        self.ask_first(cx);
    }

    fn ask_first(&mut self, cx: &mut OpCx<'_>) {
        self.ask_enough(cx);
        self.arm(cx);
    }

    /// Contacts replicas until their responses would form a quorum, or none are left.
    fn ask_enough(&mut self, cx: &mut OpCx<'_>) {
        let mut tally = self.need.tally();
        let counts = |node: &&NodeId| !self.refused.contains(node) && !self.retry.contains(node);
        for node in self.asked.iter().filter(counts) {
            tally.ack(*node);
        }
        while let Some(node) = self.ask_next(cx, &tally) {
            tally.ack(node);
        }
    }

    /// Sends the request to the best uncontacted replica that would help the quorum.
    fn ask_next(&mut self, cx: &mut OpCx<'_>, tally: &Tally) -> Option<NodeId> {
        let fresh = |node: &&NodeId| !self.asked.contains(node) && tally.helps(**node);
        let node = *self.order.iter().find(fresh)?;
        self.asked.push(node);
        self.hedge_at = cx
            .now
            .mono
            .plus(HEDGE + cx.latency.crossing(self.asked.iter().copied(), 0));
        self.send(cx, node);
        Some(node)
    }

    /// Tallies the pages and refusals received so far.
    fn answered(&self) -> Tally {
        let mut tally = self.need.tally();
        for (node, ..) in &self.pages {
            tally.ack(*node);
        }
        for node in &self.refused {
            tally.fail(*node);
        }
        tally
    }

    fn send(&self, cx: &mut OpCx<'_>, node: NodeId) {
        let kind = RequestKind::List {
            bucket: self.params.bucket,
            partition: self.params.partition,
            after: self.params.after.clone(),
            prefix: self.params.prefix.clone(),
            limit: self.params.limit as u32,
        };
        cx.fx.request(cx.now, node, &self.header.request, kind);
    }

    pub(crate) fn on_reply(
        &mut self,
        cx: &mut OpCx<'_>,
        from: NodeId,
        floor: Hlc,
        kind: ReplyKind,
    ) -> Step {
        match kind {
            ReplyKind::Listed(page) if self.pages.iter().all(|(node, ..)| *node != from) => {
                self.pages.push((from, floor, page));
            }
            ReplyKind::Refused(Refusal::RingVersion { config }) => {
                let ours = cx.topo.view.as_ref().map(|view| view.config.version);
                // Queue one retry per replica, so that duplicate requests do not multiply.
                let known = self.retry.contains(&from);
                if !known && ours.is_some_and(|ours| config <= ours) {
                    self.retry.push(from);
                    if ours == Some(config) {
                        // It has the config but is not serving yet, which may take a while.
                        self.ask_enough(cx);
                    }
                    self.arm(cx);
                }
            }
            ReplyKind::Refused(_) if !self.refused.contains(&from) => {
                self.refused.push(from);
                self.ask_enough(cx);
            }
            _ => {}
        }
        let tally = self.answered();
        match tally.verdict() {
            Verdict::Met => {
                let reply = self.merge(cx);
                self.header.answer(cx, tally.required(), reply);
                Step::Done
            }
            Verdict::Unreachable => self.fail(cx),
            Verdict::Pending => Step::Wait,
        }
    }

    fn fail(&mut self, cx: &mut OpCx<'_>) -> Step {
        let tally = self.answered();
        let (required, received) = (tally.required(), tally.received());
        let error = ClientError::Quorum {
            required,
            received,
            maybe_applied: false,
        };
        self.header.answer(cx, required, ClientReply::Failed(error));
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
            if keys.len() == self.params.limit {
                break;
            }
            keys.push(ListedKey {
                key: at.key.0.clone(),
                digest: entry.digest,
                value_len: entry.value_len,
                expiry: (entry.expiry != 0).then_some(entry.expiry),
            });
            if keys.len() == self.params.limit {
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
    pub(super) fn awaited(&self) -> Vec<NodeId> {
        let is_silent = |node: &NodeId| {
            !self.refused.contains(node) && self.pages.iter().all(|page| page.0 != *node)
        };
        self.asked.iter().copied().filter(is_silent).collect()
    }

    pub(crate) fn on_timer(&mut self, cx: &mut OpCx<'_>) -> Step {
        self.header.wake = None;
        let now = cx.now.mono;
        if now >= self.header.request.deadline {
            return self.fail(cx);
        }
        for node in std::mem::take(&mut self.retry) {
            self.send(cx, node);
        }
        if now >= self.hedge_at {
            self.hedge_at = now.plus(HEDGE + cx.latency.crossing(self.asked.iter().copied(), 0));
            let tally = self.answered();
            if self.ask_next(cx, &tally).is_none() {
                for node in self.order.clone() {
                    self.send(cx, node);
                }
            }
        }
        self.arm(cx);
        Step::Wait
    }

    fn arm(&mut self, cx: &mut OpCx<'_>) {
        let now = cx.now.mono;
        let mut at = self
            .header
            .request
            .deadline
            .min(self.hedge_at.max(now.plus(1)));
        if !self.retry.is_empty() {
            at = at.min(now.plus(RETRY_OLDER));
        }
        self.header.arm(cx, at);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use torc_ring::ConfigVersion;

    use crate::fixture::{START, asked, need, op_cx, requested};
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
        let header = asked(cx, "list");
        let order = [1, 2, 3].map(NodeId).to_vec();
        let list = List::start(cx, header, params, order, need(2));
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
