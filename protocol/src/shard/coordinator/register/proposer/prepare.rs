//! The two ways to prepare a ballot, and the state that the promises show.
//!
//! A *quick* prepare needs no fsync, but a promise from every acceptor. No state between the highest reported one and its
//! ballot can then exist anywhere, now or later. With only a majority such a state could be copied, and the acceptors would
//! need a stored promise to know that it is no vote.

use torc_ring::{Feature, NodeId};

use crate::conflict::dispute::{self, Ruling};
use crate::conflict::register::State;
use crate::mutant::Mutant;
use crate::shard::coordinator::context::OpCx;
use crate::types::hlc::Hlc;
use crate::types::quorum::{Need, PerReplica, Tally};
use crate::types::record::Record;
use crate::types::time::{MS, Mono};
use crate::wire::message::RecordKey;

/// The least time that a quick prepare waits for the other acceptors once a majority has promised, in microseconds.
const STRAGGLER_WAIT_MIN: u64 = 5 * MS;

/// What an acceptor reports with its promise.
#[derive(Debug)]
pub(super) struct Promise {
    pub(super) node: NodeId,
    pub(super) floor: Hlc,
    pub(super) record: Option<Record>,
}

/// Returns whether every replica of the key is an acceptor that is likely to reply at once.
pub(super) fn can_be_quick(cx: &OpCx<'_>, key: &RecordKey) -> bool {
    let is_prompt = |&node| {
        !cx.topo.dead.contains(&node)
            && !cx.topo.is_remote(node)
            && !cx.latency.is_silent(node)
            && !cx.latency.is_late(node, cx.now.mono)
    };
    let owners = cx.topo.steady_owners(cx.topo.tree_of(key));
    cx.topo.supports(Feature::QuickPrepare) && owners.is_some_and(|it| it.iter().all(is_prompt))
}

/// Returns the promises that a quick prepare needs.
pub(super) fn quick_tally(cx: &OpCx<'_>, acceptors: &Need) -> Tally {
    if cx.topo.has(Mutant::QuickPrepareOfMajority) {
        return acceptors.tally();
    }
    Tally::new(acceptors.nodes(), acceptors.nodes().len())
}

/// Returns when a quick prepare that has just got a majority gives way to a durable one.
pub(super) fn straggler_deadline(began: Mono, now: Mono) -> Mono {
    now.plus(STRAGGLER_WAIT_MIN.max(2 * now.since(began)))
}

/// Returns the highest floor, and the register with the highest ballot. At or below that floor, only acceptors with that
/// floor count: the others' records there may have been deleted.
fn latest(promises: &[Promise]) -> (Hlc, Option<&Record>) {
    let highest = promises.iter().map(|it| it.floor).max();
    let highest = highest.unwrap_or_default();
    let valid = promises.iter().filter_map(|it| {
        let record = it.record.as_ref();
        record.filter(|record| it.floor == highest || record.version().hlc > highest)
    });
    (highest, valid.max_by_key(|record| record.version()))
}

/// Judges the latest register, which an acceptor may show because it has lost the deletion. A new replica does not count,
/// and a recovering one counts as silent.
pub(super) fn ruling(cx: &OpCx<'_>, key: &RecordKey, promises: &[Promise]) -> Ruling {
    let (highest, record) = latest(promises);
    let old = record.filter(|it| it.version().hlc <= highest);
    let Some(record) = old.filter(|_| !cx.topo.has(Mutant::ReadTrustsMinority)) else {
        return Ruling::Stands;
    };
    let replicas = cx.topo.current_owners(cx.topo.tree_of(key));
    let counted = promises.iter().filter(|it| replicas.contains(&it.node));
    let witnesses: PerReplica<_> = counted.map(|it| (it.floor, it.record.as_ref())).collect();
    dispute::judge(record, &witnesses, replicas.len())
}

/// Returns the state to continue from, or `None` if that is undecided or cannot be decoded.
pub(super) fn latest_state(cx: &OpCx<'_>, key: &RecordKey, promises: &[Promise]) -> Option<State> {
    let (highest, record) = latest(promises);
    match (record, ruling(cx, key, promises)) {
        (_, Ruling::Open) => None,
        (Some(record), Ruling::Stands) => State::decode(record),
        _ if cx.topo.has(Mutant::CollectionForgetsIds) => Some(State::absent(Hlc(0))),
        _ => Some(State::absent(highest)),
    }
}
