//! The data recorded during a load: latencies by kind of operation, and time series.
//!
//! Invariant: memory does not grow with the number of operations. The series grow with the duration, which is bounded.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;

use crate::target::Failure;
use crate::workload::{KINDS, Kind};

/// The maximum recorded latency in nanoseconds: ten minutes. Longer ones are clamped to it.
const LATENCY_MAX: u64 = 600_000_000_000;
/// The precision of the totals and of the series, in significant digits.
const DIGITS: u8 = 3;
const SERIES_DIGITS: u8 = 2;
/// The length of the time slots in which availability is measured.
pub(crate) const SLOT: Duration = Duration::from_millis(100);
/// The maximum number of points in the latency series. In a longer run, a point covers more than a second.
const POINTS_MAX: u64 = 900;

/// Operations of one kind.
#[derive(Clone, Debug)]
pub(crate) struct Tally {
    /// Latencies of successful operations, in nanoseconds.
    pub(crate) latency: Histogram<u64>,
    /// Reads of a missing record. They count as successful too.
    pub(crate) missing: u64,
    /// Operations that succeeded after the planned end.
    pub(crate) late: u64,
    /// Operations of the warm-up that succeeded within the measurement. They count only towards throughput.
    pub(crate) early: u64,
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

/// The successes and failures in one time slot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Slot {
    pub(crate) answered: u32,
    pub(crate) failed: u32,
}

/// The measurements of one worker, or of all workers merged.
#[derive(Clone, Debug)]
pub(crate) struct Record {
    pub(crate) kinds: Vec<Tally>,
    pub(crate) points: Vec<Point>,
    /// Length of a point.
    pub(crate) point: Duration,
    pub(crate) slots: Vec<Slot>,
    /// The delay between an operation's due time and its sending (open loop), in nanoseconds.
    pub(crate) lateness: Histogram<u64>,
    begin: Instant,
    length: Duration,
    slots_max: usize,
}

impl Record {
    /// Creates the record of a measurement with this start and length.
    pub(crate) fn new(begin: Instant, length: Duration) -> Self {
        let point = Duration::from_secs(length.as_secs().div_ceil(POINTS_MAX).max(1));
        let tally = Tally {
            latency: histogram(DIGITS),
            missing: 0,
            late: 0,
            early: 0,
            errors: BTreeMap::new(),
        };
        Self {
            kinds: vec![tally; KINDS.len()],
            points: Vec::new(),
            point,
            slots: Vec::new(),
            lateness: histogram(DIGITS),
            begin,
            length,
            // Leave slots for operations that finish after the end, within their deadline.
            slots_max: (length + Duration::from_secs(600)).as_millis() as usize
                / SLOT.as_millis() as usize,
        }
    }

    /// Records a success (`Ok(missing)`) or a failure. Operations that were due during the warm-up have no latency.
    pub(crate) fn add(
        &mut self,
        kind: Kind,
        intended: Instant,
        ended: Instant,
        result: Result<bool, Failure>,
    ) {
        if intended < self.begin {
            let is_within = (self.begin..self.begin + self.length).contains(&ended);
            self.kinds[kind as usize].early += u64::from(result.is_ok() && is_within);
            return;
        }
        let nanos = saturated(ended.saturating_duration_since(intended));
        let since = ended.saturating_duration_since(self.begin);
        // A point covers a whole number of seconds.
        let at = (since.as_secs() / self.point.as_secs()) as usize;
        let at = at.min(self.slots_max);
        while self.points.len() <= at {
            self.points.push(Point::new());
        }
        let slot = ((since.as_nanos() / SLOT.as_nanos()) as usize).min(self.slots_max);
        if self.slots.len() <= slot {
            self.slots.resize(slot + 1, Slot::default());
        }
        let tally = &mut self.kinds[kind as usize];
        match result {
            Ok(missing) => {
                tally.latency.saturating_record(nanos);
                tally.missing += u64::from(missing);
                tally.late += u64::from(since > self.length);
                self.points[at].latency.saturating_record(nanos);
                self.slots[slot].answered += 1;
            }
            Err(failure) => {
                *tally.errors.entry(failure).or_default() += 1;
                self.points[at].errors += 1;
                self.slots[slot].failed += 1;
            }
        }
    }

    /// Records that an operation was sent `by` after its due time.
    pub(crate) fn sent_late(&mut self, intended: Instant, by: Duration) {
        if intended >= self.begin {
            self.lateness.saturating_record(saturated(by));
        }
    }

    /// Fits the series to the measurement's actual duration. Idle time gets empty slots and points. A partial last slot
    /// and later successes are dropped; failures from that time are added to the last slot and point.
    pub(crate) fn close(&mut self, lasted: Duration) {
        let whole = (lasted.as_nanos() / SLOT.as_nanos()).max(1) as usize;
        let failed: u32 = self.slots.iter().skip(whole).map(|m| m.failed).sum();
        self.slots.resize(whole, Slot::default());
        self.slots[whole - 1].failed += failed;
        let begun = lasted.as_nanos().div_ceil(self.point.as_nanos()).max(1) as usize;
        let errors: u64 = self.points.iter().skip(begun).map(|p| p.errors).sum();
        self.points.resize_with(begun, Point::new);
        self.points[begun - 1].errors += errors;
    }

    /// Merges another worker's record of the same measurement.
    pub(crate) fn merge(&mut self, other: &Self) {
        for (mine, theirs) in self.kinds.iter_mut().zip(&other.kinds) {
            add(&mut mine.latency, &theirs.latency);
            mine.missing += theirs.missing;
            mine.late += theirs.late;
            mine.early += theirs.early;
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
        if self.slots.len() < other.slots.len() {
            self.slots.resize(other.slots.len(), Slot::default());
        }
        for (mine, theirs) in self.slots.iter_mut().zip(&other.slots) {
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
    // The bounds are valid constants.
    Histogram::new_with_bounds(1, LATENCY_MAX, digits)
        .unwrap_or_else(|error| panic!("constant bounds: {error}"))
}

fn add<C: hdrhistogram::Counter>(mine: &mut Histogram<C>, theirs: &Histogram<C>) {
    // All histograms have the same bounds.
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
    fn warm_up_responses_within_the_measurement_are_counted() {
        let (sent, second) = (Instant::now(), Duration::from_secs(1));
        let mut record = Record::new(sent + second, 2 * second);
        for seconds in [0, 2, 4] {
            record.add(Kind::Get, sent, sent + seconds * second, Ok(false));
        }
        let tally = &record.kinds[Kind::Get as usize];
        assert_eq!((tally.latency.len(), tally.early), (0, 1));
    }

    #[test]
    fn late_responses_do_not_extend_the_measurement() {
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
        let answered: u32 = record.slots.iter().map(|slot| slot.answered).sum();
        assert_eq!((record.slots.len(), answered), (30, 1));
        assert_eq!(record.slots[29].failed, 1, "late failures are kept");
        assert_eq!((record.points.len(), record.points[2].errors), (3, 1));
        let tally = &record.kinds[Kind::Get as usize];
        assert_eq!((tally.latency.len(), tally.late), (2, 1));
    }
}
