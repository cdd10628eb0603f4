//! Deliberate bugs of the proposer.

use super::cache::Chosen;
use crate::conflict::register::{Outcome, RoundContext, State, TxnReply, Update, first_ballot};
use crate::mutant::Mutant;
use crate::shard::topology::Topology;
use crate::types::hlc::Hlc;
use crate::types::quorum::Need;
use crate::types::record::Record;
use crate::types::version::Version;
use crate::wire::register::{ProposerRequest, RegisterReply};

/// Continues from a rejected proposal under a higher ballot, as if it had been chosen.
pub(super) fn skip_prepare(
    topo: &Topology,
    rejected: &Record,
    above: Hlc,
    acceptors: &Need,
) -> Option<Chosen> {
    if !topo.has(Mutant::PrepareSkipped) {
        return None;
    }
    let record = State::decode(rejected)?.to_record(first_ballot(Hlc(above.0 + 1), topo.node()));
    Some(Chosen {
        record,
        acceptors: acceptors.clone(),
    })
}

/// Applies an update without looking for its receipt.
pub(super) fn apply_again(
    topo: &Topology,
    state: &mut State,
    update: &Update,
    context: &RoundContext,
) -> Option<Outcome> {
    topo.has(Mutant::RetryAppliedTwice)
        .then(|| state.apply_keyed(update, context))
}

/// Takes this replica's register for the one that was chosen under `ballot`.
pub(super) fn under_ballot(topo: &Topology, own: &Record, ballot: Version) -> Option<Record> {
    let is_stale = topo.has(Mutant::StaleRegisterContinued) && own.version() < ballot;
    Some(is_stale.then(|| State::decode(own))??.to_record(ballot))
}

/// Answers a Resolve that should wait for the next round.
pub(super) fn drop_resolve(topo: &Topology, request: &ProposerRequest) -> Option<RegisterReply> {
    (topo.has(Mutant::WaitingResolveDropped)
        && matches!(request, ProposerRequest::ResolveWithNext(_)))
    .then(|| RegisterReply::Transaction(Box::new(TxnReply::Removed { found: true })))
}
