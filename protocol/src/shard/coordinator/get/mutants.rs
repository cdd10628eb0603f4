//! Deliberate bugs of the read coordinator.

use crate::mutant::Mutant;
use crate::shard::coordinator::OpCx;
use crate::shard::coordinator::get::Get;
use crate::types::quorum::Verdict;
use crate::types::version::Digest;

impl Get {
    /// A deliberate bug: one answer fewer will do.
    pub(super) fn is_content(&self, cx: &OpCx<'_>) -> bool {
        if !cx.topo.has(Mutant::ReadQuorumShort) {
            return false;
        }
        let mut tally = self.plan.need.clone().lessened().tally();
        for (node, answer) in &self.answers {
            if answer.digest().is_some() {
                tally.ack(*node);
            }
        }
        tally.verdict() == Verdict::Met
    }
}

/// What two answers are compared by: all of the digest.
pub(super) fn compared(cx: &OpCx<'_>, digest: Option<Digest>) -> Option<Digest> {
    if cx.topo.has(Mutant::DigestOfVersion) {
        return digest.map(|digest| Digest { hash: 0, ..digest });
    }
    digest
}
