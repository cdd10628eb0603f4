//! Time as data. The core never reads a clock; the caller passes in the time.

/// Monotonic time in microseconds, meaningful only within this process. Used for deadlines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Mono(pub u64);

/// Wall-clock time in microseconds since 1970. It may jump either way. Used for versions and expiry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Wall(pub u64);

/// Both clocks, read together by the shell before it calls the core.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// For deadlines.
    pub mono: Mono,
    /// For versions.
    pub wall: Wall,
}

/// One millisecond in the unit of [`Mono`] and [`Wall`].
pub const MS: u64 = 1_000;
/// One second in the unit of [`Mono`] and [`Wall`].
pub const SECOND: u64 = 1_000_000;

impl Mono {
    /// Adds `us` microseconds, saturating.
    #[must_use]
    pub fn plus(self, us: u64) -> Self {
        Self(self.0.saturating_add(us))
    }

    /// Microseconds from `earlier` to this moment; 0 when it is not earlier.
    #[must_use]
    pub fn since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

impl Now {
    /// Returns this moment with the wall clock `offset` microseconds later.
    #[must_use]
    pub fn shifted(self, offset: u64) -> Self {
        Self {
            mono: self.mono,
            wall: Wall(self.wall.0.saturating_add(offset)),
        }
    }

    /// Returns what this wall clock shows at `later`, unless it is set meanwhile.
    #[must_use]
    pub fn wall_at(self, later: Mono) -> Wall {
        self.shifted(later.since(self.mono)).wall
    }
}

/// Detects wall-clock jumps by comparison with the monotonic clock. This is much faster than
/// comparing with peers, and catches a jump before it reaches a version or a durable bound.
#[derive(Clone, Copy, Debug)]
pub struct JumpGuard {
    /// The baseline of wall minus monotonic time, in microseconds, from when the clock was trusted.
    offset: Option<i128>,
    /// The next baseline and when it was sampled. It replaces `offset` once there has been time to
    /// compare with peers. Otherwise small daily steps would add up to a jump.
    next: (i128, Mono),
    /// A jump beyond this many microseconds is distrusted.
    allowed: u64,
    /// When the last jump was seen, and the offset after it.
    since: Option<(Mono, i128)>,
}

/// Time for which a jump is distrusted, in microseconds. By then the clock has been compared with
/// the peers', and a node without peers continues with its own clock.
const JUMP_DISTRUST: u64 = 10 * SECOND;

impl JumpGuard {
    /// Trusts the clocks as they are now.
    #[must_use]
    pub fn new(now: Now, allowed: u64) -> Self {
        Self {
            offset: Some(offset(now)),
            next: (offset(now), now.mono),
            allowed,
            since: None,
        }
    }

    /// Checks the clocks, and returns whether the wall clock may be used.
    pub fn look(&mut self, now: Now) -> bool {
        let moved = self.offset.map(|baseline| offset(now).abs_diff(baseline));
        if moved.is_some_and(|moved| moved <= u128::from(self.allowed)) {
            self.since = None;
            if now.mono.since(self.next.1) > JUMP_DISTRUST {
                self.offset = Some(self.next.0);
                self.next = (offset(now), now.mono);
            }
            return true;
        }
        // A second jump needs its own time to be judged.
        self.since
            .take_if(|(_, after)| offset(now).abs_diff(*after) > u128::from(self.allowed));
        let (since, _) = *self.since.get_or_insert((now.mono, offset(now)));
        if now.mono.since(since) > JUMP_DISTRUST {
            *self = Self::new(now, self.allowed);
        }
        self.is_steady()
    }

    /// Makes a return to the time before the current jump count as another jump.
    pub(crate) fn forget_baseline(&mut self) {
        self.offset = None;
    }

    /// Returns the result of the last [`Self::look`].
    #[must_use]
    pub fn is_steady(&self) -> bool {
        self.since.is_none()
    }
}

fn offset(now: Now) -> i128 {
    i128::from(now.wall.0) - i128::from(now.mono.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(mono: u64, wall: u64) -> Now {
        Now {
            mono: Mono(mono * SECOND),
            wall: Wall(wall * SECOND),
        }
    }

    #[test]
    fn jump_is_distrusted_until_undone_or_timeout() {
        let mut guard = JumpGuard::new(at(0, 100), 60 * SECOND);
        assert!(guard.look(at(10, 115)), "a correction within the drift");
        assert!(!guard.look(at(11, 7_300)));
        assert!(guard.look(at(12, 112)), "the jump was undone");
        assert!(!guard.look(at(13, 7_300)));
        assert!(!guard.look(at(20, 7_307)));
        assert!(guard.look(at(24, 7_311)), "the distrust has timed out");
        assert!(guard.look(at(25, 7_312)));
    }

    #[test]
    fn second_jump_restarts_the_distrust() {
        let mut guard = JumpGuard::new(at(0, 100), 60 * SECOND);
        assert!(!guard.look(at(1, 7_000)));
        assert!(!guard.look(at(10, 90_000)));
        assert!(!guard.look(at(12, 90_002)));
        assert!(guard.look(at(21, 90_011)));
    }

    #[test]
    fn spaced_steps_do_not_add_up_to_a_jump() {
        let mut guard = JumpGuard::new(at(0, 0), 60 * SECOND);
        for step in 1..=20 {
            for second in 0..30 {
                let mono = step * 30 + second;
                assert!(guard.look(at(mono, mono + step * 40)), "step {step}");
            }
        }
        assert!(guard.look(at(640, 640 + 840)));
        assert!(!guard.look(at(641, 641 + 880)), "two quick steps add up");
    }
}
