//! I4 in advance: a scan's votes for registers agree with the same replica's promises. A proposer that is not
//! told of a vote can undo a value that the scan has shown, but a history shows that only after further faults.

use std::collections::{BTreeMap, BTreeSet};

use torc_protocol::hlc::Hlc;
use torc_protocol::message::RecordKey;
use torc_protocol::version::Version;
use torc_ring::{NodeId, RingVersion};

use super::{Invariant, Violation};

/// One replica of a register. The ring version is part of it, because a node may drop a partition.
pub type Replica = (NodeId, RingVersion, RecordKey);

/// The votes of scans and the promises of acceptors.
#[derive(Debug, Default)]
pub struct Votes(BTreeMap<Replica, Said>);

#[derive(Debug, Default)]
struct Said {
    votes: BTreeSet<Version>,
    /// Each promised ballot, and the accepted ballot that was reported with it.
    promises: BTreeMap<Version, Option<Version>>,
}

impl Votes {
    /// Notes that a scan voted for a ballot. Registers up to `close` may be collected.
    ///
    /// # Errors
    /// When the replica has promised a higher ballot, and reported a lower one with it.
    pub fn voted(&mut self, replica: Replica, vote: Version, close: Hlc) -> Result<(), Violation> {
        let node = replica.0;
        let said = self.0.entry(replica).or_default();
        said.votes.insert(vote);
        let mut promises = said.promises.range(vote..);
        promises.try_for_each(|(&ballot, &reported)| check(node, vote, ballot, reported, close))
    }

    /// Notes that an acceptor promised a ballot and reported the one that it has accepted.
    ///
    /// # Errors
    /// When a scan of the replica has voted for a ballot between the two.
    pub fn promised(
        &mut self,
        replica: Replica,
        ballot: Version,
        reported: Option<Version>,
        close: Hlc,
    ) -> Result<(), Violation> {
        let node = replica.0;
        let said = self.0.entry(replica).or_default();
        said.promises.insert(ballot, reported);
        let vote = said.votes.range(..ballot).next_back();
        vote.map_or(Ok(()), |&vote| check(node, vote, ballot, reported, close))
    }
}

fn check(
    node: NodeId,
    vote: Version,
    ballot: Version,
    reported: Option<Version>,
    close: Hlc,
) -> Result<(), Violation> {
    if vote >= ballot || Some(vote) <= reported || vote.hlc <= close {
        return Ok(());
    }
    let what = format!(
        "a scan of {node} votes for {vote}, but its promise of {ballot} reports {reported:?}"
    );
    Err(Violation::new(Invariant::Order, what))
}

#[cfg(test)]
mod tests {
    use torc_ring::{BucketId, Token};

    use super::*;

    #[test]
    fn a_vote_between_a_promise_and_its_report_is_a_violation() {
        let key = RecordKey {
            bucket: BucketId(1),
            token: Token(0),
            key: "k".into(),
        };
        let replica = || (NodeId(1), RingVersion(1), key.clone());
        let ballot = |hlc| Version {
            hlc: Hlc(hlc),
            node: NodeId(1),
        };
        for (vote, close, is_ok) in [(2, 0, true), (3, 0, false), (3, 3, true), (4, 0, true)] {
            let voted = |votes: &mut Votes| votes.voted(replica(), ballot(vote), Hlc(close));
            let promised = |votes: &mut Votes| {
                votes.promised(replica(), ballot(4), Some(ballot(2)), Hlc(close))
            };
            let (mut vote_first, mut promise_first) = (Votes::default(), Votes::default());
            voted(&mut vote_first).unwrap();
            promised(&mut promise_first).unwrap();
            assert_eq!(promised(&mut vote_first).is_ok(), is_ok);
            assert_eq!(voted(&mut promise_first).is_ok(), is_ok);
        }
    }
}
