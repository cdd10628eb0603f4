//! Aborts a client's update that waits for a lock or a hold: when it is withdrawn, or near its deadline, so that its
//! outcome is known. An update that full disks have refused is aborted for the same reason.
//!
//! Invariant: the client is told that this request wrote nothing only after the register has chosen a receipt for the abort.
//! Until then the update goes on, and may still succeed.

use torc_ring::Feature;

use super::{Progress, RegisterOp, WAIT};
use crate::conflict::register::{Decision, Outcome};
use crate::io::client::{ClientError, ClientReply};
use crate::shard::coordinator::context::OpCx;
use crate::shard::coordinator::register::intent::{Deadlines, Settle};
use crate::shard::effects::Step;
use crate::types::time::Mono;
use crate::wire::register::ProposerRequest;

/// The outcome of an update that arrives after its abort.
pub(super) const WITHDRAWN: Outcome = Outcome::Transaction(Decision::Aborted);

/// When a blocked update is aborted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Withdrawal {
    NearDeadline,
    WhenBlocked,
    Sent,
}

impl RegisterOp {
    pub(super) fn withdraw_at(&self) -> Option<Mono> {
        let ProposerRequest::Update(_, update) = &self.request else {
            return None;
        };
        let header = &self.header;
        match self.withdrawal {
            _ if !header.has_client() || !self.was_blocked() => None,
            // Under an idempotency key, an earlier request may have been applied, and a retry is safe.
            Withdrawal::NearDeadline if update.idempotency_key.is_none() => {
                Some(Deadlines::new(header.caller.started, header.request.deadline).decide)
            }
            Withdrawal::WhenBlocked => Some(header.caller.started),
            Withdrawal::NearDeadline | Withdrawal::Sent => None,
        }
    }

    pub(in crate::shard::coordinator) fn withdraw_when_blocked(
        &mut self,
        cx: &mut OpCx<'_>,
    ) -> Progress {
        self.withdrawal = Withdrawal::WhenBlocked;
        self.arm(cx, self.due);
        WAIT
    }

    /// Returns whether full disks have refused a client's update, and can still store its abort.
    pub(super) fn can_abort_refused(&self, cx: &OpCx<'_>) -> bool {
        matches!(self.failure, Some(ClientError::DiskFull { .. }))
            && matches!(&self.request, ProposerRequest::Update(_, it) if it.idempotency_key.is_none() && it.adds_data())
            && self.header.has_client()
            && self.withdrawal != Withdrawal::Sent
            && cx.topo.supports(Feature::CollectionUpkeep)
    }

    pub(super) fn withdraw(&mut self, cx: &mut OpCx<'_>) -> Progress {
        if let ProposerRequest::Update(id, _) = self.request {
            self.settle = Some(Box::new(Settle::withdrawal(id, self.key.key.clone())));
        }
        self.withdrawal = Withdrawal::Sent;
        self.arm(cx, self.due);
        WAIT
    }

    pub(super) fn on_withdrawn(&mut self, cx: &mut OpCx<'_>) -> Progress {
        let maybe_applied = false;
        let error = match self.failure {
            Some(ClientError::DiskFull {
                required, received, ..
            }) => ClientError::shortfall(required, received, maybe_applied, true),
            _ if self.is_in_overtime && !self.was_blocked() => {
                let required = self.acceptors.tally().required();
                ClientError::shortfall(required, 0, maybe_applied, false)
            }
            _ => ClientError::Contended { maybe_applied },
        };
        self.respond(cx, ClientReply::Failed(error));
        (Step::Done, Some(Err(error)))
    }
}
