//! Applies forwarded requests to a register's state, and builds their replies.

use torc_ring::Feature;

use super::mutants;
use crate::conflict::register::{Action, RoundContext, State, TxnReply};
use crate::mutant::Mutant;
use crate::shard::topology::Topology;
use crate::wire::register::{ProposerRequest, RegisterReply};

fn transaction(reply: TxnReply) -> RegisterReply {
    RegisterReply::Transaction(Box::new(reply))
}

/// Returns the reply to a request that changes nothing, or `None` if it needs a proposal.
pub(super) fn peek(
    topo: &Topology,
    state: &State,
    request: &ProposerRequest,
) -> Option<RegisterReply> {
    match request {
        _ if request.is_read() => {
            let must_expire = state.holder().is_none() && state.has_expired(topo.physical.0);
            (!must_expire).then(|| read(topo, state, request))
        }
        ProposerRequest::Update(id, _) => state.blocks_update(*id).map(transaction),
        ProposerRequest::Transaction(_) if topo.has(Mutant::DecideIgnoresIntent) => None,
        ProposerRequest::Transaction(request) => state.peek(request).map(transaction),
        ProposerRequest::Read | ProposerRequest::Probe => None,
    }
}

/// Returns the reply to a read of a state that is chosen or being proposed.
pub(super) fn read(topo: &Topology, state: &State, request: &ProposerRequest) -> RegisterReply {
    let ignores_staged = *request != ProposerRequest::Read || topo.has(Mutant::ReadIgnoresIntent);
    match state.blocks_read(topo.physical.0, ignores_staged) {
        Some(reply) => transaction(reply),
        None => RegisterReply::Value(state.current().cloned()),
    }
}

/// Applies a request that is no read.
pub(super) fn apply(
    topo: &Topology,
    state: &mut State,
    request: &ProposerRequest,
    context: &RoundContext,
) -> Option<RegisterReply> {
    match request {
        ProposerRequest::Update(id, update) => Some(match state.blocks_update(*id) {
            Some(blocked) => transaction(blocked),
            None => RegisterReply::Outcome(
                mutants::apply_again(topo, state, update, context)
                    .or_else(|| state.apply(*id, update, context)),
            ),
        }),
        ProposerRequest::Transaction(request) => {
            let reply = state.transact(request, context, |mutant| topo.has(mutant))?;
            Some(transaction(match (reply, state.lifetime()) {
                (TxnReply::Locked(results), Some(lifetime))
                    if topo.supports(Feature::TransactionReplay) =>
                {
                    TxnReply::LockedWith(results, lifetime)
                }
                (reply, _) => reply,
            }))
        }
        ProposerRequest::Read | ProposerRequest::Probe => None,
    }
}

/// Returns whether a request may store a value, and so must not use the disk space reserved for deletions.
pub(super) fn stores_value(request: &ProposerRequest) -> bool {
    match request {
        ProposerRequest::Update(_, update) => update.action != Action::Delete,
        ProposerRequest::Transaction(_) => !request.is_read(),
        ProposerRequest::Read | ProposerRequest::Probe => false,
    }
}
