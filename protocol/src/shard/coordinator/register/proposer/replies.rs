//! Applies forwarded requests to a register's state, and builds their replies.

use torc_ring::Feature;

use super::mutants;
use super::queue::{Holds, Waiter};
use crate::conflict::register::{Action, RoundContext, State, TxnReply, TxnRequest};
use crate::mutant::Mutant;
use crate::shard::coordinator::context::OpCx;
use crate::shard::topology::Topology;
use crate::wire::register::{ProposerRequest, RegisterReply};

fn transaction(reply: TxnReply) -> RegisterReply {
    RegisterReply::Transaction(Box::new(reply))
}

/// Returns the number of receipts beyond which a register archives them; `None` if the cluster cannot yet.
pub(super) fn inline_receipts_max(cx: &OpCx<'_>) -> Option<usize> {
    let view = cx.topo.view.as_ref()?;
    let is_supported = view.config.supports(Feature::ReceiptArchive);
    is_supported.then_some(cx.topo.settings.inline_receipts_max)
}

/// Tells readers that an undecided attempt has locked its primary, which is the last of its locks.
fn with_validation(
    topo: &Topology,
    state: &State,
    request: &TxnRequest,
    reply: TxnReply,
) -> TxnReply {
    let has_all_locks = matches!(*request, TxnRequest::Status(id) if state.is_held_by(id));
    let is_supported =
        || topo.supports(Feature::BusyKeys) && !topo.has(Mutant::ReadPassesValidation);
    if reply == TxnReply::Undecided && has_all_locks && is_supported() {
        return TxnReply::Validating;
    }
    reply
}

/// Applies the requests whose turn has come to `state`, and gives them the replies for a successful round.
pub(super) fn apply_all(
    cx: &mut OpCx<'_>,
    state: &mut State,
    waiters: &mut [Waiter],
    holds: &mut Holds,
    context: &RoundContext,
) {
    let is_transaction = |it: &Waiter| matches!(it.request, ProposerRequest::Transaction(_));
    let is_contended = !holds.is_empty() || waiters.iter().any(is_transaction);
    if is_contended {
        waiters.sort_by_key(|waiter| waiter.rank(cx));
    }
    let inline_max = inline_receipts_max(cx);
    for waiter in waiters.iter_mut() {
        let lacks_receipt = (waiter.idempotency_key().zip(inline_max))
            .is_some_and(|(key, max)| !state.can_apply(key, max));
        let waits = !waiter.is_forget() && holds.delay(cx, waiter, Some(state)).is_some();
        waiter.reply = if lacks_receipt || waits {
            None
        } else if waiter.request.is_read() {
            Some(read(cx.topo, state, &waiter.request))
        } else {
            apply(cx.topo, state, &waiter.request, context)
        };
        if waiter.reply.is_some()
            && state
                .holder()
                .is_none_or(|it| Some(it.priority) == waiter.priority)
        {
            holds.on_served(waiter);
        }
    }
    // A read may take any place in its round. It gets the latest value that no intent is in the way of.
    for waiter in waiters.iter_mut().filter(|it| it.request.is_read()) {
        if let latest @ RegisterReply::Value(_) = read(cx.topo, state, &waiter.request) {
            waiter.reply = Some(latest);
        }
    }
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
        ProposerRequest::Transaction(request) => Some(transaction(with_validation(
            topo,
            state,
            request,
            state.peek(request)?,
        ))),
        _ => None,
    }
}

/// Returns the reply to a read of a state that is chosen or being proposed.
fn read(topo: &Topology, state: &State, request: &ProposerRequest) -> RegisterReply {
    let ignores_staged = *request != ProposerRequest::Read || topo.has(Mutant::ReadIgnoresIntent);
    match state.blocks_read(topo.physical.0, ignores_staged) {
        Some(reply) => transaction(reply),
        None => RegisterReply::Value(state.current().cloned()),
    }
}

/// Applies a request that is no read.
fn apply(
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
                (reply, _) => with_validation(topo, state, request, reply),
            }))
        }
        _ => None,
    }
}

/// Returns whether a request must not use the disk space reserved for deletions.
pub(super) fn adds_data(topo: &Topology, request: &ProposerRequest) -> bool {
    let can_rewrite = topo.supports(Feature::CollectionUpkeep);
    match request {
        ProposerRequest::Update(_, update) if can_rewrite => update.adds_data(),
        ProposerRequest::Transaction(request) if can_rewrite => request.adds_data(),
        ProposerRequest::Update(_, update) => update.action != Action::Delete,
        ProposerRequest::Transaction(_) => !request.is_read(),
        _ => false,
    }
}
