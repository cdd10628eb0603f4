//! A read of a register that writes nothing: a state is chosen if a majority holds its ballot and has
//! promised no higher one.
//!
//! Source: Skrzypczak, Schintke and Schütt, "RMWPaxos" (2020).

use torc_ring::NodeId;

use crate::io::shard::Event;
use crate::shard::coordinator::OpCx;
use crate::shard::effects::RequestHeader;
use crate::types::hlc::Hlc;
use crate::types::quorum::{Need, Tally, Verdict};
use crate::types::record::Record;
use crate::types::time::{MS, Mono};
use crate::types::version::Version;
use crate::wire::message::{RecordKey, ReplyKind, RequestKind};
use crate::wire::register::{AcceptorRequest, RegisterReply};

/// How long to wait for the remaining acceptors when a majority disagrees, in microseconds.
const STRAGGLERS: u64 = 50 * MS;

/// The replies of the acceptors so far.
#[derive(Debug)]
pub(super) struct Votes {
    acceptors: Need,
    /// The voters for each ballot.
    ballots: Vec<(Option<Version>, Tally)>,
    values: Vec<(Option<Version>, Option<Record>)>,
    replied: Tally,
    /// The highest floor of an acceptor that has no register.
    floor: Hlc,
    /// Requests without a reply, and when each was sent.
    pending: Vec<(NodeId, Mono)>,
    /// The number of rounds sent to all acceptors after the first majority did not suffice.
    retries: u32,
    pub(super) due: Mono,
}

/// Identifies a state without a value or tombstone. Two reads with equal results had no write between them, not
/// even one that is collected by now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::shard::coordinator) enum Absence {
    /// The register of this ballot was never written. The floor would not do here, because the proposer may have
    /// started it from another acceptor's higher floor.
    Ballot(Version),
    /// There is no register, and this is the voters' highest floor.
    Floor(Hlc),
}

/// The result of a read so far.
pub(super) enum Count {
    Pending,
    Chosen(Record),
    Absent(Absence),
    /// A Paxos round is needed to decide.
    Undecided,
}

impl Votes {
    /// Asks the nearest majority, and only the first of them for the value.
    pub(super) fn start(
        cx: &mut OpCx<'_>,
        header: &RequestHeader,
        key: &RecordKey,
        acceptors: &Need,
    ) -> Self {
        let mut votes = Self {
            acceptors: acceptors.clone(),
            ballots: Vec::new(),
            values: Vec::new(),
            replied: acceptors.tally(),
            floor: Hlc(0),
            pending: Vec::new(),
            retries: 0,
            due: cx.now.mono,
        };
        let mut asked = acceptors.tally();
        for node in cx.best_first(acceptors) {
            if asked.helps(node) {
                votes.send(cx, header, key, node, !asked.any());
                votes.due = votes
                    .due
                    .max(cx.now.mono.plus(cx.latency.hedge_after(node)));
                asked.ack(node);
            }
        }
        votes
    }

    fn send(
        &mut self,
        cx: &mut OpCx<'_>,
        header: &RequestHeader,
        key: &RecordKey,
        node: NodeId,
        with_value: bool,
    ) {
        let kind = RequestKind::Acceptor {
            key: key.clone(),
            request: AcceptorRequest::Read { with_value },
        };
        cx.fx.request(cx.now, node, header, kind);
        self.pending.push((node, cx.now.mono));
    }

    pub(super) fn on_reply(
        &mut self,
        cx: &mut OpCx<'_>,
        header: &RequestHeader,
        key: &RecordKey,
        from: NodeId,
        floor: Hlc,
        reply: ReplyKind,
    ) -> Count {
        if let Some(at) = self.pending.iter().position(|&(node, _)| node == from) {
            let micros = cx.now.mono.since(self.pending.remove(at).1);
            cx.latency.observe(from, micros);
            cx.fx.event(Event::PeerLatency { peer: from, micros });
        }
        self.replied.ack(from);
        if let ReplyKind::Register(RegisterReply::Vote {
            ballot,
            with_value,
            value,
        }) = reply
        {
            if ballot.is_none() {
                self.floor = self.floor.max(floor);
            }
            if with_value || ballot.is_none() {
                self.values.push((ballot, value));
            }
            let known = self.ballots.iter().position(|(known, _)| *known == ballot);
            let at = known.unwrap_or_else(|| {
                self.ballots.push((ballot, self.acceptors.tally()));
                self.ballots.len() - 1
            });
            let voters = &mut self.ballots[at].1;
            voters.ack(from);
            if voters.verdict() == Verdict::Met
                && let Some((_, value)) = self.values.iter().find(|(of, _)| *of == ballot)
            {
                let absence = ballot.map_or(Absence::Floor(self.floor), Absence::Ballot);
                return value.clone().map_or(Count::Absent(absence), Count::Chosen);
            }
        }
        match (self.pending.is_empty(), self.retries) {
            (false, _) => Count::Pending,
            (true, 0) => self.ask_the_rest(cx, header, key),
            (true, _) => Count::Undecided,
        }
    }

    pub(super) fn on_timer(
        &mut self,
        cx: &mut OpCx<'_>,
        header: &RequestHeader,
        key: &RecordKey,
    ) -> Count {
        if self.retries == 0 {
            cx.fx.event(Event::Hedged);
            for &(node, since) in &self.pending {
                cx.latency.waited(node, cx.now.mono.since(since));
            }
        } else if self.replied.verdict() == Verdict::Met {
            return Count::Undecided;
        } else {
            self.pending.clear();
        }
        self.ask_the_rest(cx, header, key)
    }

    fn ask_the_rest(
        &mut self,
        cx: &mut OpCx<'_>,
        header: &RequestHeader,
        key: &RecordKey,
    ) -> Count {
        for node in self.replied.clone().missing() {
            if !cx.topo.dead.contains(&node) && self.pending.iter().all(|&(asked, _)| asked != node)
            {
                self.send(cx, header, key, node, true);
            }
        }
        let round_trip = cx
            .latency
            .farthest(self.pending.iter().map(|&(node, _)| node));
        self.due = cx
            .now
            .mono
            .plus((STRAGGLERS << self.retries.min(3)) + round_trip);
        self.retries += 1;
        if self.pending.is_empty() {
            Count::Undecided
        } else {
            Count::Pending
        }
    }

    pub(super) fn awaited(&self) -> Vec<NodeId> {
        self.pending.iter().map(|&(node, _)| node).collect()
    }

    pub(super) fn received(&self) -> u8 {
        self.replied.received()
    }
}
