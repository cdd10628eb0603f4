//! The cluster's time, by which keys expire and points are dated. This machine's clock may be wrong.

use std::time::Instant;

use crate::pace::{has_status, now_ms, retry};
use crate::{Cluster, Error};

/// Within this many milliseconds of a node's clock, this machine's is used, which has no delay.
const TOLERANCE_MS: u64 = 1_000;

/// A clock that was set once, and ignores later changes of this machine's.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    set_to_ms: u64,
    set_at: Instant,
}

impl Clock {
    pub(crate) fn local() -> Self {
        Self {
            set_to_ms: now_ms(),
            set_at: Instant::now(),
        }
    }

    /// Returns the time in milliseconds since 1970.
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        self.set_to_ms + self.set_at.elapsed().as_micros().div_ceil(1_000) as u64
    }
}

impl Cluster {
    /// Returns the clock of a node that trusts its own, or this machine's if none tells its time.
    ///
    /// # Errors
    /// When the cluster stays unavailable.
    pub async fn clock(&self) -> Result<Clock, Error> {
        // The client uses its nodes round-robin.
        for _ in &self.client.config().nodes {
            let time_ms = match retry(|| self.client.limits()).await {
                Err(error) if has_status(&error, &[404]) => None,
                other => other?.time_ms,
            };
            let local = Clock::local();
            match time_ms {
                Some(time_ms) if time_ms.abs_diff(local.set_to_ms) <= TOLERANCE_MS => break,
                Some(set_to_ms) => return Ok(Clock { set_to_ms, ..local }),
                None => {}
            }
        }
        Ok(Clock::local())
    }
}
