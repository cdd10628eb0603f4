//! Decides how many lines of one batch are in flight.
//!
//! More lines share each commit and each datagram. But a line that waits for admission behind the batch's own earlier
//! lines may be refused. So the window widens only for small puts, and only while lines end quickly.

use std::time::Duration;

const LINES_MIN: usize = 32;
const LINES_MAX: usize = 128;
/// The longest value of a put that may use the widened window, in bytes.
const SMALL_VALUE_MAX: usize = 2 << 10;
/// Expected size of the values that one batch has read and not yet sent, in bytes.
const READ_AHEAD_BYTES: usize = 8 << 20;

#[derive(Debug)]
pub(super) struct Window {
    lines: usize,
    /// Half the latency at which backpressure begins to hold operations back.
    quick: Duration,
    /// The expected size of a read value: the limit at first, then a decaying maximum of those seen.
    value_bytes: usize,
}

impl Window {
    /// Takes the node's default deadline and its limit on values.
    pub(super) fn new(deadline: Duration, value_bytes: usize) -> Self {
        Self {
            lines: LINES_MIN,
            quick: deadline / 16,
            value_bytes,
        }
    }

    /// Returns the limit for all lines. Reads and writes may have lower ones.
    pub(super) fn lines(&self) -> usize {
        self.lines
    }

    /// A read never uses the widened window, because its value can be far larger than expected.
    pub(super) fn admits_read(&self, in_flight: usize) -> bool {
        in_flight < LINES_MIN && in_flight * self.value_bytes < READ_AHEAD_BYTES
    }

    /// A write without a value, such as a new expiry, may rewrite a large one.
    pub(super) fn admits_write(in_flight: usize, value_bytes: usize) -> bool {
        in_flight < LINES_MIN || (1..=SMALL_VALUE_MAX).contains(&value_bytes)
    }

    pub(super) fn on_line(&mut self, latency: Duration) {
        let lines = if latency < self.quick {
            self.lines + 1
        } else {
            self.lines - 1
        };
        self.lines = lines.clamp(LINES_MIN, LINES_MAX);
    }

    pub(super) fn on_read(&mut self, bytes: usize) {
        self.value_bytes = bytes.max(self.value_bytes / 2);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEADLINE: Duration = Duration::from_secs(2);

    #[test]
    fn window_widens_only_while_lines_are_quick() {
        let mut window = Window::new(DEADLINE, 1 << 20);
        for (millis, expected) in [(200, LINES_MIN), (10, LINES_MAX), (200, LINES_MIN)] {
            (0..LINES_MAX).for_each(|_| window.on_line(Duration::from_millis(millis)));
            assert_eq!(window.lines(), expected);
        }
    }

    #[test]
    fn only_small_puts_use_the_widened_window() {
        let mut window = Window::new(DEADLINE, 1 << 20);
        assert!(window.admits_read(7) && !window.admits_read(8));
        for _ in 0..LINES_MAX {
            window.on_line(Duration::ZERO);
            window.on_read(1);
        }
        assert!(window.admits_read(LINES_MIN - 1) && !window.admits_read(LINES_MIN));
        let admitted = [0, 1 << 10, 30_000].map(|bytes| Window::admits_write(LINES_MIN, bytes));
        assert_eq!(admitted, [false, true, false]);
        assert!(Window::admits_write(LINES_MIN - 1, 1 << 20));
    }
}
