//! Paxos acceptor and proposer, generic over the value.
//!
//! The caller carries the messages, never reuses a [`Ballot`], and makes an acceptor's state durable before
//! its response leaves the node.
//!
//! Source: Lamport, "Paxos Made Simple" (2001).

use std::collections::BTreeSet;

use torc_ring::NodeId;

use crate::codec::{Decode, Encode};
use crate::types::hlc::Hlc;

/// Identifies one round of one proposer. Ordered by time, then by node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct Ballot {
    /// Minted for this round.
    pub hlc: Hlc,
    /// The proposer.
    #[bincode(with_serde)]
    pub node: NodeId,
}

impl Ballot {
    /// Below every ballot that was ever minted.
    pub const ZERO: Self = Self {
        hlc: Hlc(0),
        node: NodeId(0),
    };
}

/// A value and the ballot in which it was accepted.
pub type AcceptedValue<V> = (Ballot, V);

/// An acceptor has promised a higher ballot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rejected {
    /// The promised ballot.
    pub promised: Ballot,
}

/// One node's promise and accepted value in one Paxos instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Acceptor<V> {
    promised: Ballot,
    accepted: Option<AcceptedValue<V>>,
}

impl<V> Default for Acceptor<V> {
    fn default() -> Self {
        Self {
            promised: Ballot::ZERO,
            accepted: None,
        }
    }
}

impl<V: Clone> Acceptor<V> {
    /// Rebuilds an acceptor from its stored state.
    pub fn restore(promised: Ballot, accepted: Option<AcceptedValue<V>>) -> Self {
        // Accepting a ballot promises it, whatever the stored bytes say.
        let promised = accepted
            .as_ref()
            .map_or(promised, |(ballot, _)| promised.max(*ballot));
        Self { promised, accepted }
    }

    /// The highest ballot promised.
    pub fn promised(&self) -> Ballot {
        self.promised
    }

    /// Phase 1: promises to reject ballots below `ballot`, and returns the last accepted value. A
    /// duplicate request is granted again.
    ///
    /// # Errors
    /// When a higher ballot was promised.
    pub fn prepare(&mut self, ballot: Ballot) -> Result<Option<AcceptedValue<V>>, Rejected> {
        if ballot < self.promised {
            return Err(Rejected {
                promised: self.promised,
            });
        }
        self.promise(ballot);
        Ok(self.accepted.clone())
    }

    /// Second phase: accepts the value.
    ///
    /// # Errors
    /// When a higher ballot was promised.
    pub fn accept(&mut self, ballot: Ballot, value: V) -> Result<(), Rejected> {
        if ballot < self.promised {
            return Err(Rejected {
                promised: self.promised,
            });
        }
        self.promise(ballot);
        self.accepted = Some((ballot, value));
        Ok(())
    }

    fn promise(&mut self, ballot: Ballot) {
        assert!(
            self.accepted()
                .is_none_or(|(accepted, _)| *accepted <= ballot),
            "no ballot below an accepted one is granted"
        );
        self.promised = ballot;
    }

    /// The value accepted last, which may be decided without this node knowing.
    #[must_use]
    pub fn accepted(&self) -> Option<&AcceptedValue<V>> {
        self.accepted.as_ref()
    }
}

/// The caller's next step after a response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict<V> {
    /// Wait.
    Pending,
    /// A majority has promised: ask all acceptors to accept this value.
    Accept(V),
    /// A majority has accepted: this value is chosen.
    Decided(V),
}

/// One round of one proposer. Retry a stalled round with a new proposer and a new ballot.
#[derive(Clone, Debug)]
pub struct Proposer<V> {
    ballot: Ballot,
    groups: Vec<Vec<NodeId>>,
    /// Acceptors that have responded in the current phase.
    votes: BTreeSet<NodeId>,
    phase: Phase<V>,
}

#[derive(Clone, Debug)]
enum Phase<V> {
    /// Holds the accepted value with the highest ballot reported so far.
    Preparing(Option<AcceptedValue<V>>),
    Accepting(V),
    Done,
}

impl<V: Clone> Proposer<V> {
    /// Starts a round in which each phase needs a majority of every group of acceptors.
    pub fn new(ballot: Ballot, groups: Vec<Vec<NodeId>>) -> Self {
        assert!(!groups.is_empty(), "a round has acceptors");
        Self {
            ballot,
            groups,
            votes: BTreeSet::new(),
            phase: Phase::Preparing(None),
        }
    }

    /// This round's ballot.
    pub fn ballot(&self) -> Ballot {
        self.ballot
    }

    /// The groups of acceptors.
    pub fn groups(&self) -> &[Vec<NodeId>] {
        &self.groups
    }

    /// Counts a promise. On reaching a quorum, calls `propose` with the accepted value of the highest ballot.
    /// Single-decree Paxos must return that value unchanged if there is one.
    pub fn on_promise(
        &mut self,
        from: NodeId,
        ballot: Ballot,
        accepted: Option<AcceptedValue<V>>,
        propose: impl FnOnce(Option<V>) -> V,
    ) -> Verdict<V> {
        let (true, Phase::Preparing(highest)) = (self.counts(from, ballot), &mut self.phase) else {
            return Verdict::Pending;
        };
        self.votes.insert(from);
        if let Some((theirs, value)) = accepted
            && highest.as_ref().is_none_or(|(mine, _)| theirs > *mine)
        {
            *highest = Some((theirs, value));
        }
        if !is_quorum(&self.groups, &self.votes) {
            return Verdict::Pending;
        }
        let value = propose(highest.take().map(|(_, value)| value));
        self.votes.clear();
        self.phase = Phase::Accepting(value.clone());
        Verdict::Accept(value)
    }

    /// Counts an acceptance.
    pub fn on_accepted(&mut self, from: NodeId, ballot: Ballot) -> Verdict<V> {
        let (true, Phase::Accepting(value)) = (self.counts(from, ballot), &self.phase) else {
            return Verdict::Pending;
        };
        self.votes.insert(from);
        if !is_quorum(&self.groups, &self.votes) {
            return Verdict::Pending;
        }
        let value = value.clone();
        self.phase = Phase::Done;
        Verdict::Decided(value)
    }

    /// The value of a second phase that no acceptor has answered yet.
    #[cfg(test)]
    pub(crate) fn fresh_proposal(&self) -> Option<&V> {
        match &self.phase {
            Phase::Accepting(value) if self.votes.is_empty() => Some(value),
            _ => None,
        }
    }

    fn counts(&self, from: NodeId, ballot: Ballot) -> bool {
        ballot == self.ballot && self.groups.iter().any(|group| group.contains(&from))
    }
}

fn is_quorum(groups: &[Vec<NodeId>], votes: &BTreeSet<NodeId>) -> bool {
    assert!(
        votes.len() <= groups.iter().map(Vec::len).sum(),
        "only acceptors vote"
    );
    groups
        .iter()
        .all(|group| group.iter().filter(|node| votes.contains(node)).count() > group.len() / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joint_round_builds_on_highest_ballot() {
        let ballot = |hlc| Ballot {
            hlc: Hlc(hlc),
            node: NodeId(1),
        };
        let groups = [[1, 2, 3], [2, 3, 4]].map(|group| group.map(NodeId).to_vec());
        let mut round = Proposer::new(ballot(9), groups.to_vec());
        let increment = |value: Option<u64>| value.unwrap_or(0) + 1;
        let verdicts = [(1, 3), (2, 5), (4, 4)].map(|(node, at)| {
            round.on_promise(
                NodeId(node),
                ballot(9),
                Some((ballot(at), 10 * at)),
                increment,
            )
        });
        assert_eq!(
            verdicts,
            [Verdict::Pending, Verdict::Pending, Verdict::Accept(51)]
        );
        let verdicts = [4, 3, 1].map(|node| round.on_accepted(NodeId(node), ballot(9)));
        assert_eq!(
            verdicts,
            [Verdict::Pending, Verdict::Pending, Verdict::Decided(51)]
        );
    }
}
