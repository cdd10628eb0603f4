//! Agreement on the next configuration: single-decree Paxos, one instance per config version.
//!
//! The acceptors of version v+1 are the `current` members of version v; a majority of them decides.
//! [`Acceptor`] and [`Proposer`] are pure: the caller delivers the messages, and persists the
//! acceptor's state **before** its response leaves the node.
//!
//! Invariants, all of which the caller must uphold together with this file:
//! - each round uses a new [`Ballot`], which is never reused, even after a restart;
//! - a proposer of v+1 knows that v is decided;
//! - once a majority has accepted a value in one ballot, every higher ballot proposes the same
//!   value, because its proposer adopts the value of the highest ballot that its majority reports.
//!
//! Source: Lamport, "Paxos Made Simple" (2001).

use std::sync::Arc;

use torc_ring::{Config, NodeId};

use crate::paxos;
pub use crate::paxos::{Ballot, Rejected};
pub use crate::wire::acceptor::{Acceptor, AcceptorError};

/// A configuration and the ballot in which it was accepted.
pub type AcceptedValue = paxos::AcceptedValue<Arc<Config>>;

/// The next step of a round that proposes a configuration.
pub type Verdict = paxos::Verdict<Arc<Config>>;

/// One round of one proposer. Retry a stalled round with a new proposer and a new ballot.
#[derive(Clone, Debug)]
pub struct Proposer {
    round: paxos::Proposer<Arc<Config>>,
    proposed: Arc<Config>,
}

impl Proposer {
    /// Starts a round for the version after `decided`, whose `current` members are the acceptors.
    /// It proposes `proposed` unless an acceptor reports a value that may already be decided.
    #[must_use]
    pub fn new(ballot: Ballot, decided: &Config, proposed: Arc<Config>) -> Self {
        assert_eq!(
            proposed.version.0,
            decided.version.0 + 1,
            "a proposal follows a decided version"
        );
        let acceptors = decided.voters().map(|member| member.id).collect();
        let round = paxos::Proposer::new(ballot, vec![acceptors]);
        Self { round, proposed }
    }

    /// This round's ballot.
    #[must_use]
    pub fn ballot(&self) -> Ballot {
        self.round.ballot()
    }

    /// All acceptors.
    #[must_use]
    pub fn acceptors(&self) -> &[NodeId] {
        &self.round.groups()[0]
    }

    /// Handles an acceptor's response to the prepare phase.
    pub fn on_promise(
        &mut self,
        from: NodeId,
        ballot: Ballot,
        accepted: Option<AcceptedValue>,
    ) -> Verdict {
        let propose = |adopted: Option<_>| adopted.unwrap_or_else(|| Arc::clone(&self.proposed));
        self.round.on_promise(from, ballot, accepted, propose)
    }

    /// Handles an acceptor's response to the accept phase.
    pub fn on_accepted(&mut self, from: NodeId, ballot: Ballot) -> Verdict {
        self.round.on_accepted(from, ballot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{config, member};
    use crate::types::hlc::Hlc;
    use crate::types::rng::Rng;

    fn decided(members: u64) -> Config {
        config(1).with_members((1..=members).map(member).collect())
    }

    fn proposed(base: &Config, extra: u64) -> Arc<Config> {
        let mut members = base.current.clone();
        members.push(member(extra));
        Arc::new(base.with_members(members))
    }

    fn ballot(hlc: u64, node: u64) -> Ballot {
        Ballot {
            hlc: Hlc(hlc),
            node: NodeId(node),
        }
    }

    #[test]
    fn a_value_that_may_be_decided_is_adopted() {
        let base = decided(3);
        let (mine, theirs) = (proposed(&base, 10), proposed(&base, 11));
        let mut acceptor = Acceptor::default();
        acceptor
            .accept(ballot(5, 2), Arc::clone(&theirs))
            .expect("nothing promised");

        let mut proposer = Proposer::new(ballot(9, 1), &base, mine);
        assert_eq!(
            proposer.on_promise(NodeId(3), ballot(9, 1), None),
            Verdict::Pending
        );
        let reported = acceptor.prepare(ballot(9, 1)).expect("higher");
        let verdict = proposer.on_promise(NodeId(2), ballot(9, 1), reported);
        assert_eq!(verdict, Verdict::Accept(Arc::clone(&theirs)));
        assert_eq!(
            proposer.on_accepted(NodeId(1), ballot(9, 1)),
            Verdict::Pending
        );
        assert_eq!(
            proposer.on_accepted(NodeId(1), ballot(9, 1)),
            Verdict::Pending,
            "counted once"
        );
        assert_eq!(
            proposer.on_accepted(NodeId(4), ballot(9, 1)),
            Verdict::Pending,
            "not an acceptor"
        );
        assert_eq!(
            proposer.on_accepted(NodeId(2), ballot(8, 1)),
            Verdict::Pending,
            "old ballot"
        );
        assert_eq!(
            proposer.on_accepted(NodeId(2), ballot(9, 1)),
            Verdict::Decided(theirs)
        );
    }

    #[test]
    fn promise_survives_acceptor_restart() {
        let base = decided(3);
        let mut acceptor = Acceptor::default();
        acceptor
            .accept(ballot(5, 2), proposed(&base, 10))
            .expect("nothing promised");
        acceptor.prepare(ballot(7, 3)).expect("higher");
        let mut again = Acceptor::decode(&acceptor.encode().expect("encodes")).expect("decodes");
        assert_eq!(again, acceptor);
        let refused = Err(Rejected {
            promised: ballot(7, 3),
        });
        assert_eq!(again.accept(ballot(5, 2), proposed(&base, 10)), refused);
        assert!(again.prepare(ballot(6, 9)).is_err());
        assert!(again.accept(ballot(7, 3), proposed(&base, 11)).is_ok());
    }

    #[test]
    fn damaged_state_is_an_error() {
        let mut acceptor = Acceptor::default();
        acceptor
            .accept(ballot(5, 2), proposed(&decided(2), 10))
            .expect("nothing promised");
        let bytes = acceptor.encode().expect("encodes");
        for len in 0..bytes.len() {
            let decoded = Acceptor::decode(&bytes[..len]);
            assert!(len == 17 || decoded.is_err(), "{len} bytes");
        }
    }

    /// One instance decides at most one value, despite competing proposers, lost, duplicated and
    /// delayed messages, and acceptors that restart from their stored state.
    #[test]
    fn faulty_network_decides_one_value() {
        #[derive(Clone)]
        enum Wire {
            Prepare(usize, Ballot),
            Promise(usize, NodeId, Ballot, Option<AcceptedValue>),
            Accept(usize, Ballot, Arc<Config>),
            Accepted(usize, NodeId, Ballot),
        }
        let mut decisions = 0;
        for seed in 0..2_000 {
            let mut rng = Rng::new(seed);
            let base = decided(rng.between(1, 6));
            let ids: Vec<NodeId> = base.current.iter().map(|m| m.id).collect();
            let mut acceptors = vec![Acceptor::default(); ids.len()];
            let mut proposers: Vec<Option<Proposer>> = vec![None; 3];
            let mut air: Vec<(NodeId, Wire)> = Vec::new();
            let mut chosen: Option<Arc<Config>> = None;
            for step in 1..400_u64 {
                if rng.between(0, 12) == 0 {
                    let who = rng.between(0, 3) as usize;
                    let mine = proposed(&base, 20 + who as u64);
                    let proposer = Proposer::new(ballot(step, who as u64), &base, mine);
                    air.extend(
                        ids.iter()
                            .map(|id| (*id, Wire::Prepare(who, proposer.ballot()))),
                    );
                    proposers[who] = Some(proposer);
                    continue;
                }
                if air.is_empty() {
                    continue;
                }
                let at = rng.between(0, air.len() as u64) as usize;
                let (to, message) = if rng.between(0, 8) == 0 {
                    air[at].clone()
                } else {
                    air.swap_remove(at)
                };
                if rng.between(0, 8) == 0 {
                    continue;
                }
                let index = ids.iter().position(|id| *id == to).expect("known");
                let verdict = match message {
                    Wire::Prepare(who, b) => {
                        if let Ok(reported) = acceptors[index].prepare(b) {
                            air.push((to, Wire::Promise(who, to, b, reported)));
                        }
                        Verdict::Pending
                    }
                    Wire::Accept(who, b, value) => {
                        if acceptors[index].accept(b, value).is_ok() {
                            air.push((to, Wire::Accepted(who, to, b)));
                        }
                        Verdict::Pending
                    }
                    Wire::Promise(who, from, b, reported) => proposers[who]
                        .as_mut()
                        .map_or(Verdict::Pending, |p| p.on_promise(from, b, reported)),
                    Wire::Accepted(who, from, b) => proposers[who]
                        .as_mut()
                        .map_or(Verdict::Pending, |p| p.on_accepted(from, b)),
                };
                match verdict {
                    Verdict::Pending => {}
                    Verdict::Accept(value) => {
                        let (who, b) = proposers
                            .iter()
                            .enumerate()
                            .filter_map(|(who, p)| p.as_ref().map(|p| (who, p)))
                            .find(|(_, p)| {
                                p.round
                                    .fresh_proposal()
                                    .is_some_and(|v| Arc::ptr_eq(v, &value))
                            })
                            .map(|(who, p)| (who, p.ballot()))
                            .expect("a proposer is in the accept phase");
                        air.extend(
                            ids.iter()
                                .map(|id| (*id, Wire::Accept(who, b, Arc::clone(&value)))),
                        );
                    }
                    Verdict::Decided(value) => {
                        decisions += 1;
                        assert_eq!(
                            *chosen.get_or_insert_with(|| Arc::clone(&value)),
                            value,
                            "seed {seed}"
                        );
                    }
                }
                let crash = rng.between(0, ids.len() as u64) as usize;
                acceptors[crash] = Acceptor::decode(&acceptors[crash].encode().expect("encodes"))
                    .expect("decodes");
            }
        }
        assert!(decisions > 2_000, "too few decisions: {decisions}");
    }
}
