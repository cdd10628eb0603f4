//! The acceptor's decisions on the requests for one key that it serves together.

use smallvec::SmallVec;
use torc_ring::RingVersion;

use super::{Requester, admit_write};
use crate::conflict::register;
use crate::io::shard::Garbage;
use crate::mutant::Mutant;
use crate::shard::effects::Notice;
use crate::shard::local::LocalCx;
use crate::shard::local::promises::last_ballot;
use crate::shard::topology::TreeId;
use crate::types::excerpt::ValuePart;
use crate::types::hidden::Reference;
use crate::types::hlc::Hlc;
use crate::types::record::{Kind, Record};
use crate::types::version::{Digest, Version};
use crate::wire::message::{RecordKey, Refusal, WritePurpose};
use crate::wire::register::{AcceptorRequest, RegisterReply, promise_key};

/// A reply that waits for a commit.
#[derive(Debug)]
pub(super) struct Deferred {
    pub(super) from: Requester,
    pub(super) name: &'static str,
    pub(super) reply: RegisterReply,
    /// The ballot, if the request is a prepare.
    pub(super) prepared: Option<Version>,
}

/// A key's state while a batch is decided and committed.
#[derive(Debug)]
pub(super) struct Batch {
    pub(super) key: RecordKey,
    pub(super) ring: RingVersion,
    pub(super) register: Option<Record>,
    /// The highest ballot that was accepted or durably promised.
    pub(super) promised: Option<Version>,
    pub(super) new_register: bool,
    /// Whether the new register may use the disk space that is reserved for deletions.
    pub(super) uses_reserve: bool,
    /// To be reported once the new register is stored.
    pub(super) garbage: Vec<Garbage>,
    pub(super) new_promise: Option<Record>,
    /// The floor at which the state was read.
    pub(super) floor: Hlc,
    /// Whether no write from an older ring version was in flight then. Such a copy may come from a former replica.
    pub(super) was_drained: bool,
    pub(super) replies: SmallVec<[Deferred; 1]>,
}

/// Checks whether a round may write. A ballot may be ahead of every clock, so it is the proposer's time that
/// must be admissible.
pub(super) fn admit_round(cx: &LocalCx<'_>, tree: TreeId, clock: Hlc) -> Result<(), Refusal> {
    admit_write(cx, tree, last_ballot(clock), WritePurpose::Client, Hlc(0))
}

/// Reduces the value in a vote to a part, if that is worth it.
fn with_part(vote: RegisterReply, part: &ValuePart) -> RegisterReply {
    if let RegisterReply::Vote {
        ballot: Some(ballot),
        value: Some(value),
        ..
    } = &vote
        && let Some(excerpt) = part.cut(value)
    {
        return RegisterReply::ExcerptVote(*ballot, Box::new(excerpt));
    }
    vote
}

impl Batch {
    pub(super) fn client_digest(&self) -> Option<Digest> {
        self.register.as_ref().and_then(Record::client_digest)
    }

    /// Returns the records to be written.
    pub(super) fn records(&self) -> impl Iterator<Item = (RecordKey, &Record)> {
        let register = self
            .register
            .iter()
            .filter(|_| self.new_register)
            .map(|record| (self.key.clone(), record));
        register.chain(
            self.new_promise
                .iter()
                .map(|record| (promise_key(&self.key), record)),
        )
    }

    pub(super) fn decide(
        &mut self,
        cx: &mut LocalCx<'_>,
        request: AcceptorRequest,
    ) -> Result<RegisterReply, Refusal> {
        let tree = cx.topo.tree_of(&self.key);
        // Closing a partition promises all ballots up to the close, so their records can be collected.
        let closed = last_ballot(cx.floors.ballot_close(tree));
        let stored = self.promised.map_or(closed, |it| it.max(closed));
        let or_rejected = |vote: Option<_>| Ok(vote.unwrap_or(RegisterReply::Rejected(stored)));
        match &request {
            AcceptorRequest::Read { with_value } => return or_rejected(self.vote(cx, *with_value)),
            AcceptorRequest::ReadPart(part) => {
                return or_rejected(self.vote(cx, true).map(|vote| with_part(vote, part)));
            }
            _ => {}
        }
        let forgotten = last_ballot(cx.known.promises.forgotten());
        let quick = cx.known.promises.quick(&self.key).unwrap_or(forgotten);
        let highest = stored.max(forgotten).max(quick);
        let uses_reserve = matches!(request, AcceptorRequest::AcceptInReserve { .. });
        Ok(match request {
            AcceptorRequest::Confirm(ballot) if ballot >= highest => RegisterReply::Accepted,
            AcceptorRequest::Prepare {
                ballot,
                for_deletion,
                clock,
            } if ballot > highest => {
                admit_round(cx, tree, clock)?;
                self.promised = Some(ballot);
                self.new_promise = Some(register::promise(ballot, for_deletion));
                RegisterReply::Promised(self.register.clone())
            }
            AcceptorRequest::QuickPrepare { ballot, clock } if ballot > highest => {
                admit_round(cx, tree, clock)?;
                self.promise_quickly(cx, tree, ballot)
            }
            AcceptorRequest::Accept { record, clock }
            | AcceptorRequest::AcceptInReserve { record, clock }
                if record.version() >= highest && record.kind() == Kind::Register =>
            {
                admit_round(cx, tree, clock)?;
                self.record_garbage(&record);
                (self.promised, self.uses_reserve) = (Some(record.version()), uses_reserve);
                (self.register, self.new_register, self.new_promise) = (Some(record), true, None);
                RegisterReply::Accepted
            }
            // A wrong clock may have left the previous run's bound in the future, where no ballot should follow it.
            _ if highest == forgotten && !cx.topo.clock_orders => return Err(Refusal::ClockDrift),
            _ => RegisterReply::Rejected(highest),
        })
    }

    /// Records the pages that lose their head if `next` replaces the register, or when it expires.
    fn record_garbage(&mut self, next: &Record) {
        let (old, new) = (
            self.register.as_ref().and_then(Reference::of),
            Reference::of(next),
        );
        if old == new {
            return;
        }
        let ended = old.filter(|old| new.is_none_or(|new| new.generation != old.generation));
        let ended = ended.map(|old| (old.generation, 0));
        let expiring = new.and_then(|new| Some((new.generation, new.expiry?)));
        for (generation, due) in ended.into_iter().chain(expiring) {
            let key = self.key.detached();
            self.garbage.push(Garbage {
                key,
                generation,
                due,
            });
        }
    }

    /// Returns the vote for the register, unless a read needs the proposer.
    ///
    /// A quick promise does not count here. Its proposer hears from every acceptor, so it knows every state that can be
    /// copied.
    fn vote(&self, cx: &LocalCx<'_>, with_value: bool) -> Option<RegisterReply> {
        let register = self.register.as_ref();
        let ballot = register.map(Record::version);
        if self.promised > ballot && !cx.topo.has(Mutant::RepairedStateVotes) {
            return None;
        }
        // The proposer reports the intent, once it is chosen.
        if register.is_some_and(Record::has_staged) && !cx.topo.has(Mutant::ReadIgnoresIntent) {
            return None;
        }
        Some(RegisterReply::Vote {
            ballot,
            with_value,
            value: register
                .filter(|_| with_value)
                .and_then(Record::client_view),
        })
    }

    fn promise_quickly(
        &self,
        cx: &mut LocalCx<'_>,
        tree: TreeId,
        ballot: Version,
    ) -> RegisterReply {
        if !cx.fx.clock.covers(ballot.hlc) {
            cx.fx.notify(Notice::ClockBoundNeeded);
            return RegisterReply::NotQuickly;
        }
        if !self.was_drained || cx.known.promises.may_hide_register(tree, self.floor) {
            return RegisterReply::NotQuickly;
        }
        if !cx.topo.has(Mutant::QuickPromiseIgnored) {
            cx.known.promises.promise_quickly(&self.key, ballot);
        }
        RegisterReply::Promised(self.register.clone())
    }
}
