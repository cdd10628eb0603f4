//! Sends one query to replicas, and tracks their responses, hedges and retries.
//!
//! Every read of the coordinator uses it. The operation supplies the query and the quorums, interprets the responses,
//! and chooses how long to wait before a hedge.
//!
//! Invariant: replicas are chosen in order of preference, each at most once, and only while a quorum lacks them.
//! Source: Dean and Barroso, "The Tail at Scale" (2013).

use std::fmt::Debug;

use torc_ring::{ConfigVersion, NodeId};

use crate::io::client::ClientError;
use crate::io::shard::Event;
use crate::shard::coordinator::context::OpCx;
use crate::shard::effects::RequestHeader;
use crate::types::quorum::{Need, PerReplica, Tally};
use crate::types::time::{MS, Mono};
use crate::wire::message::RequestKind;

/// Delay before retrying a replica that is at an older ring version, in microseconds.
pub(crate) const RETRY_OLDER: u64 = 25 * MS;
/// The first interval of [`Fanout::back_off`], in microseconds.
const BACKOFF: u64 = 50 * MS;
/// The interval doubles at most this many times.
const DOUBLINGS_MAX: u32 = 3;

/// The request that an operation sends to each replica.
pub(crate) trait Query: Sized {
    /// The part of a response that the fan-out stores.
    type Response: Debug;

    /// Builds the request for `node`. Without `with_value`, a digest or ballot suffices.
    fn request(fanout: &Fanout<Self>, cx: &OpCx<'_>, node: NodeId, with_value: bool)
    -> RequestKind;
}

/// Selects the replicas that are asked for the value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ValueFrom {
    /// The first replica of each quorum.
    First,
    All,
}

/// The reason to retry a replica that refused this node's ring version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryCause {
    /// It is about to receive the config.
    OlderConfig,
    /// It has the config but is not serving yet, which may take a while.
    NotServing,
}

#[derive(Debug)]
enum Call<T> {
    Sent { since: Mono },
    Answered(T),
}

/// One query to a set of replicas, under one ring version.
#[derive(Debug)]
pub(crate) struct Fanout<Q: Query> {
    pub(crate) query: Q,
    /// The time of the next hedge or resend.
    pub(crate) hedge_at: Mono,
    /// The replicas in order of preference.
    candidates: PerReplica<NodeId>,
    /// The replicas that were asked, in that order.
    calls: PerReplica<(NodeId, Call<Q::Response>)>,
    refused: Vec<NodeId>,
    retries: Vec<NodeId>,
    rounds: u32,
}

impl<Q: Query> Fanout<Q> {
    /// Sends nothing yet. `candidates` are in order of preference.
    pub(crate) fn new(query: Q, candidates: impl Into<PerReplica<NodeId>>) -> Self {
        Self {
            query,
            hedge_at: Mono(0),
            candidates: candidates.into(),
            calls: PerReplica::new(),
            refused: Vec::new(),
            retries: Vec::new(),
            rounds: 0,
        }
    }

    /// Discards all requests and responses, and replaces the candidates.
    pub(crate) fn reset(&mut self, candidates: impl Into<PerReplica<NodeId>>) {
        self.candidates = candidates.into();
        self.calls.clear();
        self.refused.clear();
        self.retries.clear();
        self.rounds = 0;
    }

    /// Asks candidates until their responses would complete the quorums in `expected`, or none are left. Returns the
    /// last one that it asked.
    pub(crate) fn ask_enough(
        &mut self,
        cx: &mut OpCx<'_>,
        header: &RequestHeader,
        expected: &mut [Tally],
        values: ValueFrom,
    ) -> Option<NodeId> {
        let mut last = None;
        for at in 0..self.candidates.len() {
            let node = self.candidates[at];
            let mut helped = expected.iter().filter(|it| it.helps(node)).peekable();
            if self.has_asked(node) || helped.peek().is_none() {
                continue;
            }
            let with_value = values == ValueFrom::All || helped.any(|tally| !tally.any());
            self.ask_new(cx, header, node, with_value);
            for tally in &mut *expected {
                tally.ack(node);
            }
            last = Some(node);
        }
        last
    }

    /// Hedges: asks the best remaining candidate that would help `tally`, and returns it.
    pub(crate) fn ask_next(
        &mut self,
        cx: &mut OpCx<'_>,
        header: &RequestHeader,
        tally: &Tally,
    ) -> Option<NodeId> {
        let mut candidates = self.candidates.iter().copied();
        let node = candidates.find(|&node| !self.has_asked(node) && tally.helps(node))?;
        self.ask_new(cx, header, node, true);
        Some(node)
    }

    /// Starts by asking every candidate.
    pub(crate) fn ask_all(&mut self, cx: &mut OpCx<'_>, header: &RequestHeader) {
        assert!(self.calls.is_empty(), "a replica has one call");
        for at in 0..self.candidates.len() {
            self.ask_new(cx, header, self.candidates[at], true);
        }
    }

    fn ask_new(
        &mut self,
        cx: &mut OpCx<'_>,
        header: &RequestHeader,
        node: NodeId,
        with_value: bool,
    ) {
        self.calls.push((node, Call::Sent { since: cx.now.mono }));
        self.send(cx, header, node, with_value);
    }

    /// Asks `node` for the value, and discards its earlier response or refusal.
    pub(crate) fn ask(&mut self, cx: &mut OpCx<'_>, header: &RequestHeader, node: NodeId) {
        let call = Call::Sent { since: cx.now.mono };
        match self.calls.iter_mut().find(|(of, _)| *of == node) {
            Some((_, known)) => *known = call,
            None => self.calls.push((node, call)),
        }
        self.refused.retain(|&other| other != node);
        self.send(cx, header, node, true);
    }

    /// Sends the query to `node` without recording it.
    pub(crate) fn send(
        &self,
        cx: &mut OpCx<'_>,
        header: &RequestHeader,
        node: NodeId,
        with_value: bool,
    ) {
        let kind = Q::request(self, cx, node, with_value);
        cx.fx.request(cx.now, node, header, kind);
    }

    /// Sends the query again to the pending replicas.
    pub(crate) fn resend(&self, cx: &mut OpCx<'_>, header: &RequestHeader) {
        for node in self.pending() {
            self.send(cx, header, node, true);
        }
    }

    /// Stops waiting for the pending replicas, as if they had not been asked.
    pub(crate) fn forget_pending(&mut self) {
        self.calls.retain(|(node, call)| {
            matches!(call, Call::Answered(_)) || self.refused.contains(node)
        });
    }

    /// Records the latency of `node` if it is pending. Call it before [`Self::on_response`].
    pub(crate) fn observe_latency(&self, cx: &mut OpCx<'_>, node: NodeId) {
        if let Some((peer, since)) = self.pending_since().find(|&(of, _)| of == node) {
            let micros = cx.now.mono.since(since);
            cx.latency.observe(peer, micros);
            cx.fx.event(Event::PeerLatency { peer, micros });
        }
    }

    /// Stores the response of a replica that was asked. It replaces an earlier response or refusal.
    pub(crate) fn on_response(&mut self, node: NodeId, response: Q::Response) {
        if let Some((_, call)) = self.calls.iter_mut().find(|(of, _)| *of == node) {
            *call = Call::Answered(response);
            self.refused.retain(|&other| other != node);
        }
    }

    /// Records a refusal that is not retried. Returns false for a duplicate.
    pub(crate) fn on_refusal(&mut self, node: NodeId) -> bool {
        let is_new = !self.refused.contains(&node);
        if is_new {
            self.refused.push(node);
        }
        is_new
    }

    /// Queues one retry of a replica that refused the ring version while at `config`. Returns `None` if one is queued
    /// already, or if this node is the one behind: its operations restart when the config arrives.
    pub(crate) fn on_ring_mismatch(
        &mut self,
        cx: &OpCx<'_>,
        node: NodeId,
        config: ConfigVersion,
    ) -> Option<RetryCause> {
        let ours = cx.topo.view.as_ref()?.config.version;
        if ours < config || self.retries.contains(&node) {
            return None;
        }
        self.queue_retry(node);
        Some(if ours == config {
            RetryCause::NotServing
        } else {
            RetryCause::OlderConfig
        })
    }

    pub(crate) fn queue_retry(&mut self, node: NodeId) {
        self.retries.push(node);
    }

    pub(crate) fn send_retries(&mut self, cx: &mut OpCx<'_>, header: &RequestHeader) {
        for node in std::mem::take(&mut self.retries) {
            self.send(cx, header, node, true);
        }
    }

    pub(crate) fn cancel_retries(&mut self) {
        self.retries.clear();
    }

    /// Sets `hedge_at` to an interval that doubles with each call, plus `round_trips` to the farthest pending replica.
    pub(crate) fn back_off(&mut self, cx: &OpCx<'_>, round_trips: u64) {
        let interval = BACKOFF << self.rounds.min(DOUBLINGS_MAX);
        let round_trip = cx.latency.farthest(self.pending());
        self.hedge_at = cx.now.mono.plus(interval + round_trips * round_trip);
        self.rounds += 1;
    }

    /// Returns the number of calls of [`Self::back_off`].
    pub(crate) fn rounds(&self) -> u32 {
        self.rounds
    }

    /// Returns the time of the next hedge or retry, or `deadline` if that is earlier.
    pub(crate) fn wake_at(&self, now: Mono, deadline: Mono) -> Mono {
        let at = deadline.min(self.hedge_at.max(now.plus(1)));
        if self.retries.is_empty() {
            at
        } else {
            at.min(now.plus(RETRY_OLDER))
        }
    }

    /// Tallies the responses and refusals so far.
    pub(crate) fn tally(&self, need: &Need) -> Tally {
        let mut tally = need.tally();
        for (node, _) in self.responses() {
            tally.ack(node);
        }
        for &node in &self.refused {
            tally.fail(node);
        }
        tally
    }

    /// Tallies the replicas that were asked, and have neither refused nor await a retry.
    pub(crate) fn expected(&self, need: &Need) -> Tally {
        let mut tally = need.tally();
        for node in self.asked() {
            if !self.refused.contains(&node) && !self.retries.contains(&node) {
                tally.ack(node);
            }
        }
        tally
    }

    /// Whether nothing was asked, refused or queued since the last reset.
    pub(crate) fn is_empty(&self) -> bool {
        self.calls.is_empty() && self.refused.is_empty() && self.retries.is_empty()
    }

    pub(crate) fn candidates(&self) -> &[NodeId] {
        &self.candidates
    }

    pub(crate) fn asked(&self) -> impl ExactSizeIterator<Item = NodeId> {
        self.calls.iter().map(|(node, _)| *node)
    }

    pub(crate) fn has_asked(&self, node: NodeId) -> bool {
        self.asked().any(|asked| asked == node)
    }

    pub(crate) fn has_refusals(&self) -> bool {
        !self.refused.is_empty()
    }

    /// Returns the replicas that were asked, and have neither responded nor refused.
    pub(crate) fn pending(&self) -> impl Iterator<Item = NodeId> {
        self.pending_since().map(|(node, _)| node)
    }

    /// Returns the pending replicas, each with the time at which it was asked.
    pub(crate) fn pending_since(&self) -> impl Iterator<Item = (NodeId, Mono)> {
        self.calls.iter().filter_map(|(node, call)| match call {
            Call::Sent { since } if !self.refused.contains(node) => Some((*node, *since)),
            _ => None,
        })
    }

    pub(crate) fn is_pending(&self, node: NodeId) -> bool {
        self.pending().any(|pending| pending == node)
    }

    /// Returns the responses in the order of their requests.
    pub(crate) fn responses(&self) -> impl Iterator<Item = (NodeId, &Q::Response)> {
        self.calls.iter().filter_map(|(node, call)| match call {
            Call::Answered(response) => Some((*node, response)),
            Call::Sent { .. } => None,
        })
    }

    pub(crate) fn response(&self, node: NodeId) -> Option<&Q::Response> {
        let found = self.responses().find(|&(of, _)| of == node);
        found.map(|(_, response)| response)
    }
}

/// Returns the error of a read that lacks its quorum.
pub(crate) fn no_quorum(required: u8, received: u8) -> ClientError {
    ClientError::Quorum {
        required,
        received,
        maybe_applied: false,
    }
}

/// Returns the error for the tally that is furthest from its quorum.
pub(crate) fn worst_shortfall(tallies: Vec<Tally>) -> ClientError {
    let missing = |tally: &Tally| tally.required().saturating_sub(tally.received());
    let worst = tallies.into_iter().max_by_key(missing).unwrap_or_default();
    no_quorum(worst.required(), worst.received())
}

#[cfg(test)]
mod tests;
