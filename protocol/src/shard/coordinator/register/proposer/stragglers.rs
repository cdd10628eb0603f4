//! Accept rounds that have their majority, while they wait for the remaining acceptors.
//!
//! Invariant: every acceptor of a chosen state either accepts it, or is reported as having missed it. Registers have no
//! hints, so nothing else would show that a replica is behind.

use std::collections::BTreeMap;

use torc_ring::NodeId;

use crate::mutant::Mutant;
use crate::shard::coordinator::context::OpCx;
use crate::shard::effects::Notice;
use crate::types::quorum::Tally;
use crate::types::time::{Mono, SECOND};
use crate::wire::message::{OpId, RecordKey};

/// How long a round waits for the remaining acceptors, in microseconds.
const WAIT: u64 = 2 * SECOND;

#[derive(Debug, Default)]
pub(super) struct Stragglers {
    /// By operation id, which is roughly oldest first.
    rounds: BTreeMap<OpId, Round>,
}

/// An accept round whose state is chosen.
#[derive(Debug)]
pub(super) struct Round {
    pub(super) op: OpId,
    pub(super) key: RecordKey,
    pub(super) tally: Tally,
    pub(super) chosen_at: Mono,
}

impl Round {
    /// Reports the acceptors that have not accepted.
    fn end(&self, cx: &mut OpCx<'_>) {
        if cx.topo.has(Mutant::StragglersForgotten) {
            return;
        }
        for node in self.tally.missing() {
            let partition = cx.topo.partition(&self.key);
            cx.fx
                .notify(Notice::Missed(partition, node, self.chosen_at));
        }
    }
}

impl Stragglers {
    /// Waits for the round's silent acceptors. At the limit of lingering writes, the oldest round ends early.
    pub(super) fn add(&mut self, cx: &mut OpCx<'_>, round: Round) {
        if !round.tally.waiting() {
            return round.end(cx);
        }
        self.rounds.insert(round.op, round);
        if self.rounds.len() > cx.topo.settings.lingering_max
            && let Some((_, oldest)) = self.rounds.pop_first()
        {
            oldest.end(cx);
        }
    }

    pub(super) fn key(&self, op: OpId) -> Option<&RecordKey> {
        self.rounds.get(&op).map(|round| &round.key)
    }

    pub(super) fn on_reply(&mut self, cx: &mut OpCx<'_>, op: OpId, from: NodeId, accepted: bool) {
        let Some(round) = self.rounds.get_mut(&op) else {
            return;
        };
        if accepted {
            round.tally.ack(from);
        } else {
            round.tally.fail(from);
        }
        if !round.tally.waiting() {
            round.end(cx);
            self.rounds.remove(&op);
        }
    }

    /// Ends the rounds that have waited long enough.
    pub(super) fn housekeeping(&mut self, cx: &mut OpCx<'_>) {
        self.rounds.retain(|_, round| {
            let waits = cx.now.mono.since(round.chosen_at) < WAIT;
            if !waits {
                round.end(cx);
            }
            waits
        });
    }

    /// Returns the acceptors that have not accepted a chosen state yet, each with the time when it was chosen.
    pub(super) fn unreplicated(&self) -> impl Iterator<Item = (NodeId, Mono)> {
        let rounds = self.rounds.values();
        rounds.flat_map(|round| round.tally.missing().map(|node| (node, round.chosen_at)))
    }
}
