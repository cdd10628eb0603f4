//! Makes a stalled pipeline fail before its client would time out, resend it, and so apply its writes twice.
//!
//! Once a pipeline of such a client has written, a command gets one `deadline` for all of its attempts. The timeout of
//! go-redis covers a whole pipeline, so there the earlier stalls count against that time.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use torc_redis::Error;

use crate::session::Session;

/// No library waits longer by default. The client of an older pipeline has a timeout of its own.
const DEFAULT_TIMEOUT_MAX: Duration = Duration::from_secs(5);

impl Session {
    /// Returns whether the client would apply the pipeline's writes again after a timeout or a closed connection.
    pub(crate) fn is_resend_near(&self) -> bool {
        self.stall.has_written.load(Relaxed) && self.client.resends_slow_pipelines()
    }

    /// Returns how long the pipeline has stalled so far.
    pub(crate) fn earlier_stalls(&self) -> Duration {
        Duration::from_micros(self.stall.stalled_micros.load(Relaxed))
    }

    /// Returns the pipeline's age when the current command began, if that brings the client's timeout nearer.
    fn age(&self) -> Option<Duration> {
        let age = self.began - self.pipeline_began;
        (self.client.is_go_redis() && age < DEFAULT_TIMEOUT_MAX).then_some(age)
    }

    /// Returns the stalls before the current command, if they bring the client's timeout nearer.
    fn time_lost(&self) -> Duration {
        self.age().map_or(Duration::ZERO, |_| self.stalled_before)
    }

    /// Returns the time that counts against the retries of the current command. A pipeline's age shortens them, but
    /// leaves enough for a conflict or a brief overload. It does not shorten a first attempt, which may be merely slow.
    fn time_used(&self) -> Duration {
        let age_max = self.keys().settings().deadline * 5 / 8;
        self.time_lost()
            .max(self.age().unwrap_or_default().min(age_max))
    }

    /// Records that the current command has stalled for this long.
    pub(crate) fn count_stall(&self, time: Duration) {
        let micros = (self.stalled_before + time).as_micros() as u64;
        self.stall.stalled_micros.fetch_max(micros, Relaxed);
    }

    /// Returns the time of a command's first attempt, and how much longer a write may take to find out its outcome.
    pub(crate) fn time_limits(&self) -> (Duration, Duration) {
        let settings = self.keys().settings();
        if !self.is_resend_near() {
            return (settings.deadline, settings.deadline_max);
        }
        let left = settings.deadline.saturating_sub(self.time_lost());
        let time = left.max(settings.deadline / 4);
        (time, time / 4)
    }

    /// Returns whether it is too late for an attempt that begins this long after its command.
    pub(super) fn would_cause_resend(&self, waited: Duration) -> bool {
        let time_max = self.keys().settings().deadline * 3 / 4;
        self.is_resend_near() && self.time_used() + waited >= time_max
    }

    /// Gives a further attempt of the current command its deadline.
    pub(crate) fn begin_attempt(&self) {
        if !self.is_resend_near() {
            self.restart_deadline();
        }
    }

    /// Handles the final error of a command. If the pipeline has used up its time, the rest of it is refused.
    pub(crate) fn on_failure(&self, error: &Error) {
        if (error.is_transient() || error.is_unknown())
            && self.is_resend_near()
            && self.time_used() + self.began.elapsed() >= self.keys().settings().deadline / 2
        {
            self.stall.is_out_of_time.store(true, Relaxed);
        }
    }
}
