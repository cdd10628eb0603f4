//! A read of a register that writes nothing: a state is chosen if a majority holds its ballot and has
//! promised no higher one.
//!
//! Source: Skrzypczak, Schintke and Schütt, "RMWPaxos" (2020).

use smallvec::SmallVec;
use torc_ring::NodeId;

use crate::io::shard::Event;
use crate::shard::coordinator::context::OpCx;
use crate::shard::coordinator::quorum::fanout::{Fanout, Query, ValueFrom};
use crate::shard::effects::RequestHeader;
use crate::types::excerpt::{Extent, ValuePart};
use crate::types::hlc::Hlc;
use crate::types::quorum::{Need, Tally, Verdict};
use crate::types::record::Record;
use crate::types::time::Mono;
use crate::types::version::Version;
use crate::wire::message::{RecordKey, ReplyKind, RequestKind};
use crate::wire::register::{AcceptorRequest, RegisterReply};

#[derive(Debug)]
struct VoteQuery {
    key: RecordKey,
    /// Set if a part of the value suffices.
    part: Option<Box<ValuePart>>,
}

impl Query for VoteQuery {
    type Response = ();

    fn request(
        fanout: &Fanout<Self>,
        cx: &OpCx<'_>,
        node: NodeId,
        with_value: bool,
    ) -> RequestKind {
        let request = match &fanout.query.part {
            Some(part) if with_value && node != cx.topo.node() => {
                AcceptorRequest::ReadPart(part.clone())
            }
            _ => AcceptorRequest::Read { with_value },
        };
        let key = fanout.query.key.clone();
        RequestKind::Acceptor { key, request }
    }
}

/// A value or tombstone. With an extent, it has only that part of its value.
type Value = (Record, Option<Extent>);

/// The replies of the acceptors so far.
#[derive(Debug)]
pub(super) struct Votes {
    /// Each of its rounds goes to all remaining acceptors, after the first majority did not suffice.
    fanout: Fanout<VoteQuery>,
    /// The voters for each ballot.
    ballots: SmallVec<[(Option<Version>, Tally); 1]>,
    values: SmallVec<[(Option<Version>, Option<Value>); 1]>,
    replied: Tally,
    /// The highest floor of an acceptor that has no register.
    floor: Hlc,
}

/// Identifies a state without a value or tombstone. Two reads with equal results had no write between them, not
/// even one that is collected by now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Absence {
    /// The register of this ballot was never written. The floor would not do here, because the proposer may have
    /// started it from another acceptor's higher floor.
    Ballot(Version),
    /// There is no register, and this is the voters' highest floor.
    Floor(Hlc),
}

/// The result of a read so far.
pub(super) enum Count {
    Pending,
    Chosen(Value),
    Absent(Absence),
    /// A Paxos round is needed to decide.
    Undecided,
}

impl Votes {
    /// Asks the nearest majority, and only the first of them for the value.
    pub(super) fn start(
        cx: &mut OpCx<'_>,
        header: &RequestHeader,
        (key, part): (RecordKey, Option<Box<ValuePart>>),
        acceptors: &Need,
    ) -> Self {
        let mut fanout = Fanout::new(VoteQuery { key, part }, cx.best_first(acceptors));
        fanout.ask_enough(cx, header, &mut [acceptors.tally()], ValueFrom::First);
        let delays = fanout.asked().map(|node| cx.latency.hedge_after(node));
        fanout.hedge_at = cx.now.mono.plus(delays.max().unwrap_or(0));
        Self {
            fanout,
            ballots: SmallVec::new(),
            values: SmallVec::new(),
            replied: acceptors.tally(),
            floor: Hlc(0),
        }
    }

    pub(super) fn on_reply(
        &mut self,
        cx: &mut OpCx<'_>,
        header: &RequestHeader,
        acceptors: &Need,
        from: NodeId,
        floor: Hlc,
        reply: ReplyKind,
    ) -> Count {
        self.fanout.observe_latency(cx, from);
        self.fanout.on_response(from, ());
        self.replied.ack(from);
        let vote = match reply {
            ReplyKind::Register(RegisterReply::Vote {
                ballot,
                with_value,
                value,
            }) => Some((ballot, with_value, value.map(|it| (it, None)))),
            ReplyKind::Register(RegisterReply::ExcerptVote(ballot, it)) => {
                Some((Some(ballot), true, Some((it.shown(), Some(it.extent)))))
            }
            _ => None,
        };
        if let Some((ballot, with_value, value)) = vote {
            if ballot.is_none() {
                self.floor = self.floor.max(floor);
            }
            if with_value || ballot.is_none() {
                self.values.push((ballot, value));
            }
            let known = self.ballots.iter().position(|(known, _)| *known == ballot);
            let at = known.unwrap_or_else(|| {
                self.ballots.push((ballot, acceptors.tally()));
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
        match self.count() {
            Count::Undecided if self.fanout.rounds() == 0 => self.ask_the_rest(cx, header),
            count => count,
        }
    }

    pub(super) fn on_timer(&mut self, cx: &mut OpCx<'_>, header: &RequestHeader) -> Count {
        if self.fanout.rounds() == 0 {
            cx.fx.event(Event::Hedged);
            for (node, since) in self.fanout.pending_since() {
                cx.latency.waited(node, cx.now.mono.since(since));
            }
        } else if self.replied.verdict() == Verdict::Met {
            return Count::Undecided;
        } else {
            self.fanout.forget_pending();
        }
        self.ask_the_rest(cx, header)
    }

    fn ask_the_rest(&mut self, cx: &mut OpCx<'_>, header: &RequestHeader) -> Count {
        for node in self.replied.missing() {
            if !cx.topo.dead.contains(&node) && !self.fanout.is_pending(node) {
                self.fanout.ask(cx, header, node);
            }
        }
        self.fanout.back_off(cx, 1);
        self.count()
    }

    /// Returns the result while no state is known to be chosen.
    fn count(&self) -> Count {
        match self.fanout.pending().next() {
            Some(_) => Count::Pending,
            None => Count::Undecided,
        }
    }

    pub(super) fn due(&self) -> Mono {
        self.fanout.hedge_at
    }

    pub(super) fn awaited(&self) -> Vec<NodeId> {
        self.fanout.pending().collect()
    }

    pub(super) fn received(&self) -> u8 {
        self.replied.received()
    }
}
