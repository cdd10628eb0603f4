//! The id spaces of the attempts that include delegated programs.
//!
//! A register drops an attempt's receipt when it sees the next attempt of the same space. But an origin that has missed
//! the verdict needs that receipt. So each such attempt has a space to itself, its *lane*, which is used again only after
//! all origins have acknowledged the verdict.

use std::collections::{BTreeMap, BTreeSet};

use torc_ring::NodeId;

use crate::types::hlc::Hlc;
use crate::types::time::{Mono, SECOND};
use crate::wire::message::OpId;

/// A lane is abandoned if an acknowledgement takes longer than this many microseconds.
const ACKNOWLEDGEMENT_TIMEOUT: u64 = 2 * SECOND;

#[derive(Debug, Default)]
pub(crate) struct Lanes {
    free: BTreeSet<OpId>,
    closing: BTreeMap<OpId, Closing>,
}

#[derive(Debug)]
struct Closing {
    attempt: Hlc,
    origins: BTreeSet<(NodeId, OpId)>,
    since: Mono,
}

impl Lanes {
    /// Returns the lowest free lane, so that a register sees few different ones.
    pub(super) fn take(&mut self) -> Option<OpId> {
        self.free.pop_first()
    }

    /// Frees a lane once these origins have acknowledged the verdict on its attempt.
    pub(super) fn close(
        &mut self,
        lane: OpId,
        attempt: Hlc,
        origins: BTreeSet<(NodeId, OpId)>,
        since: Mono,
    ) {
        let closing = Closing {
            attempt,
            origins,
            since,
        };
        self.closing.insert(lane, closing);
    }

    pub(crate) fn on_acknowledged(&mut self, lane: OpId, attempt: Hlc, origin: (NodeId, OpId)) {
        if let Some(closing) = self.closing.get_mut(&lane)
            && closing.attempt == attempt
            && closing.origins.remove(&origin)
            && closing.origins.is_empty()
        {
            self.closing.remove(&lane);
            self.free.insert(lane);
        }
    }

    pub(super) fn expire(&mut self, now: Mono) {
        self.closing
            .retain(|_, it| now.since(it.since) < ACKNOWLEDGEMENT_TIMEOUT);
    }
}
