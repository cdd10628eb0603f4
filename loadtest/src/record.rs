//! What is written down while a load runs: latencies by kind, and how it went from moment to moment.
//!
//! Invariant: nothing grows with the number of operations; the series grow with time, which is bounded.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;

use crate::target::Failure;
use crate::workload::{KINDS, Kind};

/// Longest latency that is told apart, in nanoseconds: ten minutes. A longer one counts as this.
const LATENCY_MAX: u64 = 600_000_000_000;
/// Precision of totals and of the series, in digits.
const DIGITS: u8 = 3;
const SERIES_DIGITS: u8 = 2;
/// Length of a moment: availability is judged by these.
pub(crate) const MOMENT: Duration = Duration::from_millis(100);
/// Points of the series of latencies; of a longer run, a point stands for more than a second.
const POINTS_MAX: u64 = 900;

/// Operations of one kind.
#[derive(Clone, Debug)]
pub(crate) struct Tally {
    /// Latencies of what was answered, in nanoseconds.
    pub(crate) latency: Histogram<u64>,
    /// Reads of a record that is not there; they are answered too.
    pub(crate) missing: u64,
    /// Those that were answered after the planned end.
    pub(crate) late: u64,
    pub(crate) errors: BTreeMap<Failure, u64>,
}

/// One point of the series.
#[derive(Clone, Debug)]
pub(crate) struct Point {
    pub(crate) latency: Histogram<u32>,
    pub(crate) errors: u64,
}

impl Point {
    fn new() -> Self {
        Self {
            latency: histogram(SERIES_DIGITS),
            errors: 0,
        }
    }
}

/// A moment, as far as availability is concerned.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Moment {
    pub(crate) answered: u32,
    pub(crate) failed: u32,
}

/// What one worker, or all of them together, have seen.
#[derive(Clone, Debug)]
pub(crate) struct Record {
    pub(crate) kinds: Vec<Tally>,
    pub(crate) points: Vec<Point>,
    /// Length of a point.
    pub(crate) point: Duration,
    pub(crate) moments: Vec<Moment>,
    /// How much later than intended operations were sent (open loop), in nanoseconds.
    pub(crate) lateness: Histogram<u64>,
    begin: Instant,
    length: Duration,
    moments_max: usize,
}

impl Record {
    /// Of a measurement that begins then and lasts that long.
    pub(crate) fn new(begin: Instant, length: Duration) -> Self {
        let point = Duration::from_secs(length.as_secs().div_ceil(POINTS_MAX).max(1));
        let tally = Tally {
            latency: histogram(DIGITS),
            missing: 0,
            late: 0,
            errors: BTreeMap::new(),
        };
        Self {
            kinds: vec![tally; KINDS.len()],
            points: Vec::new(),
            point,
            moments: Vec::new(),
            lateness: histogram(DIGITS),
            begin,
            length,
            // What is answered after the end, within the deadline, still has its moment.
            moments_max: (length + Duration::from_secs(600)).as_millis() as usize
                / MOMENT.as_millis() as usize,
        }
    }

    /// An operation was answered (`Ok(missing)`) or failed. What was intended before the beginning, while
    /// the target warmed up, does not count.
    pub(crate) fn add(
        &mut self,
        kind: Kind,
        intended: Instant,
        ended: Instant,
        result: Result<bool, Failure>,
    ) {
        if intended < self.begin {
            return;
        }
        let nanos = saturated(ended.saturating_duration_since(intended));
        let since = ended.saturating_duration_since(self.begin);
        // Points are of whole seconds.
        let at = (since.as_secs() / self.point.as_secs()) as usize;
        let at = at.min(self.moments_max);
        while self.points.len() <= at {
            self.points.push(Point::new());
        }
        let moment = ((since.as_nanos() / MOMENT.as_nanos()) as usize).min(self.moments_max);
        if self.moments.len() <= moment {
            self.moments.resize(moment + 1, Moment::default());
        }
        let tally = &mut self.kinds[kind as usize];
        match result {
            Ok(missing) => {
                tally.latency.saturating_record(nanos);
                tally.missing += u64::from(missing);
                tally.late += u64::from(since > self.length);
                self.points[at].latency.saturating_record(nanos);
                self.moments[moment].answered += 1;
            }
            Err(failure) => {
                *tally.errors.entry(failure).or_default() += 1;
                self.points[at].errors += 1;
                self.moments[moment].failed += 1;
            }
        }
    }

    /// An operation was sent that much after its time.
    pub(crate) fn sent_late(&mut self, intended: Instant, by: Duration) {
        if intended >= self.begin {
            self.lateness.saturating_record(saturated(by));
        }
    }

    /// The measurement lasted that long. Time in which nothing ended has its moments and points too. What was
    /// answered later has none, nor has a moment that was cut off; what failed then stands in the last ones.
    pub(crate) fn close(&mut self, lasted: Duration) {
        let whole = (lasted.as_nanos() / MOMENT.as_nanos()).max(1) as usize;
        let failed: u32 = self.moments.iter().skip(whole).map(|m| m.failed).sum();
        self.moments.resize(whole, Moment::default());
        self.moments[whole - 1].failed += failed;
        let begun = lasted.as_nanos().div_ceil(self.point.as_nanos()).max(1) as usize;
        let errors: u64 = self.points.iter().skip(begun).map(|p| p.errors).sum();
        self.points.resize_with(begun, Point::new);
        self.points[begun - 1].errors += errors;
    }

    /// Takes in what another worker saw of the same measurement.
    pub(crate) fn merge(&mut self, other: &Self) {
        for (mine, theirs) in self.kinds.iter_mut().zip(&other.kinds) {
            add(&mut mine.latency, &theirs.latency);
            mine.missing += theirs.missing;
            mine.late += theirs.late;
            for (failure, count) in &theirs.errors {
                *mine.errors.entry(*failure).or_default() += count;
            }
        }
        add(&mut self.lateness, &other.lateness);
        for (at, theirs) in other.points.iter().enumerate() {
            match self.points.get_mut(at) {
                Some(mine) => {
                    mine.errors += theirs.errors;
                    add(&mut mine.latency, &theirs.latency);
                }
                None => self.points.push(theirs.clone()),
            }
        }
        if self.moments.len() < other.moments.len() {
            self.moments.resize(other.moments.len(), Moment::default());
        }
        for (mine, theirs) in self.moments.iter_mut().zip(&other.moments) {
            mine.answered += theirs.answered;
            mine.failed += theirs.failed;
        }
    }
}

/// Tracks the longest time between two successful operations of any workers.
#[derive(Debug, Default)]
pub(crate) struct GapTracker {
    last_success_ns: AtomicU64,
    longest_ns: AtomicU64,
}

impl GapTracker {
    /// Records a success at this time since the start of the measurement.
    pub(crate) fn success(&self, at: Duration) {
        let at = saturated(at);
        let previous = self.last_success_ns.fetch_max(at, Ordering::Relaxed);
        self.longest_ns
            .fetch_max(at.saturating_sub(previous), Ordering::Relaxed);
    }

    /// Returns the longest gap of a measurement of this length, counting one that is still open at its end.
    pub(crate) fn longest(&self, lasted: Duration) -> Duration {
        let [last, longest] = [&self.last_success_ns, &self.longest_ns]
            .map(|nanos| Duration::from_nanos(nanos.load(Ordering::Relaxed)));
        longest.max(lasted.saturating_sub(last))
    }
}

fn saturated(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

pub(crate) fn histogram<C: hdrhistogram::Counter>(digits: u8) -> Histogram<C> {
    // The bounds are constants, and sound.
    Histogram::new_with_bounds(1, LATENCY_MAX, digits)
        .unwrap_or_else(|error| panic!("constant bounds: {error}"))
}

fn add<C: hdrhistogram::Counter>(mine: &mut Histogram<C>, theirs: &Histogram<C>) {
    // All are of the same bounds.
    let added = mine.add(theirs);
    assert!(
        added.is_ok(),
        "histograms of one shape do not add up: {added:?}"
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_gap_is_between_successes_or_at_either_end() {
        let longest = |successes: &[u64]| {
            let gaps = GapTracker::default();
            for millis in successes {
                gaps.success(Duration::from_millis(*millis));
            }
            gaps.longest(Duration::from_millis(100)).as_millis()
        };
        assert_eq!(longest(&[10, 20, 19, 75, 90]), 55);
        assert_eq!(longest(&[70, 80]), 70);
        assert_eq!(longest(&[10, 20]), 80);
        assert_eq!(longest(&[]), 100);
    }

    #[test]
    fn a_measurement_has_its_planned_length_whenever_the_last_answer_came() {
        let begin = Instant::now();
        let mut record = Record::new(begin, Duration::from_secs(3));
        let mut ends = |millis: u64, result| {
            record.add(
                Kind::Get,
                begin,
                begin + Duration::from_millis(millis),
                result,
            );
        };
        ends(50, Ok(false));
        ends(4_000, Ok(false));
        ends(7_000, Err(Failure::Timeout));
        record.close(Duration::from_secs(3));
        let answered: u32 = record.moments.iter().map(|moment| moment.answered).sum();
        assert_eq!((record.moments.len(), answered), (30, 1));
        assert_eq!(record.moments[29].failed, 1, "no failure is forgotten");
        assert_eq!((record.points.len(), record.points[2].errors), (3, 1));
        let tally = &record.kinds[Kind::Get as usize];
        assert_eq!((tally.latency.len(), tally.late), (2, 1));
    }
}
