//! An early check of I4: acceptors keep their promises, and a ballot stays within one ring version. Breaking either
//! rule shows in a history only when several other faults follow.

use std::collections::{BTreeMap, BTreeSet};

use torc_protocol::hlc::Hlc;
use torc_protocol::message::RecordKey;
use torc_protocol::record::Record;
use torc_protocol::register::{AcceptorRequest, RegisterReply, next_ballot};
use torc_protocol::version::Version;
use torc_ring::{NodeId, RingVersion};

use super::exchanges::Exchange;
use super::{Invariant, Violation};

/// The messages that proposers and acceptors have exchanged.
#[derive(Debug, Default)]
pub struct Ballots {
    /// The key of each request, and its ballot if it writes.
    requests: BTreeMap<Exchange, (RecordKey, Option<Version>)>,
    /// The highest promise of each acceptor. The key includes the ring version, because a node may drop a partition and
    /// gain it again.
    promised: BTreeMap<(NodeId, RingVersion, RecordKey), Version>,
    /// The same for quick promises, which bind writes but not reads.
    promised_quickly: BTreeMap<(NodeId, RingVersion, RecordKey), Version>,
    quick_requests: BTreeSet<Exchange>,
    /// The quick prepares that have no proposal yet, each with the highest ballot that another node has reported.
    quick_reports: BTreeMap<(RecordKey, Version), Option<Version>>,
    /// The ring version of the round before each ballot.
    rings: BTreeMap<(RecordKey, Version), RingVersion>,
}

impl Ballots {
    /// Records a request to an acceptor.
    ///
    /// # Errors
    /// When it continues a ballot of another ring version.
    pub fn asked(
        &mut self,
        exchange: Exchange,
        key: &RecordKey,
        request: &AcceptorRequest,
    ) -> Result<(), Violation> {
        let ballot = match request {
            AcceptorRequest::Read { .. }
            | AcceptorRequest::ReadPart(_)
            | AcceptorRequest::Confirm(_)
            | AcceptorRequest::Archive { .. }
            | AcceptorRequest::Deleted(_) => None,
            AcceptorRequest::Prepare { ballot, .. } => {
                self.quick_reports.remove(&(key.clone(), *ballot));
                Some(*ballot)
            }
            AcceptorRequest::QuickPrepare { ballot, .. } => {
                self.quick_requests.insert(exchange);
                Some(*ballot)
            }
            AcceptorRequest::Accept { record, .. }
            | AcceptorRequest::AcceptInReserve { record, .. } => {
                let (ballot, ring) = (record.version(), exchange.3);
                if self
                    .rings
                    .get(&(key.clone(), ballot))
                    .is_some_and(|before| *before != ring)
                {
                    let what = format!("ballot {ballot} was not prepared under {ring:?}");
                    return Err(Violation::new(Invariant::Order, what));
                }
                self.rings
                    .extend(next_ballot(ballot).map(|next| ((key.clone(), next), ring)));
                Some(ballot)
            }
        };
        self.requests.insert(exchange, (key.clone(), ballot));
        Ok(())
    }

    /// Returns the key of a request to an acceptor, and its ballot if it writes.
    #[must_use]
    pub fn request(&self, exchange: Exchange) -> Option<(RecordKey, Option<Version>)> {
        self.requests.get(&exchange).cloned()
    }

    /// Returns whether a request is a quick prepare.
    #[must_use]
    pub fn is_quick(&self, exchange: Exchange) -> bool {
        self.quick_requests.contains(&exchange)
    }

    /// Checks the first proposal after a quick prepare. `own` is the ballot on the proposer's disk, and `stored` lists
    /// those of the other replicas.
    ///
    /// # Errors
    /// When a replica holds a lower state that the proposer cannot know.
    pub fn proposed(
        &mut self,
        (key, ballot): (&RecordKey, Version),
        own: Option<Version>,
        stored: impl IntoIterator<Item = Version>,
    ) -> Result<(), Violation> {
        let Some(reported) = self.quick_reports.remove(&(key.clone(), ballot)) else {
            return Ok(());
        };
        let known = reported.max(own);
        let is_missed = |stored: &Version| Some(*stored) > known && *stored < ballot;
        stored.into_iter().find(is_missed).map_or(Ok(()), |missed| {
            let what = format!("the quick prepare of {ballot} has missed {missed} of {key:?}");
            Err(Violation::new(Invariant::Order, what))
        })
    }

    /// Checks an acceptor's reply. Promises up to the `close` of a key's partition may be collected.
    ///
    /// # Errors
    /// When it votes for a ballot below one that it has promised or accepted.
    pub fn replied(
        &mut self,
        exchange: Exchange,
        reply: &RegisterReply,
        close: impl Fn(&RecordKey) -> Hlc,
    ) -> Result<(), Violation> {
        let Some((key, asked)) = self.requests.get(&exchange) else {
            return Ok(());
        };
        let acceptor = (exchange.0, exchange.3, key.clone());
        let open_promise = || {
            let promised = self.promised.get(&acceptor).copied();
            promised.filter(|promised| promised.hlc > close(key))
        };
        let (vote, promised) = match (reply, *asked) {
            (RegisterReply::Vote { ballot, .. }, _) => (*ballot, open_promise()),
            (RegisterReply::ExcerptVote(ballot, _), _) => (Some(*ballot), open_promise()),
            (RegisterReply::Promised(record), Some(ballot)) if self.is_quick(exchange) => {
                let reported = self.quick_reports.entry((key.clone(), ballot)).or_default();
                *reported = (*reported).max(record.as_ref().map(Record::version));
                let stored = self.promised.get(&acceptor).copied();
                let quick = self.promised_quickly.insert(acceptor, ballot);
                (Some(ballot), stored.max(quick))
            }
            (RegisterReply::Promised(_) | RegisterReply::Accepted, Some(ballot)) => {
                let quick = self.promised_quickly.get(&acceptor).copied();
                (
                    Some(ballot),
                    self.promised.insert(acceptor, ballot).max(quick),
                )
            }
            _ => return Ok(()),
        };
        if vote >= promised {
            return Ok(());
        }
        let what = format!(
            "{} votes for {vote:?} after promising {promised:?}",
            exchange.0
        );
        Err(Violation::new(Invariant::Order, what))
    }
}
