//! Discards the values in a read's responses that a replica with a higher floor has collected.

use torc_ring::NodeId;

use super::{Answer, Get};
use crate::conflict;
use crate::mutant::Mutant;
use crate::shard::coordinator::context::OpCx;
use crate::types::hlc::Hlc;
use crate::types::quorum::PerReplica;
use crate::types::record::Record;
use crate::types::version::Digest;

impl Get {
    /// Returns the highest floor among the responses. A digest that was discarded in order to fetch the
    /// value does not count, because the replica's state at that floor is no longer known.
    pub(super) fn floor(&self, cx: &OpCx<'_>) -> Hlc {
        if cx.topo.has(Mutant::ReadIgnoresFloor) {
            return Hlc(0);
        }
        let aside = cx.topo.has(Mutant::FloorOfNoAnswer);
        let counts = |node| aside || self.fanout.response(node).is_some();
        let floors = self.floors.iter().filter(|(node, _)| counts(*node));
        floors.map(|(_, floor)| *floor).max().unwrap_or_default()
    }

    /// Returns the floor of the replica's last response.
    fn floor_of(&self, node: NodeId) -> Option<Hlc> {
        let known = self.floors.iter().find(|(of, _)| *of == node);
        known.map(|(_, floor)| *floor)
    }

    /// Returns each response's effective digest. A version at or below the highest floor counts as absent if only
    /// replicas with lower floors hold it, since below a floor a missing record means a deleted one.
    pub(super) fn judged(&self, cx: &OpCx<'_>) -> PerReplica<(NodeId, Option<Digest>)> {
        let highest = self.floor(cx);
        let floor = |node: &NodeId| self.floor_of(*node).unwrap_or_default();
        let answers = || {
            let answers = self.fanout.responses();
            answers.map(|(node, answer)| (node, answer.digest()))
        };
        let held = |digest: &Digest| {
            let mut highest_only = answers().filter(|(node, _)| floor(node) >= highest);
            highest_only.any(|(_, held)| held.as_ref() == Some(digest))
        };
        answers()
            .map(|(node, digest)| {
                let counts = |digest: &Digest| {
                    floor(&node) >= highest || digest.version.hlc > highest || held(digest)
                };
                (node, digest.filter(counts))
            })
            .collect()
    }

    /// Applies the rule of `judged` to each value of a sibling set.
    pub(super) fn without_collected(&self, cx: &OpCx<'_>, record: &Record) -> Record {
        let highest = self.floor(cx);
        let witnesses = self
            .fanout
            .responses()
            .filter_map(|(node, answer)| match answer {
                Answer::Full(held) if self.floor_of(node) == Some(highest) => held.as_ref(),
                _ => None,
            });
        conflict::sibling_set::without_collected(record, highest, witnesses)
    }
}
