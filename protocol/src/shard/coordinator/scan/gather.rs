//! Collects pages from enough nodes to form a read quorum of every partition.

use std::collections::BTreeSet;

use torc_ring::NodeId;

use super::quorums::Quorums;
use crate::io::client::ClientError;
use crate::shard::coordinator::OpCx;
use crate::shard::coordinator::put::RETRY_OLDER;
use crate::shard::effects::RequestHeader;
use crate::types::quorum::{Need, Tally, Verdict};
use crate::types::time::{MS, Mono};
use crate::wire::message::{Refusal, ReplyKind, RequestKind};
use crate::wire::scan::{ScanPage, ScanRequest};

/// More nodes are asked after this many microseconds. The interval doubles each time.
const HEDGE: u64 = 50 * MS;

pub(super) enum Gathered {
    Pending,
    Complete,
    Failed(ClientError),
}

#[derive(Debug)]
pub(super) struct Gather {
    pub(super) request: ScanRequest,
    pub(super) quorums: Quorums,
    /// One for each node in `answered`.
    pub(super) pages: Vec<ScanPage>,
    pub(super) answered: Vec<NodeId>,
    /// Nodes that were not asked yet, best first.
    unasked: Vec<NodeId>,
    pub(super) pending: Vec<NodeId>,
    refused: Vec<NodeId>,
    /// Nodes with an older config, which are asked again at `retry_at`.
    behind: Vec<NodeId>,
    retry_at: Option<Mono>,
    /// The least progress among the nodes that are still building their index.
    indexed_permille: Option<u16>,
    hedge_at: Mono,
    hedges: u32,
}

impl Gather {
    pub(super) fn start(
        cx: &mut OpCx<'_>,
        header: &RequestHeader,
        request: ScanRequest,
        quorums: Quorums,
    ) -> Self {
        let nodes = quorums.needs().iter().flat_map(Need::nodes);
        let nodes: BTreeSet<NodeId> = nodes.copied().collect();
        let rings_of = |node| match quorums.needs() {
            [only] => only.rings_of(node),
            _ => 0,
        };
        let mut gather = Self {
            request,
            unasked: cx.rank(nodes.into_iter().collect(), rings_of),
            quorums,
            pages: Vec::new(),
            answered: Vec::new(),
            pending: Vec::new(),
            refused: Vec::new(),
            behind: Vec::new(),
            retry_at: None,
            indexed_permille: None,
            hedge_at: cx.now.mono.plus(HEDGE),
            hedges: 0,
        };
        gather.ask_enough(cx, header, true);
        gather.allow_crossing(cx);
        gather
    }

    /// Asks nodes until the expected responses suffice. Returns whether it asked any.
    fn ask_enough(
        &mut self,
        cx: &mut OpCx<'_>,
        header: &RequestHeader,
        expects_pending: bool,
    ) -> bool {
        let mut expected = self.answered.clone();
        expected.extend(self.pending.iter().filter(|_| expects_pending));
        let mut tallies = self.quorums.tallies(&expected, &[]);
        let (before, is_first) = (self.unasked.len(), expected.is_empty());
        for node in std::mem::take(&mut self.unasked) {
            if !tallies.iter().any(|tally| tally.helps(node)) {
                self.unasked.push(node);
                continue;
            }
            // One replica of each partition sends values, and so does every substitute.
            let values = !is_first || tallies.iter().any(|it| it.helps(node) && !it.any());
            self.send(cx, header, node, values);
            self.pending.push(node);
            for tally in &mut tallies {
                tally.ack(node);
            }
        }
        self.unasked.len() < before
    }

    fn send(&self, cx: &mut OpCx<'_>, header: &RequestHeader, node: NodeId, values: bool) {
        let request = ScanRequest {
            values: values && self.request.values,
            ..self.request.clone()
        };
        cx.fx
            .request(cx.now, node, header, RequestKind::Scan(Box::new(request)));
    }

    pub(super) fn on_reply(
        &mut self,
        cx: &mut OpCx<'_>,
        header: &RequestHeader,
        from: NodeId,
        kind: ReplyKind,
    ) -> Gathered {
        if !self.pending.contains(&from) {
            return Gathered::Pending;
        }
        match kind {
            ReplyKind::Scanned(page) => {
                self.answered.push(from);
                self.pages.push(page);
            }
            ReplyKind::Refused(Refusal::RingVersion { config }) => {
                // If this node is the one behind, the scan restarts when the config arrives.
                if !cx.topo.is_behind(config) && !self.behind.contains(&from) {
                    self.behind.push(from);
                    self.retry_at.get_or_insert(cx.now.mono.plus(RETRY_OLDER));
                }
                return Gathered::Pending;
            }
            ReplyKind::Indexing { permille } => {
                self.indexed_permille =
                    Some(permille.min(self.indexed_permille.unwrap_or(permille)));
                self.refused.push(from);
            }
            _ => self.refused.push(from),
        }
        self.pending.retain(|&node| node != from);
        if self.refused.last() == Some(&from) {
            self.ask_enough(cx, header, true);
        }
        let tallies = self.quorums.tallies(&self.answered, &self.refused);
        if tallies.iter().all(|tally| tally.verdict() == Verdict::Met) {
            Gathered::Complete
        } else if tallies
            .iter()
            .any(|it| it.verdict() == Verdict::Unreachable)
        {
            Gathered::Failed(self.error())
        } else {
            Gathered::Pending
        }
    }

    pub(super) fn due(&self) -> Mono {
        self.hedge_at.min(self.retry_at.unwrap_or(self.hedge_at))
    }

    pub(super) fn on_timer(&mut self, cx: &mut OpCx<'_>, header: &RequestHeader) {
        let now = cx.now.mono;
        if self.retry_at.take_if(|at| *at <= now).is_some() {
            for node in std::mem::take(&mut self.behind) {
                self.send(cx, header, node, true);
            }
        }
        if now < self.hedge_at {
            return;
        }
        self.hedges += 1;
        self.hedge_at = now.plus(HEDGE << self.hedges.min(3));
        if !self.ask_enough(cx, header, false) {
            for &node in &self.pending {
                self.send(cx, header, node, true);
            }
        }
        self.allow_crossing(cx);
    }

    fn allow_crossing(&mut self, cx: &OpCx<'_>) {
        let crossing = cx.latency.crossing(self.pending.iter().copied(), 0);
        self.hedge_at = self.hedge_at.plus(crossing);
    }

    pub(super) fn required(&self) -> u8 {
        self.quorums.needs()[0].tally().required()
    }

    /// Describes the partition that is furthest from its quorum.
    pub(super) fn error(&self) -> ClientError {
        if let Some(permille) = self.indexed_permille {
            return ClientError::Indexing { permille };
        }
        let missing = |tally: &Tally| tally.required().saturating_sub(tally.received());
        let tallies = self.quorums.tallies(&self.answered, &[]).into_iter();
        let worst = tallies.max_by_key(missing).unwrap_or_default();
        ClientError::Quorum {
            required: worst.required(),
            received: worst.received(),
            maybe_applied: false,
        }
    }
}
