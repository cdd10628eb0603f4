//! Repeats updates whose outcome is known, under their idempotency keys. By then a busy register has archived
//! their receipts.

use torc_protocol::client::{ClientOp, ClientReply};
use torc_protocol::register::{Action, IDEMPOTENCY_WINDOW, Outcome};

use super::OpKind;
use crate::check::register::Response;
use crate::check::{Invariant, Violation};
use crate::world::World;

/// A repeated update, and the outcome that it must have.
#[derive(Clone, Copy, Debug)]
pub(super) struct Replay {
    pub(super) key: u64,
    expected: Outcome,
}

impl World {
    /// Repeats a recent update, or sends another one under its idempotency key. Returns whether it did.
    pub(super) fn replay_turn(&mut self, client: usize, node: usize) -> bool {
        if !self.plan.archives_receipts() || !self.rng.chance(250) {
            return false;
        }
        if self.may_time_have_jumped() {
            // The guarantee has ended for these updates, which are replayed for longer than a jump is remembered.
            self.clients.registers.keyed.clear();
            return false;
        }
        let (keyed, now) = (&mut self.clients.registers.keyed, self.now);
        keyed.retain(|&(_, since)| now < since + IDEMPOTENCY_WINDOW / 2);
        if keyed.is_empty() {
            return false;
        }
        let (attempt, _) = self.rng.pick(keyed);
        let call = &self.history(attempt.key).calls[attempt.index];
        let (Some(mut update), Response::Outcome(mut expected)) =
            (call.update.clone(), call.response)
        else {
            return false;
        };
        if self.rng.chance(200) {
            (update.action, expected) = (Action::Increment(2), Outcome::KeyReused);
        }
        let op = ClientOp::Update {
            key: self.record_key(attempt.key).key,
            update: Box::new(update),
        };
        let key = attempt.key;
        self.ask(
            Some(client),
            node,
            op,
            OpKind::Replay(Replay { key, expected }),
        );
        true
    }

    pub(super) fn check_replay(&mut self, replay: Replay, reply: &ClientReply) {
        let outcome = match reply {
            ClientReply::Stored { digest, .. } => Outcome::Written(*digest),
            ClientReply::Updated(outcome) => *outcome,
            ClientReply::Failed(error) if error.excludes_earlier_commit() => Outcome::ReadOnly,
            _ => return,
        };
        if outcome != replay.expected {
            let what = format!("{replay:?} had the outcome {outcome:?}");
            self.fail(Violation::new(Invariant::Order, what));
        }
    }
}
