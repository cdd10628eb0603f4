//! Finds out the outcome of an update that has failed in doubt, if its client waits beyond the deadline.
//!
//! The update is aborted first. If the abort comes too late, the update is sent again to fetch its receipt.
//! Invariant: during overtime, the update is sent only once the register cannot apply it any more.

use super::{Phase, Progress, RegisterOp, WAIT};
use crate::shard::coordinator::context::OpCx;
use crate::shard::coordinator::register::intent::{OVERTIME_PAUSE, Verdict};
use crate::wire::register::ProposerRequest;

impl RegisterOp {
    /// Ends an operation that has no result, unless overtime is left.
    pub(super) fn fail_or_inquire(&mut self, cx: &mut OpCx<'_>) -> Progress {
        let (now, overtime) = (cx.now.mono, self.header.caller.overtime);
        // Under an idempotency key, an earlier request may have been applied.
        let can_inquire =
            matches!(&self.request, ProposerRequest::Update(_, it) if it.idempotency_key.is_none());
        if !self.is_in_overtime && overtime > 0 && can_inquire {
            self.is_in_overtime = true;
            self.header.request.deadline = now.plus(overtime);
            return self.abort(cx);
        }
        if !self.is_in_overtime || now >= self.header.request.deadline {
            return self.fail(cx);
        }
        self.phase = Phase::AbortPaused;
        self.arm(cx, now.plus(OVERTIME_PAUSE));
        WAIT
    }

    /// Aborts the update, and waits for the verdict.
    pub(super) fn abort(&mut self, cx: &mut OpCx<'_>) -> Progress {
        (self.phase, self.due) = (Phase::Aborting, self.header.request.deadline);
        self.withdraw(cx)
    }

    /// Continues after an abort that has not withdrawn the update.
    pub(super) fn on_failed_abort(&mut self, cx: &mut OpCx<'_>, verdict: Verdict) -> Progress {
        match self.phase {
            Phase::Aborting if self.is_in_overtime && verdict == Verdict::NotWithdrawn => {
                self.begin(cx);
                WAIT
            }
            Phase::Aborting => self.fail_or_inquire(cx),
            _ => WAIT,
        }
    }
}
