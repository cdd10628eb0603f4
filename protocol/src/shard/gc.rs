//! Tombstone garbage collection. A partition's floor is the timestamp up to which tombstones and expired
//! values have been collected; at or below it, a missing record means a deleted one.
//!
//! Floors are per bucket and partition, because replica sets are (buckets may differ in n). A floor is durable and only
//! rises. Invariants: before a replica raises its floor to t, every replica has durably closed t, every pair of
//! replicas has been compared since then, and no member holds or accepts a counted hint up to t; a version up to the
//! receiver's floor is accepted only from a replica whose floor is at least as high. Dead records up to the floor are
//! hidden from all reads at once and deleted from disk later, page by page, so a raise is one small durable write.
//! Source: protocol, section 7.

mod collect;
mod expire;
mod inherit;
mod kept;
mod owner;
mod raise;
mod rebuild;
mod save;
mod state;
mod status;
mod stripes;
mod threshold;

pub(crate) use self::state::TombstoneGc;
pub use crate::io::gc::{CollectProgress, FloorHeld, FloorStatus, HELD_MAX};
pub use crate::shard::local::floors::Mark;

/// Returns the minimum tombstone retention at which raising a floor rejects no valid write, in
/// microseconds. A write is in flight for at most `deadline`, may be minted by a clock `drift_max` behind
/// the cluster median and closed by one as far ahead of it, and may have been queued for `queue_lifetime`
/// (0 without a queue). A shorter margin loses no data, but refuses writes that are merely slow.
#[must_use]
pub const fn margin(deadline: u64, drift_max: u64, queue_lifetime: u64) -> u64 {
    let drift = drift_max.saturating_mul(2);
    deadline
        .saturating_add(drift)
        .saturating_add(queue_lifetime)
}

/// The error for a margin shorter than [`margin`] requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MarginTooShort {
    /// The requested margin, in microseconds.
    pub given: u64,
    /// The minimum margin, in microseconds.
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

/// Checks that a margin of `given` microseconds is long enough.
///
/// # Errors
/// Fails if it is shorter than the [`margin`] of the other three values.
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
    fn margin_covers_deadline_drift_and_queue() {
        assert_eq!(margin(2, 60, 0), 122);
        assert_eq!(margin(2, 60, 100), 222);
        assert_eq!(margin(u64::MAX, 1, 1), u64::MAX);
        assert_eq!(check_margin(122, (2, 60, 0)), Ok(()));
        let short = check_margin(121, (2, 60, 0)).expect_err("too short");
        assert_eq!((short.given, short.least), (121, 122));
        assert!(short.to_string().contains("122"));
    }
}
