//! Deliberate bugs of the read coordinator.

use crate::mutant::Mutant;
use crate::shard::coordinator::context::OpCx;
use crate::shard::coordinator::quorum::get::Get;
use crate::types::quorum::Verdict;
use crate::types::version::Digest;

/// Returns false, unless the mutant is active and only one response is missing.
pub(super) fn accepts_short_quorum(get: &Get, cx: &OpCx<'_>) -> bool {
    if !cx.topo.has(Mutant::ReadQuorumShort) {
        return false;
    }
    let mut tally = get.plan.need.clone().lessened().tally();
    for (node, _) in get.fanout.responses() {
        tally.ack(node);
    }
    tally.verdict() == Verdict::Met
}

/// Returns the part of a digest that is compared: all of it, unless the mutant is active.
pub(super) fn compared(cx: &OpCx<'_>, digest: Option<Digest>) -> Option<Digest> {
    if cx.topo.has(Mutant::DigestOfVersion) {
        return digest.map(|digest| Digest { hash: 0, ..digest });
    }
    digest
}
