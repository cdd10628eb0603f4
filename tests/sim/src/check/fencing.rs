//! I4 across a forced recovery: a register may roll back to any earlier state. From there it is
//! linearizable again, and new revisions exceed all that clients saw before.

use torc_protocol::register::{Condition, Outcome, revision};

use super::register::{Call, History, Response};
use super::{Invariant, Violation};

/// The part of a register's history that preceded a forced recovery.
#[derive(Clone, Copy, Debug)]
pub struct Fence {
    /// The number of calls.
    calls: usize,
    /// The highest revision that they saw.
    pub revision: u64,
}

impl Fence {
    /// Turns the calls so far into ones that may or may not have taken effect. Refused ones stay refused.
    pub fn roll_back(history: &mut History) -> Self {
        let seen = history.calls.iter().filter_map(Call::seen);
        let fence = Self {
            calls: history.calls.len(),
            revision: seen.map(revision).max().unwrap_or(0),
        };
        for call in &mut history.calls {
            if call.response != Response::Refused {
                (call.ended, call.response) = (u64::MAX, Response::Unknown);
            }
            if let Some(update) = &mut call.update {
                // The state that satisfied it is no longer part of the history.
                update.condition = Condition::default();
            }
        }
        fence
    }

    /// Checks the calls after the recovery.
    ///
    /// # Errors
    /// When one wrote a revision that does not exceed all earlier ones.
    pub fn check(self, key: u64, history: &History) -> Result<(), Violation> {
        for call in &history.calls[self.calls..] {
            if let Response::Outcome(Outcome::Written(new) | Outcome::Counted(new, _)) =
                call.response
                && revision(new) <= self.revision
            {
                let what = format!(
                    "register {key}: revision {} after a forced recovery does not exceed {}",
                    revision(new),
                    self.revision
                );
                return Err(Violation::new(Invariant::Order, what));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use torc_protocol::hlc::Hlc;
    use torc_protocol::register::{Action, Update};
    use torc_protocol::version::{Digest, Version};
    use torc_ring::NodeId;

    use super::*;

    fn increment(history: &mut History, revision: u64, number: i64) {
        let version = Version {
            hlc: Hlc::from_micros(revision),
            node: NodeId(0),
        };
        let begun = 2 * history.calls.len() as u64;
        history.calls.push(Call {
            begun,
            ended: begun + 1,
            update: Some(Update::new(Action::Increment(1))),
            response: Response::Outcome(Outcome::Counted(Digest { version, hash: 0 }, number)),
        });
    }

    /// Checks increments, as revision and result, that follow two increments and a forced recovery.
    fn passes(after: &[(u64, i64)]) -> bool {
        let mut history = History::default();
        increment(&mut history, 10, 1);
        increment(&mut history, 20, 2);
        let fence = Fence::roll_back(&mut history);
        for &(revision, number) in after {
            increment(&mut history, revision, number);
        }
        history.check(0).and(fence.check(0, &history)).is_ok()
    }

    #[test]
    fn a_recovery_may_lose_updates_and_excuses_nothing_else() {
        assert!((1..=3).all(|number| passes(&[(30, number), (31, number + 1)])));
        assert!(!passes(&[(15, 2)]), "lower fencing token");
        assert!(!passes(&[(30, 4)]), "applied twice");
        assert!(!passes(&[(30, 2), (31, 2)]), "lost after the recovery");
    }
}
