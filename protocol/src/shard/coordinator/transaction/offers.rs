//! The home's part in committing delegated programs: it offers each attempt to their origins, and reports its outcome.
//!
//! Invariant: a Decide is sent only after all origins have consented to its attempt.

use std::collections::BTreeSet;

use bytes::Bytes;
use torc_ring::NodeId;

use super::task::TaskCx;
use super::work::Origin;
use crate::conflict::register::UpdateId;
use crate::wire::Blob;
use crate::wire::delegation::{Delegation, Offer};
use crate::wire::message::OpId;

/// The delegated programs of one commit.
#[derive(Debug, Default)]
pub(super) struct Offers {
    /// The origin and the encoded output of each.
    pub(super) outputs: Vec<(Origin, Bytes)>,
    /// The running attempt and its lane.
    attempt: Option<(UpdateId, OpId)>,
    /// The origins that have not consented to it.
    pub(super) missing: BTreeSet<(NodeId, OpId)>,
}

impl Offers {
    /// Returns the lane for a new attempt, if it needs one.
    pub(super) fn take_lane(&self, task: &TaskCx) -> Option<OpId> {
        self.outputs.first()?;
        Some(task.with(|cx, task| task.shared.lanes.take().unwrap_or_else(|| cx.fx.new_op())))
    }

    pub(super) fn open(
        &mut self,
        task: &TaskCx,
        (id, lane): (UpdateId, OpId),
        primary: &Bytes,
        is_update: bool,
    ) {
        (self.attempt, self.missing) = (Some((id, lane)), self.origins());
        let group = task.id();
        for (origin, output) in &self.outputs {
            let (primary, output) = (Blob(primary.clone()), Blob(output.clone()));
            let offer = Offer {
                group,
                id,
                primary,
                is_update,
                output,
            };
            task.with(|cx, _| cx.tell(origin.address, Delegation::Offer(offer)));
        }
    }

    /// Returns the origin, if the message is its refusal.
    pub(super) fn on_message(
        &mut self,
        from: NodeId,
        message: &Delegation,
    ) -> Option<(NodeId, OpId)> {
        let &Delegation::Consent {
            attempt,
            op,
            is_given,
        } = message
        else {
            return None;
        };
        self.attempt.filter(|(id, _)| id.version.hlc == attempt)?;
        if is_given {
            self.missing.remove(&(from, op));
        }
        self.missing.get(&(from, op)).copied()
    }

    /// Ends the running attempt. If its outcome is unknown, the origins ask the primary, and its lane is abandoned.
    pub(super) fn close(&mut self, task: &TaskCx, has_committed: Option<bool>) {
        self.missing.clear();
        let Some(((id, lane), has_committed)) = self.attempt.take().zip(has_committed) else {
            return;
        };
        task.with(|cx, task| {
            for &(Origin { address, label, .. }, _) in &self.outputs {
                cx.tell(
                    address,
                    Delegation::Verdict {
                        id,
                        has_committed,
                        lane,
                        label,
                    },
                );
            }
            let lanes = &mut task.shared.lanes;
            lanes.close(lane, id.version.hlc, self.origins(), cx.now.mono);
        });
    }

    fn origins(&self) -> BTreeSet<(NodeId, OpId)> {
        self.outputs.iter().map(|(it, _)| it.address).collect()
    }
}
