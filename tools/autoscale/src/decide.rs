//! Decides whether to add or remove an instance. It is a pure state machine, driven by observations and the time.
//!
//! Invariants, for any load:
//!
//! - The count stays within its bounds.
//! - Two changes are at least the cooldown apart.
//! - Only instances that the autoscaler added are removed.
//! - Nothing changes while the ring is changing or a member is down.
//! - Nothing is removed if the remaining instances' load would be closer to the high threshold than to the low one.
//!
//! It reads no clock and does no I/O.

use std::fmt;
use std::time::Duration;

/// The bounds and thresholds of scaling. Loads are averages per instance.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Rule {
    /// The minimum count.
    pub min: u32,
    /// The maximum count.
    pub max: u32,
    /// The load at or above which an instance is added.
    pub high: f64,
    /// The load below which an instance is removed. It must be below `high`.
    pub low: f64,
    /// How long a load must last before it triggers a change.
    pub sustain: Duration,
    /// The minimum time between two changes.
    pub cooldown: Duration,
}

/// An observation of the instances.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Seen {
    /// The number of instances.
    pub count: u32,
    /// How many of them the autoscaler added, and may therefore remove.
    pub added: u32,
    /// The average load per instance; `None` if it is unknown.
    pub load: Option<f64>,
    /// The reason that no change is allowed now, if any.
    pub blocked: Option<Block>,
}

/// A reason that no change is allowed, whatever the load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Block {
    /// The ring is changing.
    ChangeRunning,
    /// A member is down, which must be fixed first.
    MemberMissing,
    /// The cluster's state is unknown.
    Unknown,
}

/// A scaling action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Add an instance.
    Add,
    /// Remove an instance.
    Remove,
    /// Change nothing.
    Hold,
}

/// A step and its reason.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Decision {
    /// The action.
    pub step: Step,
    /// The reason.
    pub why: Why,
}

/// The reason for a decision.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Why {
    /// No change is allowed.
    Blocked(Block),
    /// The count is below the minimum.
    BelowMin(Rule),
    /// The count is above the maximum.
    AboveMax(Rule),
    /// The load is unknown.
    NoFigures,
    /// The load has been high for long enough.
    High(f64, Rule),
    /// The load is high, but not for long enough yet.
    HighSince(f64, Duration, Rule),
    /// The load is high, but the count is at the maximum.
    AtMax(f64, Rule),
    /// The load has been low for long enough.
    Low(f64, Rule),
    /// The load is low, but not for long enough yet.
    LowSince(f64, Duration, Rule),
    /// The load is low, but the count is at the minimum.
    AtMin(f64, Rule),
    /// The load is low, but the autoscaler added none of the remaining instances.
    NotAdded(f64, Rule),
    /// The load is low, but would be too high with one instance fewer.
    Fewer(f64, f64, Rule),
    /// The cooldown after the last change has not ended.
    CoolingDown(Duration),
    /// The load is neither high nor low.
    Fine(f64, Rule),
}

/// Makes the scaling decisions for one kind of instance.
#[derive(Clone, Debug)]
pub struct Scaler {
    rule: Rule,
    high_since: Option<Duration>,
    low_since: Option<Duration>,
    changed_at: Option<Duration>,
}

impl Scaler {
    /// Creates a scaler without any observations.
    #[must_use]
    pub fn new(rule: Rule) -> Self {
        Self {
            rule,
            high_since: None,
            low_since: None,
            changed_at: None,
        }
    }

    /// Returns the decision for an observation. `now` is a monotonic time since any fixed moment.
    pub fn decide(&mut self, seen: &Seen, now: Duration) -> Decision {
        let why = self.evaluate(seen, now);
        let step = match why {
            Why::High(..) | Why::BelowMin(_) => Step::Add,
            Why::Low(..) | Why::AboveMax(_) => Step::Remove,
            _ => Step::Hold,
        };
        Decision { step, why }
    }

    /// Records that a change has started, succeeded or failed. This starts the cooldown and discards earlier loads.
    pub fn on_change(&mut self, now: Duration) {
        self.changed_at = Some(now);
        (self.high_since, self.low_since) = (None, None);
    }

    fn evaluate(&mut self, seen: &Seen, now: Duration) -> Why {
        let rule = self.rule;
        self.track_load(seen, now);
        if let Some(block) = seen.blocked {
            return Why::Blocked(block);
        }
        if let Some(changed) = self.changed_at {
            let elapsed = now.saturating_sub(changed);
            if elapsed < rule.cooldown {
                return Why::CoolingDown(rule.cooldown.saturating_sub(elapsed));
            }
        }
        if seen.count < rule.min {
            return Why::BelowMin(rule);
        }
        if seen.count > rule.max && seen.added > 0 {
            return Why::AboveMax(rule);
        }
        let Some(load) = seen.load else {
            return Why::NoFigures;
        };
        if let Some(since) = self.high_since {
            return self.evaluate_high(seen, load, now.saturating_sub(since));
        }
        if let Some(since) = self.low_since {
            return self.evaluate_low(seen, load, now.saturating_sub(since));
        }
        Why::Fine(load, rule)
    }

    /// Tracks since when the load has been high or low.
    fn track_load(&mut self, seen: &Seen, now: Duration) {
        let update = |holds: bool, since: Option<Duration>| holds.then(|| since.unwrap_or(now));
        let high = seen.load.is_some_and(|load| load >= self.rule.high);
        let low = seen.load.is_some_and(|load| load < self.rule.low);
        self.high_since = update(high, self.high_since);
        self.low_since = update(low, self.low_since);
    }

    fn evaluate_high(&self, seen: &Seen, load: f64, lasted: Duration) -> Why {
        if seen.count >= self.rule.max {
            Why::AtMax(load, self.rule)
        } else if lasted < self.rule.sustain {
            Why::HighSince(load, lasted, self.rule)
        } else {
            Why::High(load, self.rule)
        }
    }

    fn evaluate_low(&self, seen: &Seen, load: f64, lasted: Duration) -> Why {
        let rule = self.rule;
        if seen.count <= rule.min || seen.count <= 1 {
            return Why::AtMin(load, rule);
        }
        if seen.added == 0 {
            return Why::NotAdded(load, rule);
        }
        let projected = load * f64::from(seen.count) / f64::from(seen.count - 1);
        if projected >= f64::midpoint(rule.low, rule.high) {
            return Why::Fewer(load, projected, rule);
        }
        if lasted < rule.sustain {
            return Why::LowSince(load, lasted, rule);
        }
        Why::Low(load, rule)
    }
}

impl fmt::Display for Block {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::ChangeRunning => "the ring is changing",
            Self::MemberMissing => "a member is down and must be restored first",
            Self::Unknown => "no node reports the cluster's state",
        })
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Add => "add",
            Self::Remove => "remove",
            Self::Hold => "hold",
        })
    }
}

impl fmt::Display for Why {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let s = |time: &Duration| time.as_secs_f64().round();
        match self {
            Self::Blocked(block) => write!(f, "{block}"),
            Self::BelowMin(rule) => write!(f, "the minimum is {}", rule.min),
            Self::AboveMax(rule) => write!(f, "the maximum is {}", rule.max),
            Self::NoFigures => f.write_str("Prometheus has no load data"),
            Self::High(load, rule) => write!(
                f,
                "average load is {load:.2}, at least {} for {} s",
                rule.high,
                s(&rule.sustain)
            ),
            Self::HighSince(load, lasted, rule) => write!(
                f,
                "average load is {load:.2}, at least {} for {} s of the required {} s",
                rule.high,
                s(lasted),
                s(&rule.sustain)
            ),
            Self::AtMax(load, rule) => write!(
                f,
                "average load is {load:.2}, at least {}, but the maximum count is {}",
                rule.high, rule.max
            ),
            Self::Low(load, rule) => write!(
                f,
                "average load is {load:.2}, below {} for {} s",
                rule.low,
                s(&rule.sustain)
            ),
            Self::LowSince(load, lasted, rule) => write!(
                f,
                "average load is {load:.2}, below {} for {} s of the required {} s",
                rule.low,
                s(lasted),
                s(&rule.sustain)
            ),
            Self::AtMin(load, rule) => write!(
                f,
                "average load is {load:.2}, below {}, but the minimum count is {}",
                rule.low,
                rule.min.max(1)
            ),
            Self::NotAdded(load, rule) => write!(
                f,
                "average load is {load:.2}, below {}, but none was added by the autoscaler",
                rule.low
            ),
            Self::Fewer(load, projected, rule) => write!(
                f,
                "average load is {load:.2}, below {}, but would be {projected:.2} with one fewer",
                rule.low
            ),
            Self::CoolingDown(left) => write!(
                f,
                "cooling down; the next change is possible in {} s",
                s(left)
            ),
            Self::Fine(load, rule) => write!(
                f,
                "average load is {load:.2}, between {} and {}",
                rule.low, rule.high
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const RULE: Rule = Rule {
        min: 3,
        max: 5,
        high: 10.0,
        low: 4.0,
        sustain: Duration::from_secs(20),
        cooldown: Duration::from_secs(60),
    };

    fn seen(count: u32, load: f64) -> Seen {
        Seen {
            count,
            added: count.saturating_sub(RULE.min),
            load: Some(load),
            blocked: None,
        }
    }

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    /// Returns the decision for each observation, as text.
    fn transcript(events: &[(u64, Seen)]) -> Vec<String> {
        let mut scaler = Scaler::new(RULE);
        let mut lines = Vec::new();
        for (second, seen) in events {
            let decision = scaler.decide(seen, at(*second));
            lines.push(format!("{second}: {} — {}", decision.step, decision.why));
            if decision.step != Step::Hold {
                scaler.on_change(at(*second));
            }
        }
        lines
    }

    #[test]
    fn sustained_load_adds_one_instance_per_cooldown() {
        let lines = transcript(&[
            (0, seen(3, 12.0)),
            (10, seen(3, 12.0)),
            (20, seen(3, 12.0)),
            (30, seen(4, 12.0)),
            (79, seen(4, 12.0)),
            (80, seen(4, 12.0)),
            (140, seen(5, 12.0)),
        ]);
        assert_eq!(
            lines,
            [
                "0: hold — average load is 12.00, at least 10 for 0 s of the required 20 s",
                "10: hold — average load is 12.00, at least 10 for 10 s of the required 20 s",
                "20: add — average load is 12.00, at least 10 for 20 s",
                "30: hold — cooling down; the next change is possible in 50 s",
                "79: hold — cooling down; the next change is possible in 1 s",
                "80: add — average load is 12.00, at least 10 for 20 s",
                "140: hold — average load is 12.00, at least 10, but the maximum count is 5",
            ]
        );
    }

    #[test]
    fn low_load_removes_only_added_instances() {
        let lines = transcript(&[
            (0, seen(4, 3.9)),
            (10, seen(4, 5.0)),
            (20, seen(4, 3.0)),
            (40, seen(4, 3.0)),
            (100, seen(3, 0.0)),
            (
                120,
                Seen {
                    added: 0,
                    ..seen(4, 0.0)
                },
            ),
        ]);
        assert_eq!(
            lines,
            [
                "0: hold — average load is 3.90, below 4 for 0 s of the required 20 s",
                "10: hold — average load is 5.00, between 4 and 10",
                "20: hold — average load is 3.00, below 4 for 0 s of the required 20 s",
                "40: remove — average load is 3.00, below 4 for 20 s",
                "100: hold — average load is 0.00, below 4, but the minimum count is 3",
                "120: hold — average load is 0.00, below 4, but none was added by the autoscaler",
            ]
        );
    }

    #[test]
    fn nothing_is_removed_if_the_rest_would_be_busy() {
        let narrow = Rule {
            min: 1,
            low: 9.0,
            ..RULE
        };
        let mut scaler = Scaler::new(narrow);
        let two = Seen {
            added: 1,
            ..seen(2, 8.0)
        };
        let decision = scaler.decide(&two, at(0));
        assert_eq!(decision.step, Step::Hold);
        assert_eq!(
            decision.why.to_string(),
            "average load is 8.00, below 9, but would be 16.00 with one fewer"
        );
    }

    #[test]
    fn blocked_cluster_or_missing_load_data_holds() {
        let mut scaler = Scaler::new(RULE);
        for block in [Block::ChangeRunning, Block::MemberMissing, Block::Unknown] {
            let blocked = Seen {
                blocked: Some(block),
                ..seen(3, 99.0)
            };
            let decision = scaler.decide(&blocked, at(0));
            assert_eq!(
                decision,
                Decision {
                    step: Step::Hold,
                    why: Why::Blocked(block)
                }
            );
        }
        // Missing load data also resets how long the load has lasted.
        let blind = Seen {
            load: None,
            ..seen(3, 0.0)
        };
        assert_eq!(scaler.decide(&blind, at(30)).why, Why::NoFigures);
        let after = scaler.decide(&seen(3, 99.0), at(31));
        assert_eq!(after.step, Step::Hold, "{}", after.why);
        // A count below the minimum is raised even without load data.
        let few = Seen {
            count: 2,
            added: 0,
            ..blind
        };
        assert_eq!(scaler.decide(&few, at(32)).step, Step::Add);
    }

    proptest! {
        #[test]
        fn counts_stay_in_bounds_and_changes_apart(
            rounds in proptest::collection::vec((0.0..30.0_f64, 1_u64..40, any::<bool>(), 0_u8..10), 1..200)
        ) {
            let mut scaler = Scaler::new(RULE);
            let (mut count, mut now) = (RULE.min, 0);
            let mut last: Option<u64> = None;
            for (load, pause, blocked, blind) in rounds {
                now += pause;
                let observation = Seen {
                    blocked: blocked.then_some(Block::ChangeRunning),
                    load: (blind > 0).then_some(load),
                    ..seen(count, load)
                };
                let step = scaler.decide(&observation, at(now)).step;
                match step {
                    Step::Hold => continue,
                    Step::Add => {
                        prop_assert!(load >= RULE.high);
                        count += 1;
                    }
                    Step::Remove => {
                        prop_assert!(load < RULE.low);
                        count -= 1;
                    }
                }
                prop_assert!(!blocked && blind > 0);
                prop_assert!((RULE.min..=RULE.max).contains(&count));
                prop_assert!(last.is_none_or(|last| now - last >= RULE.cooldown.as_secs()));
                last = Some(now);
                scaler.on_change(at(now));
            }
        }

        #[test]
        fn constant_load_converges(total in 0.0..200.0_f64) {
            // With a constant total load, shared by all instances, the count must converge.
            let mut scaler = Scaler::new(RULE);
            let (mut count, mut changes) = (RULE.min, 0);
            for round in 0..400_u64 {
                let step = scaler.decide(&seen(count, total / f64::from(count)), at(round * 10)).step;
                match step {
                    Step::Hold => continue,
                    Step::Add => count += 1,
                    Step::Remove => count -= 1,
                }
                changes += 1;
                scaler.on_change(at(round * 10));
            }
            prop_assert!(changes <= RULE.max - RULE.min, "{changes} changes, {count} at the end");
        }
    }
}
