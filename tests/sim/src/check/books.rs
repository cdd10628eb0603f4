//! I10: every hint and request is accounted for. I13: every bounded resource stays within its bound.

use super::{Invariant, Violation};

/// The hint counts of one node, across all its restarts.
#[derive(Clone, Copy, Debug, Default)]
pub struct Hints {
    /// Removed from disk while the target or another hint had the record.
    pub handed_over: u64,
    /// Removed from disk while the target lacked the record.
    pub given_up: u64,
    /// Reported as delivered or replaced.
    pub delivered: u64,
    /// Reported as dropped from disk.
    pub dropped: u64,
    /// Reported as dropped before they were stored.
    pub refused: u64,
}

impl Hints {
    /// Checks the counts of an idle node that has `stored` hints on disk and reports `reported` as waiting. If it has
    /// crashed (`has_crashed`), some removals may never have been reported.
    ///
    /// # Errors
    /// When a reported event did not happen, or an event was not reported.
    pub fn balance(&self, stored: u64, reported: u64, has_crashed: bool) -> Result<(), Violation> {
        let removed = self.handed_over + self.given_up;
        let reported_removed = self.delivered + self.dropped;
        let is_unbalanced = reported != stored
            || reported_removed > removed
            || (!has_crashed && reported_removed != removed)
            || (!has_crashed && self.given_up > self.dropped);
        if !is_unbalanced {
            return Ok(());
        }
        let what = format!("{stored} hints on disk, {reported} reported, {self:?}");
        Err(Violation::new(Invariant::Books, what))
    }
}

/// Checks that each request sent to a shard (`asked`) was either reported as finished or lost with its node.
///
/// # Errors
/// When some are missing, or were counted twice.
pub fn requests(asked: u64, reported: u64, lost: u64) -> Result<(), Violation> {
    if reported <= asked && asked <= reported + lost {
        return Ok(());
    }
    let what =
        format!("{asked} requests, {reported} reported as finished, {lost} lost with their nodes");
    Err(Violation::new(Invariant::Books, what))
}

/// Checks that a `current` size does not exceed `maximum`.
///
/// # Errors
/// When it exceeds the bound.
pub fn bound(what: &str, current: u64, maximum: u64) -> Result<(), Violation> {
    if current <= maximum {
        return Ok(());
    }
    let what = format!("{what}: {current}, and the bound is {maximum}");
    Err(Violation::new(Invariant::Bounded, what))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unbalanced_hint_counts_are_found() {
        let books = Hints {
            handed_over: 3,
            given_up: 1,
            delivered: 3,
            dropped: 1,
            refused: 0,
        };
        assert!(books.balance(2, 2, false).is_ok());
        assert!(books.balance(2, 1, false).is_err(), "one is unreported");
        let silent = Hints {
            dropped: 0,
            ..books
        };
        assert!(silent.balance(0, 0, false).is_err(), "dropped silently");
        assert!(silent.balance(0, 0, true).is_ok());
        let invented = Hints {
            delivered: 9,
            ..books
        };
        assert!(invented.balance(0, 0, true).is_err());
    }

    #[test]
    fn unreported_requests_are_found() {
        assert!(requests(5, 5, 0).is_ok());
        assert!(requests(5, 4, 1).is_ok());
        assert!(requests(5, 4, 0).is_err());
        assert!(requests(5, 6, 0).is_err());
    }

    #[test]
    fn exceeded_bound_is_found() {
        assert!(bound("x", 3, 3).is_ok());
        assert!(bound("x", 4, 3).is_err());
    }
}
