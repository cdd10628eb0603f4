//! Collects pages from enough nodes to form a read quorum of every partition.

use std::collections::BTreeSet;
use std::sync::Arc;

use torc_ring::{Bucket, NodeId};

use super::query::PageQuery;
use crate::io::client::{ClientError, ScanOp};
use crate::shard::coordinator::context::OpCx;
use crate::shard::coordinator::quorum::fanout::{
    Fanout, Query, RETRY_OLDER, ValueFrom, worst_shortfall,
};
use crate::shard::coordinator::range::merge::Interrupt;
use crate::shard::coordinator::range_quorums::Quorums;
use crate::shard::coordinator::request::{Request, RequestCx, Wake};
use crate::shard::effects::RequestHeader;
use crate::types::quorum::{Need, Tally, Verdict};
use crate::types::time::Mono;
use crate::wire::message::{Refusal, ReplyKind, RequestKind};
use crate::wire::scan::{PackedPage, ScanPage};

/// The round trips to another region that a hedge waits for. The second covers a lost packet.
const ROUND_TRIPS: u64 = 2;

impl Query for PageQuery {
    type Response = ();

    fn request(
        fanout: &Fanout<Self>,
        cx: &OpCx<'_>,
        node: NodeId,
        with_value: bool,
    ) -> RequestKind {
        fanout.query.request_for(cx, node, with_value)
    }
}

#[derive(Debug)]
pub(super) struct Gather {
    pub(super) fanout: Fanout<PageQuery>,
    pub(super) quorums: Quorums,
    /// The responses and refusals in each quorum.
    tallies: Vec<Tally>,
    /// In order of arrival.
    pub(super) pages: Vec<(NodeId, ScanPage)>,
    /// The time at which the nodes with an older config are asked again.
    retry_at: Option<Mono>,
    /// The least progress among the nodes that are still building their index.
    indexed_permille: Option<u16>,
}

impl Gather {
    pub(super) fn start(
        cx: &mut OpCx<'_>,
        own: &mut Request,
        bucket: &Bucket,
        op: &ScanOp,
    ) -> Result<Self, ClientError> {
        let view = cx.topo.view.as_ref().ok_or(ClientError::NotReady)?;
        if !view.config.is_ordered(bucket.id) {
            return Err(ClientError::NotOrdered);
        }
        let quorums = Quorums::new(cx, &mut own.quorums, view, bucket, &op.range.prefix, op.r);
        for need in quorums.needs() {
            cx.check_available(need, &[])?;
        }
        own.required = quorums.needs()[0].tally().required();
        let nodes = quorums.needs().iter().flat_map(Need::nodes);
        let nodes: BTreeSet<NodeId> = nodes.copied().collect();
        let rings_of = |node| match quorums.needs() {
            [only] => only.rings_of(node),
            _ => 0,
        };
        let ranked = cx.rank(nodes.into_iter(), rings_of);
        let tallies: Vec<_> = quorums.needs().iter().map(Need::tally).collect();
        let mut query = PageQuery::new(cx, Arc::clone(view), bucket.id, op.clone(), None);
        if let Some(counts) = quorums.counts() {
            query.divide(counts, &ranked, &tallies);
        }
        let mut gather = Self {
            fanout: Fanout::new(query, ranked),
            quorums,
            tallies,
            pages: Vec::new(),
            retry_at: None,
            indexed_permille: None,
        };
        gather.ask_enough(cx, &own.header.request, gather.tallies.clone());
        let asked: BTreeSet<NodeId> = gather.fanout.asked().collect();
        gather.fanout.query.on_asked(&asked);
        gather.back_off(cx, &own.header.request);
        Ok(gather)
    }

    /// Waits until every quorum is complete.
    pub(super) async fn run(&mut self, request: &RequestCx) -> Result<(), Interrupt> {
        loop {
            request.with(|_, own| own.awaited = self.fanout.pending().collect());
            let hedge_at = self.fanout.hedge_at;
            let due = hedge_at.min(self.retry_at.unwrap_or(hedge_at));
            match request.wait(due).await {
                Wake::Reply(from, reply) => {
                    request
                        .with(|cx, own| self.on_reply(cx, &own.header.request, from, reply.kind));
                }
                Wake::Timer if request.is_late() => return Err(self.error().into()),
                Wake::Timer => request.with(|cx, own| self.on_timer(cx, &own.header.request)),
                Wake::NewRing(bucket) => return Err(Interrupt::NewRing(bucket)),
                _ => {}
            }
            let verdicts: Vec<_> = self.tallies.iter().map(Tally::verdict).collect();
            if verdicts.contains(&Verdict::Unreachable) {
                return Err(self.error().into());
            } else if !verdicts.contains(&Verdict::Pending) {
                request.with(|_, own| own.awaited.clear());
                return Ok(());
            }
        }
    }

    /// Sets the time of the next hedge. While all pages are slow, an early one would only repeat the replicas' work.
    fn back_off(&mut self, cx: &OpCx<'_>, header: &RequestHeader) {
        self.fanout.back_off(cx, ROUND_TRIPS);
        let left = header.deadline.since(cx.now.mono);
        let wait = cx
            .latency
            .page_overdue_after(self.fanout.query.bucket, cx.now.mono)
            .min(left / 2);
        self.fanout.hedge_at = self.fanout.hedge_at.max(cx.now.mono.plus(wait));
    }

    /// Asks nodes until their responses would complete `expected`. Returns whether it asked any.
    fn ask_enough(
        &mut self,
        cx: &mut OpCx<'_>,
        header: &RequestHeader,
        mut expected: Vec<Tally>,
    ) -> bool {
        // One replica of each partition sends values, and so does every substitute.
        let values = if expected.iter().any(Tally::any) {
            ValueFrom::All
        } else {
            ValueFrom::First
        };
        let last = self.fanout.ask_enough(cx, header, &mut expected, values);
        last.is_some()
    }

    /// Asks substitutes for a node that has refused.
    fn replace(&mut self, cx: &mut OpCx<'_>, header: &RequestHeader, refused: NodeId) {
        self.fanout.on_refusal(refused);
        for tally in &mut self.tallies {
            tally.fail(refused);
        }
        let mut expected = self.tallies.clone();
        for node in self.fanout.pending() {
            for tally in &mut expected {
                tally.ack(node);
            }
        }
        self.ask_enough(cx, header, expected);
    }

    fn on_reply(
        &mut self,
        cx: &mut OpCx<'_>,
        header: &RequestHeader,
        from: NodeId,
        kind: ReplyKind,
    ) {
        let Some((_, asked_at)) = self.fanout.pending_since().find(|(node, _)| *node == from)
        else {
            return;
        };
        match kind {
            ReplyKind::Scanned(page) | ReplyKind::ScannedShare(PackedPage(page)) => {
                cx.latency.observe_page(
                    from,
                    self.fanout.query.bucket,
                    cx.now.mono,
                    cx.now.mono.since(asked_at),
                );
                self.fanout.on_response(from, ());
                for tally in &mut self.tallies {
                    tally.ack(from);
                }
                self.pages.push((from, page));
            }
            ReplyKind::Refused(Refusal::RingVersion { config }) => {
                if self.fanout.on_ring_mismatch(cx, from, config).is_some() {
                    self.retry_at.get_or_insert(cx.now.mono.plus(RETRY_OLDER));
                }
            }
            ReplyKind::Indexing { permille } => {
                self.indexed_permille =
                    Some(permille.min(self.indexed_permille.unwrap_or(permille)));
                self.replace(cx, header, from);
            }
            _ => self.replace(cx, header, from),
        }
    }

    fn on_timer(&mut self, cx: &mut OpCx<'_>, header: &RequestHeader) {
        let now = cx.now.mono;
        if self.retry_at.take_if(|at| *at <= now).is_some() {
            self.fanout.send_retries(cx, header);
        }
        if now >= self.fanout.hedge_at {
            if !self.ask_enough(cx, header, self.tallies.clone()) {
                self.fanout.resend(cx, header);
            }
            self.back_off(cx, header);
        }
    }

    /// Describes the partition that is furthest from its quorum.
    fn error(&self) -> ClientError {
        match self.indexed_permille {
            Some(permille) => ClientError::Indexing { permille },
            None => worst_shortfall(self.tallies.clone()),
        }
    }
}
