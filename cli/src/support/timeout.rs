//! The timeout of a command that waits for work whose duration grows with the data.

use std::time::{Duration, Instant};

use torc_node::config::format_duration;

pub(crate) struct Timeout {
    time: Duration,
    since: Instant,
    restarts_on_progress: bool,
}

impl Timeout {
    /// `total` is the user's `--timeout`. Without one, the wait ends after `stall` without progress.
    pub(crate) fn new(total: Option<Duration>, stall: Duration, now: Instant) -> Self {
        Self {
            time: total.unwrap_or(stall),
            since: now,
            restarts_on_progress: total.is_none(),
        }
    }

    pub(crate) fn on_progress(&mut self, now: Instant) {
        if self.restarts_on_progress {
            self.since = now;
        }
    }

    /// Returns the start of an error message, once the time is up.
    pub(crate) fn expired(&self, now: Instant) -> Option<String> {
        let cause = if self.restarts_on_progress {
            " of no progress"
        } else {
            ""
        };
        (now.duration_since(self.since) >= self.time)
            .then(|| format!("timed out after {}{cause}", format_duration(self.time)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_extends_only_the_default_timeout() {
        let start = Instant::now();
        let after = |minutes: u64| start + Duration::from_secs(60 * minutes);
        let ten = Duration::from_secs(600);
        let [mut default, mut given] = [None, Some(ten)].map(|it| Timeout::new(it, ten, start));
        default.on_progress(after(9));
        given.on_progress(after(9));
        assert_eq!(given.expired(after(10)).unwrap(), "timed out after 10m");
        assert_eq!(default.expired(after(18)), None);
        let message = default.expired(after(19)).unwrap();
        assert_eq!(message, "timed out after 10m of no progress");
    }
}
