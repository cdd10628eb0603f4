//! Deliberate bugs of the proposer.

use super::cache::Chosen;
use crate::conflict::register::{Outcome, RoundContext, State, Update, first_ballot};
use crate::mutant::Mutant;
use crate::shard::topology::Topology;
use crate::types::hlc::Hlc;
use crate::types::quorum::Need;
use crate::types::record::Record;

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
