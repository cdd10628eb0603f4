//! Ends a page early on a slow disk. Each key is a random read, so a full page could outlast its request.

use std::time::{Duration, Instant};

use crate::pace;

/// A small part of the default deadline, within which a client's page takes several steps.
const PAGE_TIME: Duration = Duration::from_millis(200);
/// After that time, the page ends once its thread has blocked this often. Preemption alone does not shorten it.
const WAITS_MIN: i64 = 4;

pub(crate) struct PageTimer {
    due: Instant,
    /// The thread's count of waits when the time was up.
    waits: Option<i64>,
}

impl PageTimer {
    pub(crate) fn start() -> Self {
        Self {
            due: Instant::now() + PAGE_TIME,
            waits: None,
        }
    }

    pub(super) fn due(&self) -> Instant {
        self.due
    }

    /// Returns whether the page should end now.
    pub(crate) fn check(&mut self) -> bool {
        Instant::now() >= self.due
            && pace::waits().is_none_or(|now| now - *self.waits.get_or_insert(now) >= WAITS_MIN)
    }
}
