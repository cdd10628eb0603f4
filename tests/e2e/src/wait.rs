//! Waiting for a condition with a deadline: the only way in which these tests wait.

use std::fmt;
use std::thread;
use std::time::{Duration, Instant};

/// Pause between two checks: short compared with every timeout, but long enough to use little CPU.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Pause between two expensive checks.
const SLOW_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A condition did not come true in time.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("waited {waited:?} for {what}; last seen: {last}")]
pub struct TimedOut {
    /// A description of the condition.
    pub what: String,
    /// The time spent waiting.
    pub waited: Duration,
    /// The error of the last check.
    pub last: String,
}

/// Polls `check` until it returns `Ok`. Its error describes the state that it saw instead.
///
/// # Errors
/// On timeout, with the error of the last check.
pub fn try_until<T, E: fmt::Display>(
    what: &str,
    timeout: Duration,
    check: impl FnMut() -> Result<T, E>,
) -> Result<T, TimedOut> {
    try_every(POLL_INTERVAL, what, timeout, check)
}

/// Like [`try_until`], with a given pause between checks, so that polling does not disturb a long measurement.
///
/// # Errors
/// On timeout, with the error of the last check.
pub fn try_every<T, E: fmt::Display>(
    pause: Duration,
    what: &str,
    timeout: Duration,
    mut check: impl FnMut() -> Result<T, E>,
) -> Result<T, TimedOut> {
    let began = Instant::now();
    loop {
        match check() {
            Ok(found) => return Ok(found),
            Err(seen) if began.elapsed() >= timeout => {
                let (what, last) = (what.to_owned(), seen.to_string());
                return Err(TimedOut {
                    what,
                    waited: began.elapsed(),
                    last,
                });
            }
            Err(_) => thread::sleep(pause),
        }
    }
}

/// Like [`try_until`], but a timeout fails the test.
#[track_caller]
pub fn until<T, E: fmt::Display>(
    what: &str,
    timeout: Duration,
    check: impl FnMut() -> Result<T, E>,
) -> T {
    match try_until(what, timeout, check) {
        Ok(found) => found,
        Err(timed_out) => panic!("{timed_out}"),
    }
}

/// Like [`until`], for a check that is expensive, such as a command or a scrape, of a state that lasts. Repeating
/// it at the usual rate would take a core from the processes under test.
#[track_caller]
pub fn slowly_until<T, E: fmt::Display>(
    what: &str,
    timeout: Duration,
    check: impl FnMut() -> Result<T, E>,
) -> T {
    match try_every(SLOW_POLL_INTERVAL, what, timeout, check) {
        Ok(found) => found,
        Err(timed_out) => panic!("{timed_out}"),
    }
}
