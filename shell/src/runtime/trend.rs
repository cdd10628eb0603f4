//! Extrapolates how long some work will take from its recent progress.

use torc_protocol::time::{Mono, SECOND};

/// Progress is measured over one to two of these, or longer if the work advances in rare steps. In microseconds.
const WINDOW: u64 = 30 * SECOND;
/// Less time than this says nothing, in microseconds.
const SPAN_MIN: u64 = 2 * SECOND;

#[derive(Clone, Copy, Debug)]
struct Sample {
    at: Mono,
    left: u64,
    fetched: u64,
}

/// The recent course of an amount of work. It is net of new work, so a backlog that does not shrink has no estimate.
#[derive(Clone, Copy, Debug)]
pub(super) struct Trend {
    /// The start of the measurement, and of the next one.
    start: Sample,
    next_start: Sample,
    latest: Sample,
    /// When the amount last fell.
    fell_at: Mono,
    /// Less progress than this says nothing, unless it is at least what is left.
    done_min: u64,
}

impl Trend {
    /// Adds a sample: the work that is `left`, and a counter of the bytes that it has `fetched`. `done_min` must exceed
    /// the work that can be under way at once, whose cost is measured before its progress is.
    pub(super) fn after(
        before: Option<Self>,
        at: Mono,
        left: u64,
        fetched: u64,
        done_min: u64,
    ) -> Self {
        let latest = Sample { at, left, fetched };
        let is_same_work = |it: &Self| it.latest.left > 0 && left <= it.start.left;
        let Some(mut trend) = before.filter(is_same_work) else {
            return Self {
                start: latest,
                next_start: latest,
                latest,
                fell_at: at,
                done_min,
            };
        };
        if left < trend.latest.left {
            trend.fell_at = at;
            let done = trend.next_start.left.saturating_sub(left);
            if at.since(trend.next_start.at) >= WINDOW && done >= done_min {
                (trend.start, trend.next_start) = (trend.next_start, latest);
            }
        }
        Self { latest, ..trend }
    }

    /// Returns how many times the measured progress `left` is; `None` if there was none, or it has stopped.
    fn multiple(&self, left: u64) -> Option<f64> {
        let done = self.start.left.saturating_sub(self.latest.left);
        let pause = self.latest.at.since(self.fell_at);
        let has_stopped = pause > WINDOW.max(self.fell_at.since(self.start.at));
        let is_known = done >= self.done_min.min(left)
            && self.latest.at.since(self.start.at) >= SPAN_MIN
            && !has_stopped;
        is_known.then(|| left as f64 / done as f64)
    }

    /// Returns the seconds that this much work takes.
    pub(super) fn seconds(trend: Option<&Self>, left: u64) -> Option<u64> {
        Self::scale(trend, left, |it| {
            it.latest.at.since(it.start.at) as f64 / SECOND as f64
        })
    }

    /// Returns the bytes that this much work fetches.
    pub(super) fn bytes(trend: Option<&Self>, left: u64) -> Option<u64> {
        Self::scale(trend, left, |it| {
            (it.latest.fetched - it.start.fetched) as f64
        })
    }

    fn scale(trend: Option<&Self>, left: u64, measured: impl Fn(&Self) -> f64) -> Option<u64> {
        if left == 0 {
            return Some(0);
        }
        Some((trend?.multiple(left)? * measured(trend?)).ceil() as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds and bytes left after these amounts, one a second. Each second fetches 10 bytes.
    fn estimate(amounts: impl IntoIterator<Item = u64>) -> (Option<u64>, Option<u64>) {
        let (mut trend, mut last) = (None, 0);
        for (second, left) in (0..).zip(amounts) {
            trend = Some(Trend::after(
                trend,
                Mono(second * SECOND),
                left,
                second * 10,
                1,
            ));
            last = left;
        }
        (
            Trend::seconds(trend.as_ref(), last),
            Trend::bytes(trend.as_ref(), last),
        )
    }

    fn constant(amount: u64, seconds: usize) -> impl Iterator<Item = u64> {
        std::iter::repeat_n(amount, seconds)
    }

    #[test]
    fn steady_progress_is_extrapolated() {
        assert_eq!(estimate([100, 98, 96]), (Some(48), Some(480)));
        assert_eq!(estimate([0, 0, 0, 100, 98, 96]).0, Some(48));
        assert_eq!(estimate([5, 0]), (Some(0), Some(0)));
    }

    #[test]
    fn estimate_follows_a_change_of_speed() {
        let (slow, fast) = (
            (0..100).map(|it| 2_000 - it),
            (0..=70).map(|it| 1_900 - 10 * it),
        );
        assert_eq!(estimate(slow.chain(fast)).0, Some(120));
    }

    #[test]
    fn rare_steps_are_measured_over_their_whole_time() {
        assert_eq!(
            estimate(constant(3, 100).chain(constant(2, 101))).0,
            Some(400)
        );
    }

    #[test]
    fn work_that_does_not_shrink_is_unknown() {
        assert_eq!(estimate([100, 50]), (None, None));
        assert_eq!(estimate([100; 9]), (None, None));
        assert_eq!(estimate([100, 90, 110, 120, 130]), (None, None));
        assert_eq!(
            estimate([100].into_iter().chain(constant(90, 40))),
            (None, None)
        );
    }

    #[test]
    fn few_finished_among_many_running_say_nothing() {
        let seconds = |first, left| {
            let start = Trend::after(None, Mono(0), first, 0, 16);
            let trend = Trend::after(Some(start), Mono(16 * SECOND), left, 0, 16);
            Trend::seconds(Some(&trend), left)
        };
        assert_eq!(
            [seconds(100, 98), seconds(100, 84), seconds(8, 4)],
            [None, Some(84), Some(16)]
        );
    }
}
