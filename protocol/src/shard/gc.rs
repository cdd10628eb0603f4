//! The floor of a partition: the timestamp up to which tombstones and expired values have been collected, so
//! that below it absence is information.
//!
//! A floor is of a bucket's partition, because owners are (buckets may differ in n). It is stored durably
//! and only rises. Invariants: before an owner raises its floor to t, every owner has durably closed t, every
//! pair of owners has compared its copies since then, and no member holds or takes a counted hint up to t; a
//! version up to the receiver's floor is taken only from an owner whose floor is at least as high.
//! What is dead by the floor is left out of everything that is read as soon as the floor is there, and is
//! dropped from disk afterwards, page by page: so a raise is one small durable write.
//! Source: protocol, section 7.

mod collect;
mod inherit;
mod keeper;
mod owner;
mod raise;
mod rebuild;
mod status;

pub(crate) use self::keeper::Keeper;
pub use crate::io::gc::{FloorHeld, FloorStatus, HELD_MAX};
pub use crate::shard::local::floors::Mark;

/// The margin that a floor must keep so that raising it gets in nobody's way, in microseconds: a write is on its
/// way for `deadline` at most, was minted by a clock that may be `drift_max` behind the median of all and is
/// closed by one that may be as much ahead of it, and may have waited in a queue for `queue_lifetime` (0 without
/// one). A shorter margin loses nothing, but refuses writes that are only slow.
#[must_use]
pub const fn margin(deadline: u64, drift_max: u64, queue_lifetime: u64) -> u64 {
    let drift = drift_max.saturating_mul(2);
    deadline
        .saturating_add(drift)
        .saturating_add(queue_lifetime)
}

/// A margin is shorter than [`margin`] says; both in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MarginTooShort {
    /// What was wanted.
    pub given: u64,
    /// The least that may be.
    pub least: u64,
}

impl std::fmt::Display for MarginTooShort {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { given, least } = self;
        write!(
            f,
            "a tombstone retention of {given} us is shorter than the time that writes can take to \
             arrive: set at least {least} us (deadline + 2 x maximum clock drift + lifetime of \
             queued writes)"
        )
    }
}

impl std::error::Error for MarginTooShort {}

/// Whether a margin of `given` microseconds is long enough.
///
/// # Errors
/// When it is shorter than [`margin`] of the other three.
pub const fn check_margin(
    given: u64,
    (deadline, drift_max, queue_lifetime): (u64, u64, u64),
) -> Result<(), MarginTooShort> {
    let least = margin(deadline, drift_max, queue_lifetime);
    if given < least {
        return Err(MarginTooShort { given, least });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_margin_covers_deadline_both_clocks_and_the_queue() {
        assert_eq!(margin(2, 60, 0), 122);
        assert_eq!(margin(2, 60, 100), 222);
        assert_eq!(margin(u64::MAX, 1, 1), u64::MAX);
        assert_eq!(check_margin(122, (2, 60, 0)), Ok(()));
        let short = check_margin(121, (2, 60, 0)).expect_err("too short");
        assert_eq!((short.given, short.least), (121, 122));
        assert!(short.to_string().contains("122"));
    }
}
